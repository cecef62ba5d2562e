//! Postpones the WAL writes that no client waits for: a new commit index, and the mark of how far the WAL is durable.
//!
//! The next synced write records both anyway. So they are written separately only when no synced write has happened for
//! a while.

use crate::limits::WAL_MARK_DELAY;
use crate::pipeline::stage::Stage;
use crate::pipeline::wal_handle::Request;
use std::time::Instant;

#[derive(Default)]
pub(super) struct Postponed {
    /// The write of the newest commit index.
    commit: Option<Request>,
    /// When the last synced write was sent; `None` once a mark has followed it.
    last_synced_write: Option<Instant>,
}

impl Postponed {
    /// Postpones a write that holds only a commit index. It replaces an earlier one.
    pub(super) fn hold_commit(&mut self, write: Request) {
        self.commit = Some(write);
    }

    /// Notes that a synced write goes to the WAL. That write includes the newest commit index.
    pub(super) fn note_synced_write(&mut self) {
        self.commit = None;
        self.last_synced_write = Some(Instant::now());
    }

    /// Flushes if there has been no synced write for [`WAL_MARK_DELAY`].
    pub(super) fn tick(&mut self, wal: &Stage<Request>) {
        if self.last_synced_write.is_none_or(|sent| sent.elapsed() >= WAL_MARK_DELAY) {
            self.flush(wal);
        }
    }

    /// Sends the postponed writes to the WAL.
    pub(super) fn flush(&mut self, wal: &Stage<Request>) {
        if let Some(commit) = self.commit.take() {
            wal.send(commit);
        }
        if self.last_synced_write.take().is_some() {
            wal.send(Request::Mark);
        }
    }
}
