//! A client of the API servers, which sends each request once, to one of them.

use crate::limits::REQUEST_MAX;
use anyhow::{Context, Result};
use mechi_controller::apiserver::https::Target;
use mechi_controller::json::Json;
use serde_json::Value;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// The outcome of a request.
pub(super) enum Outcome {
    Done(Value),
    /// With its status code. It had no effect.
    Refused(u16),
    /// It may have taken effect, or may still do so.
    Unknown,
}

impl Outcome {
    pub(super) fn done(self) -> Option<Value> {
        if let Self::Done(object) = self { Some(object) } else { None }
    }
}

/// The client that all users share.
#[derive(Default)]
pub(super) struct Api {
    kubeconfigs: Vec<Value>,
    turn: AtomicUsize,
    /// The requests that were done, refused, and of unknown outcome.
    counts: [AtomicU64; 3],
}

impl Api {
    pub(super) fn new(kubeconfigs: &[PathBuf]) -> Result<Self> {
        let read = |path| anyhow::Ok(serde_json::from_slice(&std::fs::read(path)?)?);
        let kubeconfigs = kubeconfigs.iter().map(read).collect::<Result<_>>().context("read a kubeconfig")?;
        Ok(Self { kubeconfigs, ..Self::default() })
    }

    pub(super) fn counts(&self) -> [u64; 3] {
        self.counts.each_ref().map(|count| count.load(Relaxed))
    }

    /// Sends a request to the next server. A null body is none.
    pub(super) async fn send(&self, method: &str, path: &str, body: Value) -> Outcome {
        let config = &self.kubeconfigs[self.turn.fetch_add(1, Relaxed) % self.kubeconfigs.len()];
        let (cluster, token) = (&config["clusters"][0]["cluster"], config["users"][0].at("user.token").as_str());
        let url = format!("{}{path}", cluster.text("server"));
        let target =
            Target { url: &url, authority: cluster.text("certificate-authority-data"), token, timeout: REQUEST_MAX };
        let (outcome, count) = match target.call(method, Some(&body).filter(|body| !body.is_null())).await {
            Ok((status, Some(object))) if status.is_success() => (Outcome::Done(object), 0),
            Ok((status, _)) if status.is_client_error() => (Outcome::Refused(status.as_u16()), 1),
            _ => (Outcome::Unknown, 2),
        };
        self.counts[count].fetch_add(1, Relaxed);
        outcome
    }
}
