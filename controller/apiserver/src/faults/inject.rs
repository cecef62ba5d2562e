//! Does what a fault says to an event, a write or a connection.

use super::{Event, Injected, Kind, Program, Source, Step, TESTED_USER};
use crate::ApiServer;
use crate::call::Call;
use crate::limits::{FAULT_CRASH_MAX, FAULT_DELAY, FAULT_OBJECTS_MAX, FAULT_OUTAGE, SUITE_POLL_MAX};
use crate::verbs::Write;
use axum::http::Extensions;
use mechi_model::json::Json;
use mechi_model::kv::{Outcome, Revision, Txn};
use mechi_model::rules::resources;
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::write::unchanged;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tokio::time::{sleep, timeout};

const VERSION: &str = "metadata.resourceVersion";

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

/// A write between [`ApiServer::before_write`] and [`ApiServer::after_write`].
#[derive(Default)]
pub(crate) struct Begun {
    /// Its index in the trace.
    step: Option<usize>,
    fault: Option<Kind>,
    /// The resource version of its object.
    version: String,
}

impl ApiServer {
    /// Counts a request of the program, and traces its lists and watches.
    pub(crate) fn note_request(&self, call: &Call, verb: &str) {
        if !self.faults.apply_to(call) {
            return;
        }
        let mut state = self.faults.lock();
        state.requests.all += 1;
        state.requests.watches += u64::from(verb == "watch");
        match (verb, call.resource.builtin_kind()) {
            ("update" | "patch", "Lease") if state.leases.len() < FAULT_OBJECTS_MAX => {
                state.leases.insert(call.key());
            }
            (_, "Lease") => {}
            ("watch", _) => drop(state.record(Step::new(Source::Program, verb, &call.resource.qualified()))),
            ("get" | "list", _) => {
                let read = state.read.as_mut().filter(|read| read.len() < FAULT_OBJECTS_MAX);
                if read.is_some_and(|read| !read.insert(call.key())) {
                    self.faults.polled.notify_waiters();
                }
            }
            _ => {}
        }
    }

    /// Deletes the Leases that the program has written. Its next process would otherwise wait until they expire.
    #[doc(hidden)]
    pub async fn release_leases(&self) -> anyhow::Result<()> {
        let leases = std::mem::take(&mut self.faults.lock().leases);
        for key in leases {
            self.kv.write(&Txn::new().delete(key)).await?;
        }
        Ok(())
    }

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
            _ => {}
        }
        Ok(None)
    }

    /// Injects the part of a write's fault that comes before the write.
    ///
    /// - Errors: the write must not be applied.
    pub(crate) async fn before_write(&self, call: &Call, verb: &str, write: &Write) -> Result<Begun> {
        if self.faults.plan.is_none() || call.is_dry_run() {
            return Ok(Begun::default());
        }
        drop(self.faults.writes.read().await);
        // If the object cannot be read, the write itself says why.
        let stored = if call.name.is_empty() { None } else { self.get(call).await.ok() };
        let object = match (&stored, write) {
            (Some(stored), _) => &stored.object,
            (None, Write::Create(object)) if call.name.is_empty() => object,
            (None, _) => &Value::Null,
        };
        let name = self.name_in_plan(call, object).await?;
        let what = if call.subresource.is_empty() { verb.to_owned() } else { format!("{verb} {}", call.subresource) };
        let version = stored.as_ref().map_or("", |stored| stored.object.text(VERSION)).to_owned();
        if !self.faults.apply_to(call) {
            let step = self.faults.lock().record(Step::new(Source::Test, &what, &name));
            return Ok(Begun { step, fault: None, version });
        }
        if call.resource.builtin_kind() == "Lease" && verb == "create" {
            self.note_request(&Call { name: object.name().to_owned(), ..call.clone() }, "update");
        }
        let expected = match write {
            Write::Create(_) => "",
            Write::Update(patch) => patch.resource_version(),
            Write::Delete(options) => options.text("preconditions.resourceVersion"),
        };
        let (step, fault) = self.faults.for_write(Step::new(Source::Program, &what, &name), !expected.is_empty());
        let mut begun = Begun { step, fault: None, version };
        let Some(fault) = fault else { return Ok(begun) };
        let kind = fault.fault;
        if self.faults.program == Program::Suite && kind != Kind::Stall && !self.suite_polls().await {
            return Ok(begun);
        }
        if kind == Kind::Conflict {
            let stored = stored.filter(|stored| begun.version == expected && changes(call, write, &stored.object));
            let Some(stored) = stored else { return Ok(begun) };
            if !self.rewrite(call, stored.modified).await? {
                return Ok(begun);
            }
        }
        begun.fault = Some(kind);
        self.edit_step(step, |step| step.fault = Some(kind));
        self.faults.lock().injected.push(Injected { fault, step: what });
        match kind {
            Kind::Stall => sleep(FAULT_DELAY).await,
            Kind::CrashBefore => return Err(self.crash().await),
            _ => {}
        }
        Ok(begun)
    }

    /// Injects the rest of a write's fault.
    ///
    /// - Errors: the response is lost.
    pub(crate) async fn after_write(&self, begun: Begun, done: &Result<(u16, Value)>) -> Result<()> {
        self.edit_step(begun.step, |step| {
            step.code = Some(done.as_ref().map_or_else(|status| status.code, |(code, _)| *code));
            let is_new = |object: &Value| object.text(VERSION).is_empty() || object.text(VERSION) != begun.version;
            step.is_change = done.as_ref().is_ok_and(|(_, object)| is_new(object));
        });
        match begun.fault {
            Some(Kind::Restart) => {
                self.restarts.send_replace(());
                // The connection closes meanwhile.
                sleep(FAULT_DELAY).await;
                Ok(())
            }
            Some(Kind::Timeout) => Err(lost_response()),
            Some(Kind::CrashAfter) => Err(self.crash().await),
            _ => Ok(()),
        }
    }

    fn edit_step(&self, index: Option<usize>, edit: impl FnOnce(&mut Step)) {
        if let Some(index) = index {
            edit(&mut self.faults.lock().trace.steps[index]);
        }
    }

    /// Has the operator killed, and returns the response that it will not read.
    async fn crash(&self) -> Status {
        self.faults.crash.notify_one();
        sleep(FAULT_CRASH_MAX).await;
        lost_response()
    }

    /// Holds a write to learn who sent it. A suite that waits for its controller keeps polling, and one that waits for
    /// its own write is silent. A controller may read, too, but falls silent at its next write, which has to wait.
    async fn suite_polls(&self) -> bool {
        let _others_wait = self.faults.writes.write().await;
        sleep(FAULT_DELAY).await;
        let polled = self.faults.polled.notified();
        self.faults.lock().read = Some(Default::default());
        let polls = timeout(SUITE_POLL_MAX, polled).await.is_ok();
        self.faults.lock().read = None;
        polls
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

fn lost_response() -> Status {
    Status::new(504, "Timeout", "the request has timed out, and may have been applied (an injected fault)")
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
