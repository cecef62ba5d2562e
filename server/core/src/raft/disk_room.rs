//! Tracks free disk space across the cluster, so that the leader accepts only the writes that a quorum has room for.
//!
//! *Growth* means commands that add data, such as puts. A member is *short* if its disk has no room for growth.
//!
//! A log has no gaps, so a follower that cannot store a put cannot store the delete after it either. The leader must
//! therefore stop before its followers do. Each follower reports its [`Room`] in its responses to heartbeats, and the
//! leader appends only while a quorum has reported room. A vote carries a report too, so a new leader knows the room of
//! a quorum before its first append. If every possible quorum includes a short member, the leader refuses growth, and
//! its heartbeats tell the followers to refuse growth from their own clients, too.
//!
//! The last entry may exceed the room. Otherwise a put that is larger than the room would block all later commands,
//! and never make a member short. The excess comes from the keeper's reserve for upkeep, so batches shrink with the
//! room.
//!
//! If the quorum does not need a short follower, the follower stops accepting growth and falls behind, which preserves
//! its reserved disk space. It cannot catch up from the log, because the deletes that would free space come after puts
//! that it cannot store. So the leader *rescues* it with a snapshot, once the data has shrunk enough to fit. Until
//! commits stall without it, neither entries nor a snapshot may take the room for that rescue. If they do stall, and
//! all that the follower lacks fits into its reserves, the leader's heartbeats tell it that it is *needed*.
//!
//! The reports use the fields `reject_hint` and `index`, and heartbeats also use `reject`. raft ignores those fields in
//! these messages. A member that leaves them 0 counts as having room. No report affects what is committed: a wrong
//! or lost one only delays or refuses writes.

use super::Node;
use crate::command;
use crate::effect::Effect;
use crate::input::Room;
use crate::limits::{DISK_COPIES, RAFT_NUMBER_MAX, RESCUE_ROOM_FRACTION};
use crate::types::{Index, MemberId, MonoMillis, Term};
use raft::ProgressState;
use raft::eraftpb::{EntryType, Message, MessageType};
use std::collections::BTreeMap;

/// A follower that becomes short may still spend 1/n of its usable bytes on entries that were already in flight.
const GRACE_FRACTION: u64 = 16;

/// A batch of several commands takes at most 1/n of its author's room for growth.
const BATCH_ROOM_FRACTION: u64 = 10;

/// Election timeouts between two attempts of a short leader to hand over.
const HAND_OVER_ELECTION_TIMEOUTS: u64 = 3;

/// Election timeouts for which a short follower must have made no progress before it is offered a snapshot.
const STALLED_ELECTION_TIMEOUTS: u64 = 3;

/// Election timeouts between two snapshot offers to the same short follower.
const RESCUE_ELECTION_TIMEOUTS: u64 = 10;

/// The `reject_hint` of a follower whose disk sets no limit.
const UNLIMITED: u64 = 0;

/// The `reject_hint` of a short follower, and of a leader whose quorum is short.
const SHORT: u64 = 1;

/// All other followers send `GROWTH_BASE + room.growth` as their `reject_hint`.
const GROWTH_BASE: u64 = 2;

/// What this member knows about the room of all members.
#[derive(Default)]
pub(super) struct Rooms {
    own: Room,
    /// The offset in the log from which the room for growth in `own` counts.
    measured_offset: u64,
    /// Bytes of growth that this member still takes from its leader although it is short.
    grace_bytes: u64,
    /// When this short follower began to block commits, by declining entries although the quorum needs it.
    needed_since: Option<MonoMillis>,
    /// The leader's term, if its last heartbeat said that it refuses growth.
    refusing_term: Option<Term>,
    /// The leader's term, if its last heartbeat said that this member is needed.
    needed_term: Option<Term>,
    /// The report in the last vote that each member has given to this one.
    votes: BTreeMap<MemberId, Report>,
    leading: Option<Leading>,
}

