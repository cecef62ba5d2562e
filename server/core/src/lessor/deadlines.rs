//! The deadlines of leases on the leader, on this boot's monotonic clock.

use crate::lease::LeaseEvent;
use crate::lease::Leases;
use crate::lease::Remaining;
use crate::types::{Index, LeaseId, MonoMillis, Term};
use mechi_proto::etcdserverpb::LeaseCheckpoint;
use mechi_proto::mechipb::LeaseExpire;
use std::collections::{BTreeMap, BTreeSet};

/// Milliseconds between two checkpoints of a lease's remaining time (etcd: 5 minutes).
pub const CHECKPOINT_INTERVAL_MS: u64 = 5 * 60 * 1_000;

/// Times the leases of the replicated state while this member leads.
///
/// The replicated state decides which leases exist: [`Deadlines::promote`] takes them over, and the events of applied
/// entries keep them up to date. Expiries and checkpoints are only proposed. Every operation is O(log n) per lease.
///
/// Invariant: a lease is in `deadlines` unless its expiry was proposed and not yet answered; in `checkpoints` only
/// while it is in `deadlines`.
#[derive(Debug)]
pub struct Deadlines {
    checkpoint_interval_ms: u64,
    term: Option<Term>,
    leases: BTreeMap<LeaseId, Timed>,
    deadlines: BTreeSet<(MonoMillis, LeaseId)>,
    checkpoints: BTreeSet<(MonoMillis, LeaseId)>,
    /// Countdowns begun since the promotion.
    begun: u64,
}

impl Default for Deadlines {
    /// Makes checkpoints as often as etcd does.
    fn default() -> Self {
        Self::new(CHECKPOINT_INTERVAL_MS)
    }
}

/// One lease.
#[derive(Debug)]
struct Timed {
    ttl: i64,
    grant_index: Index,
    deadline: MonoMillis,
    /// Orders leases with the same deadline: the one that was granted or renewed later ends later.
    turn: u64,
    /// The time of the next checkpoint; `None` if too little time is left for one.
    next_checkpoint: Option<MonoMillis>,
    /// The log has a checkpoint of its remaining time, or soon will.
    has_checkpoint: bool,
    /// Its expiry was proposed: it may end at any moment and must not be renewed.
    is_ending: bool,
}

/// The result of a keep-alive.
#[derive(Clone, Debug, PartialEq)]
pub enum Renewal {
    /// The lease lives this many seconds more.
    Ok(i64),
    /// The log has a checkpoint of the remaining time, with which the next leader would end the renewed lease too
    /// early. Propose this checkpoint, which clears the other one, and renew again once it is applied.
    NeedsClear(LeaseCheckpoint),
    /// There is no such lease, or its expiry was proposed. The client's answer has a TTL of 0.
    Gone,
}

impl Deadlines {
    /// Starts without leases. Leases that live longer than the interval get checkpoints.
    pub fn new(checkpoint_interval_ms: u64) -> Self {
        Self {
            checkpoint_interval_ms,
            term: None,
            leases: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            checkpoints: BTreeSet::new(),
            begun: 0,
        }
    }

    /// Begins to time the leases of the state. This member leads and has applied an entry of its own term.
    ///
    /// A lease starts with the time of its last checkpoint, or with its whole TTL without one, plus `extend_ms` (an
    /// election timeout): the old leader may have renewed it until the last moment.
    pub fn promote(&mut self, term: Term, now: MonoMillis, leases: &Leases, extend_ms: u64) {
        self.demote();
        self.term = Some(term);
        for (id, lease) in leases.by_grant() {
            let has_checkpoint = lease.remaining_ttl > 0;
            let seconds = if has_checkpoint { lease.remaining_ttl } else { lease.ttl };
            self.hold(
                id,
                lease.ttl,
                lease.grant_index,
                after(after_seconds(now, seconds), extend_ms),
                has_checkpoint,
                now,
            );
        }
    }

    /// Forgets all leases: this member no longer leads.
    pub fn demote(&mut self) {
        *self = Self::new(self.checkpoint_interval_ms);
    }

    /// The term in which this member times the leases; `None` if it does not.
    pub fn term(&self) -> Option<Term> {
        self.term
    }

    /// Takes an event of an applied entry. An event that the state already contained at the promotion changes nothing.
    pub fn applied(&mut self, event: &LeaseEvent, now: MonoMillis) {
        if self.term.is_none() {
            return;
        }
        match *event {
            LeaseEvent::Granted { id, ttl, grant_index } => {
                if self.leases.get(&id).is_none_or(|held| held.grant_index < grant_index) {
                    self.drop_lease(id);
                    self.hold(id, ttl, grant_index, after_seconds(now, ttl), false, now);
                }
            }
            LeaseEvent::Revoked { id, grant_index } => {
                if self.held(id, grant_index) {
                    self.drop_lease(id);
                }
            }
            LeaseEvent::Checkpointed { id, grant_index, remaining_ttl } => {
                if self.held(id, grant_index)
                    && let Some(held) = self.leases.get_mut(&id)
                {
                    held.has_checkpoint = remaining_ttl > 0;
                }
            }
        }
    }

    /// Renews a lease. The caller must hold a read point that was requested after the keep-alive arrived: only that
    /// shows that this member still leads.
    pub fn renew(&mut self, id: LeaseId, now: MonoMillis) -> Renewal {
        let Some(held) = self.leases.get_mut(&id).filter(|held| !held.is_ending) else { return Renewal::Gone };
        if held.has_checkpoint {
            // No new checkpoint before the clearing one is applied: nothing must be left to clear then.
            if let Some(due) = held.next_checkpoint.take() {
                self.checkpoints.remove(&(due, id));
            }
            return Renewal::NeedsClear(LeaseCheckpoint { id: id.0, remaining_ttl: 0 });
        }
        let (ttl, grant_index) = (held.ttl, held.grant_index);
        self.drop_lease(id);
        self.hold(id, ttl, grant_index, after_seconds(now, ttl), false, now);
        Renewal::Ok(ttl)
    }

