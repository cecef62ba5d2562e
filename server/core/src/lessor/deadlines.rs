//! Tracks when each lease expires. Only the leader does this, using its own monotonic clock.
//!
//! The replicated state decides which leases exist. [`Deadlines::promote`] copies that list, and the events of applied
//! entries keep the copy up to date. This module ends no lease itself: it only returns the expiries and checkpoints to
//! propose. Two queues order the leases by the time of their expiry and of their next checkpoint, so that the work for
//! one lease is O(log n).
//!
//! # Invariants
//!
//! - A lease is in the queue of expiries, unless its expiry is proposed and has no outcome yet.
//! - A lease is in the queue of checkpoints if and only if it has a `next_checkpoint`.
//! - A lease whose expiry was proposed is never renewed or checkpointed again.

use crate::lease::{LeaseEvent, Leases, Remaining};
use crate::types::{Index, LeaseId, MonoMillis, Term};
use mechi_proto::etcdserverpb::LeaseCheckpoint;
use mechi_proto::mechipb::LeaseExpire;
use std::collections::{BTreeMap, BTreeSet};

/// Milliseconds between two checkpoints of a lease's remaining time: five minutes, as in etcd.
pub const CHECKPOINT_INTERVAL_MS: u64 = 5 * 60 * 1_000;

/// Tracks the deadlines of all leases while this member leads.
#[derive(Debug)]
pub struct Deadlines {
    /// The term in which this member leads; `None` if it does not.
    term: Option<Term>,
    countdowns: BTreeMap<LeaseId, Countdown>,
    /// The leases by deadline.
    expiry_queue: BTreeSet<(MonoMillis, LeaseId)>,
    checkpoint_queue: CheckpointQueue,
    /// The number of countdowns that were started since the promotion.
    started_count: u64,
}

impl Default for Deadlines {
    /// Makes checkpoints as often as etcd does.
    fn default() -> Self {
        Self::new(CHECKPOINT_INTERVAL_MS)
    }
}

/// The timing of one lease.
#[derive(Debug, Default)]
struct Countdown {
    /// The granted time to live, in seconds.
    ttl: i64,
    grant_index: Index,
    deadline: MonoMillis,
    /// Orders the leases with the same deadline in a listing: the one that was granted or renewed later comes later.
    sequence: u64,
    /// The time of its next checkpoint; `None` if none is planned.
    next_checkpoint: Option<MonoMillis>,
    /// Whether a checkpoint of its remaining time is in the log, or has been proposed.
    has_checkpoint: bool,
    /// Whether its expiry was proposed. It may then end at any moment, and must not be renewed.
    is_ending: bool,
}

impl Countdown {
    /// A countdown that gives a lease its whole TTL from `now` on.
    fn full(ttl: i64, grant_index: Index, now: MonoMillis) -> Self {
        Self { ttl, grant_index, deadline: after_seconds(now, ttl), ..Self::default() }
    }

    fn remaining_ms(&self, now: MonoMillis) -> u64 {
        self.deadline.0.saturating_sub(now.0)
    }
}

/// The leases by the time of their next checkpoint.
#[derive(Debug)]
struct CheckpointQueue {
    interval_ms: u64,
    due: BTreeSet<(MonoMillis, LeaseId)>,
}

impl CheckpointQueue {
    /// Plans a lease's next checkpoint, unless the lease ends before that.
    fn schedule(&mut self, id: LeaseId, countdown: &mut Countdown, now: MonoMillis) {
        assert!(countdown.next_checkpoint.is_none(), "a lease has one planned checkpoint at most");
        if countdown.remaining_ms(now) > self.interval_ms {
            let due = after(now, self.interval_ms);
            countdown.next_checkpoint = Some(due);
            self.due.insert((due, id));
        }
    }

    fn cancel(&mut self, id: LeaseId, countdown: &mut Countdown) {
        if let Some(due) = countdown.next_checkpoint.take() {
            self.due.remove(&(due, id));
        }
    }
}

/// The result of a keep-alive.
#[derive(Clone, Debug, PartialEq)]
pub enum Renewal {
    /// The lease lives this many seconds more.
    Ok(i64),
    /// The log contains a checkpoint of the lease's remaining time. A new leader would resume from it, and so end the
    /// renewed lease too early. The caller must propose the enclosed checkpoint, which clears the stored one, and renew
    /// again once it is applied.
    NeedsClear(LeaseCheckpoint),
    /// There is no such lease, or its expiry was proposed. The response to the client has a TTL of 0.
    Gone,
}

