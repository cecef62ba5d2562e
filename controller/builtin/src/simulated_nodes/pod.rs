//! The status that a simulated node writes for a pod in each stage, as a kubelet would.

use super::addresses::{self, Addresses, UNREGISTERED};
use super::script::FullScript;
use super::stage::Stage;
use super::{SIMULATED, node, node_key};
use mechi_model::cache::Cache;
use mechi_model::client::change::{Deletion, UpdateScope, delete, update};
use mechi_model::digest::fnv;
use mechi_model::kv::{Revision, Txn};
use mechi_model::types::meta::{Condition, holds, set_condition};
use mechi_model::types::node::Node;
use mechi_model::types::placement::tolerates;
use mechi_model::types::pod::{Container, ContainerState, ContainerStatus, Pod, Running, Terminated, Waiting};
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;

/// The exit code of a container that SIGTERM has ended.
const SIGTERM_EXIT_CODE: i32 = 143;

/// The reason in the status of a rejected pod.
pub(super) const NOT_SIMULATED: &str = "NotSimulated";

/// The write with which a pod enters a stage; `None` if nothing changes.
pub(super) fn enter_stage(
    stage: Stage,
    pod: &Stored<Pod>,
    script: &FullScript,
    cache: &Cache,
    addresses: &mut Addresses,
    now: Time,
) -> Option<Txn> {
    match stage {
        Stage::Start => update_status(pod, |updated| {
            assign_addresses(updated, pod.created, cache, addresses);
            start(updated, script, now);
        }),
        Stage::BecomeReady => update_status(pod, |pod| become_ready(pod, now)),
        Stage::Succeed => update_status(pod, |pod| succeed(pod, now)),
        Stage::Fail => update_status(pod, |pod| fail(pod, script.exit_code, "Error", "its script says so", now)),
        Stage::Crash => update_status(pod, |pod| crash(pod, script.exit_code, now)),
        Stage::Terminate => update_status(pod, |pod| fail(pod, SIGTERM_EXIT_CODE, "Error", "it was deleted", now)),
        Stage::ConfirmDeletion => {
            // Without a grace period, only finalizers can still hold the pod.
            let at_once = Deletion { grace: Some(0), ..Deletion::default() };
            delete(pod, &at_once, now).ok().flatten()
        }
    }
}

pub(super) fn fail_for_invalid_script(pod: &Stored<Pod>, message: &str, now: Time) -> Option<Txn> {
    update_status(pod, |pod| fail(pod, 1, "InvalidScript", message, now))
}

/// Rejects a pod that has not asked to be simulated; `None` if its status says so already.
///
/// The pod fails, so that its controller replaces it on a real node. But a new pod that tolerates all taints stays
/// pending: its replacements could be bound to a simulated node again, without end.
pub(super) fn reject(pod: &Stored<Pod>, now: Time) -> Option<Txn> {
    let message = format!(
        "node {} is simulated, and the cluster has a real node: to simulate the pod, give it a toleration with the key \
         {SIMULATED}; to run it, keep it off the nodes with that label",
        pod.spec.node_name
    );

    let stays_pending = !pod.is_running() && tolerates(&pod.spec, &node::taint());
    update_status(pod, |pod| {
        if stays_pending {
            pod.status.reason = NOT_SIMULATED.to_owned();
            pod.status.message = message;
        } else {
            fail(pod, 1, NOT_SIMULATED, &message, now);
        }
    })
}

/// Gives a pod a new address if an older object has the same address; `None` if there is no such conflict.
pub(super) fn replace_duplicate_address(pod: &Stored<Pod>, cache: &Cache, addresses: &mut Addresses) -> Option<Txn> {
    let address = addresses::parse(&pod.status.pod_ip)?;
    if uses_host_network(pod) || !addresses.has_older_holder(&pod.key(), address) {
        return None;
    }
    update_status(pod, |updated| assign_addresses(updated, pod.created, cache, addresses))
}

/// Whether the pod has its node's address.
pub(super) fn uses_host_network(pod: &Pod) -> bool {
    pod.spec.extra.get("hostNetwork").is_some_and(|value| *value == true)
}

/// Writes a changed status, guarded by the pod's version; `None` if nothing changes.
fn update_status(pod: &Stored<Pod>, change: impl FnOnce(&mut Pod)) -> Option<Txn> {
    let mut updated = pod.to_object();
    change(&mut updated);
    update(pod, updated, UpdateScope::Status).ok().flatten()
}

fn assign_addresses(pod: &mut Pod, created: Revision, cache: &Cache, addresses: &mut Addresses) {
    pod.status.host_ip = node_address(cache, &pod.spec.node_name, addresses);
    pod.status.pod_ip = if uses_host_network(pod) {
        pod.status.host_ip.clone()
    } else {
        addresses.assign(&pod.key(), created).to_string()
    };

    // The API server derives these lists from `podIP` and `hostIP`.
    pod.status.extra.retain(|name, _| name != "podIPs" && name != "hostIPs");
}

/// The address in a node's status, or else the one that the node is going to report.
fn node_address(cache: &Cache, name: &str, addresses: &mut Addresses) -> String {
    let Some(node) = cache.get::<Node>("", name) else {
        return addresses.assign(&node_key(name), UNREGISTERED).to_string();
    };
    match node.status.addresses.iter().find(|entry| entry.r#type == "InternalIP") {
        Some(entry) => entry.address.clone(),
        None => addresses.assign(&node_key(name), node.created).to_string(),
    }
}