    /// How long a lease has left.
    pub fn remaining(&self, id: LeaseId, now: MonoMillis) -> Option<Remaining> {
        let held = self.leases.get(&id)?;
        Some(Remaining { ttl: (left_ms(held, now) / 1_000) as i64, granted_ttl: held.ttl })
    }

    /// Returns the expiries to propose for overdue leases, longest overdue first, at most `max`. Each is returned once,
    /// and answered by [`LeaseEvent::Revoked`] or by [`Deadlines::expire_failed`].
    ///
    /// The clock has whole milliseconds and may have started almost one too early, so a lease is overdue one
    /// millisecond after its deadline.
    pub fn expired(&mut self, now: MonoMillis, max: usize) -> Vec<LeaseExpire> {
        let Some(term) = self.term else { return Vec::new() };
        let mut expiries = Vec::new();
        while expiries.len() < max
            && let Some(&(deadline, id)) = self.deadlines.first()
            && deadline < now
        {
            self.deadlines.pop_first();
            let held = self.leases.get_mut(&id).expect("a deadline belongs to a lease");
            held.is_ending = true;
            if let Some(due) = held.next_checkpoint.take() {
                self.checkpoints.remove(&(due, id));
            }
            expiries.push(LeaseExpire { id: id.0, grant_index: held.grant_index, term });
        }
        expiries
    }

    /// Returns the expiry again from `retry_at` on: it was refused, or its outcome is unknown.
    ///
    /// The lease cannot be renewed meanwhile: an expiry of unknown outcome may still end it.
    pub fn expire_failed(&mut self, expiry: &LeaseExpire, retry_at: MonoMillis) {
        let id = LeaseId(expiry.id);
        if self.term == Some(expiry.term)
            && self.held(id, expiry.grant_index)
            && let Some(held) = self.leases.get_mut(&id)
            && held.is_ending
        {
            self.deadlines.remove(&(held.deadline, id));
            held.deadline = retry_at;
            self.deadlines.insert((retry_at, id));
        }
    }

    /// Returns the checkpoints that are due, at most `max`, in seconds rounded up. A lost checkpoint is made again
    /// after the interval.
    pub fn checkpoints(&mut self, now: MonoMillis, max: usize) -> Vec<LeaseCheckpoint> {
        let mut checkpoints = Vec::new();
        while checkpoints.len() < max
            && let Some(&(due, id)) = self.checkpoints.first()
            && due <= now
        {
            self.checkpoints.pop_first();
            let held = self.leases.get_mut(&id).expect("a checkpoint belongs to a lease");
            held.next_checkpoint = None;
            let left = left_ms(held, now).div_ceil(1_000);
            if left > 0 {
                // It may be applied from now on, so a renewal must clear it in any case.
                held.has_checkpoint = true;
                checkpoints.push(LeaseCheckpoint { id: id.0, remaining_ttl: left as i64 });
            }
            if left_ms(held, now) > self.checkpoint_interval_ms {
                let next = after(now, self.checkpoint_interval_ms);
                held.next_checkpoint = Some(next);
                self.checkpoints.insert((next, id));
            }
        }
        checkpoints
    }

    /// Returns all leases: first those whose expiry was proposed, then the soonest to expire.
    pub fn list(&self) -> Vec<LeaseId> {
        let mut leases: Vec<_> = self.leases.iter().collect();
        leases.sort_unstable_by_key(|(_, held)| (!held.is_ending, held.deadline, held.turn));
        leases.into_iter().map(|(&id, _)| id).collect()
    }

    /// The time at which [`Deadlines::expired`] or [`Deadlines::checkpoints`] next returns something.
    pub fn next_due(&self) -> Option<MonoMillis> {
        let deadline = self.deadlines.first().map(|&(deadline, _)| after(deadline, 1));
        deadline.into_iter().chain(self.checkpoints.first().map(|&(due, _)| due)).min()
    }

    fn held(&self, id: LeaseId, grant_index: Index) -> bool {
        self.leases.get(&id).is_some_and(|held| held.grant_index == grant_index)
    }

    fn hold(
        &mut self,
        id: LeaseId,
        ttl: i64,
        grant_index: Index,
        deadline: MonoMillis,
        has_checkpoint: bool,
        now: MonoMillis,
    ) {
        self.begun += 1;
        let mut held = Timed {
            ttl,
            grant_index,
            deadline,
            turn: self.begun,
            next_checkpoint: None,
            has_checkpoint,
            is_ending: false,
        };
        self.deadlines.insert((deadline, id));
        if left_ms(&held, now) > self.checkpoint_interval_ms {
            let due = after(now, self.checkpoint_interval_ms);
            held.next_checkpoint = Some(due);
            self.checkpoints.insert((due, id));
        }
        self.leases.insert(id, held);
    }

    fn drop_lease(&mut self, id: LeaseId) {
        if let Some(held) = self.leases.remove(&id) {
            self.deadlines.remove(&(held.deadline, id));
            if let Some(due) = held.next_checkpoint {
                self.checkpoints.remove(&(due, id));
            }
        }
    }
}

fn after(start: MonoMillis, ms: u64) -> MonoMillis {
    MonoMillis(start.0.saturating_add(ms))
}

fn after_seconds(start: MonoMillis, seconds: i64) -> MonoMillis {
    after(start, u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000))
}

fn left_ms(held: &Timed, now: MonoMillis) -> u64 {
    held.deadline.0.saturating_sub(now.0)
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
