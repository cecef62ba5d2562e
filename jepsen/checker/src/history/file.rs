//! Reads and writes histories: one map per line, with the keys in Jepsen's usual order.

use super::store::{Request, Response};
use super::value::{Election, Lock, Register, RegisterCall, Seen, Set, Value};
use super::{History, Kind, Op, Process};
use crate::edn::{Edn, read_lines};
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
    history.ops().iter().try_for_each(|op| writeln!(out, "{}", line(op, form)))
}

/// One operation as a line without a line break.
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
    let value = value_to_edn(&op.value, form);
    let f = if form == Form::Transactions && matches!(op.value, Value::Register(_)) { "txn" } else { op.value.f() };
    let mut line = format!(
        "{{:index {}, :time {}, :type :{kind}, :process {process}, :f :{f}, :value {value}",
        op.index, op.time_ns
    );
    let mut more = |name: &str, value: Edn| {
        if value != Edn::Nil {
            line.push_str(&format!(", :{name} {value}"));
        }
    };
    if let Value::Register(register) = &op.value {
        if form == Form::Plain {
            more("key", register.key.into());
        }
        if let Some(seen) = &register.seen {
            more("version", seen.version.into());
            more("mod-revision", seen.mod_revision.into());
        }
    }
    more("node", op.node.as_ref().map_or(Edn::Nil, Edn::text));
    more("revision", op.revision.into());
    more("raft-term", op.raft_term.map_or(Edn::Nil, Edn::from));
    more("error", op.error.as_ref().map_or(Edn::Nil, Edn::text));
    line.push('}');
    line
}

fn value_to_edn(value: &Value, form: Form) -> Edn {
    match value {
        Value::Register(register) => {
            let plain = match register.call {
                RegisterCall::Read => register.seen.map_or(Edn::Nil, |seen| seen.value.into()),
                RegisterCall::Write(value) => value.into(),
                RegisterCall::Cas(from, to) => Edn::Vector(vec![from.into(), to.into()]),
            };
            match form {
                Form::Plain => plain,
                Form::Tuples => Edn::Vector(vec![register.key.into(), plain]),
                Form::Transactions => transaction(register),
            }
        }
        Value::Set(Set::Add(item)) => (*item).into(),
        Value::Set(Set::Read(items)) => match items {
            Some(items) => Edn::Set(items.iter().map(|&item| item.into()).collect()),
            None => Edn::Nil,
        },
        Value::Ask(request) => request.to_edn(),
        Value::Answer(response) => response.to_edn(),
        Value::Lock(Lock::Acquire { name, fence, until_ns }) => {
            let fence = fence.map(|fence| ("fence", Edn::from(fence)));
            let until = until_ns.map(|until| ("until", Edn::from(until)));
            Edn::map([("name", Edn::text(name))].into_iter().chain(fence).chain(until))
        }
        Value::Lock(Lock::Release { name }) => Edn::map([("name", Edn::text(name))]),
        Value::Election(election) => election.to_edn(),
        Value::Other { value, .. } => value.clone(),
    }
}

/// An operation on a register as the steps of one transaction: a compare-and-set reads, then writes. Only an answer shows
/// what was read.
fn transaction(register: &Register) -> Edn {
    let step = |f: &str, value: Edn| Edn::Vector(vec![Edn::keyword(f), register.key.into(), value]);
    let read = |value: Option<i64>| step("r", register.seen.and(value).into());
    Edn::Vector(match register.call {
        RegisterCall::Read => vec![read(register.seen.and_then(|seen| seen.value))],
        RegisterCall::Write(value) => vec![step("w", value.into())],
        RegisterCall::Cas(from, to) => vec![read(Some(from)), step("w", to.into())],
    })
}

/// Reads a history.
///
/// - Shape: a plain file of [`write()`], or one of Jepsen's. Lines without `:index` are numbered. A `read` without `:key` reads the
///   set if the history has an `add`, otherwise register 0.
/// - Errors: those of the file; [`io::ErrorKind::InvalidData`] for an invalid history.
pub fn read(input: impl BufRead) -> io::Result<History> {
    let mut lines = Vec::new();
    read_lines(input, |form| {
        lines.push(form);
        Ok(())
    })?;
    let set = lines.iter().any(|line| line.get("f").name() == Some("add"));
    let mut ops = Vec::with_capacity(lines.len());
    for (line, place) in lines.iter().zip(0..) {
        let bad = |what: String| io::Error::new(io::ErrorKind::InvalidData, format!("operation {place}: {what}"));
        ops.push(op_of(line, place, set).map_err(bad)?);
    }
    let history = History::from_ops(ops);
    history.check().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(history)
}