impl Deadlines {
    /// Starts without leases. Leases that live longer than the interval will get checkpoints.
    pub fn new(checkpoint_interval_ms: u64) -> Self {
        Self {
            term: None,
            countdowns: BTreeMap::new(),
            expiry_queue: BTreeSet::new(),
            checkpoint_queue: CheckpointQueue { interval_ms: checkpoint_interval_ms, due: BTreeSet::new() },
            started_count: 0,
        }
    }

    /// Starts a countdown for each of the `leases`. This member must be the leader, and must have applied an entry of
    /// its own term.
    ///
    /// A lease starts with the time of its last checkpoint, or with its whole TTL if it has none. It gets `extend_ms`,
    /// an election timeout, on top: the old leader may have renewed it until the last moment.
    pub fn promote(&mut self, term: Term, now: MonoMillis, leases: &Leases, extend_ms: u64) {
        self.demote();
        self.term = Some(term);

        for (id, lease) in leases.by_grant() {
            let has_checkpoint = lease.remaining_ttl > 0;
            let seconds = if has_checkpoint { lease.remaining_ttl } else { lease.ttl };
            let deadline = after(after_seconds(now, seconds), extend_ms);

            let countdown =
                Countdown { deadline, has_checkpoint, ..Countdown::full(lease.ttl, lease.grant_index, now) };
            self.start(id, countdown, now);
        }
    }

    /// Forgets all leases, since this member no longer leads.
    pub fn demote(&mut self) {
        *self = Self::new(self.checkpoint_queue.interval_ms);
    }

    /// The term in which this member tracks deadlines; `None` if it does not.
    pub fn term(&self) -> Option<Term> {
        self.term
    }

    /// Updates the countdowns for an event of an applied entry. If the state passed to [`Deadlines::promote`] already
    /// reflected the event, nothing changes.
    pub fn applied(&mut self, event: &LeaseEvent, now: MonoMillis) {
        if self.term.is_none() {
            return;
        }

        match *event {
            LeaseEvent::Granted { id, ttl, grant_index } => {
                let is_new = self.countdowns.get(&id).is_none_or(|known| known.grant_index < grant_index);
                if is_new {
                    self.stop(id);
                    self.start(id, Countdown::full(ttl, grant_index, now), now);
                }
            }
            LeaseEvent::Revoked { id, grant_index } => {
                if self.countdown_of_grant(id, grant_index).is_some() {
                    self.stop(id);
                }
            }
            LeaseEvent::Checkpointed { id, grant_index, remaining_ttl } => {
                if let Some(countdown) = self.countdown_of_grant(id, grant_index) {
                    countdown.has_checkpoint = remaining_ttl > 0;
                }
            }
        }
    }

    /// Renews a lease. The caller must have obtained a read index that was requested after the keep-alive arrived,
    /// which proves that this member still leads.
    pub fn renew(&mut self, id: LeaseId, now: MonoMillis) -> Renewal {
        let Some(countdown) = self.countdowns.get_mut(&id) else { return Renewal::Gone };
        if countdown.is_ending {
            return Renewal::Gone;
        }

        if countdown.has_checkpoint {
            // Cancel the next regular checkpoint. It could land after the clearing checkpoint in the log, and would
            // then cut the renewed lease short.
            self.checkpoint_queue.cancel(id, countdown);
            return Renewal::NeedsClear(LeaseCheckpoint { id: id.0, remaining_ttl: 0 });
        }

        let ttl = countdown.ttl;
        let renewed = Countdown::full(ttl, countdown.grant_index, now);
        self.stop(id);
        self.start(id, renewed, now);
        Renewal::Ok(ttl)
    }

    /// How long a lease has left.
    pub fn remaining(&self, id: LeaseId, now: MonoMillis) -> Option<Remaining> {
        let countdown = self.countdowns.get(&id)?;
        Some(Remaining { ttl: (countdown.remaining_ms(now) / 1_000) as i64, granted_ttl: countdown.ttl })
    }

