//! The lessor: it is active on the leader, and decides there when leases end.
//!
//! It becomes active when a read point that was requested in the leader's term is applied: then it knows every grant
//! and checkpoint of earlier terms. An expiry is proposed only after a read point that was requested after the
//! deadline: no other leader can have renewed the lease meanwhile, and earlier keep-alives are served first.

pub mod deadlines;

use crate::effect::{Role, RoleKind};
use crate::input::Token;
use crate::lease::{LeaseEvent, Leases as Table, Remaining};
use crate::limits::{LEASE_EXPIRE_BATCH_MAX, LEASE_EXPIRE_RETRY_MS, LEASE_PAUSE_GRACE_MS, PENDING_REQUESTS_MAX};
use crate::outcome::{Error, Fatal};
use crate::propose::OWN_COMMANDS;
use crate::types::{LeaseId, MonoMillis, Term};
use deadlines::{Deadlines, Renewal};
use mechi_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};
use mechi_proto::mechipb::{self, LeaseExpire, command::Request};
use std::collections::BTreeMap;

/// The leases of one member, and their deadlines while it leads.
pub(crate) struct Lessor {
    /// Every lease of the applied state, also on a follower: it may lead next.
    table: BTreeMap<LeaseId, mechipb::Lease>,
    deadlines: Deadlines,
    /// Milliseconds (an election timeout) that a new leader adds to every lease.
    extend_ms: u64,
    promoting: Option<Term>,
    checking: bool,
    /// No lease expires before this time, because the process was paused.
    paused_until: MonoMillis,
    /// Leases that ended by this member's expiries.
    expired: u64,
    commands: u64,
    /// Proposed expiries that may still be refused, by command id.
    expiries: BTreeMap<u64, LeaseExpire>,
    /// Keep-alives that wait until a checkpoint is cleared, and the command that clears it.
    clearing: BTreeMap<LeaseId, (u64, Vec<Token>)>,
    /// Outcomes of keep-alives since the last [`Lessor::take_renewed`].
    renewed: Vec<Renewed>,
}

/// The outcome of a keep-alive: the lease's new time to live in seconds, 0 if there is no such lease.
pub(crate) type Renewed = (Token, Result<i64, Error>);

impl Lessor {
    /// Starts with the leases of the applied state.
    ///
    /// - Errors: [`Fatal`] if they are malformed.
    pub(crate) fn new(leases: Vec<mechipb::Lease>, extend_ms: u64, checkpoint_interval_ms: u64) -> Result<Self, Fatal> {
        Table::from_meta(leases.clone())?;
        Ok(Self {
            table: leases.into_iter().map(|lease| (LeaseId(lease.id), lease)).collect(),
            deadlines: Deadlines::new(checkpoint_interval_ms),
            extend_ms,
            promoting: None,
            checking: false,
            paused_until: MonoMillis::default(),
            expired: 0,
            commands: 0,
            expiries: BTreeMap::new(),
            clearing: BTreeMap::new(),
            renewed: Vec::new(),
        })
    }

    /// Counts the leases that ended by this member's expiries.
    pub(crate) fn expired(&self) -> u64 {
        self.expired
    }

    /// Takes the outcomes of keep-alives.
    pub(crate) fn take_renewed(&mut self) -> Vec<Renewed> {
        std::mem::take(&mut self.renewed)
    }

    /// The process stood still until `now`, as after SIGSTOP or a suspended machine.
    pub(crate) fn paused(&mut self, now: MonoMillis) {
        self.paused_until = MonoMillis(now.0 + LEASE_PAUSE_GRACE_MS);
    }

    /// Leadership changed. Returns whether the caller shall request a read point for [`Lessor::promote`].
    pub(crate) fn role_changed(&mut self, role: Role) -> bool {
        let term = (role.kind == RoleKind::Leader && role.settled).then_some(role.term);
        if term.is_some() && (term == self.promoting || term == self.deadlines.term()) {
            return false;
        }
        self.demote();
        self.promoting = term;
        term.is_some()
    }