fn op_of(line: &Edn, place: u64, set: bool) -> Result<Op, String> {
    let kind = match line.get("type").name() {
        Some("invoke") => Kind::Invoke,
        Some("ok") => Kind::Ok,
        Some("fail") => Kind::Fail,
        Some("info") => Kind::Info,
        _ => return Err(format!(":type is {}", line.get("type"))),
    };
    let process = match line.get("process") {
        Edn::Int(_) => Process::Client(line.get("process").unsigned().ok_or(":process is not a number")?),
        Edn::Keyword(name) if name == "nemesis" => Process::Nemesis,
        other => return Err(format!(":process is {other}")),
    };
    let index = match line.get("index") {
        Edn::Nil => place,
        index => index.unsigned().ok_or(":index is not a number")?,
    };
    let time_ns = match line.get("time") {
        Edn::Nil => place,
        time => time.unsigned().ok_or(":time is not a number")?,
    };
    let f = line.get("f").name().ok_or(":f is missing")?;
    Ok(Op {
        index,
        time_ns,
        kind,
        process,
        value: value_of(f, line, kind, process, set)?,
        node: line.get("node").name().map(str::to_owned),
        revision: line.get("revision").int(),
        raft_term: line.get("raft-term").unsigned(),
        error: match line.get("error") {
            Edn::Nil => None,
            error => Some(error.name().map_or_else(|| error.to_string(), str::to_owned)),
        },
    })
}

fn value_of(f: &str, line: &Edn, kind: Kind, process: Process, set: bool) -> Result<Value, String> {
    let value = line.get("value");
    let other = || Ok(Value::Other { f: f.to_owned(), value: value.clone() });
    let wrong = || format!("{value} is not a value of {f}");
    if process == Process::Nemesis {
        return other();
    }
    match f {
        "read" if set && line.get("key") == &Edn::Nil => Ok(Value::Set(Set::Read(match value {
            Edn::Nil => None,
            Edn::Set(items) => Some(items.iter().map(Edn::int).collect::<Option<_>>().ok_or_else(wrong)?),
            items => {
                let items = items.items().ok_or_else(wrong)?;
                Some(items.iter().map(Edn::int).collect::<Option<_>>().ok_or_else(wrong)?)
            }
        }))),
        "add" => Ok(Value::Set(Set::Add(value.int().ok_or_else(wrong)?))),
        "read" | "write" | "cas" => register_of(f, line, kind).ok_or_else(wrong).map(Value::Register),
        "acquire" | "release" => {
            let name = value.get("name").name().ok_or_else(wrong)?.to_owned();
            let (fence, until_ns) = (value.get("fence").int(), value.get("until").unsigned());
            let acquire = f == "acquire";
            Ok(Value::Lock(if acquire { Lock::Acquire { name, fence, until_ns } } else { Lock::Release { name } }))
        }
        "campaign" | "proclaim" | "observe" | "resign" => {
            Election::from_edn(f, value).ok_or_else(wrong).map(Value::Election)
        }
        _ if kind != Kind::Invoke && *value == Edn::Nil => other(),
        _ if kind == Kind::Ok => Response::from_edn(f, value).map_or_else(other, |it| it.map(Value::Answer)),
        _ => Request::from_edn(f, value).map_or_else(other, |it| it.map(Value::Ask)),
    }
}

fn register_of(f: &str, line: &Edn, kind: Kind) -> Option<Register> {
    let value = line.get("value");
    let (call, now) = match f {
        "read" => match value {
            Edn::Nil => (RegisterCall::Read, None),
            value => (RegisterCall::Read, Some(value.int()?)),
        },
        "write" => (RegisterCall::Write(value.int()?), Some(value.int()?)),
        _ => {
            let [from, to] = value.items()? else { return None };
            (RegisterCall::Cas(from.int()?, to.int()?), Some(to.int()?))
        }
    };
    let seen = Seen { value: now, version: line.get("version").int(), mod_revision: line.get("mod-revision").int() };
    let key = line.get("key").int().unwrap_or(0);
    Some(Register { key, call, seen: (kind == Kind::Ok).then_some(seen) })
}
