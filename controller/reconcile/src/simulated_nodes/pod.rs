//! The stages of a pod on a simulated node: which one is next, after how long, and what it writes.

use super::addresses::{self, Addresses, UNREGISTERED};
use super::script::{Fault, FullScript, Success};
use mechi_model::api::change::{Deletion, UpdateScope, delete, update};
use mechi_model::cache::Cache;
use mechi_model::digest::fnv;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::kv::{Revision, Txn};
use mechi_model::types::meta::{Condition, holds, set_condition};
use mechi_model::types::node::Node;
use mechi_model::types::pod::{Container, ContainerState, ContainerStatus, Pod, Running, Terminated, Waiting};
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;

/// The first wait before a crashed container is restarted.
const RESTART_MS_MIN: u64 = 1_000;

/// The longest such wait.
const RESTART_MS_MAX: u64 = 60_000;

/// From ready to succeeded, for a pod of a Job or a hook of Helm whose script has no such time.
const SUCCEED_MS: u64 = 100;

/// The annotation of the objects that Helm waits for, such as the pods of `helm test`.
const HELM_HOOK: &str = "helm.sh/hook";

/// The exit code of a container that SIGTERM has ended.
const TERMINATED: i32 = 143;

/// A stage of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Start,
    BecomeReady,
    Succeed,
    Fail,
    Crash,
    /// The containers of a terminating pod end, and a finalizer's controller needs to see how.
    Terminate,
    Go,
}

/// The next stage, and how many milliseconds after the previous one; `None` if there is none.
pub(super) fn next(pod: &Pod, created: Revision, script: &FullScript) -> Option<(Stage, u64)> {
    let (stages, policy) = (&script.stages, pod.spec.restart_policy.as_str());
    let can_end = matches!(policy, "Never" | "OnFailure");
    if pod.metadata.is_terminating() {
        return Some(match can_end && !pod.metadata.finalizers.is_empty() {
            true if pod.has_ended() => (Stage::Go, 0),
            true => (Stage::Terminate, stages.stop_ms),
            false => (Stage::Go, stages.stop_ms),
        });
    }
    if pod.has_ended() {
        return None;
    }
    if pod.status.phase != "Running" {
        return Some((Stage::Start, stages.start_ms));
    }
    let restarts = u32::try_from(pod.restarts()).unwrap_or(0);
    if !pod.is_ready() {
        let first = stages.ready_ms?;
        return Some((Stage::BecomeReady, if restarts == 0 { first } else { restart_ms(restarts) }));
    }
    let after = |fault: Option<Fault>, seed| fault.filter(|fault| fault.affects(seed)).map(|fault| fault.after_ms);
    // Each attempt of a container that is restarted after a failure has a new chance, like each pod of a Job.
    let attempt = if policy == "OnFailure" { created.wrapping_add(i64::from(restarts) << 20) } else { created };
    if let Some(ms) = after(stages.fail, attempt) {
        return Some((if policy == "OnFailure" { Stage::Crash } else { Stage::Fail }, ms));
    }
    if let Some(ms) = after(stages.crash, created) {
        return Some((if policy == "Never" { Stage::Fail } else { Stage::Crash }, ms));
    }
    let success_ms = match script.success {
        Success::After(ms) => Some(ms),
        Success::Never => None,
        Success::IfAwaited => is_awaited(pod).then_some(SUCCEED_MS),
    };
    success_ms.filter(|_| can_end).map(|ms| (Stage::Succeed, ms))
}

/// Whether a Job or Helm waits for the pod's end. Other pods run on, so that a test can write their end.
fn is_awaited(pod: &Pod) -> bool {
    pod.metadata.annotations.contains_key(HELM_HOOK)
        || pod.metadata.controller().is_some_and(|owner| owner.kind == "Job" && owner.api_version.starts_with("batch/"))
}

fn restart_ms(restarts: u32) -> u64 {
    RESTART_MS_MIN.saturating_mul(1 << (restarts - 1).min(16)).min(RESTART_MS_MAX)
}

