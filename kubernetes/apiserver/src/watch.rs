//! Watches: a task turns the store's changes into events, one line of JSON each.
//!
//! The task waits for a slow client, and no other request waits for the task. If the client's next revision is
//! compacted meanwhile, it gets the error 410 and lists again.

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
use mechi_model::rules::status::{Result, Status};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{interval_at, sleep};

struct Watch {
    api: Arc<ApiServer>,
    call: Call,
    form: Form,
    selector: Selector,
    /// Sends lines of JSON to the response body.
    lines: mpsc::Sender<String>,
}

/// What a change in the store means for one watch.
struct Event {
    r#type: &'static str,
    object: Value,
}

/// Starts a watch, and returns the body of its response.
pub(crate) async fn start(api: &Arc<ApiServer>, call: Call, form: Form) -> Result<Body> {
    let Ok(permit) = api.watches.clone().try_acquire_owned() else {
        return Err(Status::new(429, "TooManyRequests", format!("there are {WATCHES_MAX} watches already")));
    };

    let timeout_seconds = match call.query.number("timeoutSeconds")? as u64 {
        0 => WATCH_SECONDS_MAX,
        seconds => seconds.min(WATCH_SECONDS_MAX),
    };
    let requested = call.query.number("resourceVersion")?;
    let sends_initial_events = match call.query.get("sendInitialEvents") {
        "" => requested == 0,
        _ => call.query.is("sendInitialEvents"),
    };

    // The revision is fixed before the response begins, so the client misses no change that it makes afterwards.
    let revision = if sends_initial_events || requested == 0 { api.revision().await? } else { requested };

    let selector = Selector::of(&call)?;
    let (lines_tx, mut lines_rx) = mpsc::channel(WATCH_LINES_MAX);
    let watch = Watch { api: api.clone(), call, form, selector, lines: lines_tx };
    tokio::spawn(async move {
        tokio::select! {
            ended = watch.run(revision, sends_initial_events) => {
                if let Err(status) = ended {
                    watch.send(line("ERROR", &status.to_json())).await;
                }
            }
            () = watch.lines.closed() => {}
            () = watch.wait_for_crd_change() => {}
            () = sleep(Duration::from_secs(timeout_seconds)) => {}
        }
        drop(permit);
    });

    let lines =
        futures_util::stream::poll_fn(move |cx| lines_rx.poll_recv(cx).map(|line| line.map(Ok::<_, Infallible>)));
    Ok(Body::from_stream(lines))
}

impl Watch {
    /// Sends the changes after `start`, until an error or an injected fault ends the watch.
    async fn run(&self, start: Revision, sends_initial_events: bool) -> Result<()> {
        if sends_initial_events {
            self.send_initial_events(start).await?;
        }

        let prefix = self.call.resource.prefix(&self.call.namespace);
        let mut changes = self.api.kv.follow(prefix.clone().into(), prefix_end(&prefix).into(), start + 1).await?;

        let wants_bookmarks = self.call.query.is("allowWatchBookmarks");
        let mut bookmark_ticks = interval_at(tokio::time::Instant::now() + BOOKMARK_EVERY, BOOKMARK_EVERY);
        let mut delivered = start;
        let mut bookmarked = start;
        loop {
            tokio::select! {
                batch = changes.batch() => {
                    let batch = batch?;
                    for of_revision in batch.events.chunk_by(|first, second| first.revision() == second.revision()) {
                        if self.deliver(of_revision).await?.is_break() {
                            return Ok(());
                        }
                    }
                    delivered = batch.through;
                }
                _ = bookmark_ticks.tick(), if wants_bookmarks && bookmarked < delivered => {
                    bookmarked = delivered;
                    self.send_bookmark(delivered, Value::Null).await;
                }
            }
        }
    }

    /// Sends an `ADDED` event for every selected object that exists at `revision`.
    async fn send_initial_events(&self, revision: Revision) -> Result<()> {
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

    /// Sends the events of one revision. An injected fault may then end the watch, with or without an error.
    ///
    /// The events are sent in one piece. Otherwise a watch could end between them, and its client would resume after
    /// this revision and miss the rest.
    async fn deliver(&self, changes: &[WatchEvent]) -> Result<ControlFlow<()>> {
        let mut lines = String::new();
        let mut injected_end = None;
        for change in changes {
            let Some(event) = self.event(change).await? else { continue };

            let api = &*self.api;
            let end = api.faults.before_event(api, &self.call, event.r#type, &event.object, change.revision()).await?;
            injected_end = injected_end.or(end);
            lines += &line(event.r#type, &self.form.object(&self.call, event.object));
        }

        if !lines.is_empty() {
            self.send(lines).await;
        }

        match injected_end {
            None => Ok(ControlFlow::Continue(())),
            Some(Ok(())) => Ok(ControlFlow::Break(())),
            Some(Err(status)) => Err(status),
        }
    }

    /// Returns the event for a change, if any. An object that starts to match the selector is reported as `ADDED`, and
    /// one that stops matching as `DELETED`.
    async fn event(&self, change: &WatchEvent) -> Result<Option<Event>> {
        if !self.selector.may_match_key(change.key()) {
            return Ok(None);
        }

        let (new, is_created) = match change {
            WatchEvent::Put(item) => (self.decode_if_selected(item).await?, item.version == 1),
            WatchEvent::Delete { .. } => (None, false),
        };
        if is_created {
            return Ok(new.map(|object| Event { r#type: "ADDED", object }));
        }
        // Without a selector the old state was selected, too, so it need not be read.
        if new.is_some() && self.selector.is_empty() {
            return Ok(new.map(|object| Event { r#type: "MODIFIED", object }));
        }

        let key = String::from_utf8_lossy(change.key());
        let old = match self.api.read_key(&key, change.revision() - 1).await? {
            Some(item) => self.decode_if_selected(&item).await?,
            None => None,
        };

        Ok(match (old, new) {
            (None, None) => None,
            (None, Some(object)) => Some(Event { r#type: "ADDED", object }),
            (Some(_), Some(object)) => Some(Event { r#type: "MODIFIED", object }),
            (Some(mut object), None) => {
                object.set("metadata.resourceVersion", change.revision().to_string());
                Some(Event { r#type: "DELETED", object })
            }
        })
    }

    async fn decode_if_selected(&self, item: &KeyValue) -> Result<Option<Value>> {
        if !self.selector.may_match(item) {
            return Ok(None);
        }

        let object = self.api.decode(&self.call.resource, item).await?;
        Ok(self.selector.matches(&object).then_some(object))
    }

    /// Waits until the CRD of the watched resource has changed, or is gone. For a built-in resource, it waits for ever.
    async fn wait_for_crd_change(&self) {
        let Some(watched) = &self.call.resource.custom else { return std::future::pending().await };

        loop {
            sleep(BOOKMARK_EVERY).await;
            let Ok(versions) = self.api.versions(&self.call.resource.qualified()).await else { continue };

            let current = versions.first().and_then(|version| version.custom.as_ref());
            if current.is_none_or(|current| current.modified != watched.modified) {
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

    async fn send_object(&self, event_type: &str, object: Value) {
        self.send(line(event_type, &self.form.object(&self.call, object))).await;
    }

    async fn send(&self, lines: String) {
        // If the client is gone, the task is about to end.
        let _ = self.lines.send(lines).await;
    }
}

fn line(event_type: &str, object: &Value) -> String {
    format!("{{\"type\":\"{event_type}\",\"object\":{object}}}\n")
}