/// Starts the containers. The init containers have succeeded at once, except for sidecars, which run on.
fn start(pod: &mut Pod, script: &FullScript, now: Time) {
    let uid = &pod.metadata.uid;
    pod.status.init_container_statuses =
        pod.spec.init_containers.iter().map(|container| init_container_status(uid, container, now)).collect();
    pod.status.container_statuses =
        pod.spec.containers.iter().map(|container| running_container_status(uid, container, now)).collect();
    pod.status.phase = "Running".to_owned();
    pod.status.start_time = Some(now);

    // A pod that was created with `nodeName` has bypassed the scheduler, and so lacks this condition.
    if !holds(&pod.status.conditions, "PodScheduled") {
        set_pod_condition(pod, "PodScheduled", true, "", now);
    }
    set_pod_condition(pod, "Initialized", true, "", now);

    // If there is no delay before the pod becomes ready, one write covers both stages.
    if script.stages.ready_ms == Some(0) {
        become_ready(pod, now);
    } else {
        set_readiness(pod, false, "ContainersNotReady", now);
    }
}

fn running_container_status(pod_uid: &str, container: &Container, now: Time) -> ContainerStatus {
    ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone(),
        container_id: format!("simulated://{:016x}", fnv(pod_uid.bytes().chain(container.name.bytes()))),
        started: Some(true),
        state: running_since(now),
        ..Default::default()
    }
}

fn init_container_status(pod_uid: &str, container: &Container, now: Time) -> ContainerStatus {
    let mut status = ContainerStatus { ready: true, ..running_container_status(pod_uid, container, now) };

    let is_sidecar = container.extra.get("restartPolicy").is_some_and(|policy| policy == "Always");
    if !is_sidecar {
        exit(&mut status, 0, now);
    }
    status
}

/// Makes the pod ready, and restarts containers that have crashed.
fn become_ready(pod: &mut Pod, now: Time) {
    for container in &mut pod.status.container_statuses {
        if container.state.running.is_none() {
            container.state = running_since(now);
        }
        container.started = Some(true);
    }
    set_readiness(pod, true, "", now);
}

fn succeed(pod: &mut Pod, now: Time) {
    stop_containers(pod, 0, now);
    pod.status.phase = "Succeeded".to_owned();
    set_pod_condition(pod, "Initialized", true, "PodCompleted", now);
    set_readiness(pod, false, "PodCompleted", now);
}

fn fail(pod: &mut Pod, exit_code: i32, reason: &str, message: &str, now: Time) {
    stop_containers(pod, exit_code, now);
    pod.status.phase = "Failed".to_owned();
    pod.status.reason = reason.to_owned();
    pod.status.message = message.to_owned();
    set_readiness(pod, false, "PodFailed", now);
}

/// Ends the containers, which then wait for their restart.
fn crash(pod: &mut Pod, exit_code: i32, now: Time) {
    let backoff = Waiting { reason: "CrashLoopBackOff".to_owned(), ..Default::default() };
    let waiting = ContainerState { waiting: Some(backoff), ..Default::default() };

    for container in &mut pod.status.container_statuses {
        exit(container, exit_code, now);
        container.last_state = std::mem::replace(&mut container.state, waiting.clone());
        container.restart_count = container.restart_count.saturating_add(1);
    }
    set_readiness(pod, false, "ContainersNotReady", now);
}

/// Ends the containers for good, and then the sidecars, which always exit with code 0.
fn stop_containers(pod: &mut Pod, exit_code: i32, now: Time) {
    for container in &mut pod.status.container_statuses {
        exit(container, exit_code, now);
    }
    for sidecar in pod.status.init_container_statuses.iter_mut().filter(|status| status.state.running.is_some()) {
        exit(sidecar, 0, now);
        sidecar.ready = false;
    }
}

fn exit(container: &mut ContainerStatus, exit_code: i32, now: Time) {
    let reason = if exit_code == 0 { "Completed" } else { "Error" };
    let terminated = Terminated {
        exit_code,
        reason: reason.to_owned(),
        started_at: container.state.running.as_ref().and_then(|running| running.started_at),
        finished_at: Some(now),
        container_id: container.container_id.clone(),
        ..Default::default()
    };

    container.state = ContainerState { terminated: Some(terminated), ..Default::default() };
    container.started = Some(false);
}

fn running_since(now: Time) -> ContainerState {
    ContainerState { running: Some(Running { started_at: Some(now), ..Default::default() }), ..Default::default() }
}

fn set_readiness(pod: &mut Pod, is_ready: bool, reason: &str, now: Time) {
    set_pod_condition(pod, "ContainersReady", is_ready, reason, now);
    set_pod_condition(pod, "Ready", is_ready, reason, now);
    for container in &mut pod.status.container_statuses {
        container.ready = is_ready;
    }
}

fn set_pod_condition(pod: &mut Pod, r#type: &str, holds: bool, reason: &str, now: Time) {
    let status = if holds { "True" } else { "False" };
    let condition = Condition {
        r#type: r#type.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        ..Default::default()
    };
    set_condition(&mut pod.status.conditions, condition, now);
}
