//! Writes to the log that no client waits for: a new commit index, and the mark of how far the log is durable.
//!
//! The next synced write records both anyway. So they are written only once writes pause.

use crate::limits::WAL_MARK_DELAY;
use crate::pipeline::stage::Stage;
use crate::pipeline::wal_thread::Request;
use std::time::Instant;

#[derive(Default)]
pub(super) struct Postponed {
    commit: Option<Request>,
    /// The time of the last synced write, until it has its mark.
    unmarked: Option<Instant>,
}

impl Postponed {
    /// Takes a write that holds only a commit index; it replaces the one before.
    pub(super) fn hold_commit(&mut self, write: Request) {
        self.commit = Some(write);
    }

    /// A synced write with the newest commit index has gone to the log.
    pub(super) fn synced(&mut self) {
        *self = Self { commit: None, unmarked: Some(Instant::now()) };
    }

    /// Flushes if no synced write has gone to the log for [`WAL_MARK_DELAY`].
    pub(super) fn tick(&mut self, log: &Stage<Request>) {
        if self.unmarked.is_none_or(|at| at.elapsed() >= WAL_MARK_DELAY) {
            self.flush(log);
        }
    }

    pub(super) fn flush(&mut self, log: &Stage<Request>) {
        let Self { commit, unmarked } = std::mem::take(self);
        if let Some(commit) = commit {
            log.send(commit);
        }
        if unmarked.is_some() {
            log.send(Request::Mark);
        }
    }
}
