//! The lessor: on the leader, it renews leases and decides when they end.
//!
//! A lease must not end before its TTL has passed since its last acknowledged renewal. Renewals are too frequent for
//! the log, so only the leader knows of them. It tracks the leases' deadlines on its own clock ([`deadlines`]). But a
//! member may believe that it leads when it no longer does, and a new leader knows none of the earlier renewals. Four
//! rules deal with that. The first three rely on a *read point*: a read index that a quorum has confirmed, and that
//! this member has applied.
//!
//! - **Promotion.** A new leader becomes active only at a read point of its own term. It then knows every grant and
//!   checkpoint of earlier terms, and starts each lease's countdown anew.
//! - **Renewal.** A keep-alive is acknowledged only at a read point that was requested after it arrived.
//! - **Expiry.** An expiry is proposed only at a read point that was requested after the deadline. The read point
//!   proves that this member still led at the deadline, so no other leader can have renewed the lease. Keep-alives that
//!   arrived earlier are served first.
//! - **Checkpoints.** With frequent elections, the countdown of a long lease would keep restarting, and never end. So
//!   the leader logs the lease's remaining time now and then, and the next leader continues from there. A renewal must
//!   clear that checkpoint through the log before it is acknowledged.
//!
//! The lessor itself only returns commands, each with an id. The member requests the read points, and proposes the
//! commands.

pub mod deadlines;

use crate::effect::Role;
use crate::input::Token;
use crate::lease::{LeaseEvent, Leases, Remaining};
use crate::limits::{LEASE_EXPIRE_BATCH_MAX, LEASE_EXPIRE_RETRY_MS, LEASE_PAUSE_GRACE_MS, PENDING_REQUESTS_MAX};
use crate::outcome::{Error, Fatal};
use crate::propose::OWN_COMMAND_ID_BASE;
use crate::types::{Index, LeaseId, MonoMillis, Term};
use deadlines::{Deadlines, Renewal};
use mechi_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};
use mechi_proto::mechipb::{self, LeaseExpire, command::Request};
use std::collections::BTreeMap;

/// The leases of one member, and their deadlines while it leads.
///
/// Invariant: it is either idle, or promoting, or active. Only an active lessor has deadlines, proposed expiries, or
/// keep-alives that wait.
pub(crate) struct Lessor {
    /// Every lease of the applied state. A follower keeps them too, since it may lead next.
    leases: BTreeMap<LeaseId, mechipb::Lease>,
    /// The countdowns. The lessor is active if and only if `deadlines.term()` is set.
    deadlines: Deadlines,
    /// The term in which this member leads, while it waits for the read point that makes it active.
    promoting: Option<Term>,
    /// The milliseconds that a new leader adds to every lease: one election timeout.
    extend_ms: u64,

    /// Whether a read point for [`Lessor::expire`] is under way.
    is_checking_expiry: bool,
    /// No lease expires before this time, because the process was paused.
    paused_until: MonoMillis,
    /// The proposed expiries that are neither applied nor refused yet, by command id.
    proposed_expiries: BTreeMap<u64, LeaseExpire>,
    /// The number of leases that this member's expiries have ended.
    expired_count: u64,

    /// The leases whose checkpoint is being cleared.
    clearing: BTreeMap<LeaseId, Clearing>,
    /// The outcomes of keep-alives since the last [`Lessor::take_renewed`].
    renewed: Vec<Renewed>,

    /// The number of command ids that were given out.
    command_count: u64,
}

/// Keep-alives that wait until their lease's checkpoint is cleared.
struct Clearing {
    /// The id of the command that clears it.
    command_id: u64,
    keep_alives: Vec<Token>,
}

/// A keep-alive and its outcome.
pub(crate) struct Renewed {
    pub(crate) token: Token,
    /// The lease's new time to live in seconds, or 0 if there is no such lease.
    pub(crate) outcome: Result<i64, Error>,
}

/// A command that the member itself proposes.
pub(crate) struct OwnCommand {
    pub(crate) id: u64,
    pub(crate) request: Request,
}

