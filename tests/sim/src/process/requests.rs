//! Serves the requests of clients, as the server's gRPC layer does.
//!
//! A write is proposed to raft, and answered when it is applied. A read or a keep-alive waits here until the core
//! answers it.

use super::{Output, Process};
use crate::clients::operation::{ClientRequest, Outcome};
use crate::peer_message::PeerMessage;
use crate::tested_core::apply::kv;
use crate::tested_core::effect::Answer;
use crate::tested_core::input::{Input, Token};
use crate::tested_core::outcome::Error;
use crate::tested_core::store::Values;
use crate::tested_core::types::{LeaseId, MonoMillis};
use crate::violation::{Checked, context};
use mechi_proto::etcdserverpb::RangeRequest;
use mechi_proto::mechipb::Command;
use std::collections::btree_map::{BTreeMap, Entry};

/// The requests that wait for the core, by the number of their operation.
#[derive(Default)]
pub(super) struct PendingRequests {
    reads: BTreeMap<u64, RangeRequest>,
    keep_alives: BTreeMap<u64, KeepAlive>,
    /// Whether this process has caught up with a read index since its start. Until then, serializable reads are treated
    /// as linearizable, since they could otherwise show older data than before the restart.
    has_caught_up: bool,
}

#[derive(Clone, Copy)]
struct KeepAlive {
    lease: LeaseId,
    /// The follower that forwarded the keep-alive, or `None` if a client sent it to this member.
    forwarded_by: Option<u64>,
}

impl Process {
    pub(crate) fn on_request(
        &mut self,
        now: MonoMillis,
        op: u64,
        request: ClientRequest,
        outputs: &mut Vec<Output>,
    ) -> Checked {
        match request {
            ClientRequest::Write(request) => {
                let command = Command { id: op, request: Some(request), ..Command::default() };
                self.core.feed(now, Input::Propose(command));
            }
            ClientRequest::Configure(steps) => self.core.feed(now, Input::Configure { id: op, steps }),
            ClientRequest::Range(range) if range.serializable && self.requests.has_caught_up => {
                outputs.push(Output::Reply { op, outcome: self.read(&range)? });
            }
            ClientRequest::Range(range) => {
                self.requests.reads.insert(op, range);
                self.core.feed(now, Input::Read(Token(op)));
            }
            ClientRequest::KeepAlive(lease) => {
                self.requests.keep_alives.insert(op, KeepAlive { lease, forwarded_by: None });
                self.core.feed(now, Input::KeepAlive { token: Token(op), id: lease });
            }
        }
        Ok(())
    }

    pub(super) fn on_forwarded_keep_alive(&mut self, now: MonoMillis, from: u64, op: u64, lease: LeaseId) {
        // The network may deliver a message twice.
        if let Entry::Vacant(slot) = self.requests.keep_alives.entry(op) {
            slot.insert(KeepAlive { lease, forwarded_by: Some(from) });
            self.core.feed(now, Input::KeepAlive { token: Token(op), id: lease });
        }
    }

    /// Passes the leader's answer to a forwarded keep-alive on to the client.
    pub(super) fn on_renewed(&mut self, op: u64, answer: Result<i64, Error>, outputs: &mut Vec<Output>) {
        if self.requests.keep_alives.remove(&op).is_some() {
            outputs.push(Output::Reply { op, outcome: Outcome::renewed(answer) });
        }
    }

    /// Continues the read or keep-alive that the core has answered.
    pub(super) fn on_answer(&mut self, op: u64, answer: Result<Answer, Error>) -> Checked<Output> {
        if let Some(range) = self.requests.reads.remove(&op) {
            self.finish_read(op, &range, answer)
        } else if let Some(keep_alive) = self.requests.keep_alives.get(&op).copied() {
            Ok(self.continue_keep_alive(op, keep_alive, answer))
        } else {
            Err(format!("question {op} was answered twice"))
        }
    }

    /// K7: the core releases a read only after its read index is applied.
    fn finish_read(&mut self, op: u64, range: &RangeRequest, answer: Result<Answer, Error>) -> Checked<Output> {
        let applied = self.state.applied_index;
        let outcome = match answer {
            Ok(Answer::ReadAt(read_index)) if read_index <= applied => {
                self.requests.has_caught_up = true;
                self.read(range)?
            }
            Ok(answer) => return Err(format!("K7: read {op} is answered {answer:?} at {applied}")),
            Err(error) => Outcome::Refused(error),
        };
        Ok(Output::Reply { op, outcome })
    }

    fn continue_keep_alive(&mut self, op: u64, keep_alive: KeepAlive, answer: Result<Answer, Error>) -> Output {
        // The core answers a keep-alive only with `Renewed`. Any other answer becomes an impossible TTL.
        let answer = answer.map(|answer| if let Answer::Renewed(ttl) = answer { ttl } else { i64::MIN });

        // Only the leader renews leases. A keep-alive is forwarded at most once, so it cannot go in a circle.
        let needs_forwarding = answer == Err(Error::NotLeader) && keep_alive.forwarded_by.is_none();
        let leader = self.core.role().leader.filter(|leader| leader.0 != self.id);
        if needs_forwarding && let Some(leader) = leader {
            return Output::Send { to: leader.0, message: PeerMessage::KeepAlive { op, id: keep_alive.lease } };
        }

        self.requests.keep_alives.remove(&op);
        match keep_alive.forwarded_by {
            Some(follower) => Output::Send { to: follower, message: PeerMessage::Renewed { op, answer } },
            None => Output::Reply { op, outcome: Outcome::renewed(answer) },
        }
    }

    fn read(&mut self, range: &RangeRequest) -> Checked<Outcome> {
        // Like the server, the process caches a value that it has to load.
        if let Some(item) = self.state.mvcc.get(&range.key, i64::MAX).filter(|item| !item.resident) {
            let record = self.values().load(item.mod_revision).map_err(context("range"))?;
            self.state.mvcc.admit([(item.mod_revision, record)], self.keeper.budget().limit);
        }

        let revision = self.state.mvcc.revision();
        let result = kv::range(&self.state.mvcc, range, revision, &self.values()).map_err(context("range"))?;
        Ok(Outcome::Read { at: self.state.applied_index, revision, result })
    }
}
