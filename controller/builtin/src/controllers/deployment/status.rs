//! A Deployment's status: the sums over its ReplicaSets, and the conditions Available, Progressing and ReplicaFailure.

use super::replica_sets::{ReplicaSets, clamp_replicas};
use super::strategy::{bounds, is_recreate};
use crate::controllers::replica_set::REPLICA_FAILURE;
use crate::controllers::{Now, Plan};
use mechi_model::types::meta::{Condition, set_condition};
use mechi_model::types::time::Time;
use mechi_model::types::workload::{Deployment, DeploymentStatus, ReplicaSetStatus};

const AVAILABLE: &str = "Available";
const PROGRESSING: &str = "Progressing";

/// The default of `progressDeadlineSeconds`.
const DEFAULT_DEADLINE_SECONDS: i32 = 600;

/// Computes the status. Requeues the Deployment for its progress deadline.
pub(super) fn compute(sets: &ReplicaSets<'_>, deployment: &Deployment, now: Now, plan: &mut Plan) -> DeploymentStatus {
    let mut status = count_pods(sets, deployment);
    update_available(deployment, &mut status, now.time);
    update_progressing(sets, deployment, &mut status, now, plan);
    update_replica_failure(sets, &mut status.conditions, now.time);
    status
}

fn count_pods(sets: &ReplicaSets<'_>, deployment: &Deployment) -> DeploymentStatus {
    let sum =
        |field: fn(&ReplicaSetStatus) -> i32| clamp_replicas(sets.all().map(|set| i64::from(field(&set.status))).sum());
    let available_replicas = sum(|status| status.available_replicas);

    DeploymentStatus {
        observed_generation: deployment.metadata.generation,
        replicas: sum(|status| status.replicas),
        updated_replicas: sets.new.map_or(0, |new| new.status.replicas),
        ready_replicas: sum(|status| status.ready_replicas),
        available_replicas,
        unavailable_replicas: clamp_replicas(sets.total_size() - i64::from(available_replicas)),
        ..deployment.status.clone()
    }
}

fn update_available(deployment: &Deployment, status: &mut DeploymentStatus, now: Time) {
    // Recreate may stop all pods at once, but the Deployment is not available meanwhile.
    let (_, unavailable_max) = bounds(deployment);
    let tolerated = if is_recreate(deployment) { 0 } else { unavailable_max };

    let available = if status.available_replicas >= deployment.desired_replicas().saturating_sub(tolerated) {
        condition(AVAILABLE, "True", "MinimumReplicasAvailable", "Deployment has minimum availability.", now)
    } else {
        condition(
            AVAILABLE,
            "False",
            "MinimumReplicasUnavailable",
            "Deployment does not have minimum availability.",
            now,
        )
    };
    set_condition(&mut status.conditions, available, now);
}

/// The state of a rollout. It is stored as the reason of the condition Progressing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Paused,
    Underway,
    Complete,
    TimedOut,
}

impl Progress {
    /// The stored state; `None` for a new Deployment.
    fn stored_in(status: &DeploymentStatus) -> Option<Self> {
        let reason = &find_progressing(status)?.reason;
        let known = [Self::Paused, Self::Complete, Self::TimedOut].into_iter().find(|state| state.reason() == reason);
        Some(known.unwrap_or(Self::Underway))
    }

    fn reason(self) -> &'static str {
        match self {
            Self::Paused => "DeploymentPaused",
            Self::Underway => "ReplicaSetUpdated",
            Self::Complete => "NewReplicaSetAvailable",
            Self::TimedOut => "ProgressDeadlineExceeded",
        }
    }

    /// Stores the state. The message names `subject` as the object that rolls out.
    fn store(self, status: &mut DeploymentStatus, subject: &str, now: Time) {
        let (truth, message) = match self {
            Self::Paused => ("Unknown", "Deployment is paused".to_owned()),
            Self::Underway => ("True", format!("{subject} is progressing.")),
            Self::Complete => ("True", format!("{subject} has successfully progressed.")),
            Self::TimedOut => ("False", format!("{subject} has timed out progressing.")),
        };
        set_condition(&mut status.conditions, condition(PROGRESSING, truth, self.reason(), &message, now), now);
    }
}

