//! Mirrors: local copies of a collection of the API, which a watch keeps up to date.
//!
//! The first watch asks for all objects as initial events, and a bookmark marks the end of that list. When the server
//! ends a watch normally, the next watch resumes at the last resource version. After an error the next watch lists
//! everything again, because the store may have been replaced, which would make that version meaningless.
//!
//! Readers never see a partial list. While the API is unreachable, they keep seeing the last complete state.

use super::client::{Client, printable_message};
use super::limits::{OBJECTS_MAX, REQUEST_MAX, RESPONSE_BYTES_MAX, RETRY_PAUSE, WATCH_TIMEOUT};
use anyhow::{Context as _, Result, bail, ensure};
use futures_util::StreamExt as _;
use mechi_model::json::Json;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Objects by `NAMESPACE/NAME`.
pub(super) type Objects = BTreeMap<String, Value>;

/// The objects of a collection; `None` until the first list is complete.
pub(super) type Mirror = watch::Receiver<Option<Objects>>;

/// Starts a task that mirrors some fields of a collection's objects. `path` may have a query.
pub(super) fn spawn(tasks: &mut JoinSet<()>, client: &Client, path: &str, fields: &'static [&'static str]) -> Mirror {
    let (published, mirror) = watch::channel(None);
    let reflector =
        Reflector { client: client.clone(), path: path.to_owned(), fields, published, unfinished_list: None };
    tasks.spawn(reflector.run());
    mirror
}

struct Reflector {
    client: Client,
    path: String,
    /// The paths of the fields that are kept. Changes of other fields wake no reader.
    fields: &'static [&'static str],
    published: watch::Sender<Option<Objects>>,
    unfinished_list: Option<Objects>,
}

impl Reflector {
    async fn run(mut self) {
        let mut resume_version = None;
        let mut has_warned = false;
        loop {
            let watched = match timeout(WATCH_TIMEOUT + REQUEST_MAX, self.watch(resume_version)).await {
                Ok(watched) => watched,
                Err(elapsed) => Err(elapsed).context("the connection is silent"),
            };

            match watched {
                Ok(version) => {
                    resume_version = version;
                    has_warned = false;
                }
                Err(error) => {
                    if !has_warned {
                        tracing::warn!("watch {}: {error:#}; trying again", self.path);
                    }
                    resume_version = None;
                    has_warned = true;
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Follows one watch to its end. Without a resource version to start from, it begins with a list.
    ///
    /// Returns the version at which the next watch can continue.
    async fn watch(&mut self, mut version: Option<u64>) -> Result<Option<u64>> {
        self.unfinished_list = if version.is_none() { Some(Objects::new()) } else { None };
        let mut chunks = self.client.stream(&self.watch_path(version)).await?.into_data_stream();

        // Each event is a line of JSON, which may span chunks.
        let mut line = Vec::new();
        while let Some(chunk) = chunks.next().await {
            for part in chunk?.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(part);
                ensure!(line.len() <= RESPONSE_BYTES_MAX, "an event has more than {RESPONSE_BYTES_MAX} bytes");
                if !line.ends_with(b"\n") {
                    continue;
                }

                let event: Value = serde_json::from_slice(&std::mem::take(&mut line))?;
                self.apply(event.text("type"), &event["object"])?;
                version = event.text("object.metadata.resourceVersion").parse().ok();
            }
        }

        // A list that was cut short cannot be continued.
        Ok(if self.unfinished_list.is_none() { version } else { None })
    }

    fn watch_path(&self, version: Option<u64>) -> String {
        let start = match version {
            Some(version) => format!("resourceVersion={version}"),
            None => "sendInitialEvents=true&resourceVersionMatch=NotOlderThan".to_owned(),
        };
        let separator = if self.path.contains('?') { '&' } else { '?' };
        let seconds = WATCH_TIMEOUT.as_secs();
        format!("{}{separator}watch=true&allowWatchBookmarks=true&timeoutSeconds={seconds}&{start}", self.path)
    }

    fn apply(&mut self, event_type: &str, object: &Value) -> Result<()> {
        let key = format!("{}/{}", object.namespace(), object.name());
        match event_type {
            "ERROR" => bail!("{}", printable_message(object)),
            "BOOKMARK" => {
                if let Some(list) = self.unfinished_list.take() {
                    self.published.send_replace(Some(list));
                }
                Ok(())
            }
            "DELETED" => self.update(|objects| objects.remove(&key).is_some()),
            _ => {
                let mut kept = json!({});
                for field in self.fields {
                    kept.copy(field, object);
                }
                self.update(|objects| {
                    if objects.len() >= OBJECTS_MAX {
                        return false;
                    }
                    let previous = objects.insert(key, kept.clone());
                    previous != Some(kept)
                })
            }
        }
    }

    /// Applies `change` to the list that is being received, if any, and otherwise to the published objects. `change`
    /// returns whether it modified anything.
    fn update(&mut self, change: impl FnOnce(&mut Objects) -> bool) -> Result<()> {
        let mut was_full = false;
        let check_and_change = |objects: &mut Objects| {
            was_full = objects.len() >= OBJECTS_MAX;
            change(objects)
        };

        match &mut self.unfinished_list {
            Some(list) => check_and_change(list),
            None => self.published.send_if_modified(|objects| objects.as_mut().is_some_and(check_and_change)),
        };
        ensure!(!was_full, "there are more than {OBJECTS_MAX} objects");
        Ok(())
    }
}
