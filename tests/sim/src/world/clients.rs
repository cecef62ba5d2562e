//! Runs the clients. Each sends one request at a time, to any member, and never repeats a request.

use super::World;
use super::event::Event;
use crate::clients::operation::{ClientRequest, OPERATOR_CLIENT, Operation, Outcome, PROBE_CLIENT};
use crate::config::options::DelayRange;
use crate::recording::event_log::Note;
use crate::tested_core::outcome::Error;
use crate::violation::Checked;
use mechi_proto::etcdserverpb::PutRequest;
use mechi_proto::mechipb::command::Request;

/// A client gives up after this many election timeouts.
const GIVE_UP_ELECTION_TIMEOUTS: u64 = 4;

/// The chance that a client chooses among all members, and not only among those that respond.
const ANY_MEMBER_PERCENT: u64 = 5;

impl World {
    /// Draws a client's next request, and sends it.
    pub(super) fn step_client(&mut self, client: u64) {
        if !self.is_under_load || self.plan.is_over(self.now) {
            return;
        }

        let op = self.next_op();
        let member = self.choose_member();
        let request = self.workload.next_request(op);
        if self.plan.has_operation(op) {
            self.issue(client, member, request);
            return;
        }

        // An operation that the plan omits is never sent. It still uses up its number and some time, so that the rest
        // of the run changes as little as possible.
        let outcome = Some(Outcome::Refused(Error::Stopped));
        let now = self.now;
        self.operations.push(Operation { client, member, request, invoked_at: now, returned_at: Some(now), outcome });
        self.schedule_next_request(client, self.options.latency.max * 2);
    }

    pub(super) fn choose_member(&mut self) -> u64 {
        let ignores_health = self.rngs.clients.chance(ANY_MEMBER_PERCENT);
        let mut candidates: Vec<u64> = self.member_ids().filter(|id| self.nodes[id].is_responsive()).collect();
        if ignores_health || candidates.is_empty() {
            candidates = self.member_ids().collect();
        }
        *self.rngs.clients.pick(&candidates)
    }

    /// Sends a request, and returns the number of its operation.
    pub(crate) fn issue(&mut self, client: u64, member: u64, request: ClientRequest) -> u64 {
        let op = self.next_op();
        let invoked_at = self.now;
        self.operations.push(Operation { client, member, request, invoked_at, returned_at: None, outcome: None });

        self.schedule_after_latency(Event::Request { op });
        let timeout = self.client_timeout();
        self.schedule(timeout, Event::Timeout { op });
        op
    }

    /// Sends a put that has no lease, so that an expiry cannot make it fail. Returns the number of its operation.
    pub(crate) fn issue_probe_put(&mut self, member: u64) -> u64 {
        let op = self.next_op();
        let put = PutRequest { lease: 0, ..self.workload.put(op) };
        self.issue(PROBE_CLIENT, member, ClientRequest::Write(Request::Put(put)))
    }

    /// Hands a request that has arrived to its member.
    pub(super) fn on_request(&mut self, op: u64) -> Checked {
        let member = self.operation(op).member;
        if let Some(paused_events) = &mut self.node_mut(member).paused_events {
            paused_events.push(Event::Request { op });
            return Ok(());
        }

        // Drop the request if its client has given up, since a real client would have closed its connection.
        if self.operation(op).outcome.is_some() {
            return Ok(());
        }
        if !self.nodes[&member].is_up() {
            self.complete(op, Outcome::Refused(Error::Stopped));
            return Ok(());
        }

        let request = self.operation(op).request.clone();
        self.step_process(member, |process, ctx| process.on_request(ctx.now, op, request, ctx.outputs))
    }

    /// Records the outcome of an operation, unless it already has one, and schedules the client's next request.
    pub(super) fn complete(&mut self, op: u64, outcome: Outcome) {
        let backoff = self.backoff_after(&outcome);
        let operation = &mut self.operations[op as usize - 1];
        if operation.outcome.is_some() {
            return;
        }

        let client = operation.client;
        self.workload.observe(&operation.request, &outcome);
        self.log.note(self.now, Note::Answered, &[op, u64::from(outcome.is_ok())], || {
            format!("op {op} of client {client} at {}: {:?} -> {outcome:?}", operation.member, operation.request)
        });

        if outcome != Outcome::Unknown {
            operation.returned_at = Some(self.now);
        }
        operation.outcome = Some(outcome);

        if self.is_under_load && client != OPERATOR_CLIENT {
            self.schedule_next_request(client, backoff);
        }
    }

    /// Ends the pending operations at a member whose process has ended.
    pub(super) fn disconnect_clients(&mut self, member: u64) {
        for op in 1..self.next_op() {
            let operation = self.operation(op);
            if operation.member == member && operation.outcome.is_none() {
                self.schedule_after_latency(Event::Reply { op, outcome: Outcome::Unknown });
            }
        }
    }

    fn schedule_next_request(&mut self, client: u64, extra_delay: u64) {
        let think_time = self.think_time().draw(&mut self.rngs.clients);
        self.schedule(extra_delay + think_time, Event::Client { client });
    }

    /// The extra pause that a well-behaved client makes after an error.
    fn backoff_after(&self, outcome: &Outcome) -> u64 {
        match outcome {
            Outcome::Refused(Error::Stopped) => self.options.election_us() / 2,
            _ if outcome.is_ok() => 0,
            _ => 2 * self.think_time().max,
        }
    }

    /// The pause between two requests of a client. It is chosen to spread the operations over the whole period of
    /// faults. Faults are about two election timeouts apart.
    fn think_time(&self) -> DelayRange {
        let faults_duration = self.options.faults * self.options.election_us() * 2;
        let max = faults_duration * self.options.clients / self.options.operations;
        DelayRange { min: max / 8, max }
    }

    pub(crate) fn client_timeout(&self) -> u64 {
        GIVE_UP_ELECTION_TIMEOUTS * self.options.election_us()
    }

    /// The number that the next operation gets.
    pub(crate) fn next_op(&self) -> u64 {
        self.operations.len() as u64 + 1
    }

    pub(crate) fn operation(&self, op: u64) -> &Operation {
        self.find_operation(op).expect("the operation was issued")
    }

    pub(crate) fn find_operation(&self, op: u64) -> Option<&Operation> {
        self.operations.get(op.checked_sub(1)? as usize)
    }

    /// All operations with their numbers.
    pub(crate) fn numbered_operations(&self) -> impl Iterator<Item = (u64, &Operation)> {
        (1..).zip(&self.operations)
    }
}
