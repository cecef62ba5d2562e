//! A history: the operations of clients and the faults, in the order of time.
//!
//! The form is that of Jepsen's histories (`jepsen.history`), which the checkers Elle and Knossos read. An operation of
//! a client takes two lines, its invocation and its completion. A fault takes one.
//!
//! # Invariants
//!
//! Every checker relies on these, and [`History::check`] verifies them:
//!
//! - Lines are numbered 0, 1, 2 and so on, and their times never decrease.
//! - A process has at most one open operation. Every invocation has one completion, of the same function.
//! - A process does nothing after an unknown outcome, since that operation stays open forever. Its thread continues
//!   under a new number.
//! - Every line of the nemesis (the fault injector) is `:info`.

pub mod codec;
pub mod store;
pub mod value;
pub mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use store::{Request, Response};
use value::Value;

/// One second on a history's clock.
pub const SECOND_NS: u64 = 1_000_000_000;

/// The start or the outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The start.
    Invoke,
    /// It took effect.
    Ok,
    /// It had no effect and never will.
    Fail,
    /// Unknown: it may take effect at any later time, or never. All faults have this kind.
    Info,
}

/// The origin of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Process {
    /// One thread of a client; it has one operation open at a time.
    Client(u64),
    /// The injector of faults.
    Nemesis,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(number) => write!(f, "client {number}"),
            Self::Nemesis => f.write_str("nemesis"),
        }
    }
}

/// One line of a history.
#[derive(Clone, Debug, PartialEq)]
pub struct Op {
    /// Its position, from 0.
    pub index: u64,
    /// Nanoseconds since the start, on one monotonic clock for all clients.
    pub time_ns: u64,
    /// Start or outcome.
    pub kind: Kind,
    /// Its client, or the nemesis.
    pub process: Process,
    /// The request or the response.
    pub value: Value,
    /// The member that was asked.
    pub node: Option<String>,
    /// The revision in the response's header.
    pub revision: Option<i64>,
    /// The term in the response's header.
    pub raft_term: Option<u64>,
    /// Why it failed, or why its outcome is unknown.
    pub error: Option<String>,
}

impl Op {
    /// A line without optional fields; [`History::push`] numbers it.
    pub fn new(time_ns: u64, kind: Kind, process: Process, value: Value) -> Self {
        Self { index: 0, time_ns, kind, process, value, node: None, revision: None, raft_term: None, error: None }
    }
}

/// The two lines of one operation.
#[derive(Clone, Copy, Debug)]
pub struct Pair<'a> {
    /// Its invocation.
    pub invoke: &'a Op,
    /// Its completion.
    pub done: &'a Op,
}

impl<'a> Pair<'a> {
    /// The operation's id: the index of its invocation.
    pub fn id(&self) -> u64 {
        self.invoke.index
    }

    /// When the operation started.
    pub fn invoked_ns(&self) -> u64 {
        self.invoke.time_ns
    }

    /// When the operation ended. An operation of unknown outcome never ends, so its time is `u64::MAX`.
    pub fn returned_ns(&self) -> u64 {
        if self.done.kind == Kind::Info { u64::MAX } else { self.done.time_ns }
    }

    /// Whether the operation is known to have taken effect.
    pub fn is_ok(&self) -> bool {
        self.done.kind == Kind::Ok
    }

    /// The request, if this is an operation on the whole store.
    pub fn request(&self) -> Option<&'a Request> {
        match &self.invoke.value {
            Value::Request(request) => Some(request),
            _ => None,
        }
    }

    /// The response, if this is a successful operation on the whole store.
    pub fn response(&self) -> Option<&'a Response> {
        match &self.done.value {
            Value::Response(response) if self.is_ok() => Some(response),
            _ => None,
        }
    }
}

/// All lines, in the order of their indexes.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct History {
    ops: Vec<Op>,
}

/// The error for an invalid history. It names the offending line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("operation {index}: {what}")]
pub struct Malformed {
    /// The line.
    pub index: u64,
    /// The rule that it breaks.
    pub what: String,
}

impl History {
    /// Creates a history from numbered lines. [`History::check`] validates it.
    pub fn from_ops(ops: Vec<Op>) -> Self {
        Self { ops }
    }

    /// Appends a line, and returns its index.
    pub fn push(&mut self, op: Op) -> u64 {
        let index = self.ops.len() as u64;
        self.ops.push(Op { index, ..op });
        index
    }