impl Lessor {
    /// Makes an idle lessor with the leases of the applied state.
    ///
    /// # Errors
    ///
    /// [`Fatal`] if the leases are malformed.
    pub(crate) fn new(leases: Vec<mechipb::Lease>, extend_ms: u64, checkpoint_interval_ms: u64) -> Result<Self, Fatal> {
        // Validate the leases now, so that decoding them again in `promote` cannot fail.
        Leases::from_meta(leases.clone())?;

        Ok(Self {
            leases: leases.into_iter().map(|lease| (LeaseId(lease.id), lease)).collect(),
            deadlines: Deadlines::new(checkpoint_interval_ms),
            promoting: None,
            extend_ms,
            is_checking_expiry: false,
            paused_until: MonoMillis::default(),
            proposed_expiries: BTreeMap::new(),
            expired_count: 0,
            clearing: BTreeMap::new(),
            renewed: Vec::new(),
            command_count: 0,
        })
    }

    /// Updates the leases from the events of applied entries.
    pub(crate) fn applied(&mut self, events: &[LeaseEvent], now: MonoMillis) {
        for event in events {
            self.deadlines.applied(event, now);

            match *event {
                LeaseEvent::Granted { id, ttl, grant_index } => {
                    self.leases.insert(id, mechipb::Lease { id: id.0, ttl, remaining_ttl: 0, grant_index });
                }
                LeaseEvent::Revoked { id, grant_index } => {
                    self.remove_lease(id, grant_index);
                    self.finish_clearing(id, now);
                }
                LeaseEvent::Checkpointed { id, grant_index, remaining_ttl } => {
                    if let Some(lease) = self.leases.get_mut(&id)
                        && lease.grant_index == grant_index
                    {
                        lease.remaining_ttl = remaining_ttl;
                    }
                    if remaining_ttl == 0 {
                        self.finish_clearing(id, now);
                    }
                }
            }
        }
    }

    /// Forgets a lease that has ended, and counts it as expired if this member had proposed its expiry.
    fn remove_lease(&mut self, id: LeaseId, grant_index: Index) {
        if self.leases.get(&id).is_some_and(|lease| lease.grant_index == grant_index) {
            self.leases.remove(&id);
        }

        let count_before = self.proposed_expiries.len();
        self.proposed_expiries.retain(|_, expiry| expiry.id != id.0 || expiry.grant_index != grant_index);
        self.expired_count += (count_before - self.proposed_expiries.len()) as u64;
    }

    /// Returns how long a lease has left; `None` if there is no such lease.
    ///
    /// # Errors
    ///
    /// [`Error::NotLeader`] if the lessor is not active.
    pub(crate) fn remaining(&self, id: LeaseId, now: MonoMillis) -> Result<Option<Remaining>, Error> {
        if !self.is_active() {
            return Err(Error::NotLeader);
        }
        Ok(self.deadlines.remaining(id, now))
    }

    /// Returns all leases, the soonest to expire first.
    ///
    /// A lessor that is not active knows of no renewals. It orders the leases by their grants, and then by id.
    pub(crate) fn list(&self) -> Vec<LeaseId> {
        if self.is_active() {
            return self.deadlines.list();
        }

        let mut leases: Vec<_> = self.leases.iter().map(|(&id, lease)| (lease.grant_index, id)).collect();
        leases.sort_unstable();
        leases.into_iter().map(|(_, id)| id).collect()
    }

    /// When the next expiry or checkpoint is due.
    pub(crate) fn next_due(&self) -> Option<MonoMillis> {
        if self.is_active() { self.deadlines.next_due() } else { None }
    }

    /// Gives an id to a command that this member proposes itself.
    pub(crate) fn own_command(&mut self, request: Request) -> OwnCommand {
        self.command_count += 1;
        OwnCommand { id: OWN_COMMAND_ID_BASE + self.command_count, request }
    }

