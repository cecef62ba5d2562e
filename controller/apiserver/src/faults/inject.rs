//! Does what a fault says to an event, a write or a connection.

use super::{Event, Injected, Kind, TESTED_USER};
use crate::ApiServer;
use crate::call::Call;
use crate::limits::{FAULT_DELAY, FAULT_OUTAGE};
use crate::verbs::Write;
use axum::http::Extensions;
use mechi_model::json::Json;
use mechi_model::kv::{Outcome, Revision};
use mechi_model::objects::resources;
use mechi_model::objects::status::{Result, Status};
use mechi_model::objects::write::{Stored, unchanged};
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tokio::time::sleep;

/// Who has asked for resources on a connection. The listener adds it to the extensions of each request.
#[derive(Default)]
pub(crate) struct Peer {
    has_tested_user: AtomicBool,
    has_other_user: AtomicBool,
}

impl Peer {
    pub(crate) fn note(request: &Extensions, call: &Call) {
        if let Some(peer) = request.get::<Arc<Self>>() {
            let seen = if call.user.login == TESTED_USER { &peer.has_tested_user } else { &peer.has_other_user };
            seen.store(true, SeqCst);
        }
    }
}

impl ApiServer {
    /// Waits until a restart closes this connection. One that another user shares stays open.
    pub(crate) fn restart_of(&self, peer: Arc<Peer>) -> impl Future<Output = ()> + use<> {
        let mut restarts = self.restarts.subscribe();
        let is_closed = move || peer.has_tested_user.load(SeqCst) && !peer.has_other_user.load(SeqCst);
        async move { while restarts.changed().await.is_ok() && !is_closed() {} }
    }

    /// Injects the fault of an event that is about to be sent. Returns how the watch ends after the event, if it does.
    ///
    /// - Errors: the event is lost. Kubernetes never skips one silently: the client has to list.
    pub(crate) async fn before_event(
        &self,
        call: &Call,
        r#type: &str,
        object: &Value,
        revision: Revision,
    ) -> Result<Option<Result<()>>> {
        if !self.faults.apply_to(call) {
            return Ok(None);
        }
        let node = object.text("spec.nodeName");
        let is_of_bound_pod = call.resource.builtin_kind() == "Pod" && !node.is_empty();
        let event = Event { r#type, uid: object.text("metadata.uid"), revision, is_of_bound_pod };
        let name = self.name_in_plan(call, object).await?;
        let expired = || Status::new(410, "Expired", format!("too old resource version: {revision}"));
        match self.faults.for_event(name, &event) {
            Some(Kind::Delay) => sleep(FAULT_DELAY).await,
            Some(Kind::Lose) => {
                sleep(FAULT_DELAY).await;
                return Err(expired());
            }
            Some(Kind::Close) => return Ok(Some(Ok(()))),
            Some(Kind::Compact) => return Ok(Some(Err(expired()))),
            Some(Kind::DeadNode) => self.kill_node(node, Some(FAULT_OUTAGE)),
            Some(Kind::LostNode) => self.kill_node(node, None),
            Some(Kind::Conflict | Kind::Stall | Kind::Restart) | None => {}
        }
        Ok(None)
    }

    /// Injects the part of a write's fault that comes before the write. Returns the fault for [`Self::after_write`].
    pub(crate) async fn before_write(&self, call: &Call, verb: &str, write: &Write) -> Result<Option<Kind>> {
        if !self.faults.apply_to(call) {
            return Ok(None);
        }
        // If the object cannot be read, the write itself says why.
        let stored = if call.name.is_empty() { None } else { self.get(call).await.ok() };
        let object = match (&stored, write) {
            (Some(stored), _) => &stored.object,
            (None, Write::Create(object)) if call.name.is_empty() => object,
            (None, _) => &Value::Null,
        };
        let version = match write {
            Write::Create(_) => "",
            Write::Update(patch) => patch.resource_version(),
            Write::Delete(options) => options.text("preconditions.resourceVersion"),
        };
        let name = self.name_in_plan(call, object).await?;
        let Some(fault) = self.faults.for_write(name, !version.is_empty()) else { return Ok(None) };
        let kind = fault.fault;
        if kind == Kind::Conflict {
            let is_current = |stored: &Stored| stored.object.text("metadata.resourceVersion") == version;
            let stored = stored.filter(|stored| is_current(stored) && changes(call, write, &stored.object));
            let Some(stored) = stored else { return Ok(None) };
            if !self.rewrite(call, stored.modified).await? {
                return Ok(None);
            }
        }
        let step = if call.subresource.is_empty() { verb.to_owned() } else { format!("{verb} {}", call.subresource) };
        self.faults.lock().injected.push(Injected { fault, step });
        if kind == Kind::Stall {
            sleep(FAULT_DELAY).await;
        }
        Ok(Some(kind))
    }

    pub(crate) async fn after_write(&self, fault: Option<Kind>) {
        if fault == Some(Kind::Restart) {
            self.restarts.send_replace(());
            // The connection closes meanwhile.
            sleep(FAULT_DELAY).await;
        }
    }

    /// Stores an object again as it is, unless it has changed since `modified`. Kubernetes does that to migrate objects
    /// to a new storage version or encryption key. An annotation instead would show up in the tests' comparisons.
    async fn rewrite(&self, call: &Call, modified: Revision) -> Result<bool> {
        let Some(item) = self.read_key(&call.key(), 0).await? else { return Ok(false) };
        let txn = unchanged(call.key(), modified).put_leased(call.key(), item.value, item.lease);
        Ok(matches!(self.kv.write(&txn).await?, Outcome::Committed(_)))
    }

    /// The name of an object that is the same in every run. `object` is null if the call's object does not exist.
    async fn name_in_plan(&self, call: &Call, object: &Value) -> Result<String> {
        let name = stable_name(object, if call.name.is_empty() { object.name() } else { &call.name });
        let mut namespace = if call.namespace.is_empty() { object.namespace() } else { &call.namespace }.to_owned();
        if !namespace.is_empty()
            && let Some(found) = self.read(&resources::named("namespaces"), "", &namespace).await?
        {
            namespace = stable_name(&found.object, &namespace);
        }
        Ok(format!("{}/{namespace}/{name}", call.resource.qualified()))
    }
}

fn stable_name(object: &Value, name: &str) -> String {
    match object.text("metadata.generateName") {
        "" => name.to_owned(),
        prefix => format!("{prefix}*"),
    }
}

/// Whether a write asks for a change. Only then may a conflict give the object a new version: other users would
/// otherwise see a write, and get conflicts of their own, in a run in which the program changes nothing.
fn changes(call: &Call, write: &Write, old: &Value) -> bool {
    let Write::Update(patch) = write else { return true };
    patch.applied_to(&call.resource, old.clone()).is_ok_and(|new| new != *old)
}