    /// Returns the expiries to propose for up to `max` overdue leases, the longest overdue first. Each is returned
    /// once. Its outcome is a [`LeaseEvent::Revoked`], or a call of [`Deadlines::expire_failed`].
    ///
    /// The clock counts whole milliseconds, so a countdown may have started almost a millisecond too early. A lease is
    /// therefore overdue only one millisecond after its deadline.
    pub fn expired(&mut self, now: MonoMillis, max: usize) -> Vec<LeaseExpire> {
        let Some(term) = self.term else { return Vec::new() };

        let mut expiries = Vec::new();
        while expiries.len() < max
            && let Some(&(deadline, id)) = self.expiry_queue.first()
            && deadline < now
        {
            self.expiry_queue.pop_first();
            let countdown = self.countdowns.get_mut(&id).expect("a deadline belongs to a lease");
            countdown.is_ending = true;
            self.checkpoint_queue.cancel(id, countdown);

            expiries.push(LeaseExpire { id: id.0, grant_index: countdown.grant_index, term });
        }
        expiries
    }

    /// Notes that an expiry was refused, or that its outcome is unknown. [`Deadlines::expired`] returns it again after
    /// `retry_at`.
    ///
    /// The lease cannot be renewed meanwhile, since an expiry of unknown outcome may still end it.
    pub fn expire_failed(&mut self, expiry: &LeaseExpire, retry_at: MonoMillis) {
        if self.term != Some(expiry.term) {
            return;
        }
        let id = LeaseId(expiry.id);
        let Some(countdown) = self.countdown_of_grant(id, expiry.grant_index) else { return };

        if countdown.is_ending {
            let old_deadline = std::mem::replace(&mut countdown.deadline, retry_at);
            self.expiry_queue.remove(&(old_deadline, id));
            self.expiry_queue.insert((retry_at, id));
        }
    }

    /// Returns up to `max` checkpoints that are due. A checkpoint that gets lost is not repeated; the next one follows
    /// after the interval.
    pub fn checkpoints(&mut self, now: MonoMillis, max: usize) -> Vec<LeaseCheckpoint> {
        let mut checkpoints = Vec::new();
        while checkpoints.len() < max
            && let Some(&(due, id)) = self.checkpoint_queue.due.first()
            && due <= now
        {
            self.checkpoint_queue.due.pop_first();
            let countdown = self.countdowns.get_mut(&id).expect("a checkpoint belongs to a lease");
            countdown.next_checkpoint = None;

            // Rounding up keeps the next leader from ending the lease early.
            let remaining_seconds = countdown.remaining_ms(now).div_ceil(1_000);
            if remaining_seconds > 0 {
                // The checkpoint may be applied at any time from now on, so a renewal must already clear it.
                countdown.has_checkpoint = true;
                checkpoints.push(LeaseCheckpoint { id: id.0, remaining_ttl: remaining_seconds as i64 });
            }

            self.checkpoint_queue.schedule(id, countdown, now);
        }
        checkpoints
    }

    /// Returns all leases: first those whose expiry was proposed, then the soonest to expire.
    pub fn list(&self) -> Vec<LeaseId> {
        let mut leases: Vec<_> = self.countdowns.iter().collect();
        leases.sort_unstable_by_key(|(_, countdown)| (!countdown.is_ending, countdown.deadline, countdown.sequence));
        leases.into_iter().map(|(&id, _)| id).collect()
    }

    /// The time at which [`Deadlines::expired`] or [`Deadlines::checkpoints`] next returns something.
    pub fn next_due(&self) -> Option<MonoMillis> {
        let next_expiry = self.expiry_queue.first().map(|&(deadline, _)| after(deadline, 1));
        let next_checkpoint = self.checkpoint_queue.due.first().map(|&(due, _)| due);
        [next_expiry, next_checkpoint].into_iter().flatten().min()
    }

    /// The countdown of a lease, unless it belongs to another grant of the same id.
    fn countdown_of_grant(&mut self, id: LeaseId, grant_index: Index) -> Option<&mut Countdown> {
        self.countdowns.get_mut(&id).filter(|countdown| countdown.grant_index == grant_index)
    }

    fn start(&mut self, id: LeaseId, mut countdown: Countdown, now: MonoMillis) {
        self.started_count += 1;
        countdown.sequence = self.started_count;

        self.expiry_queue.insert((countdown.deadline, id));
        self.checkpoint_queue.schedule(id, &mut countdown, now);

        let previous = self.countdowns.insert(id, countdown);
        assert!(previous.is_none(), "a lease's old countdown is stopped before a new one starts");
    }

    fn stop(&mut self, id: LeaseId) {
        if let Some(mut countdown) = self.countdowns.remove(&id) {
            self.expiry_queue.remove(&(countdown.deadline, id));
            self.checkpoint_queue.cancel(id, &mut countdown);
        }
    }
}

