//! Keeps the log within what the members' disks can take.
//!
//! *Growth* means commands that add data, such as puts. Each member's keeper reports its [`Room`], and three rules
//! follow from it:
//!
//! 1. No member appends more than its keeper has allowed, and a leader has at most one step uncommitted.
//! 2. A leader refuses growth unless it has room itself, and so has a quorum of the members that keep up.
//! 3. A full follower takes no growth, and falls behind.
//!
//! A log has no gaps, so a follower that declines a put cannot store the delete after it either. That must not stop the
//! cluster. So once the leader refuses growth, a full follower still takes the uncommitted end of the log, which rule 1
//! keeps small. And a follower whose data has outgrown its disk is offered snapshots, like any member that cannot go on
//! from the log. It takes one once the data has shrunk enough.
//!
//! Members tell each other their state in a field of their own, which they add to raft's messages. A member that sends
//! none has room. No such report affects what is committed: a wrong or lost one only delays or refuses writes.

use super::{BEST_SUCCESSOR, Node};
use crate::command;
use crate::disk::SECTOR_BYTES;
use crate::input::{Fill, Room};
use crate::types::{Index, MemberId, MonoMillis};
use protobuf::Message as _;
use raft::ProgressState;
use raft::eraftpb::{EntryType, Message};
use std::collections::BTreeMap;

/// The number of our field in raft's messages. Its value is a sum of the flags below.
const FLAGS_FIELD: u32 = 1_000;

/// The sender refuses growth from its clients.
const SHORT: u64 = 1;

/// The sender has outgrown its disk, and has declined the last append for that reason.
const NEEDS_SNAPSHOT: u64 = 2;

/// The sender leads, and no quorum has room.
const QUORUM_SHORT: u64 = 4;

/// The overhead of an append in the WAL: the header and padding of its batch, and the mark that follows it.
const APPEND_OVERHEAD_BYTES: u64 = 2 * SECTOR_BYTES as u64;

/// Election timeouts between two attempts of a leader without room to hand over.
const HAND_OVER_ELECTION_TIMEOUTS: u64 = 3;

/// What this member knows about the room of all members.
#[derive(Default)]
pub(super) struct Rooms {
    /// The keeper's last report, less the appends since.
    own: Room,
    /// Bytes of the entries that were not committed at that report, and that `own` does not allow for.
    uncounted_bytes: u64,
    /// Whether this follower has declined the last append.
    has_declined: bool,
    /// The flags in each member's last message, and when that came.
    others: BTreeMap<MemberId, (u64, MonoMillis)>,
    /// When this member last could append, or did not lead.
    writable_at: MonoMillis,
    next_hand_over: MonoMillis,
}

impl Node {
    /// Takes the keeper's report.
    pub(crate) fn set_room(&mut self, room: Room) {
        // Only committed entries are deducted. If the others could stop a follower, it would decline the very entries
        // that commit or replace them.
        let unmeasured_bytes = self.log_bytes_between(room.applied, self.commit_index());
        self.rooms.own = Room { writable: room.writable.saturating_sub(unmeasured_bytes), ..room };
        self.rooms.uncounted_bytes = self.uncommitted_bytes();
        self.rooms.has_declined &= room.fill >= Fill::Full;
    }

    /// The step of this member's budget. No batch of several commands is larger.
    pub(crate) fn step_bytes(&self) -> u64 {
        self.rooms.own.step
    }

    /// Bytes of entries that this leader may append now.
    pub(crate) fn appendable_bytes(&self) -> u64 {
        let Room { writable, step, .. } = self.rooms.own;
        writable.saturating_sub(self.rooms.uncounted_bytes).min(step.saturating_sub(self.uncommitted_bytes()))
    }

    fn uncommitted_bytes(&self) -> u64 {
        self.log_bytes_between(self.commit_index(), self.last_index())
    }

    fn log_bytes_between(&self, after: Index, last: Index) -> u64 {
        let log = self.raw.store();
        log.offset(last).saturating_sub(log.offset(after))
    }

    /// Deducts an append with `data_bytes` in its entries from the room.
    pub(super) fn spend_room(&mut self, data_bytes: usize) {
        let own = &mut self.rooms.own;
        own.writable = own.writable.saturating_sub(data_bytes as u64 + APPEND_OVERHEAD_BYTES);
        self.rooms.writable_at = self.now;
    }

    /// Whether this follower takes the entries of an `append`. If not, the leader sends them again, as after a loss.
    pub(super) fn takes(&mut self, append: &Message) -> bool {
        // raft stores nothing of an append that begins below the commit index. It only tells the leader where to go on,
        // which is how the leader learns that this member has installed a snapshot.
        if append.index < self.commit_index() {
            return true;
        }

        let is_needed = flags_of(append) & QUORUM_SHORT != 0 && append.commit <= self.last_index();
        self.rooms.has_declined = self.rooms.own.fill >= Fill::Full && !is_needed && has_growth(append);
        if self.rooms.has_declined || self.rooms.own.writable == 0 {
            return false;
        }

        self.spend_room(append.entries.iter().map(|entry| entry.data.len()).sum());
        true
    }

