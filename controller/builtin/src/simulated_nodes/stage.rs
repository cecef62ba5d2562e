//! The stages of a pod on a simulated node: which one is next, and after how long. Both follow from the stored pod and
//! its script alone.
//!
//! ```text
//! bound ─▶ Start ─▶ BecomeReady ─▶ Succeed or Fail
//!                      ▲   │
//!                      └─ Crash
//!
//! terminating ─▶ Terminate, if a finalizer needs the result ─▶ ConfirmDeletion
//! ```

use super::script::{FullScript, Success};
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;

/// The first wait before a crashed container is restarted.
const RESTART_MS_MIN: u64 = 1_000;

/// The longest such wait.
const RESTART_MS_MAX: u64 = 60_000;

/// The time from ready to succeeded for a Job's pod or a Helm hook, unless the script sets one.
const DEFAULT_SUCCEED_MS: u64 = 100;

/// The annotation of the objects that Helm waits for, such as the pods of `helm test`.
const HELM_HOOK: &str = "helm.sh/hook";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Start,
    BecomeReady,
    Succeed,
    Fail,
    /// The containers end, and will be restarted.
    Crash,
    /// The containers of a terminating pod exit. The result is written to its status, because a finalizer needs it.
    Terminate,
    /// The containers of a terminating pod have stopped, so the pod may go.
    ConfirmDeletion,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct NextStage {
    pub(super) stage: Stage,
    /// How long after the previous stage this one begins.
    pub(super) delay_ms: u64,
}

impl Stage {
    /// Whether the pod's containers run after this stage.
    pub(super) fn runs_containers(self) -> bool {
        matches!(self, Self::Start | Self::BecomeReady)
    }

    fn after(self, delay_ms: u64) -> NextStage {
        NextStage { stage: self, delay_ms }
    }
}

/// A pod's next stage; `None` if it stays as it is.
pub(super) fn next(pod: &Stored<Pod>, script: &FullScript) -> Option<NextStage> {
    if pod.metadata.is_terminating() {
        return Some(next_when_terminating(pod, script));
    }
    if pod.has_ended() {
        return None;
    }
    if pod.status.phase != "Running" {
        return Some(Stage::Start.after(script.stages.start_ms));
    }
    if pod.is_ready() {
        return next_when_ready(pod, script);
    }

    let first_delay_ms = script.stages.ready_ms?;
    let delay_ms = match restarts(pod) {
        0 => first_delay_ms,
        restarts => restart_delay_ms(restarts),
    };
    Some(Stage::BecomeReady.after(delay_ms))
}

fn next_when_terminating(pod: &Pod, script: &FullScript) -> NextStage {
    let is_result_needed = can_end(pod) && !pod.metadata.finalizers.is_empty();
    if !is_result_needed {
        Stage::ConfirmDeletion.after(script.stages.stop_ms)
    } else if pod.has_ended() {
        Stage::ConfirmDeletion.after(0)
    } else {
        Stage::Terminate.after(script.stages.stop_ms)
    }
}

/// The next stage of a ready pod. A scripted fault takes precedence over success. The restart policy can turn a failure
/// into a crash with a restart, and the reverse.
fn next_when_ready(pod: &Stored<Pod>, script: &FullScript) -> Option<NextStage> {
    let policy = pod.spec.restart_policy.as_str();

    if let Some(fault) = script.stages.fail {
        if policy == "OnFailure" {
            // Mix the restart count into the hash input, so that each restart has a new chance to succeed, like each
            // new pod of a Job.
            let attempt = pod.created.wrapping_add(i64::from(restarts(pod)) << 20);
            if fault.affects(attempt) {
                return Some(Stage::Crash.after(fault.after_ms));
            }
        } else if fault.affects(pod.created) {
            return Some(Stage::Fail.after(fault.after_ms));
        }
    }

    if let Some(fault) = script.stages.crash
        && fault.affects(pod.created)
    {
        let stage = if policy == "Never" { Stage::Fail } else { Stage::Crash };
        return Some(stage.after(fault.after_ms));
    }

    if !can_end(pod) {
        return None;
    }
    match script.success {
        Success::After(delay_ms) => Some(Stage::Succeed.after(delay_ms)),
        Success::IfAwaited if is_awaited(pod) => Some(Stage::Succeed.after(DEFAULT_SUCCEED_MS)),
        Success::IfAwaited | Success::Never => None,
    }
}

/// Whether the pod's restart policy lets its containers end for good.
fn can_end(pod: &Pod) -> bool {
    matches!(pod.spec.restart_policy.as_str(), "Never" | "OnFailure")
}

/// Whether a Job or Helm waits for the pod's end. Other pods keep running, so that a test can set their final status
/// itself.
fn is_awaited(pod: &Pod) -> bool {
    let controller = pod.metadata.controller();
    let is_of_job = controller.is_some_and(|owner| owner.kind == "Job" && owner.api_version.starts_with("batch/"));
    is_of_job || pod.metadata.annotations.contains_key(HELM_HOOK)
}

fn restarts(pod: &Pod) -> u32 {
    u32::try_from(pod.restarts()).unwrap_or(0)
}

/// The wait doubles with each restart. The bound on the shift only prevents an overflow.
fn restart_delay_ms(restarts: u32) -> u64 {
    let doublings = (restarts - 1).min(16);
    (RESTART_MS_MIN << doublings).min(RESTART_MS_MAX)
}
