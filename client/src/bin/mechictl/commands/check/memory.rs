//! Reads a server's memory from its metrics.

use crate::limits::METRICS_BYTES_MAX;
use mechi_net::{Connector, http};
use std::time::Duration;
use tokio::time::timeout;

const METRIC: &str = "process_resident_memory_bytes ";
const TIMEOUT: Duration = Duration::from_secs(10);

/// The resident memory in bytes, from `/metrics` of the endpoint.
pub(super) async fn resident(endpoint: &str) -> Result<f64, String> {
    let host = endpoint.strip_prefix("http://").unwrap_or(endpoint);
    if host.contains("://") {
        return Err(format!("fetch error: metrics are read over plain HTTP only, not from {endpoint}"));
    }

    let text = match timeout(TIMEOUT, fetch(host.trim_end_matches('/'))).await {
        Ok(Ok(text)) => text,
        Ok(Err(why)) => return Err(format!("fetch error: {why}")),
        Err(_) => return Err("fetch error: timed out".to_owned()),
    };

    let value = text.lines().find_map(|line| line.strip_prefix(METRIC));
    let value = value.ok_or_else(|| format!("could not find: {}", METRIC.trim_end()))?;
    value.trim().parse().map_err(|why| format!("parse error: {why}"))
}

async fn fetch(host: &str) -> Result<String, http::Error> {
    let stream = Connector::new(TIMEOUT).connect_to(host).await?;
    let (_, body) = http::send(stream, http::request(host, "/metrics"), String::new(), METRICS_BYTES_MAX).await?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}
