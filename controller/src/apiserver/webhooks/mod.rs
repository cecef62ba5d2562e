//! Calls the tested program's webhooks: `admission` changes or refuses writes, `conversion` converts between versions.

pub(crate) mod admission;
mod conversion;

use crate::apiserver::https::Target;
use crate::identity;
use crate::json::Json;
use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use std::time::Duration;

/// Sends a request within a review of this kind, and returns the response.
async fn call(
    client: &Value,
    timeout: Duration,
    api_version: &str,
    kind: &str,
    request: &Value,
) -> anyhow::Result<Value> {
    let url = client["url"].as_str().context("no pod runs here that could serve a Service: set clientConfig.url")?;
    let mut review = json!({"apiVersion": api_version, "kind": kind, "request": request});
    review.set("request.uid", identity::random_uid());
    let mut answer =
        Target { url, authority: client.text("caBundle"), token: None, timeout }.send(Some(&review)).await?;
    ensure!(answer.at("response.uid") == review.at("request.uid"), "response.uid is not the request's");
    Ok(answer["response"].take())
}