    /// Notes that one of the member's own commands was refused or lost.
    pub(crate) fn command_failed(&mut self, command_id: u64, now: MonoMillis) {
        if let Some(expiry) = self.proposed_expiries.remove(&command_id) {
            self.deadlines.expire_failed(&expiry, MonoMillis(now.0 + LEASE_EXPIRE_RETRY_MS));
        }

        let failed_clearing = self.clearing.iter().find(|(_, clearing)| clearing.command_id == command_id);
        if let Some((&id, _)) = failed_clearing
            && let Some(clearing) = self.clearing.remove(&id)
        {
            self.answer_waiting(clearing, &Err(Error::TooManyRequests));
        }
    }
}

/// Promotion.
impl Lessor {
    /// Handles a change of this member's role. Returns whether the caller must request a read point for
    /// [`Lessor::promote`].
    pub(crate) fn role_changed(&mut self, role: Role) -> bool {
        if !role.is_established_leader() {
            self.demote();
            return false;
        }

        let is_known_term = self.is_promoting(role.term) || self.deadlines.term() == Some(role.term);
        if is_known_term {
            return false;
        }

        self.demote();
        self.promoting = Some(role.term);
        true
    }

    /// Makes the lessor active at a read point of `term`. Returns false if it no longer waits for that term.
    pub(crate) fn promote(&mut self, term: Term, now: MonoMillis) -> bool {
        if !self.is_promoting(term) {
            return false;
        }
        assert!(!self.is_active(), "a lessor is demoted before it is promoted again");
        self.promoting = None;

        let leases = Leases::from_meta(self.leases.values().cloned().collect());
        let leases = leases.expect("leases that were granted by applied entries are leases");
        self.deadlines.promote(term, now, &leases, self.extend_ms);
        true
    }

    fn demote(&mut self) {
        self.deadlines.demote();
        self.promoting = None;
        self.is_checking_expiry = false;
        self.proposed_expiries.clear();

        for clearing in std::mem::take(&mut self.clearing).into_values() {
            self.answer_waiting(clearing, &Err(Error::NotLeader));
        }
    }

    /// Whether the lessor is tracking the leases' deadlines.
    pub(crate) fn is_active(&self) -> bool {
        self.deadlines.term().is_some()
    }

    /// Whether the lessor waits for a read point to become active in `term`.
    pub(crate) fn is_promoting(&self, term: Term) -> bool {
        self.promoting == Some(term)
    }

    /// Whether the lessor is active, or waits for the read point that makes it active.
    pub(crate) fn is_active_or_promoting(&self) -> bool {
        self.promoting.is_some() || self.is_active()
    }
}

/// Renewals and checkpoints.
impl Lessor {
    /// Renews a lease at a read point that was requested after the keep-alive arrived. The outcome appears in
    /// [`Lessor::take_renewed`].
    ///
    /// If the lease has a checkpoint, this returns the command that clears it, and the outcome waits for that command.
    pub(crate) fn keep_alive(&mut self, id: LeaseId, now: MonoMillis, token: Token) -> Option<OwnCommand> {
        if !self.is_active() {
            self.renewed.push(Renewed { token, outcome: Err(Error::NotLeader) });
            return None;
        }

        let ttl = match self.deadlines.renew(id, now) {
            Renewal::Ok(ttl) => ttl,
            Renewal::Gone => 0,
            Renewal::NeedsClear(checkpoint) => return self.wait_for_clearing(id, checkpoint, token),
        };
        self.renewed.push(Renewed { token, outcome: Ok(ttl) });
        None
    }

    /// Takes the outcomes of keep-alives.
    pub(crate) fn take_renewed(&mut self) -> Vec<Renewed> {
        std::mem::take(&mut self.renewed)
    }

    /// Returns the command that logs the checkpoints which are due, if any are.
    pub(crate) fn checkpoints(&mut self, now: MonoMillis) -> Option<OwnCommand> {
        let checkpoints = self.deadlines.checkpoints(now, LEASE_EXPIRE_BATCH_MAX);
        if checkpoints.is_empty() {
            return None;
        }
        Some(self.checkpoint_command(checkpoints))
    }

