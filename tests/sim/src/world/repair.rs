//! Repairs a member that cannot start because its files are damaged.
//!
//! Another member, the donor, commits a *barrier*: an entry that changes nothing. Every entry that the damaged member
//! helped to commit precedes the barrier. The damaged member can therefore safely replace its whole disk with a
//! snapshot that includes the barrier. Any step may fail, and the member then tries to start again.

use super::World;
use super::event::Event;
use super::fetch::{Fetch, Progress, Source};
use crate::clients::operation::{ClientRequest, OPERATOR_CLIENT, Outcome};
use crate::hardware::WAL_DIR;
use crate::hardware::machine::Machine;
use crate::recording::event_log::Note;
use crate::tested_core::recovery::repair::begin_wal;
use crate::violation::Checked;
use bytes::Bytes;
use mechi_proto::etcdserverpb::DeleteRangeRequest;
use mechi_proto::mechipb::command::Request;

/// A repair that is under way.
pub(super) struct Repair {
    donor: Source,
    barrier_op: u64,
    /// The time by which the donor must have a snapshot that covers the barrier.
    snapshot_deadline: u64,
    /// `None` until the donor has that snapshot.
    fetch: Option<Fetch>,
    /// The machine that replaces the damaged one at the end.
    replacement: Machine,
}

impl World {
    /// Asks a random other member for a barrier. In a single-member cluster there is no donor, so the member stays down
    /// until its fault ends.
    pub(super) fn begin_repair(&mut self, member: u64) -> Checked {
        let members = self.options.members;
        if members == 1 {
            if self.node_mut(member).machine.put_store_back() {
                self.schedule_start_after_failure(member);
            }
            return Ok(());
        }

        // Pick any member except `member` itself. Ids start at 1, and wrap around.
        let skipped = self.rngs.scheduler.below(members - 1);
        let donor = (member + skipped) % members + 1;
        // Use the delete of an unused key as the barrier. Like the server's barrier, it changes nothing, and the model
        // can replay it.
        let barrier = DeleteRangeRequest { key: Bytes::from_static(b"\0barrier"), ..Default::default() };
        let barrier_op = self.issue(OPERATOR_CLIENT, donor, ClientRequest::Write(Request::DeleteRange(barrier)));

        let replacement = Machine::new(self.options.disk_bytes(member));

        let donor = Source { member: donor, life: self.nodes[&donor].life };
        let snapshot_deadline = self.now + 2 * self.client_timeout();
        self.repairs.insert(member, Repair { donor, barrier_op, snapshot_deadline, fetch: None, replacement });
        self.schedule(self.options.latency.max, Event::Repair { member });
        Ok(())
    }

    pub(super) fn step_repair(&mut self, member: u64) -> Checked {
        let Some(mut repair) = self.repairs.remove(&member) else { return Ok(()) };

        match self.advance_repair(member, &mut repair)? {
            Progress::Ongoing => {
                self.repairs.insert(member, repair);
                let delay = self.draw_file_transfer_time();
                self.schedule(delay, Event::Repair { member });
            }
            Progress::Complete => self.finish_repair(member, repair)?,
            Progress::Failed => {
                self.node_mut(member).machine.put_store_back();
                self.schedule_start_after_failure(member);
            }
        }
        Ok(())
    }

    /// Waits for the barrier, then for the donor's snapshot, and then fetches one chunk in each call.
    fn advance_repair(&mut self, member: u64, repair: &mut Repair) -> Checked<Progress> {
        if !self.can_fetch_from(member, repair.donor) {
            return Ok(Progress::Failed);
        }

        let barrier = match self.operation(repair.barrier_op).outcome {
            None => return Ok(Progress::Ongoing),
            Some(Outcome::Answer { at, .. }) => at,
            Some(_) => return Ok(Progress::Failed),
        };

        let donor = self.node_mut(repair.donor.member).expect_process_mut();
        let Some(fetch) = &mut repair.fetch else {
            repair.fetch = donor.checkpoint_for_repair(barrier)?.map(|checkpoint| Fetch::new(repair.donor, checkpoint));
            return Ok(if self.now < repair.snapshot_deadline { Progress::Ongoing } else { Progress::Failed });
        };

        let store = donor.store.clone();
        fetch.step(&store, &mut repair.replacement, &self.options)
    }

    /// Begins a WAL after the fetched snapshot, and starts the member on its new machine.
    fn finish_repair(&mut self, member: u64, repair: Repair) -> Checked {
        let checkpoint = repair.fetch.expect("a repair ends with its fetch").checkpoint;
        let (index, term) = (checkpoint.index(), checkpoint.meta.applied_term);
        self.log
            .note(self.now, Note::Repaired, &[member, index], || format!("{member} is repaired with snapshot {index}"));

        let mut machine = repair.replacement;
        begin_wal(&machine.disk, WAL_DIR, self.options.wal_options(), (index, term))
            .map_err(|error| format!("begin the WAL: {error}"))?;
        machine.wal_model.on_repair(&self.raft.terms_up_to(index).expect("a snapshot holds only committed entries"));
        self.raft.forget_votes(member, term);

        self.counters.repairs += 1;
        self.node_mut(member).machine = machine;
        self.schedule_start(0, member);
        Ok(())
    }
}