    fn demote(&mut self) {
        self.deadlines.demote();
        self.promoting = None;
        self.checking = false;
        self.expiries.clear();
        for (_, tokens) in std::mem::take(&mut self.clearing).into_values() {
            self.renewed.extend(tokens.into_iter().map(|token| (token, Err(Error::NotLeader))));
        }
    }

    /// Whether the lessor is active, or waits for the read point that makes it active.
    pub(crate) fn is_promoted(&self) -> bool {
        self.promoting.is_some() || self.deadlines.term().is_some()
    }

    /// Whether the lessor is active.
    pub(crate) fn is_active(&self) -> bool {
        self.deadlines.term().is_some()
    }

    /// Makes the lessor active if `term` is still the one that it waits for; returns whether it does.
    pub(crate) fn promote(&mut self, term: Term, now: MonoMillis) -> bool {
        if self.promoting != Some(term) {
            return false;
        }
        self.promoting = None;
        let table = Table::from_meta(self.table.values().cloned().collect());
        let table = table.expect("leases that were granted by applied entries are leases");
        self.deadlines.promote(term, now, &table, self.extend_ms);
        true
    }

    /// Takes the events of applied entries.
    pub(crate) fn applied(&mut self, events: &[LeaseEvent], now: MonoMillis) {
        for event in events {
            self.deadlines.applied(event, now);
            match *event {
                LeaseEvent::Granted { id, ttl, grant_index } => {
                    self.table.insert(id, mechipb::Lease { id: id.0, ttl, remaining_ttl: 0, grant_index });
                }
                LeaseEvent::Revoked { id, grant_index } => {
                    if self.table.get(&id).is_some_and(|lease| lease.grant_index == grant_index) {
                        self.table.remove(&id);
                    }
                    let expiries = self.expiries.len();
                    self.expiries.retain(|_, expiry| (expiry.id, expiry.grant_index) != (id.0, grant_index));
                    self.expired += (expiries - self.expiries.len()) as u64;
                    self.cleared(id, now);
                }
                LeaseEvent::Checkpointed { id, grant_index, remaining_ttl } => {
                    if let Some(lease) = self.table.get_mut(&id).filter(|lease| lease.grant_index == grant_index) {
                        lease.remaining_ttl = remaining_ttl;
                    }
                    if remaining_ttl == 0 {
                        self.cleared(id, now);
                    }
                }
            }
        }
    }

    /// A checkpoint is cleared: answers the keep-alives that waited for that.
    fn cleared(&mut self, id: LeaseId, now: MonoMillis) {
        let Some((_, tokens)) = self.clearing.remove(&id) else { return };
        let outcome = match self.deadlines.renew(id, now) {
            Renewal::Ok(ttl) => Ok(ttl),
            Renewal::Gone => Ok(0),
            // No checkpoint is made while one is cleared. The client would ask again.
            Renewal::NeedsClear(_) => Err(Error::Timeout),
        };
        self.renewed.extend(tokens.into_iter().map(|token| (token, outcome.clone())));
    }

    /// Renews a lease for a client whose read point is applied. Returns the command that must be applied first, if any.
    pub(crate) fn keep_alive(&mut self, id: LeaseId, now: MonoMillis, token: Token) -> Option<(u64, Request)> {
        let outcome = match self.deadlines.term().map(|_| self.deadlines.renew(id, now)) {
            None => Err(Error::NotLeader),
            Some(Renewal::Ok(ttl)) => Ok(ttl),
            Some(Renewal::Gone) => Ok(0),
            Some(Renewal::NeedsClear(checkpoint)) => match self.clearing.get_mut(&id) {
                Some((_, tokens)) if tokens.len() < PENDING_REQUESTS_MAX => {
                    tokens.push(token);
                    return None;
                }
                Some(_) => Err(Error::TooManyRequests),
                None => {
                    let command = self.own_command(clearing(checkpoint));
                    self.clearing.insert(id, (command.0, vec![token]));
                    return Some(command);
                }
            },
        };
        self.renewed.push((token, outcome));
        None
    }

