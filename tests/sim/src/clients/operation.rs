//! An operation in the history of a run: a client's request, and its outcome.

use crate::tested_core::membership::Step;
use crate::tested_core::outcome::{Error, Response};
use crate::tested_core::types::{Index, LeaseId};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;

/// The client that probes the cluster after the faults have ended.
pub(crate) const PROBE_CLIENT: u64 = u64::MAX;

/// The client that changes the membership, and sends the barrier write that a repair waits for.
pub(crate) const OPERATOR_CLIENT: u64 = u64::MAX - 1;

/// One request of a client. Operations are numbered from 1 on, and `op` always stands for such a number.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) client: u64,
    /// The member to which the request was sent.
    pub(crate) member: u64,
    pub(crate) request: ClientRequest,
    pub(crate) invoked_at: u64,
    /// When the answer arrived. It stays `None` if the client gives up, since the request may still take effect at any
    /// time.
    pub(crate) returned_at: Option<u64>,
    /// `None` while the client waits.
    pub(crate) outcome: Option<Outcome>,
}

impl Operation {
    pub(crate) fn is_ok(&self) -> bool {
        self.outcome.as_ref().is_some_and(Outcome::is_ok)
    }
}

#[derive(Clone, Debug)]
pub(crate) enum ClientRequest {
    /// A command that goes through the log.
    Write(Request),
    Range(pb::RangeRequest),
    KeepAlive(LeaseId),
    /// A membership change.
    Configure(Vec<Step>),
}

/// The end of an operation, as its client sees it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Outcome {
    /// The result of a write that was applied at the index `at`.
    Answer { at: Index, result: Result<Response, Error> },
    /// The result of a read, with the member's applied index `at` and its newest revision at that time.
    Read { at: Index, revision: i64, result: Result<pb::RangeResponse, Error> },
    /// The remaining seconds of a lease; 0 if it does not exist.
    Renewed(i64),
    /// The request was refused and has no effect.
    Refused(Error),
    /// The request may or may not take effect.
    Unknown,
}

impl Outcome {
    /// The answer to a keep-alive.
    pub(crate) fn renewed(answer: Result<i64, Error>) -> Self {
        answer.map_or_else(Self::Refused, Self::Renewed)
    }

    /// Whether the request succeeded.
    pub(crate) fn is_ok(&self) -> bool {
        match self {
            Self::Answer { result, .. } => result.is_ok(),
            Self::Read { result, .. } => result.is_ok(),
            Self::Renewed(ttl) => *ttl > 0,
            Self::Refused(_) | Self::Unknown => false,
        }
    }
}