fn update_progressing(
    sets: &ReplicaSets<'_>,
    deployment: &Deployment,
    status: &mut DeploymentStatus,
    now: Now,
    plan: &mut Plan,
) {
    let subject = match sets.new {
        Some(new) => format!("ReplicaSet \"{}\"", new.metadata.name),
        None => format!("Deployment \"{}\"", deployment.metadata.name),
    };
    if deployment.spec.paused {
        return Progress::Paused.store(status, &subject, now.time);
    }
    if sets.new.is_some() && is_complete(status, deployment.desired_replicas()) {
        return Progress::Complete.store(status, &subject, now.time);
    }

    let old = &deployment.status;
    let previous = Progress::stored_in(old);
    let was_complete = previous == Some(Progress::Complete);
    let is_observed = old.observed_generation >= deployment.metadata.generation;
    let counts = [old.updated_replicas, status.updated_replicas, status.replicas];
    let keeps_its_pods = sets.new.is_some() && counts == [deployment.desired_replicas(); 3];
    if was_complete && (is_observed || keeps_its_pods) {
        // Only a new template or size starts a rollout. A new annotation does not, nor do pods that fail later.
        return;
    }

    if was_complete || has_advanced(old, status) {
        // Restart the deadline, which counts from the condition's last update. The condition is removed first, because
        // setting an equal condition would keep the old time.
        status.conditions.retain(|condition| condition.r#type != PROGRESSING);
        Progress::Underway.store(status, &subject, now.time);
    } else if matches!(previous, None | Some(Progress::Paused)) {
        // The rollout is new or was resumed, so its deadline starts now.
        Progress::Underway.store(status, &subject, now.time);
    } else if previous == Some(Progress::TimedOut) {
        // The rollout stays timed out until it advances.
        return;
    }

    // The rollout is underway. If it already was and has not advanced, its old deadline still applies.
    match progress_deadline(deployment, status, now.time) {
        Some(deadline) if deadline <= now.time => Progress::TimedOut.store(status, &subject, now.time),
        Some(deadline) => plan.requeue_at(now.ms_at(deadline)),
        None => {}
    }
}

/// Whether exactly the desired pods exist, and all are new and available.
fn is_complete(status: &DeploymentStatus, desired: i32) -> bool {
    status.replicas == desired && status.updated_replicas == desired && status.available_replicas == desired
}

/// Whether a rollout has come closer to its end.
fn has_advanced(old: &DeploymentStatus, new: &DeploymentStatus) -> bool {
    let outdated = |status: &DeploymentStatus| status.replicas.saturating_sub(status.updated_replicas);
    new.updated_replicas > old.updated_replicas
        || outdated(new) < outdated(old)
        || new.ready_replicas > old.ready_replicas
        || new.available_replicas > old.available_replicas
}

/// When a rollout times out unless it advances; `None` if it has no deadline.
fn progress_deadline(deployment: &Deployment, status: &DeploymentStatus, now: Time) -> Option<Time> {
    let seconds = match deployment.spec.progress_deadline_seconds? {
        i32::MAX => return None,
        ..=0 => DEFAULT_DEADLINE_SECONDS,
        seconds => seconds,
    };
    let last_advance = find_progressing(status).and_then(|condition| condition.last_update_time).unwrap_or(now);
    Some(Time(last_advance.0 + i64::from(seconds)))
}

fn find_progressing(status: &DeploymentStatus) -> Option<&Condition> {
    status.conditions.iter().find(|condition| condition.r#type == PROGRESSING)
}

/// Copies the condition ReplicaFailure from a ReplicaSet, preferably from the new one.
fn update_replica_failure(sets: &ReplicaSets<'_>, conditions: &mut Vec<Condition>, now: Time) {
    let new_then_old = sets.new.iter().chain(&sets.old);
    let failure = new_then_old
        .flat_map(|set| &set.status.conditions)
        .find(|condition| condition.r#type == REPLICA_FAILURE && condition.status == "True");

    if let Some(failure) = failure {
        set_condition(conditions, condition(REPLICA_FAILURE, "True", &failure.reason, &failure.message, now), now);
    } else {
        conditions.retain(|condition| condition.r#type != REPLICA_FAILURE);
    }
}

fn condition(r#type: &str, status: &str, reason: &str, message: &str, now: Time) -> Condition {
    Condition {
        r#type: r#type.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_update_time: Some(now),
        ..Default::default()
    }
}