/// What a follower or a voter has said about its room.
#[derive(Clone, Copy)]
struct Report {
    term: Term,
    /// [`UNLIMITED`], [`SHORT`], or [`GROWTH_BASE`] plus its room for growth.
    hint: u64,
    /// Its [`Room::usable`], or its [`Room::installable`] if it is short.
    usable: u64,
    /// Its commit index. The room is for the entries after this one.
    committed: Index,
}

impl Report {
    fn of(message: &Message) -> Self {
        Self { term: message.term, hint: message.reject_hint, usable: message.index, committed: message.commit }
    }
}

/// A leader's view of its followers, for one term.
struct Leading {
    term: Term,
    since: MonoMillis,
    followers: BTreeMap<MemberId, Follower>,
    /// The offset in the log up to which a quorum has room.
    limit: u64,
    /// Whether every quorum of responding members includes a short member.
    is_quorum_short: bool,
    next_hand_over: MonoMillis,
    /// The commit index at the last tick.
    committed: Index,
    /// When the commit index last rose, or no entry was waiting for it.
    committed_at: MonoMillis,
}

/// A follower's last report, and the state of its rescue.
struct Follower {
    reported_at: MonoMillis,
    /// The offset in the leader's log up to which it has room; `None` if it is short.
    limit: Option<u64>,
    /// Its [`Room::usable`], or its [`Room::installable`] if it is short.
    usable: u64,
    /// Its commit index.
    committed: Index,
    /// Its last entry.
    matched: Index,
    /// Since when it has lagged without getting further.
    stalled_since: MonoMillis,
    rescue: Rescue,
    next_rescue: MonoMillis,
}

impl Follower {
    /// Whether a new snapshot of this size would help: the follower is short or has declined the last snapshot, and the
    /// new one fits its disk.
    fn would_gain_from(&self, snapshot_bytes: u64) -> bool {
        let lacks_room = self.limit.is_none() || self.rescue == Rescue::Declined;
        // A follower whose disk sets no limit reports 0 usable bytes, and so is never rescued.
        lacks_room && snapshot_bytes < self.usable
    }
}

/// The steps by which a follower gets a snapshot that fits its disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rescue {
    None,
    /// The follower has declined the last snapshot. A new snapshot may be smaller, if the data has shrunk since.
    Declined,
    /// A snapshot that reaches this index is requested.
    Building(Index),
    /// The snapshot is offered, and the transfer has not ended.
    Offered,
}

impl Node {
    /// Takes the keeper's report.
    pub(crate) fn set_room(&mut self, room: Room) {
        if room.is_short && !self.rooms.own.is_short {
            self.rooms.grace_bytes = room.usable / GRACE_FRACTION;
            self.rooms.needed_since = None;
        }
        self.rooms.own = room;
        self.rooms.measured_offset = self.raw.store().offset(room.applied.min(self.commit_index()));

        // The throttle allows only for committed entries. If the others could stop a follower, it would decline the
        // very entries that commit or replace them.
        let writable = room.writable.saturating_sub(self.unmeasured_bytes(self.commit_index()));
        self.throttle.set_writable(self.now, writable);
    }

    /// Bytes of the entries up to `index` that the keeper's last report does not allow for.
    fn unmeasured_bytes(&self, index: Index) -> u64 {
        self.raw.store().offset(index).saturating_sub(self.rooms.measured_offset)
    }

    /// This member's room for growth after the entry at `index`.
    fn growth_after(&self, index: Index) -> u64 {
        self.rooms.own.growth.saturating_sub(self.unmeasured_bytes(index))
    }

    /// Whether commands that need more space are refused.
    pub(crate) fn refuses_growth(&self) -> bool {
        let by_leader = match self.leading() {
            Some(leading) => leading.is_quorum_short,
            None => self.rooms.refusing_term == Some(self.raw.raft.term) && self.role().leader.is_some(),
        };
        self.rooms.own.is_short || by_leader
    }

    /// Whether a follower of this leader has last reported that it is short.
    pub(super) fn is_short_follower(&self, member: MemberId) -> bool {
        let follower = self.leading().and_then(|leading| leading.followers.get(&member));
        follower.is_some_and(|follower| follower.limit.is_none())
    }

