//! A client of the API servers. It sends each request once, to the servers in turn.

use crate::limits::REQUEST_TIMEOUT;
use crate::plane::outcome::RequestCounts;
use anyhow::{Context, Result};
use mechi_apiserver::https::Target;
use mechi_controller::json::Json;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

/// The outcome of a request.
pub(super) enum Outcome {
    /// It succeeded, with this object.
    Done(Value),
    /// It had no effect, and got this status code.
    Refused(u16),
    /// It may have taken effect, or may still do so.
    Unknown,
}

impl Outcome {
    /// The object in the response, if the request succeeded.
    pub(super) fn into_object(self) -> Option<Value> {
        match self {
            Self::Done(object) => Some(object),
            Self::Refused(_) | Self::Unknown => None,
        }
    }
}

/// The client that all users share.
pub(super) struct Api {
    /// The kubeconfig of each API server.
    kubeconfigs: Vec<Value>,
    next_server: AtomicUsize,
    counts: Mutex<RequestCounts>,
}

impl Api {
    pub(super) fn new(kubeconfigs: &[PathBuf]) -> Result<Self> {
        let kubeconfigs = kubeconfigs.iter().map(|path| read_json(path)).collect::<Result<_>>();
        Ok(Self {
            kubeconfigs: kubeconfigs.context("read a kubeconfig")?,
            next_server: 0.into(),
            counts: Mutex::default(),
        })
    }

    pub(super) fn counts(&self) -> RequestCounts {
        *self.lock_counts()
    }

    fn lock_counts(&self) -> MutexGuard<'_, RequestCounts> {
        self.counts.lock().expect("no panic while locked")
    }

    pub(super) async fn get(&self, path: &str) -> Outcome {
        self.send("GET", path, None).await
    }

    pub(super) async fn post(&self, path: &str, object: Value) -> Outcome {
        self.send("POST", path, Some(&object)).await
    }

    pub(super) async fn patch(&self, path: &str, patch: Value) -> Outcome {
        self.send("PATCH", path, Some(&patch)).await
    }

    pub(super) async fn delete(&self, path: &str) -> Outcome {
        self.send("DELETE", path, None).await
    }

    async fn send(&self, method: &str, path: &str, body: Option<&Value>) -> Outcome {
        let kubeconfig = &self.kubeconfigs[self.next_server.fetch_add(1, Ordering::Relaxed) % self.kubeconfigs.len()];
        let cluster = &kubeconfig["clusters"][0]["cluster"];
        let url = format!("{}{path}", cluster.text("server"));
        let target = Target {
            url: &url,
            authority: cluster.text("certificate-authority-data"),
            token: kubeconfig["users"][0]["user"]["token"].as_str(),
            timeout: REQUEST_TIMEOUT,
        };

        match target.call(method, body).await {
            Ok((status, Some(object))) if status.is_success() => {
                self.lock_counts().done += 1;
                Outcome::Done(object)
            }
            Ok((status, _)) if status.is_client_error() => {
                self.lock_counts().refused += 1;
                Outcome::Refused(status.as_u16())
            }
            _ => {
                self.lock_counts().unknown += 1;
                Outcome::Unknown
            }
        }
    }
}

fn read_json(path: &Path) -> Result<Value> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}
