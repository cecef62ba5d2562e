//! The requests and responses of each workload.

use super::store::{Request, Response};
use crate::edn::Edn;
use std::collections::BTreeSet;

/// The function of an operation, with its argument or result.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// An operation on one of many independent registers.
    Register(Register),
    /// An operation on the set. A history has only one set.
    Set(Set),
    /// A request to the whole store.
    Request(Request),
    /// The store's response.
    Response(Response),
    /// An operation on a lock.
    Lock(Lock),
    /// An operation of an election.
    Election(Election),
    /// A fault, or an operation that no checker knows.
    Other {
        /// The function.
        function: String,
        /// Its argument or result, as the file has it.
        value: Edn,
    },
}

impl Value {
    /// The function: Jepsen's `:f`.
    pub fn function(&self) -> &str {
        match self {
            Self::Register(register) => match register.call {
                RegisterCall::Read => "read",
                RegisterCall::Write(_) => "write",
                RegisterCall::Cas { .. } => "cas",
            },
            Self::Set(Set::Add(_)) => "add",
            Self::Set(Set::Read(_)) => "read",
            Self::Request(request) => request.function(),
            Self::Response(response) => response.function(),
            Self::Lock(Lock::Acquire { .. }) => "acquire",
            Self::Lock(Lock::Release { .. }) => "release",
            Self::Election(election) => election.function(),
            Self::Other { function, .. } => function,
        }
    }
}

/// One call on one register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Register {
    /// Which register.
    pub key: i64,
    /// The call.
    pub call: RegisterCall,
    /// The register's state after the call. It is `None` except in a successful response.
    pub seen: Option<RegisterState>,
}

/// A call on a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum RegisterCall {
    Read,
    Write(i64),
    Cas { from: i64, to: i64 },
}

/// A register's state in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RegisterState {
    /// Its value; `None` if it was never written.
    pub value: Option<i64>,
    /// How many times it was written, if known.
    pub version: Option<i64>,
    /// The revision of its last write, if known.
    pub mod_revision: Option<i64>,
}

/// A call on the set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Set {
    /// Adds a number.
    Add(i64),
    /// Reads all numbers; `None` in the request.
    Read(Option<BTreeSet<i64>>),
}

/// A call on a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Lock {
    /// Takes the lock. The response has `fence`, the create revision of the holder's key, and `until_ns`, the earliest
    /// end of its lease.
    Acquire { name: String, fence: Option<i64>, until_ns: Option<u64> },
    /// Gives the lock up.
    Release { name: String },
}

/// A call in an election. `fence` is the create revision of the leader's key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Election {
    /// Becomes the leader; `until_ns` is the earliest end of its lease.
    Campaign { name: String, fence: Option<i64>, until_ns: Option<u64> },
    /// Changes the leader's value.
    Proclaim { name: String, fence: i64, value: String },
    /// Reads the leader and its value; without a leader, the response has no fence.
    Observe { name: String, fence: Option<i64>, value: Option<String> },
    /// Gives leadership up.
    Resign { name: String, fence: i64 },
}

impl Election {
    /// The function's name in a history.
    pub fn function(&self) -> &'static str {
        match self {
            Self::Campaign { .. } => "campaign",
            Self::Proclaim { .. } => "proclaim",
            Self::Observe { .. } => "observe",
            Self::Resign { .. } => "resign",
        }
    }
}