    fn checkpoint_command(&mut self, checkpoints: Vec<LeaseCheckpoint>) -> OwnCommand {
        self.own_command(Request::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }))
    }

    /// Queues a keep-alive until its lease's checkpoint is cleared. For the first such keep-alive of a lease, returns
    /// the command that logs the `clear` checkpoint.
    fn wait_for_clearing(&mut self, id: LeaseId, clear: LeaseCheckpoint, token: Token) -> Option<OwnCommand> {
        if let Some(clearing) = self.clearing.get_mut(&id) {
            if clearing.keep_alives.len() < PENDING_REQUESTS_MAX {
                clearing.keep_alives.push(token);
            } else {
                self.renewed.push(Renewed { token, outcome: Err(Error::TooManyRequests) });
            }
            return None;
        }

        let command = self.checkpoint_command(vec![clear]);
        self.clearing.insert(id, Clearing { command_id: command.id, keep_alives: vec![token] });
        Some(command)
    }

    /// Answers the keep-alives that wait for a lease, once its checkpoint is cleared or the lease has ended.
    fn finish_clearing(&mut self, id: LeaseId, now: MonoMillis) {
        let Some(clearing) = self.clearing.remove(&id) else { return };

        let outcome = match self.deadlines.renew(id, now) {
            Renewal::Ok(ttl) => Ok(ttl),
            Renewal::Gone => Ok(0),
            // This is not expected, since a lease gets no new checkpoint while its old one is being cleared. Report a
            // timeout, so that the client retries.
            Renewal::NeedsClear(_) => Err(Error::Timeout),
        };
        self.answer_waiting(clearing, &outcome);
    }

    fn answer_waiting(&mut self, clearing: Clearing, outcome: &Result<i64, Error>) {
        for token in clearing.keep_alives {
            self.renewed.push(Renewed { token, outcome: outcome.clone() });
        }
    }
}

/// Expiry.
impl Lessor {
    /// Begins a check for expired leases if one is due. Returns the term for which the caller must then request a read
    /// point for [`Lessor::expire`]. Only one check runs at a time.
    pub(crate) fn begin_expiry_check(&mut self, now: MonoMillis) -> Option<Term> {
        let term = self.deadlines.term()?;
        if self.is_checking_expiry || now < self.paused_until {
            return None;
        }
        if self.deadlines.next_due()? > now {
            return None;
        }

        self.is_checking_expiry = true;
        Some(term)
    }

    /// Ends a check at its read point. Returns the commands that end the leases which were already overdue when that
    /// read point was requested.
    pub(crate) fn expire(&mut self, requested_at: MonoMillis, term: Term) -> Vec<OwnCommand> {
        if self.deadlines.term() != Some(term) {
            return Vec::new();
        }
        self.is_checking_expiry = false;

        let expiries = self.deadlines.expired(requested_at, LEASE_EXPIRE_BATCH_MAX);
        let mut commands = Vec::with_capacity(expiries.len());
        for expiry in expiries {
            let command = self.own_command(Request::LeaseExpire(expiry));
            self.proposed_expiries.insert(command.id, expiry);
            commands.push(command);
        }
        commands
    }

    /// Ends a check whose read point was refused. The next tick begins another one.
    pub(crate) fn expiry_check_refused(&mut self) {
        self.is_checking_expiry = false;
    }

    /// Notes that the process was frozen until `now`, e.g. by SIGSTOP or a suspend. Keep-alives have piled up in the
    /// connections meanwhile, so expiry pauses long enough to read them.
    pub(crate) fn paused(&mut self, now: MonoMillis) {
        self.paused_until = MonoMillis(now.0 + LEASE_PAUSE_GRACE_MS);
    }

    /// The number of leases that this member's expiries have ended.
    pub(crate) fn expired_count(&self) -> u64 {
        self.expired_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_lists_leases_in_the_order_of_their_grants() {
        let lease = |id, grant_index| mechipb::Lease { id, ttl: 60, remaining_ttl: 0, grant_index };
        let mut lessor = Lessor::new(vec![lease(3, 5), lease(9, 2)], 500, 1_000).unwrap();
        lessor.applied(&[LeaseEvent::Granted { id: LeaseId(1), ttl: 60, grant_index: 7 }], MonoMillis(0));
        assert_eq!(lessor.list(), [LeaseId(9), LeaseId(3), LeaseId(1)]);
    }
}
