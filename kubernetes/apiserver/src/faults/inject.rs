//! The hooks that a server calls around each request and event. They ask the ledger for a fault, and cause it.

use super::ledger::Event;
use super::plan::Fitting;
use super::{Exemption, Faults, Kind, Plan, Program, Source, Step, TESTED_USER};
use crate::call::Call;
use crate::limits::{FAULT_CRASH_MAX, FAULT_DELAY, FAULT_OBJECTS_MAX, FAULT_OUTAGE};
use crate::verbs::Write;
use mechi_model::json::Json;
use mechi_model::kv::Revision;
use mechi_model::rules::resources;
use mechi_model::rules::status::{Result, Status};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::sleep;

pub(super) const VERSION: &str = "metadata.resourceVersion";

/// What the hooks need from the cluster behind a server.
pub(crate) trait Cluster: Sync {
    /// Reads the object that a call names, whatever its subresource.
    fn stored(&self, call: &Call) -> impl Future<Output = Result<Option<Value>>> + Send;

    /// Gives a stored object a new resource version, and keeps its content. Returns false if it has changed meanwhile.
    fn rewrite(&self, call: &Call, stored: &Value) -> impl Future<Output = Result<bool>> + Send;

    /// Kills a node. It returns after `duration`, or never if that is `None`.
    fn fail_node(&self, name: &str, duration: Option<Duration>);
}

/// A write between [`Faults::before_write`] and [`Faults::after_write`].
#[derive(Default)]
pub(crate) struct PendingWrite {
    trace_index: Option<usize>,
    fault: Option<Kind>,
    /// Its object before the write; null if there was none.
    pub(super) stored: Value,
}

impl Faults {
    /// Counts a request of the program, and injects the fault of a read.
    ///
    /// # Errors
    ///
    /// The read is refused.
    pub(crate) async fn before_request(&self, cluster: &impl Cluster, call: &Call, verb: &str) -> Result<()> {
        let Some(plan) = self.plan_for(call) else { return Ok(()) };
        self.count_request(verb);

        if !matches!(verb, "get" | "list" | "watch") || call.resource.builtin_kind() == "Lease" {
            return Ok(());
        }
        if self.program == Program::Suite {
            // The controller's reads cannot be distinguished from the suite's assertions, so no read gets a fault.
            self.note_read_of_suite(call, verb);
            return Ok(());
        }

        let name = name_in_plan(cluster, call, &stored_or_null(cluster, call).await).await?;
        let fault = self.ledger().decide_read(plan, &action(call, verb), &name);
        match fault.and_then(Kind::refusal_code) {
            Some(code) => Err(refusal(code)),
            None => Ok(()),
        }
    }

