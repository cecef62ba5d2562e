//! Remembers why the last call has failed, so that one diagnosis can follow any command.
//!
//! Commands word their failures as etcdctl does, which turns most causes into "context deadline exceeded". All those
//! messages come from `session::words`, which notes the error here. If the command then fails, the doctor
//! explains the last note. A process runs one command, so the notes are global.

use mechi_client::{Config, Error};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// What has gone wrong.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    Call(Error),
    /// The calls have worked, and have found an alarm.
    Alarm,
}

static LAST: Mutex<Option<Failure>> = Mutex::new(None);

/// One for each cluster that the command uses: `make-mirror` has two.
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

/// Notes that a call is still waiting for its response. Some commands have no timeout, and so never fail.
pub(crate) fn note_slow_call() {
    SLOW_CALL.notify_one();
}

/// Resolves at the first slow call.
pub(crate) async fn slow_call() {
    SLOW_CALL.notified().await;
}
