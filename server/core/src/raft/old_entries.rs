//! Decides which applied entries stay available for members that lag, and sends them from the WAL.
//!
//! Only the newest entries are in memory. Older ones are read from the WAL, one message at a time, and the keeper does
//! not trim them while [`Node::log_needed_after`] names them. A member that needs still older entries gets a snapshot.
//!
//! Writes continue while a member catches up. If the entries that it needs next were given up meanwhile, it would need
//! another snapshot, and under load this would repeat for ever. So the leader *pins* them, however many they become. A
//! pin ends when its member needs only entries in memory, or when the keeper has had to trim the WAL for lack of room.

use super::{Node, convert, ready};
use crate::effect::Effect;
use crate::limits::{
    LOG_MEMORY_FRACTION, LOG_READS_INFLIGHT_MAX, LOG_REPLICATED_FRACTION, LOG_WINDOW_BYTES_MAX,
    SNAPSHOT_REQUEST_RETRY_MS,
};
use crate::types::entry::Entry;
use crate::types::{Index, MemberId, MonoMillis};
use raft::{Progress, ProgressState, eraftpb};
use std::collections::{BTreeMap, BTreeSet};

/// The members that catch up, and what this member keeps and reads for them.
#[derive(Default)]
pub(super) struct CatchUp {
    /// The last entry that each of them has, or gets with its snapshot. The entries after it stay.
    pins: BTreeMap<MemberId, Index>,
    /// The members for which a read of the WAL is under way.
    reading: BTreeSet<MemberId>,
    /// The WAL may lack the entries up to this one.
    trimmed: Index,
    /// No member needs the entries up to this one, or none will get them.
    needed_after: Index,
    /// When a snapshot was last requested; `None` once it is made.
    requested_at: Option<MonoMillis>,
}

impl Node {
    /// The WAL should keep the entries after this one, for members that lag.
    pub(crate) fn log_needed_after(&self) -> Index {
        self.catch_up.needed_after
    }

    /// Notes that the WAL is trimmed below `index`.
    pub(crate) fn trimmed(&mut self, index: Index) {
        self.catch_up.trimmed = self.catch_up.trimmed.max(index.saturating_sub(1));
        self.shrink_log(self.raw.raft.raft_log.applied);
    }

    /// Drops applied entries from memory, and gives up those that no member is likely to need.
    pub(super) fn shrink_log(&mut self, applied: Index) {
        let pinned = self.advance_pins().unwrap_or(applied).min(applied);
        let replicated = if self.is_raft_leader() { ready::replicated(&self.raw) } else { self.replicated };
        let window_bytes = self.config.log_window_bytes.min(LOG_WINDOW_BYTES_MAX);

        let conf = &self.members.conf;
        let is_only_member = conf.decides_alone(self.config.member) && conf.learners.is_empty();
        let unneeded = if is_only_member { applied } else { pinned.min(replicated) };
        let spare_bytes = if is_only_member { 0 } else { window_bytes / LOG_REPLICATED_FRACTION };

        let log = self.raw.mut_store();
        log.shrink(unneeded, spare_bytes);
        log.shrink(applied, window_bytes / LOG_MEMORY_FRACTION);
        log.forget(unneeded.max(self.catch_up.trimmed));
        log.forget_beyond(pinned, window_bytes as u64);
        self.catch_up.needed_after = unneeded.max(log.forgotten());
    }

    /// Moves each pin to the last entry that its member has acknowledged, ends the pins that are of no more use, and
    /// returns the oldest of the others.
    fn advance_pins(&mut self) -> Option<Index> {
        let (leads, raft, log) = (self.is_raft_leader(), &self.raw.raft, self.raw.store());
        self.catch_up.pins.retain(|member, pin| {
            let Some(progress) = raft.prs().get(member.0).filter(|_| leads) else { return false };
            *pin = progress.matched.max(*pin);
            log.forgotten() <= *pin && progress.matched < log.before_memory()
        });
        self.catch_up.pins.values().min().copied()
    }

    /// Asks for the next entries of each follower that needs them from the WAL, and has room for a message.
    pub(super) fn request_old_entries(&mut self, effects: &mut Vec<Effect>) {
        for (member, progress) in wal_followers(&self.raw) {
            let has_room = !progress.is_paused() && progress.ins.count() < LOG_READS_INFLIGHT_MAX;
            if has_room && self.catch_up.reading.insert(member) {
                let wanted = self.raw.store().wanted_from(progress.next_idx, self.config.append_bytes);
                effects.push(Effect::ReadLog { to: member, wanted });
            }
        }
    }