    /// Bytes of entries that this leader may append now. There is no limit while it refuses growth, so deletes pass.
    pub(crate) fn appendable_bytes(&self) -> u64 {
        let Some(leading) = self.leading().filter(|_| !self.refuses_growth()) else { return u64::MAX };
        let quorum_bytes = leading.limit.saturating_sub(self.raw.store().offset(self.last_index()));
        quorum_bytes.min(self.growth_after(self.last_index()))
    }

    /// Bytes of commands that this member may put into one batch. A batch cannot be split, and may reach the log when
    /// other batches have taken most of the room.
    pub(crate) fn batch_bytes_max(&self) -> u64 {
        if self.refuses_growth() { u64::MAX } else { self.growth_after(self.last_index()) / BATCH_ROOM_FRACTION }
    }

    /// Whether this follower has room for the entries of an `append`. If a short follower accepts them, this also
    /// deducts their size from its room.
    pub(super) fn has_room_for(&mut self, append: &Message) -> bool {
        // raft stores nothing of an append that begins below the commit index. It only tells the leader where to go on,
        // which is how the leader learns that this member has installed a snapshot.
        let is_outdated = append.index < self.raw.raft.raft_log.committed;
        if !self.rooms.own.is_short || is_outdated {
            return true;
        }

        let growth = growth_bytes(append);
        if growth == 0 {
            return true;
        }

        // Entries that block all commits need no room in a snapshot, since the deletes behind them come first.
        let is_blocking_commits = self.is_blocking_commits(append);
        let copies = if is_blocking_commits { DISK_COPIES - 1 } else { DISK_COPIES };
        let disk_bytes = growth * copies;

        let rooms = &mut self.rooms;
        let kept_bytes = rooms.own.snapshot.saturating_add(growth) / RESCUE_ROOM_FRACTION;
        let is_within_grace = rooms.grace_bytes > 0 && disk_bytes + kept_bytes <= rooms.own.usable;
        let may_use_reserves = is_within_grace || is_blocking_commits;
        if !may_use_reserves || disk_bytes > rooms.own.usable {
            return false;
        }

        rooms.grace_bytes = rooms.grace_bytes.saturating_sub(growth);
        rooms.own.usable -= disk_bytes;
        rooms.own.installable = rooms.own.installable.saturating_sub(disk_bytes);

        // The leader's commit index never passes a follower that keeps up, whether or not the quorum needs it. So the
        // wait begins anew, unless the leader has said that no quorum has room.
        if rooms.refusing_term != Some(append.term) {
            rooms.needed_since = None;
        }
        true
    }

    /// Whether the leader has said that it needs this follower, or has committed nothing beyond this follower's log for
    /// an election timeout.
    ///
    /// The quorum then needs this follower, and the deletes that would free space come after the entries of `append`.
    fn is_blocking_commits(&mut self, append: &Message) -> bool {
        if append.commit > self.raw.raft.raft_log.last_index() {
            self.rooms.needed_since = None;
            return self.rooms.needed_term == Some(append.term);
        }

        let since = *self.rooms.needed_since.get_or_insert(self.now);
        self.now.0 >= since.0 + self.config.election_timeout_ms()
    }