    /// Returns how long a lease has left.
    ///
    /// - Errors: `NotLeader` if the lessor is not active.
    pub(crate) fn remaining(&self, id: LeaseId, now: MonoMillis) -> Result<Option<Remaining>, Error> {
        self.deadlines.term().map(|_| self.deadlines.remaining(id, now)).ok_or(Error::NotLeader)
    }

    /// Returns all leases, soonest to expire first if the lessor is active. If not, it knows of no renewals, and
    /// returns them in the order of their grants, those of one entry by id.
    pub(crate) fn list(&self) -> Vec<LeaseId> {
        if self.deadlines.term().is_some() {
            return self.deadlines.list();
        }
        let mut leases: Vec<_> = self.table.iter().map(|(id, lease)| (lease.grant_index, *id)).collect();
        leases.sort_unstable();
        leases.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the command for the checkpoints that are due, with its id.
    pub(crate) fn checkpoints(&mut self, now: MonoMillis) -> Option<(u64, Request)> {
        let checkpoints = self.deadlines.checkpoints(now, LEASE_EXPIRE_BATCH_MAX);
        if checkpoints.is_empty() {
            return None;
        }
        Some(self.own_command(Request::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })))
    }

    /// When the next lease or checkpoint is due.
    pub(crate) fn next_due(&self) -> Option<MonoMillis> {
        self.deadlines.term().and(self.deadlines.next_due())
    }

    /// Returns the term if a lease is overdue and the caller shall request a read point for [`Lessor::expire`]. One
    /// check runs at a time.
    pub(crate) fn wants_expiry_check(&mut self, now: MonoMillis) -> Option<Term> {
        let term = self.deadlines.term()?;
        if self.checking || now < self.paused_until || self.deadlines.next_due().is_none_or(|due| due > now) {
            return None;
        }
        self.checking = true;
        Some(term)
    }

    /// Returns the commands, with their ids, that end the leases overdue at `asked`, when the read point was requested.
    pub(crate) fn expire(&mut self, asked: MonoMillis, term: Term) -> Vec<(u64, Request)> {
        if self.deadlines.term() != Some(term) {
            return Vec::new();
        }
        self.checking = false;
        let expiries = self.deadlines.expired(asked, LEASE_EXPIRE_BATCH_MAX);
        let mut commands = Vec::with_capacity(expiries.len());
        for expiry in expiries {
            let command = self.own_command(Request::LeaseExpire(expiry));
            self.expiries.insert(command.0, expiry);
            commands.push(command);
        }
        commands
    }

    /// The read point for a check of deadlines was refused; the next tick requests another one.
    pub(crate) fn check_refused(&mut self) {
        self.checking = false;
    }

    /// Whether the lessor still waits for a read point to become active in `term`.
    pub(crate) fn is_promoting(&self, term: Term) -> bool {
        self.promoting == Some(term)
    }

    /// One of the lessor's own commands was refused or lost.
    pub(crate) fn undone(&mut self, command: u64, now: MonoMillis) {
        if let Some(expiry) = self.expiries.remove(&command) {
            self.deadlines.expire_failed(&expiry, MonoMillis(now.0 + LEASE_EXPIRE_RETRY_MS));
        }
        let unclear = self.clearing.iter().find(|(_, (clears, _))| *clears == command).map(|(id, _)| *id);
        if let Some((_, tokens)) = unclear.and_then(|id| self.clearing.remove(&id)) {
            self.renewed.extend(tokens.into_iter().map(|token| (token, Err(Error::TooManyRequests))));
        }
    }

    /// Makes an own command: gives the request an id.
    pub(crate) fn own_command(&mut self, request: Request) -> (u64, Request) {
        self.commands += 1;
        (OWN_COMMANDS + self.commands, request)
    }
}

fn clearing(checkpoint: LeaseCheckpoint) -> Request {
    Request::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints: vec![checkpoint] })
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
