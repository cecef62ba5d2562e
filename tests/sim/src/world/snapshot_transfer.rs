//! Transfers a snapshot from the leader to a lagging member.
//!
//! The leader offers the snapshot, and the member fetches it while it keeps running. The member is then stopped and
//! opened again, and finds a snapshot that is newer than its WAL. The leader learns of every success and failure.

use super::event::Event;
use super::fetch::{Fetch, Progress, Source};
use super::{Exit, World};
use crate::recording::event_log::Note;
use crate::tested_core::disk;
use crate::tested_core::types::{Index, Term};
use crate::violation::{Checked, io_context};

impl World {
    pub(super) fn offer_snapshot(&mut self, from: u64, to: u64, index: Index, term: Term, keeps_reserves: bool) {
        self.log.note(self.now, Note::SnapshotOffered, &[from, to, index], || {
            format!("{from} offers snapshot {index} of term {term} to {to}")
        });

        let source = Source { member: from, life: self.nodes[&from].life };
        let is_connected = self.network.connects(from, to);
        let receiver = self.node_mut(to);
        let accepts = is_connected && receiver.is_responsive() && receiver.fetch.is_none();
        if !accepts {
            self.schedule_after_latency(source.result_event(to, false));
            return;
        }

        receiver.expect_process_mut().is_fetching = true;
        receiver.fetch = Some(Fetch { keeps_reserves, ..Fetch::new(source, index) });
        let life = receiver.life;
        self.schedule_after_latency(Event::Fetch { member: to, life });
    }

    pub(super) fn step_fetch(&mut self, member: u64, life: u64) -> Checked {
        let Some(mut fetch) = self.node_mut(member).fetch.take() else { return Ok(()) };
        let Fetch { source, index, .. } = fetch;
        let result = self.fetch_next_file(member, &mut fetch);

        // Put the fetch back before handling an error. If the process exits, `stop` then finds the fetch and reports
        // its failure to the source.
        self.node_mut(member).fetch = Some(fetch);
        let Some(progress) = self.exit_on_disk_error(member, result)? else { return Ok(()) };
        let is_complete = progress == Progress::Complete;
        self.log.note(self.now, Note::SnapshotFileFetched, &[member, index, progress as u64], || {
            let completion = (progress != Progress::Failed).then_some(is_complete);
            format!("{member} fetches snapshot {index}: {completion:?}")
        });

        let delay = self.draw_file_transfer_time();
        if progress == Progress::Ongoing {
            self.schedule(delay, Event::Fetch { member, life });
            return Ok(());
        }

        let node = self.node_mut(member);
        node.fetch = None;
        node.expect_process_mut().is_fetching = false;
        self.schedule(delay, source.result_event(member, is_complete));
        if is_complete {
            self.install_snapshot(member)?;
        }
        Ok(())
    }

    fn fetch_next_file(&mut self, member: u64, fetch: &mut Fetch) -> Checked<Progress> {
        if !self.can_fetch_from(member, fetch.source) {
            return Ok(Progress::Failed);
        }

        let source = self.nodes[&fetch.source.member].expect_process();
        let machine = &self.nodes[&member].machine;
        if fetch.make_room(source, machine) {
            match fetch.copy_next_file(source, &machine.disk) {
                Err(error) if disk::is_full(&error) => {}
                result => return result.map_err(io_context("fetch a snapshot")),
            }
        }

        // A full disk only cancels the transfer. The keeper removes the fetched files.
        self.node_mut(member).expect_process_mut().fetch_lacked_room();
        Ok(Progress::Failed)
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
