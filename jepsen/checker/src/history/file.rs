//! Reads and writes histories: one map per line, with the keys in Jepsen's usual order.
//!
//! ```text
//! {:index 0, :time 0, :type :invoke, :process 0, :f :read, :value nil, :key 9}
//! {:index 1, :time 5, :type :ok, :process 0, :f :read, :value 5, :key 9, :node "n2", :revision 881}
//! {:index 2, :time 13, :type :info, :process :nemesis, :f :kill, :value {"n1" :killed}}
//! ```

use super::store::{Request, Response};
use super::value::{Election, Lock, Register, RegisterCall, RegisterState, Set, Value};
use super::{History, Kind, Op, Process};
use crate::edn::{Edn, read_lines};
use std::collections::BTreeSet;
use std::io::{self, BufRead, Write};

/// How operations on registers are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// With the key as `:key`: the form that this crate reads.
    Plain,
    /// As tuples `[key value]` of independent keys, for Knossos.
    Tuples,
    /// As transactions on registers (`:f :txn, :value [[:w 9 5]]`), for Elle's rw-register checker.
    Transactions,
}

/// Writes a history.
pub fn write(history: &History, form: Form, out: &mut impl Write) -> io::Result<()> {
    for op in history.ops() {
        writeln!(out, "{}", line(op, form))?;
    }
    Ok(())
}

/// Formats one line, without its line break.
pub fn line(op: &Op, form: Form) -> String {
    let kind = match op.kind {
        Kind::Invoke => "invoke",
        Kind::Ok => "ok",
        Kind::Fail => "fail",
        Kind::Info => "info",
    };
    let process = match op.process {
        Process::Client(number) => Edn::from(number),
        Process::Nemesis => Edn::keyword("nemesis"),
    };
    let function = match (&op.value, form) {
        (Value::Register(_), Form::Transactions) => "txn",
        (value, _) => value.function(),
    };
    let value = value_to_edn(&op.value, form);

    // `Edn::Map` would sort the keys, so the line is formatted by hand.
    let Op { index, time_ns, .. } = op;
    let mut line =
        format!("{{:index {index}, :time {time_ns}, :type :{kind}, :process {process}, :f :{function}, :value {value}");
    for (key, value) in optional_fields(op, form) {
        if value != Edn::Nil {
            line.push_str(&format!(", :{key} {value}"));
        }
    }
    line.push('}');
    line
}

/// The fields that follow `:value`, in their order. A line omits those that are nil.
fn optional_fields(op: &Op, form: Form) -> Vec<(&'static str, Edn)> {
    let mut fields = Vec::new();
    if let Value::Register(register) = &op.value {
        if form == Form::Plain {
            fields.push(("key", register.key.into()));
        }
        if let Some(seen) = &register.seen {
            fields.push(("version", seen.version.into()));
            fields.push(("mod-revision", seen.mod_revision.into()));
        }
    }

    fields.push(("node", op.node.as_ref().map_or(Edn::Nil, Edn::text)));
    fields.push(("revision", op.revision.into()));
    fields.push(("raft-term", op.raft_term.map_or(Edn::Nil, Edn::from)));
    fields.push(("error", op.error.as_ref().map_or(Edn::Nil, Edn::text)));
    fields
}

/// Converts a value to the `:value` of its line.
pub(crate) fn value_to_edn(value: &Value, form: Form) -> Edn {
    match value {
        Value::Register(register) => match form {
            Form::Plain => register_value(register),
            Form::Tuples => Edn::Vector(vec![register.key.into(), register_value(register)]),
            Form::Transactions => register_transaction(register),
        },
        Value::Set(Set::Add(element)) => Edn::from(*element),
        Value::Set(Set::Read(None)) => Edn::Nil,
        Value::Set(Set::Read(Some(elements))) => Edn::Set(elements.iter().copied().map(Edn::from).collect()),
        Value::Request(request) => request.to_edn(),
        Value::Response(response) => response.to_edn(),
        Value::Lock(Lock::Acquire { name, fence, until_ns }) => ownership_map(name, *fence, *until_ns, None),
        Value::Lock(Lock::Release { name }) => ownership_map(name, None, None, None),
        Value::Election(election) => match election {
            Election::Campaign { name, fence, until_ns } => ownership_map(name, *fence, *until_ns, None),
            Election::Proclaim { name, fence, value } => ownership_map(name, Some(*fence), None, Some(value)),
            Election::Observe { name, fence, value } => ownership_map(name, *fence, None, value.as_deref()),
            Election::Resign { name, fence } => ownership_map(name, Some(*fence), None, None),
        },
        Value::Other { value, .. } => value.clone(),
    }
}