/// The write of a stage; `None` if nothing changes.
pub(super) fn play(
    stage: Stage,
    pod: &Stored<Pod>,
    script: &FullScript,
    (cache, addresses): (&Cache, &mut Addresses),
    now: Time,
) -> Option<Txn> {
    if stage == Stage::Go {
        // The containers have stopped. Without finalizers the pod is deleted now.
        let stopped = Deletion { grace: Some(0), ..Deletion::default() };
        return delete(pod, &stopped, now).ok().flatten();
    }
    let mut new = pod.to_object();
    match stage {
        Stage::Start => {
            connect(&mut new, pod.created, cache, addresses);
            start(&mut new, script, now);
        }
        Stage::BecomeReady => ready(&mut new, now),
        Stage::Succeed => succeed(&mut new, now),
        Stage::Fail => fail(&mut new, script.exit_code, "Error", "its script says so", now),
        Stage::Crash => crash(&mut new, script.exit_code, now),
        Stage::Terminate => fail(&mut new, TERMINATED, "Error", "it was deleted", now),
        Stage::Go => unreachable!("it was done above"),
    }
    update(pod, new, UpdateScope::Status).ok().flatten()
}

/// Marks a pod with an invalid script as failed.
pub(super) fn refuse(pod: &Stored<Pod>, why: &str, now: Time) -> Option<Txn> {
    let mut new = pod.to_object();
    fail(&mut new, 1, "InvalidScript", why, now);
    update(pod, new, UpdateScope::Status).ok().flatten()
}

/// Replaces a pod's address that an older object has; `None` if there is none.
pub(super) fn readdress(pod: &Stored<Pod>, cache: &Cache, addresses: &mut Addresses) -> Option<Txn> {
    addresses::parse(&pod.status.pod_ip)
        .filter(|shown| !uses_host_network(pod) && addresses.is_taken(&pod.key(), *shown))?;
    let mut new = pod.to_object();
    connect(&mut new, pod.created, cache, addresses);
    update(pod, new, UpdateScope::Status).ok().flatten()
}

/// Whether the pod has its node's address.
pub(super) fn uses_host_network(pod: &Pod) -> bool {
    pod.spec.extra.get("hostNetwork").is_some_and(|uses| *uses == true)
}