fn after(start: MonoMillis, ms: u64) -> MonoMillis {
    MonoMillis(start.0.saturating_add(ms))
}

/// Adds seconds to a time. A negative number counts as 0.
fn after_seconds(start: MonoMillis, seconds: i64) -> MonoMillis {
    after(start, u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000;
    const ONE: LeaseId = LeaseId(1);

    fn at(ms: u64) -> MonoMillis {
        MonoMillis(ms)
    }

    fn granted(id: i64, ttl: i64, grant_index: Index) -> LeaseEvent {
        LeaseEvent::Granted { id: LeaseId(id), ttl, grant_index }
    }

    fn leader(leases: &[(i64, i64, i64)]) -> Deadlines {
        let meta = leases.iter().map(|&(id, ttl, remaining_ttl)| mechi_proto::mechipb::Lease {
            id,
            ttl,
            remaining_ttl,
            grant_index: 1,
        });
        let mut deadlines = Deadlines::default();
        deadlines.promote(7, at(0), &Leases::from_meta(meta.collect()).unwrap(), 500);
        deadlines
    }

    #[test]
    fn a_follower_has_no_deadlines() {
        let mut deadlines = Deadlines::default();
        deadlines.applied(&granted(1, 2, 5), at(0));
        assert_eq!(deadlines.renew(ONE, at(0)), Renewal::Gone);
        assert!(deadlines.expired(at(u64::MAX), 9).is_empty());
        let mut deadlines = leader(&[(1, 2, 0)]);
        deadlines.demote();
        assert!(deadlines.expired(at(u64::MAX), 9).is_empty() && deadlines.list().is_empty());
    }

    #[test]
    fn an_expiry_is_proposed_once_and_blocks_renewal() {
        let mut deadlines = leader(&[]);
        deadlines.applied(&granted(1, 2, 5), at(0));
        assert!(deadlines.expired(at(2 * SECOND), 9).is_empty());
        assert_eq!(deadlines.renew(ONE, at(SECOND)), Renewal::Ok(2));
        assert!(deadlines.expired(at(3 * SECOND), 9).is_empty());
        let expiry = LeaseExpire { id: 1, grant_index: 5, term: 7 };
        assert_eq!(deadlines.expired(at(3 * SECOND + 1), 9), [expiry]);
        assert!(deadlines.expired(at(9 * SECOND), 9).is_empty(), "it was proposed already");
        assert_eq!(deadlines.renew(ONE, at(3 * SECOND)), Renewal::Gone, "the expiry may be applied at any moment");
        deadlines.expire_failed(&expiry, at(10 * SECOND));
        assert_eq!(deadlines.renew(ONE, at(9 * SECOND)), Renewal::Gone);
        assert!(deadlines.expired(at(10 * SECOND), 9).is_empty());
        assert_eq!(deadlines.expired(at(10 * SECOND + 1), 9), [expiry]);
        deadlines.applied(&LeaseEvent::Revoked { id: ONE, grant_index: 5 }, at(11 * SECOND));
        deadlines.expire_failed(&expiry, at(11 * SECOND));
        assert!(deadlines.expired(at(99 * SECOND), 9).is_empty() && deadlines.next_due().is_none());
    }

    #[test]
    fn an_overdue_lease_can_be_renewed_until_its_expiry_is_proposed() {
        let mut deadlines = leader(&[]);
        deadlines.applied(&granted(1, 2, 5), at(0));
        assert_eq!(deadlines.renew(ONE, at(30 * SECOND)), Renewal::Ok(2));
        assert!(deadlines.expired(at(31 * SECOND), 9).is_empty());
    }

    #[test]
    fn a_new_leader_extends_by_the_election_timeout() {
        let mut deadlines = leader(&[(1, 2, 0)]);
        assert!(deadlines.expired(at(2 * SECOND + 500), 9).is_empty());
        assert_eq!(deadlines.expired(at(2 * SECOND + 501), 9).len(), 1);
    }

    #[test]
    fn reg_lease_checkpoint() {
        // A lease with a checkpoint keeps its remaining time over a leader change; etcd's began anew (14253).
        let mut deadlines = leader(&[(1, 1_000, 10)]);
        assert_eq!(deadlines.remaining(ONE, at(0)), Some(Remaining { ttl: 10, granted_ttl: 1_000 }));
        let clear = LeaseCheckpoint { id: 1, remaining_ttl: 0 };
        assert_eq!(deadlines.renew(ONE, at(0)), Renewal::NeedsClear(clear));
        deadlines.applied(&LeaseEvent::Checkpointed { id: ONE, grant_index: 1, remaining_ttl: 0 }, at(SECOND));
        assert_eq!(deadlines.renew(ONE, at(SECOND)), Renewal::Ok(1_000));
        assert_eq!(deadlines.remaining(ONE, at(SECOND)), Some(Remaining { ttl: 1_000, granted_ttl: 1_000 }));
    }

    #[test]
    fn a_renewal_clears_a_checkpoint_that_is_not_applied_yet() {
        let mut deadlines = leader(&[]);
        deadlines.applied(&granted(1, 1_000, 5), at(0));
        deadlines.applied(&granted(2, 299, 6), at(0));
        assert!(deadlines.checkpoints(at(CHECKPOINT_INTERVAL_MS - 1), 9).is_empty());
        let checkpoint = LeaseCheckpoint { id: 1, remaining_ttl: 700 };
        assert_eq!(deadlines.checkpoints(at(CHECKPOINT_INTERVAL_MS), 9), [checkpoint], "the short lease gets none");
        assert!(matches!(deadlines.renew(ONE, at(CHECKPOINT_INTERVAL_MS)), Renewal::NeedsClear(_)));
        assert!(deadlines.checkpoints(at(CHECKPOINT_INTERVAL_MS), 9).is_empty());
        // It would be applied after the renewal, however long the clearing takes.
        assert!(deadlines.checkpoints(at(2 * CHECKPOINT_INTERVAL_MS), 9).is_empty());
        assert!(matches!(deadlines.renew(ONE, at(2 * CHECKPOINT_INTERVAL_MS + 1)), Renewal::NeedsClear(_)));
    }

    #[test]
    fn events_of_an_earlier_grant_do_not_change_the_later_one() {
        let mut deadlines = leader(&[]);
        deadlines.applied(&granted(1, 100, 9), at(0));
        deadlines.applied(&granted(1, 2, 5), at(0));
        deadlines.applied(&LeaseEvent::Revoked { id: ONE, grant_index: 5 }, at(0));
        deadlines.applied(&LeaseEvent::Checkpointed { id: ONE, grant_index: 5, remaining_ttl: 1 }, at(0));
        assert_eq!(deadlines.renew(ONE, at(0)), Renewal::Ok(100));
    }

    #[test]
    fn leases_are_listed_by_expiry_and_expired_in_bounded_batches() {
        let mut deadlines = leader(&[(1, 30, 0), (2, 10, 0), (3, 20, 0)]);
        assert_eq!(deadlines.list(), [LeaseId(2), LeaseId(3), LeaseId(1)]);
        assert_eq!(deadlines.next_due(), Some(at(10 * SECOND + 501)));
        let ids = |expiries: Vec<LeaseExpire>| expiries.iter().map(|expiry| expiry.id).collect::<Vec<_>>();
        assert_eq!(ids(deadlines.expired(at(100 * SECOND), 2)), [2, 3]);
        assert_eq!(ids(deadlines.expired(at(100 * SECOND), 2)), [1]);
    }

    #[test]
    fn leases_of_one_deadline_are_listed_as_they_were_granted_or_renewed() {
        let ids = |deadlines: &Deadlines| deadlines.list().iter().map(|id| id.0).collect::<Vec<_>>();
        let mut deadlines = leader(&[]);
        for (id, grant_index) in [(5, 1), (1, 2), (4, 3), (2, 3), (3, 4)] {
            deadlines.applied(&granted(id, 60, grant_index), at(7));
        }
        assert_eq!(ids(&deadlines), [5, 1, 4, 2, 3]);
        assert_eq!(deadlines.renew(ONE, at(7)), Renewal::Ok(60));
        assert_eq!(ids(&deadlines), [5, 4, 2, 3, 1]);

        // The next leader starts all of them at once.
        let meta = [(5, 1), (1, 2), (4, 3)].map(|(id, grant_index)| mechi_proto::mechipb::Lease {
            id,
            ttl: 60,
            remaining_ttl: 0,
            grant_index,
        });
        deadlines.promote(8, at(9), &Leases::from_meta(meta.into()).unwrap(), 500);
        assert_eq!(ids(&deadlines), [5, 1, 4]);
    }
}