fn register_value(register: &Register) -> Edn {
    match register.call {
        RegisterCall::Read => register.seen.and_then(|seen| seen.value).into(),
        RegisterCall::Write(value) => value.into(),
        RegisterCall::Cas { from, to } => Edn::Vector(vec![from.into(), to.into()]),
    }
}

/// Converts an operation on a register to the steps of one transaction. A compare-and-set reads, and then writes.
fn register_transaction(register: &Register) -> Edn {
    let step = |function: &str, value: Edn| Edn::Vector(vec![Edn::keyword(function), register.key.into(), value]);
    let steps = match register.call {
        RegisterCall::Read => vec![step("r", register_value(register))],
        RegisterCall::Write(value) => vec![step("w", value.into())],
        RegisterCall::Cas { from, to } => {
            // Only a response shows that the register had the expected value.
            let read = if register.seen.is_some() { from.into() } else { Edn::Nil };
            vec![step("r", read), step("w", to.into())]
        }
    };
    Edn::Vector(steps)
}

/// The value of an operation on a lock or an election: a map that omits the fields which are `None`.
fn ownership_map(name: &str, fence: Option<i64>, until_ns: Option<u64>, value: Option<&str>) -> Edn {
    let fields = [
        ("name", Edn::text(name)),
        ("fence", fence.into()),
        ("until", until_ns.map_or(Edn::Nil, Edn::from)),
        ("value", value.map_or(Edn::Nil, Edn::text)),
    ];
    Edn::map(fields.into_iter().filter(|(_, value)| *value != Edn::Nil))
}

/// Reads a file that [`write()`] wrote in the plain form, or one of Jepsen's.
///
/// A line without `:index` or `:time` uses its position in the file instead. A `read` without `:key` reads the set if
/// the history has an `add`, and register 0 otherwise.
///
/// # Errors
///
/// Fails if the file cannot be read, and with [`io::ErrorKind::InvalidData`] if the history is malformed.
pub fn read(input: impl BufRead) -> io::Result<History> {
    let mut lines = Vec::new();
    read_lines(input, |line| {
        lines.push(line);
        Ok(())
    })?;
    let has_set = lines.iter().any(|line| line.get("f").name() == Some("add"));

    let mut ops = Vec::with_capacity(lines.len());
    for (line, position) in lines.iter().zip(0..) {
        let op = read_op(line, position, has_set)
            .map_err(|what| io::Error::new(io::ErrorKind::InvalidData, format!("operation {position}: {what}")))?;
        ops.push(op);
    }

    let history = History::from_ops(ops);
    history.check().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(history)
}

fn read_op(line: &Edn, position: u64, has_set: bool) -> Result<Op, String> {
    let kind = match line.get("type").name() {
        Some("invoke") => Kind::Invoke,
        Some("ok") => Kind::Ok,
        Some("fail") => Kind::Fail,
        Some("info") => Kind::Info,
        _ => return Err(format!(":type is {}", line.get("type"))),
    };
    let process = match line.get("process") {
        number @ Edn::Int(_) => Process::Client(number.unsigned().ok_or(":process is not a number")?),
        Edn::Keyword(name) if name == "nemesis" => Process::Nemesis,
        other => return Err(format!(":process is {other}")),
    };
    let index = match line.get("index") {
        Edn::Nil => position,
        index => index.unsigned().ok_or(":index is not a number")?,
    };
    let time_ns = match line.get("time") {
        Edn::Nil => position,
        time => time.unsigned().ok_or(":time is not a number")?,
    };

    let function = line.get("f").name().ok_or(":f is missing")?;
    let known_value = match process {
        Process::Client(_) => read_client_value(function, line, kind, has_set)?,
        Process::Nemesis => None,
    };
    let value =
        known_value.unwrap_or_else(|| Value::Other { function: function.to_owned(), value: line.get("value").clone() });

    // Jepsen's errors can be any form.
    let error = match line.get("error") {
        Edn::Nil => None,
        error => Some(error.name().map_or_else(|| error.to_string(), str::to_owned)),
    };

    Ok(Op {
        index,
        time_ns,
        kind,
        process,
        value,
        node: line.get("node").name().map(str::to_owned),
        revision: line.get("revision").int(),
        raft_term: line.get("raft-term").unsigned(),
        error,
    })
}

