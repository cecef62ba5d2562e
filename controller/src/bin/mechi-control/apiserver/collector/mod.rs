//! Garbage collection, and the deletion of namespaces and definitions, for objects of every kind.
//!
//! This task follows the store and keeps each object's metadata. `plan` computes the next steps from it, and the task
//! takes them through the API, each under the resource version that it was computed from.

mod plan;

use super::ApiServer;
use super::call::Call;
use super::patch::Patch;
use super::status::Result;
use crate::limits::{COLLECT_PAUSE_MIN, COLLECT_RETRY};
use mechi_controller::keys::{EVENTS, Kind, ROOT, prefix_end};
use mechi_controller::kv::{KeyValue, Kv, Watch as _, WatchEvent};
use plan::{Action, Entry, Name, Objects, Step};
use serde_json::json;
use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::time::{Instant, sleep, sleep_until};

/// Covers the objects and the events.
const PREFIX: &str = "/mechi-control";

/// Runs until it is dropped. Without controllers it only empties definitions, as kube-apiserver does.
pub(crate) async fn run(api: Arc<ApiServer>) {
    loop {
        let Err(error) = follow(&api).await;
        tracing::warn!(%error, "the garbage collector lists everything again");
        sleep(COLLECT_RETRY).await;
    }
}

async fn follow(api: &ApiServer) -> Result<Infallible> {
    let (items, revision) = api.read_prefix_at(PREFIX).await?;
    let mut objects: Objects = items.into_iter().filter_map(|item| entry(&item)).collect();
    let mut watch = api.kv.watch(PREFIX.into(), prefix_end(PREFIX).into(), revision + 1).await?;
    // A kind stays known after its definition is gone, so the dependents of its objects are still collected.
    let mut kinds = HashSet::new();
    let (mut is_due, mut paused_until) = (true, Instant::now());
    loop {
        tokio::select! {
            biased;
            () = sleep_until(paused_until), if is_due => {
                let began = Instant::now();
                kinds.extend(api.resources().await?.iter().map(|one| (one.group.clone(), one.kind.clone())));
                let steps = plan::steps(&objects, &kinds, api.has_controllers);
                // Planning reads all objects, and takes a fifth of the time at most.
                let pause = COLLECT_PAUSE_MIN.max(began.elapsed() * 4);
                is_due = !take_all(api, steps).await;
                paused_until = Instant::now() + if is_due { COLLECT_RETRY } else { pause };
            }
            batch = watch.next() => {
                for event in batch?.events {
                    let Some(name) = name(event.key()) else { continue };
                    objects.remove(&name);
                    objects.extend(if let WatchEvent::Put(item) = &event { entry(item) } else { None });
                    is_due = true;
                }
            }
        }
    }
}

/// Parses a key; `None` if it is not an object's.
fn name(key: &[u8]) -> Option<Name> {
    let key = str::from_utf8(key).ok()?;
    let (resource, rest) =
        key.strip_prefix(EVENTS).map(|rest| ("events", rest)).or_else(|| key.strip_prefix(ROOT)?.split_once('/'))?;
    // The keys of the library's kinds have no group.
    let of_library = Kind::ALL.into_iter().find(|kind| kind.resource() == resource);
    let resource = of_library.map_or(resource.to_owned(), Kind::qualified);
    let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
    (resource != "_coord").then(|| Name { resource, namespace: namespace.to_owned(), name: name.to_owned() })
}

fn entry(item: &KeyValue) -> Option<(Name, Entry)> {
    let name = name(&item.key)?;
    let entry = Entry::parse(&name, item)?;
    Some((name, entry))
}

/// Returns whether no step needs another try. A step on an object that has changed needs none: the change brings a
/// new plan.
async fn take_all(api: &ApiServer, steps: Vec<Step>) -> bool {
    let mut is_done = true;
    for step in steps {
        if let Some(status) = take(api, &step).await.err().filter(|status| !matches!(status.code, 404 | 409)) {
            tracing::warn!(object = ?step.name, code = status.code, "a step of the garbage collector was refused");
            is_done = false;
        }
        tokio::task::yield_now().await;
    }
    is_done
}

async fn take(api: &ApiServer, Step { name, modified, action }: &Step) -> Result<()> {
    let versions = api.versions(&name.resource).await?;
    // The stored version needs no conversion webhook.
    let Some(resource) = versions.into_iter().find(|one| one.api_version() == one.stored_version()) else {
        return Ok(());
    };
    let (call, version) = (Call::own(resource, &name.namespace, &name.name), modified.to_string());
    match action {
        Action::Create => api.create(&call, json!({})).await.map(drop),
        Action::Delete(policy) => api
            .delete(&call, &json!({"propagationPolicy": policy, "preconditions": {"resourceVersion": version}}))
            .await
            .map(drop),
        Action::Patch(subresource, patch) => {
            let mut patch = patch.clone();
            patch["metadata"]["resourceVersion"] = version.into();
            api.update(&Call { subresource: (*subresource).to_owned(), ..call }, &Patch::Merge(patch)).await.map(drop)
        }
    }
}
