//! Watches: a task turns the store's changes into events, one line of JSON each.
//!
//! The task waits for a slow client, and no other request waits for the task. If the client falls behind the
//! compaction, it gets the error 410 and lists again.

use super::ApiServer;
use super::call::Call;
use super::print::Form;
use super::selector::Selector;
use crate::limits::{BOOKMARK_EVERY, WATCH_LINES_MAX, WATCH_SECONDS_MAX, WATCHES_MAX};
use axum::body::Body;
use mechi_model::json::Json;
use mechi_model::keys::prefix_end;
use mechi_model::kv::{KeyValue, Revision, WatchEvent};
use mechi_model::limits::API_PAGE;
use mechi_model::objects::status::{Result, Status};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{interval_at, sleep};

struct Watch {
    api: Arc<ApiServer>,
    call: Call,
    form: Form,
    selector: Selector,
    lines: mpsc::Sender<String>,
}

/// Starts a watch, and returns the body of its response.
pub(crate) async fn start(api: &Arc<ApiServer>, call: Call, form: Form) -> Result<Body> {
    let too_many = |_| Status::new(429, "TooManyRequests", format!("there are {WATCHES_MAX} watches already"));
    let permit = api.watches.clone().try_acquire_owned().map_err(too_many)?;
    let seconds = Some(call.query.number("timeoutSeconds")? as u64).filter(|seconds| *seconds > 0);
    let duration = Duration::from_secs(seconds.unwrap_or(u64::MAX).min(WATCH_SECONDS_MAX));
    let asked = call.query.number("resourceVersion")?;
    let lists =
        if call.query.get("sendInitialEvents").is_empty() { asked == 0 } else { call.query.is("sendInitialEvents") };
    // The revision is fixed before the response begins, so the client misses no change that it makes afterwards.
    let from = if lists || asked == 0 { api.revision().await? } else { asked };
    let (lines, mut received) = mpsc::channel(WATCH_LINES_MAX);
    let watch = Watch { api: api.clone(), selector: Selector::of(&call)?, call, form, lines };
    tokio::spawn(async move {
        tokio::select! {
            ended = watch.run(from, lists) => if let Err(status) = ended {
                watch.send(line("ERROR", &status.to_json())).await;
            },
            () = watch.lines.closed() => {}
            () = watch.redefined() => {}
            () = sleep(duration) => {}
        }
        drop(permit);
    });
    let lines =
        futures_util::stream::poll_fn(move |cx| received.poll_recv(cx).map(|line| line.map(Ok::<_, Infallible>)));
    Ok(Body::from_stream(lines))
}

impl Watch {
    async fn run(&self, mut through: Revision, lists: bool) -> Result<()> {
        if lists {
            self.send_all(through).await?;
        }
        let prefix = self.call.resource.prefix(&self.call.namespace);
        let mut changes = self.api.kv.follow(prefix.clone().into(), prefix_end(&prefix).into(), through + 1).await?;
        let mut ticks = interval_at(tokio::time::Instant::now() + BOOKMARK_EVERY, BOOKMARK_EVERY);
        let (wants_bookmarks, mut bookmarked) = (self.call.query.is("allowWatchBookmarks"), through);
        loop {
            tokio::select! {
                batch = changes.batch() => {
                    let batch = batch?;
                    for changes in batch.events.chunk_by(|one, next| one.revision() == next.revision()) {
                        if let Some(end) = self.deliver(changes).await? {
                            return end;
                        }
                    }
                    through = batch.through;
                }
                _ = ticks.tick(), if wants_bookmarks && bookmarked < through => {
                    bookmarked = through;
                    self.send_bookmark(through, Value::Null).await;
                }
            }
        }
    }

    async fn send_all(&self, revision: Revision) -> Result<()> {
        let mut from = None;
        loop {
            let list = self.api.page(&self.call, revision, from, API_PAGE).await?;
            for object in list.objects {
                self.send_object("ADDED", object).await;
            }
            from = list.next;
            if from.is_none() {
                break;
            }
        }
        if self.call.query.is("sendInitialEvents") {
            self.send_bookmark(revision, json!({"k8s.io/initial-events-end": "true"})).await;
        }
        Ok(())
    }

    /// What a change means for this watch. An object that enters or leaves the selection is added or deleted.
    async fn event(&self, event: &WatchEvent) -> Result<Option<(&'static str, Value)>> {
        if !self.selector.may_match_key(event.key()) {
            return Ok(None);
        }
        let (new, is_created) = match event {
            WatchEvent::Put(item) => (self.selected(item).await?, item.version == 1),
            WatchEvent::Delete { .. } => (None, false),
        };
        if !is_created && new.is_some() && self.selector.is_empty() {
            return Ok(new.map(|new| ("MODIFIED", new)));
        }
        let key = String::from_utf8_lossy(event.key());
        let old = match if is_created { None } else { self.api.read_key(&key, event.revision() - 1).await? } {
            Some(item) => self.selected(&item).await?,
            None => None,
        };
        Ok(match (old, new) {
            (old, Some(new)) => Some((if old.is_some() { "MODIFIED" } else { "ADDED" }, new)),
            (Some(mut old), None) => {
                old.set("metadata.resourceVersion", event.revision().to_string());
                Some(("DELETED", old))
            }
            (None, None) => None,
        })
    }

    async fn selected(&self, item: &KeyValue) -> Result<Option<Value>> {
        if !self.selector.may_match(item) {
            return Ok(None);
        }
        Ok(Some(self.api.decode(&self.call.resource, item).await?).filter(|object| self.selector.matches(object)))
    }

    /// Sends the events of one revision, under their faults. Returns how a fault ends the watch, if one does.
    ///
    /// They are sent in one piece: a client whose watch ended between them would resume behind all of them.
    async fn deliver(&self, changes: &[WatchEvent]) -> Result<Option<Result<()>>> {
        let (mut lines, mut end) = (String::new(), None);
        for change in changes {
            let Some((kind, object)) = self.event(change).await? else { continue };
            end = end.or(self.api.before_event(&self.call, kind, &object, change.revision()).await?);
            lines += &line(kind, &self.form.object(&self.call, object));
        }
        if !lines.is_empty() {
            self.send(lines).await;
        }
        Ok(end)
    }

    /// Waits until the definition of the watched custom resource has changed, or is gone.
    async fn redefined(&self) {
        let Some(watched) = &self.call.resource.custom else { return std::future::pending().await };
        loop {
            sleep(BOOKMARK_EVERY).await;
            let Ok(versions) = self.api.versions(&self.call.resource.qualified()).await else { continue };
            let now = versions.first().and_then(|version| version.custom.as_ref());
            if now.is_none_or(|now| now.modified != watched.modified) {
                return;
            }
        }
    }

    async fn send_bookmark(&self, revision: Revision, annotations: Value) {
        let mut object = json!({"apiVersion": self.call.resource.api_version(), "kind": self.call.resource.kind});
        object.set("metadata.resourceVersion", revision.to_string());
        object.set("metadata.annotations", annotations);
        self.send_object("BOOKMARK", object).await;
    }

    async fn send_object(&self, kind: &str, object: Value) {
        self.send(line(kind, &self.form.object(&self.call, object))).await;
    }

    async fn send(&self, lines: String) {
        // If the client is gone, the task is about to end.
        let _ = self.lines.send(lines).await;
    }
}

fn line(kind: &str, object: &Value) -> String {
    format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n")
}