    /// All lines.
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// The lines of clients.
    pub fn client_ops(&self) -> impl Iterator<Item = &Op> {
        self.ops.iter().filter(|op| op.process != Process::Nemesis)
    }

    /// The lines of the nemesis.
    pub fn faults(&self) -> impl Iterator<Item = &Op> + Clone {
        self.ops.iter().filter(|op| op.process == Process::Nemesis)
    }

    /// Completes all open operations as unknown, at `time_ns`.
    pub fn close(&mut self, time_ns: u64) {
        let mut open = BTreeMap::new();
        for op in self.client_ops() {
            if op.kind == Kind::Invoke {
                open.insert(op.process, op.clone());
            } else {
                open.remove(&op.process);
            }
        }

        for invoke in open.into_values() {
            self.push(Op { time_ns, kind: Kind::Info, error: Some("the run ended".to_owned()), ..invoke });
        }
    }

    /// Checks the [invariants](self#invariants) of a history.
    pub fn check(&self) -> Result<(), Malformed> {
        let mut validator = Validator::default();
        for op in &self.ops {
            validator.accept(op).map_err(|what| Malformed { index: op.index, what })?;
        }

        match validator.open.into_values().min_by_key(|op| op.index) {
            Some(op) => Err(Malformed { index: op.index, what: "has no completion".into() }),
            None => Ok(()),
        }
    }

    /// The clients' operations, in the order of their starts.
    ///
    /// # Errors
    ///
    /// Fails if [`History::check`] does.
    pub fn pairs(&self) -> Result<Vec<Pair<'_>>, Malformed> {
        self.check()?;

        let mut pairs: Vec<Pair<'_>> = Vec::new();
        let mut open_positions: BTreeMap<Process, usize> = BTreeMap::new();
        for op in self.client_ops() {
            if op.kind == Kind::Invoke {
                open_positions.insert(op.process, pairs.len());
                // The completion replaces `done` when the loop reaches it.
                pairs.push(Pair { invoke: op, done: op });
            } else {
                let position = open_positions.remove(&op.process).expect("a checked completion has an invocation");
                pairs[position].done = op;
            }
        }

        assert!(open_positions.is_empty(), "a checked invocation has a completion");
        Ok(pairs)
    }
}

/// The state of [`History::check`] between two lines.
#[derive(Default)]
struct Validator<'a> {
    next_index: u64,
    last_time_ns: u64,
    /// The invocation of each process that has an open operation.
    open: BTreeMap<Process, &'a Op>,
    /// The processes that have had an unknown outcome.
    retired: BTreeSet<Process>,
}

impl<'a> Validator<'a> {
    /// Takes the next line, or says what is wrong with it.
    fn accept(&mut self, op: &'a Op) -> Result<(), String> {
        if op.index != self.next_index {
            return Err(format!("stands at {}", self.next_index));
        }
        if op.time_ns < self.last_time_ns {
            return Err(format!("happens at {}, the one before it at {}", op.time_ns, self.last_time_ns));
        }
        self.next_index += 1;
        self.last_time_ns = op.time_ns;

        match (op.process, op.kind) {
            (Process::Nemesis, Kind::Info) => Ok(()),
            (Process::Nemesis, kind) => Err(format!("the nemesis says {kind:?}, wanted :info")),
            (client, _) if self.retired.contains(&client) => Err(format!("{client} acts after an unknown outcome")),
            (_, Kind::Invoke) => self.accept_invocation(op),
            (_, Kind::Ok | Kind::Fail | Kind::Info) => self.accept_completion(op),
        }
    }

    fn accept_invocation(&mut self, op: &'a Op) -> Result<(), String> {
        match self.open.insert(op.process, op) {
            Some(other) => Err(format!("{} has operation {} open", op.process, other.index)),
            None => Ok(()),
        }
    }

    fn accept_completion(&mut self, op: &Op) -> Result<(), String> {
        let Some(invoke) = self.open.remove(&op.process) else {
            return Err(format!("completes nothing: {} has no operation open", op.process));
        };

        let invoked = invoke.value.function();
        let completed = op.value.function();
        if invoked != completed {
            return Err(format!("{completed} completes operation {}, a {invoked}", invoke.index));
        }

        if op.kind == Kind::Info {
            self.retired.insert(op.process);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
