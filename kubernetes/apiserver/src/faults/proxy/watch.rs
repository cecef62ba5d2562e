//! Passes on a real cluster's watch line by line, and injects the faults of its events.

use super::Proxy;
use super::cluster::{bad_gateway, path_of};
use crate::call::Call;
use crate::faults::inject::VERSION;
use crate::limits::{ANSWER_BYTES_MAX, WATCH_LINES_MAX};
use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use mechi_model::json::Json;
use mechi_model::kv::Revision;
use mechi_model::rules::status::Result;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::mpsc;

struct Watch {
    proxy: Arc<Proxy>,
    call: Call,
    /// Events up to this revision only list the existing objects. As on Mechi's server, they do not count as steps.
    listed_through: Revision,
    /// Leads to the body of the response.
    lines: mpsc::Sender<Vec<u8>>,
}

pub(super) async fn start(proxy: Arc<Proxy>, call: Call, request: Request<Body>) -> Result<Response> {
    let mut listed_through = 0;
    if call.query.is("sendInitialEvents") || matches!(call.query.get("resourceVersion"), "" | "0") {
        let list = proxy.cluster.call("GET", &format!("{}?limit=1", path_of(&call, "")), &Value::Null).await?;
        listed_through = revision_of(&list);
    }

    let response = proxy.cluster.send(request).await?;
    if !response.status().is_success() {
        return Ok(response);
    }
    let (mut head, events) = response.into_parts();
    head.headers.remove("content-length");

    let (lines_tx, mut lines_rx) = mpsc::channel(WATCH_LINES_MAX);
    let watch = Watch { proxy, call, listed_through, lines: lines_tx };
    tokio::spawn(async move {
        let ended = tokio::select! {
            ended = watch.pass_on(events) => ended,
            () = watch.lines.closed() => Ok(()),
        };
        if let Err(status) = ended {
            watch.send(format!("{}\n", json!({"type": "ERROR", "object": status.to_json()})).into()).await;
        }
    });

    let lines = stream::poll_fn(move |cx| lines_rx.poll_recv(cx)).map(Ok::<_, Infallible>);
    Ok(Response::from_parts(head, Body::from_stream(lines)))
}

impl Watch {
    /// Runs until the cluster or a fault ends the watch.
    async fn pass_on(&self, events: Body) -> Result<()> {
        let mut chunks = events.into_data_stream();
        let mut line = Vec::new();
        while let Some(chunk) = chunks.next().await {
            for piece in chunk.map_err(bad_gateway)?.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(piece);
                if line.len() > ANSWER_BYTES_MAX {
                    return Err(bad_gateway(format!("an event has more than {ANSWER_BYTES_MAX} bytes")));
                }
                if !line.ends_with(b"\n") {
                    continue;
                }

                let injected_end = self.inject(&line).await?;
                self.send(std::mem::take(&mut line)).await;
                if let Some(end) = injected_end {
                    return end;
                }
            }
        }
        Ok(())
    }

    /// Returns how the watch ends after this line, if it does.
    async fn inject(&self, line: &[u8]) -> Result<Option<Result<()>>> {
        let event: Value = serde_json::from_slice(line).unwrap_or_default();
        let r#type = event.text("type");
        let object = match event.items("object.rows") {
            [row] if event.text("object.kind") == "Table" => &row["object"],
            _ => &event["object"],
        };

        let revision = revision_of(object);
        if !matches!(r#type, "ADDED" | "MODIFIED" | "DELETED") || revision <= self.listed_through {
            return Ok(None);
        }
        self.proxy.faults.before_event(&*self.proxy.cluster, &self.call, r#type, object, revision).await
    }

    async fn send(&self, line: Vec<u8>) {
        // If the client is gone, the task is about to end.
        let _ = self.lines.send(line).await;
    }
}

fn revision_of(object: &Value) -> Revision {
    object.text(VERSION).parse().unwrap_or_default()
}