    /// Adds what this member knows about room to raft's outgoing heartbeats, their responses, and votes.
    pub(super) fn attach_room_reports(&mut self) {
        let is_quorum_short = self.leading().is_some_and(|leading| leading.is_quorum_short);
        let needed_followers = self.needed_followers();
        let own = self.rooms.own;
        let is_limited = own.growth < RAFT_NUMBER_MAX - GROWTH_BASE;
        let committed = self.commit_index();

        // The entries that have arrived since the last settle have no offset yet, and may be committed.
        let arrived_bytes = self.raw.raft.raft_log.unstable.entries_size as u64;
        let growth = self.growth_after(committed).saturating_sub(arrived_bytes);

        for message in &mut self.raw.raft.msgs {
            let kind = message.get_msg_type();
            if kind == MessageType::MsgHeartbeat && is_quorum_short {
                message.reject_hint = SHORT;
            }
            if kind == MessageType::MsgHeartbeat && needed_followers.contains(&MemberId(message.to)) {
                message.reject = true;
            }

            if is_limited && (kind == MessageType::MsgHeartbeatResponse || is_granted_vote(message)) {
                let usable = if own.is_short { own.installable } else { own.usable };
                message.reject_hint = if own.is_short { SHORT } else { GROWTH_BASE + growth };
                message.index = usable.min(RAFT_NUMBER_MAX);
                // raft ignores the commit index of a vote that has no `commit_term`.
                message.commit = committed;
            }
        }
    }

    /// The short voters that could end a stall of commits by spending their reserves on the entries that they lack.
    ///
    /// A follower without room for all of them keeps its reserves. It would not end the stall, and would lose the room
    /// for its rescue.
    fn needed_followers(&self) -> Vec<MemberId> {
        let Some(leading) = self.leading().filter(|_| self.are_commits_stalled()) else { return Vec::new() };
        let log = self.raw.store();

        let mut needed = Vec::new();
        for (&member, follower) in &leading.followers {
            let is_short_voter = follower.limit.is_none() && self.members.conf.is_voter(member);
            let lacking_bytes = log.offset(self.last_index()) - log.offset(follower.committed);
            if is_short_voter && lacking_bytes * DISK_COPIES <= follower.usable {
                needed.push(member);
            }
        }
        needed
    }

    /// Reads the room that another member has added to a heartbeat, its response, or a vote.
    pub(super) fn read_room(&mut self, message: &Message) {
        let term = self.raw.raft.term;
        let kind = message.get_msg_type();
        let sender = MemberId(message.from);

        if kind == MessageType::MsgHeartbeat && message.term >= term {
            self.rooms.refusing_term = (message.reject_hint == SHORT).then_some(message.term);
            self.rooms.needed_term = message.reject.then_some(message.term);
        }
        if kind == MessageType::MsgHeartbeatResponse && message.term == term {
            self.take_report(sender, Report::of(message));
            self.judge_quorum();
        }
        if is_granted_vote(message) && message.term == term && self.members.conf.is_voter(sender) {
            self.rooms.votes.insert(sender, Report::of(message));
        }
    }

    /// Updates this leader's view of a follower.
    fn take_report(&mut self, member: MemberId, report: Report) {
        let raft = &self.raw.raft;
        let now = self.now;
        let Some(leading) = &mut self.rooms.leading else { return };
        let Some(progress) = raft.prs().get(member.0) else { return };

        // A follower that lags needs its room for the entries that it lacks, before any new one.
        let limit = match report.hint {
            UNLIMITED => Some(u64::MAX),
            SHORT => None,
            hint => Some(raft.store().offset(report.committed).saturating_add(hint - GROWTH_BASE)),
        };

        let follower = leading.followers.entry(member).or_insert(Follower {
            reported_at: now,
            limit,
            usable: report.usable,
            committed: report.committed,
            matched: progress.matched,
            stalled_since: now,
            rescue: Rescue::None,
            next_rescue: now,
        });
        follower.reported_at = now;
        follower.limit = limit;
        follower.usable = report.usable;
        follower.committed = report.committed;

        let has_caught_up = progress.matched >= raft.raft_log.committed;
        if has_caught_up || follower.matched != progress.matched {
            follower.matched = progress.matched;
            follower.stalled_since = now;
        }

        // A follower with little data may have room for growth, but not for the snapshot that it needs first.
        let is_stalled =
            now.0 >= follower.stalled_since.0 + STALLED_ELECTION_TIMEOUTS * self.config.election_timeout_ms();
        let fits_all_data = follower.usable >= self.rooms.own.snapshot.saturating_mul(DISK_COPIES);
        if is_stalled && !fits_all_data && report.hint != UNLIMITED {
            follower.limit = None;
        }
    }