/// Reads the value of a client's line. Returns `None` if no checker knows the operation.
fn read_client_value(function: &str, line: &Edn, kind: Kind, has_set: bool) -> Result<Option<Value>, String> {
    let value = line.get("value");
    let parsed = match function {
        "read" if has_set && *line.get("key") == Edn::Nil => read_set(value).map(Value::Set),
        "add" => value.int().map(Set::Add).map(Value::Set),
        "read" | "write" | "cas" => read_register(function, line, kind).map(Value::Register),
        "acquire" | "release" => read_lock(function, value).map(Value::Lock),
        "campaign" | "proclaim" | "observe" | "resign" => read_election(function, value).map(Value::Election),
        _ => return read_store_value(function, value, kind),
    };

    match parsed {
        Some(parsed) => Ok(Some(parsed)),
        None => Err(format!("{value} is not a value of {function}")),
    }
}

/// Reads a request to the whole store, or its response. A completion without a response repeats the request, or is nil.
fn read_store_value(function: &str, value: &Edn, kind: Kind) -> Result<Option<Value>, String> {
    if kind != Kind::Invoke && *value == Edn::Nil {
        return Ok(None);
    }

    if kind == Kind::Ok {
        Ok(Response::from_edn(function, value)?.map(Value::Response))
    } else {
        Ok(Request::from_edn(function, value)?.map(Value::Request))
    }
}

fn read_set(value: &Edn) -> Option<Set> {
    let elements: Option<BTreeSet<i64>> = match value {
        Edn::Nil => return Some(Set::Read(None)),
        Edn::Set(elements) => elements.iter().map(Edn::int).collect(),
        list => list.items()?.iter().map(Edn::int).collect(),
    };
    Some(Set::Read(Some(elements?)))
}

fn read_register(function: &str, line: &Edn, kind: Kind) -> Option<Register> {
    let value = line.get("value");
    let call = match function {
        "read" => RegisterCall::Read,
        "write" => RegisterCall::Write(value.int()?),
        _ => {
            let [from, to] = value.items()? else { return None };
            RegisterCall::Cas { from: from.int()?, to: to.int()? }
        }
    };

    let value_after = match call {
        RegisterCall::Read if *value == Edn::Nil => None,
        RegisterCall::Read => Some(value.int()?),
        RegisterCall::Write(written) | RegisterCall::Cas { to: written, .. } => Some(written),
    };
    let state = RegisterState {
        value: value_after,
        version: line.get("version").int(),
        mod_revision: line.get("mod-revision").int(),
    };

    let key = line.get("key").int().unwrap_or(0);
    let seen = if kind == Kind::Ok { Some(state) } else { None };
    Some(Register { key, call, seen })
}

fn read_lock(function: &str, map: &Edn) -> Option<Lock> {
    let name = map.get("name").name()?.to_owned();
    Some(match function {
        "acquire" => Lock::Acquire { name, fence: map.get("fence").int(), until_ns: map.get("until").unsigned() },
        _ => Lock::Release { name },
    })
}

fn read_election(function: &str, map: &Edn) -> Option<Election> {
    let name = map.get("name").name()?.to_owned();
    let fence = map.get("fence").int();
    let value = map.get("value").name().map(str::to_owned);

    Some(match function {
        "campaign" => Election::Campaign { name, fence, until_ns: map.get("until").unsigned() },
        "proclaim" => Election::Proclaim { name, fence: fence?, value: value? },
        "observe" => Election::Observe { name, fence, value },
        _ => Election::Resign { name, fence: fence? },
    })
}
