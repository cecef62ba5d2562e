//! Writes to the log that no client waits for: a new commit index, and the mark of how far the log is durable.
//!
//! The next synced write records both anyway. So they are written only after a whole tick without one.

use crate::pipeline::stage::Stage;
use crate::pipeline::wal_thread::Request;

#[derive(Default)]
pub(super) struct Postponed {
    commit: Option<Request>,
    owes_mark: bool,
    synced_since_tick: bool,
}

impl Postponed {
    /// Takes a write that holds only a commit index; it replaces the one before.
    pub(super) fn hold_commit(&mut self, write: Request) {
        self.commit = Some(write);
    }

    /// A synced write with the newest commit index has gone to the log.
    pub(super) fn synced(&mut self) {
        *self = Self { commit: None, owes_mark: true, synced_since_tick: true };
    }

    /// Flushes if no synced write has gone to the log since the last tick.
    pub(super) fn tick(&mut self, log: &Stage<Request>) {
        if !std::mem::take(&mut self.synced_since_tick) {
            self.flush(log);
        }
    }

    pub(super) fn flush(&mut self, log: &Stage<Request>) {
        let Self { commit, owes_mark, .. } = std::mem::take(self);
        if let Some(commit) = commit {
            log.send(commit);
        }
        if owes_mark {
            log.send(Request::Mark);
        }
    }
}