    /// Notes that `member` has taken or declined the snapshot that it was offered.
    pub(super) fn offer_ended(&mut self, member: MemberId, is_taken: bool) {
        let Some(leading) = &mut self.rooms.leading else { return };
        let Some(follower) = leading.followers.get_mut(&member) else { return };

        // The end of an earlier offer must not cancel the rescue that is being prepared.
        if !matches!(follower.rescue, Rescue::Building(_)) {
            follower.rescue = if is_taken { Rescue::None } else { Rescue::Declined };
        }
    }

    /// Lets a leader notice silent followers, hand over if it alone is short, and rescue short followers.
    pub(super) fn tick_room(&mut self) {
        self.reset_rooms_on_new_term();
        self.judge_quorum();
        self.note_commits();
        self.hand_over_for_room();
        self.rescue_followers();
    }

    /// Lets the receivers of the snapshots that `effects` offer spend their reserves, if commits are stalled.
    pub(super) fn waive_reserves_if_needed(&self, effects: &mut [Effect]) {
        for effect in effects {
            if let Effect::SendSnapshot { keeps_reserves, .. } = effect {
                *keeps_reserves = !self.are_commits_stalled();
            }
        }
    }

    /// Whether this leader has been unable to commit its entries for an election timeout. The quorum then needs every
    /// follower that can catch up, whatever that costs the follower's reserves.
    fn are_commits_stalled(&self) -> bool {
        let election_ms = self.config.election_timeout_ms();
        self.leading().is_some_and(|leading| self.now.0 >= leading.committed_at.0 + election_ms)
    }

    fn note_commits(&mut self) {
        let Some(leading) = &mut self.rooms.leading else { return };
        let log = &self.raw.raft.raft_log;

        if log.committed != leading.committed || log.committed == log.last_index() {
            leading.committed = log.committed;
            leading.committed_at = self.now;
        }
    }

    /// The view of the followers, if this member still leads in the view's term.
    fn leading(&self) -> Option<&Leading> {
        self.rooms.leading.as_ref().filter(|leading| self.is_raft_leader() && leading.term == self.raw.raft.term)
    }

    /// Forgets the reports of an earlier term. A new leader begins with the reports in the votes that it has won.
    pub(super) fn reset_rooms_on_new_term(&mut self) {
        if !self.is_raft_leader() {
            self.rooms.leading = None;
            return;
        }
        if self.leading().is_some() {
            return;
        }

        let term = self.raw.raft.term;
        self.rooms.leading = Some(Leading {
            term,
            since: self.now,
            followers: BTreeMap::new(),
            limit: 0,
            is_quorum_short: false,
            next_hand_over: self.now,
            committed: self.commit_index(),
            committed_at: self.now,
        });

        for (voter, report) in std::mem::take(&mut self.rooms.votes) {
            if report.term == term {
                self.take_report(voter, report);
            }
        }
        self.judge_quorum();
    }

    fn is_recent(&self, time: MonoMillis) -> bool {
        self.now.0 <= time.0 + self.config.election_timeout_ms()
    }

    /// Finds the highest limit that a quorum of responding members has room for.
    fn judge_quorum(&mut self) {
        let Some(leading) = self.leading() else { return };
        let conf = &self.members.conf;
        let own = self.config.member;

        // A follower that has had no time to report offers no room yet, but does not count as short.
        let responds = |member: MemberId| {
            let reported_at = leading.followers.get(&member).map_or(leading.since, |follower| follower.reported_at);
            member == own || self.is_recent(reported_at)
        };
        let limit_of = |member: MemberId| match leading.followers.get(&member) {
            Some(follower) => follower.limit,
            None if member != own => Some(0),
            None if self.rooms.own.is_short => None,
            None => Some(u64::MAX),
        };

        let has_quorum = |limit: &u64| conf.has_quorum(|member| responds(member) && limit_of(member) >= Some(*limit));
        let limit = conf.all_voters().filter_map(limit_of).chain([u64::MAX]).filter(has_quorum).max();

        // If no quorum responds at all, the last limit stays. Writes must then fail for lack of a quorum, and not with
        // an out-of-space error.
        let is_quorum_short = limit.is_none() && conf.has_quorum(responds);
        if let Some(leading) = &mut self.rooms.leading {
            leading.limit = limit.unwrap_or(leading.limit);
            leading.is_quorum_short = is_quorum_short;
        }
    }