    /// Injects the fault of an event that is about to be sent. Returns how the watch ends after the event, if it does.
    ///
    /// # Errors
    ///
    /// The event is lost. Kubernetes never skips one silently: the watch fails, and the client has to list.
    pub(crate) async fn before_event(
        &self,
        cluster: &impl Cluster,
        call: &Call,
        r#type: &str,
        object: &Value,
        revision: Revision,
    ) -> Result<Option<Result<()>>> {
        let Some(plan) = self.plan_for(call) else { return Ok(None) };

        let name = name_in_plan(cluster, call, object).await?;
        let node = object.text("spec.nodeName");
        let is_on_node = call.resource.builtin_kind() == "Pod" && !node.is_empty() && self.program != Program::Suite;
        let event = Event { r#type, object: &name, uid: object.text("metadata.uid"), revision, is_on_node };
        let fault = self.ledger().decide_event(plan, &event);

        let expired = || Status::new(410, "Expired", format!("too old resource version: {revision}"));
        match fault {
            Some(Kind::Delay) => sleep(FAULT_DELAY).await,
            Some(Kind::Lose) => {
                sleep(FAULT_DELAY).await;
                return Err(expired());
            }
            Some(Kind::Close) => return Ok(Some(Ok(()))),
            Some(Kind::Compact) => return Ok(Some(Err(expired()))),
            Some(Kind::DeadNode) => cluster.fail_node(node, Some(FAULT_OUTAGE)),
            Some(Kind::LostNode) => cluster.fail_node(node, None),
            _ => {}
        }
        Ok(None)
    }

    /// Traces a write of any user, and injects the part of its fault that comes before the write.
    ///
    /// # Errors
    ///
    /// The write must not be applied.
    pub(crate) async fn before_write(
        &self,
        cluster: &impl Cluster,
        call: &Call,
        verb: &str,
        write: &Write,
    ) -> Result<PendingWrite> {
        if self.plan.is_none() {
            return Ok(PendingWrite::default());
        }
        self.count_if_exempt(call);
        if call.is_dry_run() {
            return Ok(PendingWrite::default());
        }
        self.hold.released().await;

        let stored = stored_or_null(cluster, call).await;
        let object = match write {
            Write::Create(object) if call.name.is_empty() => object,
            _ => &stored,
        };
        let name = name_in_plan(cluster, call, object).await?;
        let action = action(call, verb);
        let Some(plan) = self.plan_for(call) else {
            let trace_index = self.ledger().trace.push(Step::new(Source::Test, &action, &name));
            return Ok(PendingWrite { trace_index, fault: None, stored });
        };
        self.note_if_lease(call, write, object);

        let is_conditional = verb != "deletecollection" && !expected_version(write).is_empty();
        let fitting = Fitting::write(self.program, is_conditional);
        let step = Step::new(Source::Program, &action, &name);
        let (trace_index, fault) = self.ledger().decide_write(plan, step, &fitting);

        let mut pending = PendingWrite { trace_index, fault: None, stored };
        if let Some(fault) = fault
            && self.prepare(cluster, call, write, &pending.stored, fault.fault).await?
        {
            pending.fault = Some(fault.fault);
            self.ledger().record_injection(fault, &action);
            self.interrupt(&pending).await?;
        }
        Ok(pending)
    }

    /// Traces the outcome of a write, and injects the rest of its fault.
    ///
    /// # Errors
    ///
    /// The response is lost.
    pub(crate) async fn after_write(&self, pending: PendingWrite, outcome: &Result<(u16, Value)>) -> Result<()> {
        if let Some(index) = pending.trace_index {
            let step = &mut self.ledger().trace.steps[index];
            step.code = Some(outcome.as_ref().map_or_else(|status| status.code, |(code, _)| *code));
            step.is_change = outcome.as_ref().is_ok_and(|(_, response)| is_change(&pending.stored, response));
        }

        match pending.fault {
            Some(Kind::Restart) => {
                self.restarts.send_replace(());
                // The connection closes meanwhile.
                sleep(FAULT_DELAY).await;
                Ok(())
            }
            Some(Kind::Timeout) => Err(lost_response()),
            Some(Kind::CrashAfter) => Err(self.kill_operator().await),
            _ => Ok(()),
        }
    }

    /// Checks whether this write can get the fault, and returns false if not. For a conflict, it also rewrites the
    /// object so that the write's resource version is stale.
    async fn prepare(
        &self,
        cluster: &impl Cluster,
        call: &Call,
        write: &Write,
        stored: &Value,
        kind: Kind,
    ) -> Result<bool> {
        let may_fail_suite = self.program == Program::Suite && kind != Kind::Stall;
        if may_fail_suite && !self.hold.is_write_of_controller().await {
            return Ok(false);
        }
        if kind != Kind::Conflict {
            return Ok(true);
        }

        // Cause a conflict only if the program's write would change the object. Otherwise our rewrite would expose
        // other users to a change, and to conflicts, that they would not see without the fault.
        let would_change = stored.text(VERSION) == expected_version(write) && asks_for_change(call, write, stored);
        Ok(would_change && cluster.rewrite(call, stored).await?)
    }

    /// Marks a write's step with its fault, and delays or stops the write if the fault does that.
    async fn interrupt(&self, pending: &PendingWrite) -> Result<()> {
        let refusal_code = pending.fault.and_then(Kind::refusal_code);
        if let Some(index) = pending.trace_index {
            let step = &mut self.ledger().trace.steps[index];
            step.fault = pending.fault;
            step.code = refusal_code;
        }

        if let Some(code) = refusal_code {
            return Err(refusal(code));
        }
        match pending.fault {
            Some(Kind::Stall) => sleep(FAULT_DELAY).await,
            Some(Kind::CrashBefore) => return Err(self.kill_operator().await),
            _ => {}
        }
        Ok(())
    }

    /// Asks the test bed to kill the operator, and returns an error response after allowing time for that.
    async fn kill_operator(&self) -> Status {
        self.crash.notify_one();
        sleep(FAULT_CRASH_MAX).await;
        lost_response()
    }

    /// Returns the plan if this call can get faults.
    fn plan_for(&self, call: &Call) -> Option<&Plan> {
        self.plan.as_ref().filter(|_| self.is_of_program(call) && !call.is_dry_run())
    }

    fn is_of_program(&self, call: &Call) -> bool {
        call.user.login == TESTED_USER || self.program == Program::Suite
    }

    fn count_request(&self, verb: &str) {
        let requests = &mut self.ledger().requests;
        requests.all += 1;
        requests.watches += u64::from(verb == "watch");
    }

    fn count_if_exempt(&self, call: &Call) {
        let is_of_program = self.is_of_program(call);
        if is_of_program && call.is_dry_run() {
            self.ledger().trace.count_exempt(Exemption::DryRun);
        } else if !is_of_program && call.user.login.starts_with("system:serviceaccount:") {
            self.ledger().trace.count_exempt(Exemption::ServiceAccount);
        }
    }

    fn note_read_of_suite(&self, call: &Call, verb: &str) {
        if verb == "watch" {
            self.ledger().trace.push(Step::new(Source::Program, verb, &call.resource.qualified()));
        } else {
            self.hold.note_read(call.key());
        }
    }

    fn note_if_lease(&self, call: &Call, write: &Write, object: &Value) {
        let takes_lease = call.resource.builtin_kind() == "Lease" && !matches!(write, Write::Delete(_));
        let leases = &mut self.ledger().leases;
        if takes_lease && leases.len() < FAULT_OBJECTS_MAX {
            leases.insert(call.resource.key(&call.namespace, object_name(call, object)));
        }
    }
}

/// Reads the call's object for its name and version. If that fails, the request itself will say why.
async fn stored_or_null(cluster: &impl Cluster, call: &Call) -> Value {
    if call.name.is_empty() {
        return Value::Null;
    }
    cluster.stored(call).await.ok().flatten().unwrap_or_default()
}

/// Names an object as plans do. `object` is null for a collection, and if the call's object does not exist.
async fn name_in_plan(cluster: &impl Cluster, call: &Call, object: &Value) -> Result<String> {
    let name = without_generated_suffix(object, object_name(call, object));

    let mut namespace = if call.namespace.is_empty() { object.namespace() } else { &call.namespace }.to_owned();
    if !namespace.is_empty()
        && let Some(stored) = cluster.stored(&Call::own(resources::named("namespaces"), "", &namespace)).await?
    {
        namespace = without_generated_suffix(&stored, &namespace);
    }
    Ok(format!("{}/{namespace}/{name}", call.resource.qualified()))
}

pub(super) fn object_name<'a>(call: &'a Call, object: &'a Value) -> &'a str {
    if call.name.is_empty() { object.name() } else { &call.name }
}

fn without_generated_suffix(object: &Value, name: &str) -> String {
    match object.text("metadata.generateName") {
        "" => name.to_owned(),
        prefix => format!("{prefix}*"),
    }
}

/// The verb with the subresource, as in `update status`.
fn action(call: &Call, verb: &str) -> String {
    if call.subresource.is_empty() { verb.to_owned() } else { format!("{verb} {}", call.subresource) }
}

/// The resource version that the object must have; empty if the write names none.
fn expected_version(write: &Write) -> &str {
    match write {
        Write::Create(_) => "",
        Write::Update(patch) => patch.resource_version(),
        Write::Delete(options) => options.text("preconditions.resourceVersion"),
    }
}

fn asks_for_change(call: &Call, write: &Write, stored: &Value) -> bool {
    let Write::Update(patch) = write else { return true };
    patch.applied_to(&call.resource, stored.clone()).is_ok_and(|patched| patched != *stored)
}

/// Whether a successful write has changed its object. The response to a deletion may have no version.
pub(super) fn is_change(stored: &Value, response: &Value) -> bool {
    response.text(VERSION).is_empty() || response.text(VERSION) != stored.text(VERSION)
}

fn refusal(code: u16) -> Status {
    let message = "the server cannot handle the request now (an injected fault)";
    match code {
        // Kubernetes' flow control always tells the client when to retry.
        429 => Status { details: json!({"retryAfterSeconds": 1}), ..Status::new(code, "TooManyRequests", message) },
        503 => Status::new(code, "ServiceUnavailable", message),
        _ => Status::new(code, "InternalError", message),
    }
}

fn lost_response() -> Status {
    Status::new(504, "Timeout", "the request has timed out, and may have been applied (an injected fault)")
}