/// Sets the addresses of a pod and its node. The API server derives `podIPs` and `hostIPs` from them.
fn connect(pod: &mut Pod, created: Revision, cache: &Cache, addresses: &mut Addresses) {
    let name = &pod.spec.node_name;
    let node = cache.get::<Node>("", name);
    let shown = node.and_then(|node| node.status.addresses.iter().find(|one| one.r#type == "InternalIP"));
    let drawn = || {
        let created = node.map_or(UNREGISTERED, |node| node.created);
        addresses.assign(&ObjectKey::new(Kind::Node, "", name), created).to_string()
    };
    pod.status.host_ip = shown.map_or_else(drawn, |shown| shown.address.clone());
    pod.status.pod_ip = match uses_host_network(pod) {
        true => pod.status.host_ip.clone(),
        false => addresses.assign(&pod.key(), created).to_string(),
    };
    pod.status.extra.retain(|name, _| name != "podIPs" && name != "hostIPs");
}

fn set_pod_condition(pod: &mut Pod, r#type: &str, holds: bool, reason: &str, now: Time) {
    let status = if holds { "True" } else { "False" }.to_owned();
    let condition = Condition { r#type: r#type.to_owned(), status, reason: reason.to_owned(), ..Default::default() };
    set_condition(&mut pod.status.conditions, condition, now);
}

fn set_ready(pod: &mut Pod, holds: bool, reason: &str, now: Time) {
    for r#type in ["ContainersReady", "Ready"] {
        set_pod_condition(pod, r#type, holds, reason, now);
    }
    pod.status.container_statuses.iter_mut().for_each(|container| container.ready = holds);
}

fn running(now: Time) -> ContainerState {
    ContainerState { running: Some(Running { started_at: Some(now), ..Default::default() }), ..Default::default() }
}

/// Starts the containers. The init containers have succeeded, except sidecars, which run on.
fn start(pod: &mut Pod, script: &FullScript, now: Time) {
    let runs = |container: &Container| ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone(),
        container_id: format!("simulated://{:016x}", fnv(pod.metadata.uid.bytes().chain(container.name.bytes()))),
        started: Some(true),
        state: running(now),
        ..Default::default()
    };
    let initialized = |container: &Container| {
        let mut status = ContainerStatus { ready: true, ..runs(container) };
        if container.extra.get("restartPolicy").is_none_or(|policy| policy != "Always") {
            exit(&mut status, 0, now);
        }
        status
    };
    pod.status.init_container_statuses = pod.spec.init_containers.iter().map(initialized).collect();
    pod.status.container_statuses = pod.spec.containers.iter().map(runs).collect();
    "Running".clone_into(&mut pod.status.phase);
    pod.status.start_time = Some(now);
    // No scheduler has seen a pod that was created with its node.
    if !holds(&pod.status.conditions, "PodScheduled") {
        set_pod_condition(pod, "PodScheduled", true, "", now);
    }
    set_pod_condition(pod, "Initialized", true, "", now);
    if script.stages.ready_ms == Some(0) {
        ready(pod, now);
    } else {
        set_ready(pod, false, "ContainersNotReady", now);
    }
}

fn ready(pod: &mut Pod, now: Time) {
    for container in &mut pod.status.container_statuses {
        if container.state.running.is_none() {
            container.state = running(now);
        }
        container.started = Some(true);
    }
    set_ready(pod, true, "", now);
}

/// Ends a container.
fn exit(container: &mut ContainerStatus, exit_code: i32, now: Time) {
    let terminated = Terminated {
        exit_code,
        reason: if exit_code == 0 { "Completed" } else { "Error" }.to_owned(),
        started_at: container.state.running.as_ref().and_then(|running| running.started_at),
        finished_at: Some(now),
        container_id: container.container_id.clone(),
        ..Default::default()
    };
    container.state = ContainerState { terminated: Some(terminated), ..Default::default() };
    container.started = Some(false);
}

/// Ends the containers for good, and then the sidecars.
fn end(pod: &mut Pod, phase: &str, exit_code: i32, now: Time) {
    pod.status.container_statuses.iter_mut().for_each(|container| exit(container, exit_code, now));
    for sidecar in pod.status.init_container_statuses.iter_mut().filter(|one| one.state.running.is_some()) {
        exit(sidecar, 0, now);
        sidecar.ready = false;
    }
    phase.clone_into(&mut pod.status.phase);
}

fn succeed(pod: &mut Pod, now: Time) {
    end(pod, "Succeeded", 0, now);
    set_pod_condition(pod, "Initialized", true, "PodCompleted", now);
    set_ready(pod, false, "PodCompleted", now);
}

fn fail(pod: &mut Pod, exit_code: i32, reason: &str, message: &str, now: Time) {
    end(pod, "Failed", exit_code, now);
    reason.clone_into(&mut pod.status.reason);
    message.clone_into(&mut pod.status.message);
    set_ready(pod, false, "PodFailed", now);
}

/// Ends the containers, which are restarted after a wait.
fn crash(pod: &mut Pod, exit_code: i32, now: Time) {
    for container in &mut pod.status.container_statuses {
        exit(container, exit_code, now);
        let waiting = Waiting { reason: "CrashLoopBackOff".to_owned(), ..Default::default() };
        let waiting = ContainerState { waiting: Some(waiting), ..Default::default() };
        container.last_state = std::mem::replace(&mut container.state, waiting);
        container.restart_count = container.restart_count.saturating_add(1);
    }
    set_ready(pod, false, "ContainersNotReady", now);
}
