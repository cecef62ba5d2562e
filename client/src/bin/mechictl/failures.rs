//! Remembers why the last call failed, so that mechictl can print a diagnosis after any failed command.
//!
//! Commands report failures with etcdctl's messages, which hide most causes behind "context deadline exceeded". These
//! messages all come from `session::etcdctl_message`, which records the original error here. If the command then fails,
//! the checks of the `doctor` command explain the last recorded error. A process runs only one command, so this state
//! is global.

use mechi_client::{Config, Error};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// What has gone wrong.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    Call(Error),
    /// The calls succeeded, but reported an active alarm.
    Alarm,
}

static LAST: Mutex<Option<Failure>> = Mutex::new(None);

/// The client configuration of each cluster that the command uses. `make-mirror` uses two clusters.
static CLUSTERS: Mutex<Vec<Config>> = Mutex::new(Vec::new());

static SLOW_CALL: Notify = Notify::const_new();

pub(crate) fn note(failure: Failure) {
    *LAST.lock() = Some(failure);
}

pub(crate) fn last() -> Option<Failure> {
    LAST.lock().clone()
}

pub(crate) fn note_cluster(config: &Config) {
    CLUSTERS.lock().push(config.clone());
}

pub(crate) fn clusters() -> Vec<Config> {
    CLUSTERS.lock().clone()
}

/// Notes that a call is still waiting for its response. Some commands have no timeout, so a diagnosis that waited for
/// their failure might never appear.
pub(crate) fn note_slow_call() {
    SLOW_CALL.notify_one();
}

/// Resolves at the first slow call.
pub(crate) async fn slow_call() {
    SLOW_CALL.notified().await;
}