    /// Transfers leadership if this leader is short and a quorum of the others has room, since a short leader blocks
    /// growth for the whole cluster.
    fn hand_over_for_room(&mut self) {
        let Some(leading) = self.leading() else { return };
        if !self.rooms.own.is_short || self.now < leading.next_hand_over {
            return;
        }

        let conf = &self.members.conf;
        let with_room = |member: MemberId| {
            let follower = leading.followers.get(&member);
            follower.filter(|follower| follower.limit.is_some() && self.is_recent(follower.reported_at))
        };
        if !conf.has_quorum(|member| with_room(member).is_some()) {
            return;
        }

        // Voters that do not avoid leadership come first, and among them the one with the most room.
        let merit = |voter: &MemberId| Some((!self.avoids_leadership(*voter), with_room(*voter)?.limit, *voter));
        let Some((_, _, roomiest)) = conf.voters.iter().filter_map(merit).max() else { return };

        let next = MonoMillis(self.now.0 + HAND_OVER_ELECTION_TIMEOUTS * self.config.election_timeout_ms());
        if let Some(leading) = &mut self.rooms.leading {
            leading.next_hand_over = next;
        }
        self.transfer(roomiest);
    }

    /// Offers a new snapshot to each follower that is stalled for lack of room, if the snapshot fits its disk.
    fn rescue_followers(&mut self) {
        let now = self.now;
        let election_ms = self.config.election_timeout_ms();
        let keeps_reserves = !self.are_commits_stalled();
        let Some(leading) = &mut self.rooms.leading else { return };
        let applied = self.raw.raft.raft_log.applied;
        let (index, term) = self.raw.store().newest_snapshot();

        for (member, follower) in &mut leading.followers {
            let stalled_ms = follower.reported_at.0.saturating_sub(follower.stalled_since.0);
            let is_stalled = follower.matched < applied && stalled_ms >= STALLED_ELECTION_TIMEOUTS * election_ms;

            match follower.rescue {
                Rescue::None | Rescue::Declined => {
                    let responds = now.0 <= follower.reported_at.0 + election_ms;
                    let is_due = is_stalled && responds && now >= follower.next_rescue;
                    if is_due && follower.would_gain_from(self.rooms.own.snapshot) {
                        follower.rescue = Rescue::Building(applied);
                        follower.next_rescue = MonoMillis(now.0 + RESCUE_ELECTION_TIMEOUTS * election_ms);
                        self.catch_up.pin_while_building(*member, applied);
                        self.queued_effects.push(Effect::BuildSnapshot);
                    }
                }
                Rescue::Building(wanted) if index >= wanted => {
                    // If raft is already sending this follower a snapshot, do not interrupt that transfer with a second
                    // offer.
                    let progress = self.raw.raft.prs().get(member.0);
                    if is_stalled && progress.is_some_and(|progress| progress.state != ProgressState::Snapshot) {
                        follower.rescue = Rescue::Offered;
                        self.catch_up.pin(*member, index);
                        self.queued_effects.push(Effect::SendSnapshot { to: *member, index, term, keeps_reserves });
                    } else {
                        follower.rescue = Rescue::None;
                    }
                }
                Rescue::Building(_) | Rescue::Offered => {}
            }
        }
    }
}

fn is_granted_vote(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject
}

/// The total size of the entries of `append` that contain growth.
fn growth_bytes(append: &Message) -> u64 {
    let batches = append.entries.iter().filter(|entry| entry.get_entry_type() == EntryType::EntryNormal);
    batches.filter(|entry| command::has_growth(&entry.data)).map(|entry| entry.data.len() as u64).sum()
}