    /// Sends the `entries` from index `first` on, which were read for the member `to`. There are none if the WAL lacks
    /// the first one.
    pub(crate) fn log_read(&mut self, to: MemberId, first: Index, entries: Vec<Entry>) {
        self.catch_up.reading.remove(&to);
        if entries.is_empty() {
            return self.trimmed(first + 1);
        }

        let is_awaited = |(member, progress): &(_, &Progress)| *member == to && progress.next_idx == first;
        let Some((_, progress)) = wal_followers(&self.raw).find(is_awaited) else { return };
        // A follower in this state has accepted the last append, so it is alive and catches up.
        if progress.state == ProgressState::Replicate {
            self.catch_up.pins.entry(to).or_insert(progress.matched);
        }
        self.send_old_entries(to, entries.into_iter().map(convert::raft_entry).collect());
    }

    /// Sends an empty append to each follower that has not answered its appends from the WAL. If these or their
    /// responses were lost, its answer tells raft where to go on.
    pub(super) fn tick_old_entries(&mut self) {
        let waiting = wal_followers(&self.raw).filter(|(_, progress)| progress.ins.count() > 0);
        for member in Vec::from_iter(waiting.map(|(member, _)| member)) {
            self.send_old_entries(member, Vec::new());
        }
    }

    fn send_old_entries(&mut self, to: MemberId, entries: Vec<eraftpb::Entry>) {
        self.raw.store().set_loaded(Some(entries));
        self.raw.raft.send_append(to.0);
        self.raw.store().set_loaded(None);
    }

    /// Requests a snapshot if a follower awaits one, and pins the entries that will follow that snapshot.
    pub(super) fn request_awaited_snapshot(&mut self, effects: &mut Vec<Effect>) {
        let receivers = self.raw.store().take_awaiting_snapshot();
        if receivers.is_empty() {
            return;
        }

        for receiver in receivers {
            self.catch_up.pin_while_building(receiver, self.raw.raft.raft_log.applied);
        }
        let is_open = |at: MonoMillis| self.now.0 < at.0 + SNAPSHOT_REQUEST_RETRY_MS;
        if !self.catch_up.requested_at.is_some_and(is_open) {
            self.catch_up.requested_at = Some(self.now);
            effects.push(Effect::BuildSnapshot);
        }
    }

    /// Pins the entries after each snapshot that `effects` offer.
    pub(super) fn pin_offered_snapshots(&mut self, effects: &[Effect]) {
        for effect in effects {
            if let Effect::SendSnapshot { to, index, .. } = effect {
                self.catch_up.pin(*to, *index);
            }
        }
    }
}

impl CatchUp {
    /// Pins the entries after `index` for `receiver`, which is offered the snapshot that ends there.
    fn pin(&mut self, receiver: MemberId, index: Index) {
        self.pins.insert(receiver, index);
        self.needed_after = self.needed_after.min(index);
    }

    /// Pins the entries after `applied` for `receiver`, whose snapshot will end there or later.
    ///
    /// An earlier pin keeps its index, because the snapshot may have been begun at that index.
    fn pin_while_building(&mut self, receiver: MemberId, applied: Index) {
        self.pins.entry(receiver).or_insert(applied);
    }

    /// Marks the requested snapshot as made, so that a new request is not delayed.
    pub(super) fn snapshot_made(&mut self) {
        self.requested_at = None;
    }
}

/// The followers of this leader whose next entry is only in the WAL.
fn wal_followers(raw: &raft::RawNode<super::Log>) -> impl Iterator<Item = (MemberId, &Progress)> + use<'_> {
    let log = raw.store();
    let in_wal = log.forgotten() + 1..=log.before_memory();
    let may_have_any = raw.raft.state == raft::StateRole::Leader && !in_wal.is_empty();

    // raft keeps its followers in a hash map, so sort them to keep the order of the effects deterministic.
    let all = may_have_any.then(|| raw.raft.prs().iter()).into_iter().flatten();
    let lagging = all.filter(|(_, progress)| in_wal.contains(&progress.next_idx));
    BTreeMap::from_iter(lagging.map(|(id, progress)| (MemberId(*id), progress))).into_iter()
}