    /// Whether this member refuses growth from clients.
    pub(crate) fn refuses_growth(&self) -> bool {
        let by_leader = self.has_flag(MemberId(self.raw.raft.leader_id), QUORUM_SHORT);
        self.is_short(self.config.member) || self.is_quorum_short() || by_leader
    }

    /// Whether `member` is short of room, as far as this one knows.
    pub(super) fn is_short(&self, member: MemberId) -> bool {
        if member == self.config.member { self.rooms.own.fill >= Fill::Short } else { self.has_flag(member, SHORT) }
    }

    fn has_flag(&self, member: MemberId, flag: u64) -> bool {
        self.rooms.others.get(&member).is_some_and(|(flags, _)| flags & flag != 0)
    }

    /// Whether this member leads, and lacks a quorum with room because of a short member. If it lacks one only because
    /// members are down, writes must time out, and not fail for lack of space.
    fn is_quorum_short(&self) -> bool {
        let conf = &self.members.conf;
        self.is_raft_leader()
            && conf.all_voters().any(|voter| self.is_short(voter) && self.responds(voter))
            && !conf.has_quorum(|voter| self.has_room(voter))
    }

    /// Whether this leader can count on `member` to store growth. One that is behind may have no room for what it
    /// lacks.
    fn has_room(&self, member: MemberId) -> bool {
        let keeps_up = member == self.config.member || (self.responds(member) && !self.is_behind(member));
        keeps_up && !self.is_short(member)
    }

    fn responds(&self, member: MemberId) -> bool {
        let is_recent = |(_, at): &(u64, MonoMillis)| self.now.0 <= at.0 + self.config.election_timeout_ms();
        member == self.config.member || self.rooms.others.get(&member).is_some_and(is_recent)
    }

    /// Adds this member's flags to the messages that raft is about to send.
    pub(super) fn attach_flags(&mut self) {
        let needs_snapshot = self.rooms.has_declined && self.rooms.own.fill == Fill::Outgrown;
        let flags = SHORT * u64::from(self.is_short(self.config.member))
            + NEEDS_SNAPSHOT * u64::from(needs_snapshot)
            + QUORUM_SHORT * u64::from(self.is_quorum_short());

        if flags != 0 {
            for message in &mut self.raw.raft.msgs {
                message.mut_unknown_fields().add_varint(FLAGS_FIELD, flags);
            }
        }
    }

    /// Reads the flags in another member's message.
    pub(super) fn read_flags(&mut self, message: &Message) {
        if self.raw.raft.prs().get(message.from).is_some() {
            self.rooms.others.insert(MemberId(message.from), (flags_of(message), self.now));
        }
    }

    /// Forgets the flags of a member that has taken a snapshot, and so starts anew.
    pub(super) fn forget_flags(&mut self, member: MemberId) {
        self.rooms.others.remove(&member);
    }

    /// Lets a leader hand over if it alone lacks room, and offer snapshots to the followers that need one.
    pub(super) fn tick_room(&mut self) {
        let raft = &self.raw.raft;
        self.rooms.others.retain(|member, _| raft.prs().get(member.0).is_some());
        if self.rooms.own.writable > 0 || !self.is_raft_leader() {
            self.rooms.writable_at = self.now;
        }

        if self.is_raft_leader() {
            self.hand_over_for_room();
            self.offer_snapshots();
        }
    }

    /// Transfers leadership if this leader is short, or has waited for its keeper for an election timeout, while a
    /// quorum of the others has room.
    fn hand_over_for_room(&mut self) {
        let (own, election_ms) = (self.config.member, self.config.election_timeout_ms());
        let lacks_room = self.is_short(own) || self.now.0 > self.rooms.writable_at.0 + election_ms;
        let have_others_room = || self.members.conf.has_quorum(|voter| voter != own && self.has_room(voter));

        if lacks_room && self.now >= self.rooms.next_hand_over && have_others_room() {
            self.rooms.next_hand_over = MonoMillis(self.now.0 + HAND_OVER_ELECTION_TIMEOUTS * election_ms);
            self.transfer(BEST_SUCCESSOR);
        }
    }

    /// Makes raft send a snapshot in place of applied entries that a follower has outgrown.
    fn offer_snapshots(&mut self) {
        let applied = self.raw.raft.raft_log.applied;
        for (member, (flags, _)) in &self.rooms.others {
            let Some(progress) = self.raw.raft.mut_prs().get_mut(member.0) else { continue };
            if progress.state != ProgressState::Snapshot {
                let last = progress.matched.max(progress.committed_index);
                let is_needed = flags & NEEDS_SNAPSHOT != 0 && last < applied;
                progress.pending_request_snapshot = if is_needed { last + 1 } else { raft::INVALID_INDEX };
            }
        }
    }
}

fn flags_of(message: &Message) -> u64 {
    message.get_unknown_fields().get(FLAGS_FIELD).and_then(|field| field.varint.last().copied()).unwrap_or(0)
}

fn has_growth(append: &Message) -> bool {
    append
        .entries
        .iter()
        .any(|entry| entry.get_entry_type() == EntryType::EntryNormal && command::has_growth(&entry.data))
}
