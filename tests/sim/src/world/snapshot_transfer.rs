//! Transfers a snapshot from the leader to a lagging member.
//!
//! The leader offers the snapshot, and the member fetches it while it keeps running. The member is then stopped and
//! opened again, and finds a database that is newer than its WAL. The leader learns of every success and failure.

use super::event::Event;
use super::fetch::{Fetch, Progress, Source};
use super::{Exit, World};
use crate::recording::event_log::Note;
use crate::tested_core::types::{Index, Term};
use crate::violation::Checked;

impl World {
    pub(super) fn offer_snapshot(&mut self, from: u64, to: u64, index: Index, term: Term) {
        self.log.note(self.now, Note::SnapshotOffered, &[from, to, index], || {
            format!("{from} offers snapshot {index} of term {term} to {to}")
        });

        let source = Source { member: from, life: self.nodes[&from].life };
        let checkpoint = self.nodes[&from].expect_process().pin_checkpoint().expect("raft was told of one");
        let is_connected = self.network.connects(from, to);
        let receiver = self.node_mut(to);
        let accepts = is_connected && receiver.is_responsive() && receiver.fetch.is_none();
        if !accepts {
            self.schedule_after_latency(source.result_event(to, false));
            return;
        }

        receiver.fetch = Some(Fetch::new(source, checkpoint));
        let life = receiver.life;
        self.schedule_after_latency(Event::Fetch { member: to, life });
    }

    pub(super) fn step_fetch(&mut self, member: u64, life: u64) -> Checked {
        let Some(mut fetch) = self.node_mut(member).fetch.take() else { return Ok(()) };
        let (source, index) = (fetch.source, fetch.checkpoint.index());
        let progress = self.fetch_next_chunk(member, &mut fetch)?;
        let is_complete = progress == Progress::Complete;
        self.log.note(self.now, Note::SnapshotFileFetched, &[member, index, progress as u64], || {
            let completion = (progress != Progress::Failed).then_some(is_complete);
            format!("{member} fetches snapshot {index}: {completion:?}")
        });

        let delay = self.draw_file_transfer_time();
        if progress == Progress::Ongoing {
            self.node_mut(member).fetch = Some(fetch);
            self.schedule(delay, Event::Fetch { member, life });
            return Ok(());
        }

        self.schedule(delay, source.result_event(member, is_complete));
        if is_complete {
            self.install_snapshot(member)?;
        } else {
            self.node_mut(member).machine.remove_received();
        }
        Ok(())
    }

    fn fetch_next_chunk(&mut self, member: u64, fetch: &mut Fetch) -> Checked<Progress> {
        if !self.can_fetch_from(member, fetch.source) {
            return Ok(Progress::Failed);
        }

        let store = self.nodes[&fetch.source.member].expect_process().store.clone();
        let receiver = self.nodes.get_mut(&member).expect("a member of this cluster");
        fetch.step(&store, &mut receiver.machine, &self.options)
    }

    /// Reopens a member on the snapshot that it has fetched. A third of the time, the old process is killed instead of
    /// shutting down cleanly.
    fn install_snapshot(&mut self, member: u64) -> Checked {
        self.counters.installs += 1;

        let exit = if self.now.is_multiple_of(3) { Exit::KILL } else { Exit::Close };
        self.stop(member, exit)?;
        self.schedule_start(self.options.fsync.max, member);
        Ok(())
    }

    pub(super) fn can_fetch_from(&self, member: u64, source: Source) -> bool {
        let node = &self.nodes[&source.member];
        node.is_alive(source.life) && node.is_responsive() && self.network.connects(source.member, member)
    }

    pub(super) fn draw_file_transfer_time(&mut self) -> u64 {
        self.network.draw_latency() + self.options.fsync.max
    }
}
