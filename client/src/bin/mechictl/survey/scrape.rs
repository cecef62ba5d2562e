//! One answer of a member by HTTP: its report, or for etcd its `/metrics`. Neither needs a login or a quorum.

use super::metrics::Metrics;
use super::obstacle::Obstacle;
use crate::limits::METRICS_BYTES_MAX;
use mechi_client::Client;
use mechi_report::Report;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::timeout;

pub(crate) struct Scrape {
    /// `None` for etcd, and for Mechi before 0.5.0. Its metrics are moved to `metrics`.
    pub(crate) report: Option<Report>,
    pub(crate) metrics: Metrics,
    /// This machine's Unix time before the request and after the response.
    pub(crate) span: (f64, f64),
}

/// This machine's Unix time.
pub(crate) fn now_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

impl Scrape {
    /// Asks in a single attempt. Its error identifies the obstacle better than the error of a gRPC call, which retries
    /// until it times out.
    pub(super) async fn take(client: &Client, time_limit: Duration) -> Result<Self, Obstacle> {
        let read = timeout(time_limit, Self::read(client));
        let (scrape, name_obstacle) = tokio::join!(read, Obstacle::of_name(&client.endpoints()[0], time_limit));
        scrape.unwrap_or(Err(Obstacle::Silent)).map_err(|obstacle| name_obstacle.unwrap_or(obstacle))
    }

    async fn read(client: &Client) -> Result<Self, Obstacle> {
        let before = now_seconds();
        let get = async |path| client.http_get(path, METRICS_BYTES_MAX).await.map_err(|error| Obstacle::of(&*error));

        let report = match get(mechi_report::PATH).await {
            Ok(body) => serde_json::from_slice::<Report>(&body).ok().filter(|report| !report.metrics.is_empty()),
            Err(Obstacle::Other(_)) => None,
            Err(obstacle) => return Err(obstacle),
        };
        if let Some(mut report) = report {
            let metrics = Metrics::parse(std::mem::take(&mut report.metrics).as_bytes());
            return Ok(Self { report: Some(report), metrics, span: (before, now_seconds()) });
        }

        let metrics = Metrics::parse(&get("/metrics").await?);
        if metrics.member_id().is_none() {
            return Err(Obstacle::Other("its /metrics name no member".to_owned()));
        }
        Ok(Self { report: None, metrics, span: (before, now_seconds()) })
    }
}
