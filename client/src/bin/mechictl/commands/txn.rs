//! `txn`: reads a transaction from standard input. It has three parts, each ended by an empty line: the compares, the
//! operations to run if they all hold, and the operations to run otherwise.

use super::{del, get, put};
use crate::call::Call;
use crate::cli::command::Command;
use crate::cli::flags::{Flags, Malformed};
use crate::cli::table::{DEL, GET, HELP_FLAG, PUT};
use crate::exit::{Exit, INVALID_INPUT, bad_args};
use crate::go::scan::{comparison, words};
use crate::ignored;
use crate::limits::LINE_BYTES_MAX;
use crate::output::say;
use crate::printers::Reply;
use crate::session::Session;
use mechi_client::Txn;
use mechi_client::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use mechi_client::pb::request_op::Request;
use mechi_client::pb::{Compare, RequestOp, TxnRequest};
use mechi_text::number::parse_int;
use mechi_text::quote::quote;
use std::io::{BufRead, Read};

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("txn command does not accept argument"));
    }
    let is_interactive = call.flags.on("interactive");

    let session = Session::open(call).await?;
    let request = read_request(is_interactive, call.program.imitates_etcdctl())?;
    let response = session.ask_or_exit(session.client_with_given_timeout().txn(Txn::from(request))).await?;
    session.print(&Reply::Txn(response))
}

/// Reads the three parts of a transaction from standard input.
fn read_request(is_interactive: bool, imitates_etcdctl: bool) -> Result<TxnRequest, Exit> {
    let mut input = std::io::stdin().lock();
    let prompt = |text: &str| {
        if is_interactive {
            say!("{text}");
        }
    };

    prompt("compares:");
    let compare = read_part(&mut input, parse_compare)?;
    prompt("success requests (get, put, del):");
    let success = read_part(&mut input, |line| parse_op(line, imitates_etcdctl))?;
    prompt("failure requests (get, put, del):");
    let failure = read_part(&mut input, |line| parse_op(line, imitates_etcdctl))?;

    Ok(TxnRequest { compare, success, failure })
}

/// Parses each line up to the next empty one.
fn read_part<T>(input: &mut impl BufRead, parse: impl Fn(&[u8]) -> Result<T, Exit>) -> Result<Vec<T>, Exit> {
    let mut parsed = Vec::new();
    loop {
        let mut line = Vec::new();
        let mut bounded = input.by_ref().take(LINE_BYTES_MAX);
        bounded.read_until(b'\n', &mut line).map_err(|error| Exit::new(INVALID_INPUT, error))?;
        if line.pop() != Some(b'\n') {
            return Err(Exit::new(INVALID_INPUT, "EOF"));
        }

        let line = trimmed(&line);
        if line.is_empty() {
            return Ok(parsed);
        }
        parsed.push(parse(line)?);
    }
}

/// Trims whitespace from a line. If the line is valid UTF-8, also trims Unicode spaces and a byte order mark.
fn trimmed(line: &[u8]) -> &[u8] {
    std::str::from_utf8(line).map_or(line.trim_ascii(), |text| text.trim_start_matches('\u{feff}').trim().as_bytes())
}

/// Parses `target("key") operator "value"`.
fn parse_compare(line: &[u8]) -> Result<Compare, Exit> {
    let shown = String::from_utf8_lossy(line);
    let malformed = |why: String| Exit::new(INVALID_INPUT, format!("malformed comparison: {shown}{why}"));

    let Some(open) = line.iter().position(|&byte| byte == b'(') else { return Err(malformed(String::new())) };
    let found = comparison(&line[open + 1..]);
    let target = String::from_utf8_lossy(&line[..open]);
    let operator = String::from_utf8_lossy(&found.operator);
    if found.parsed_parts != 3 {
        let key = quote(&found.key);
        let value = quote(&found.value);
        return Err(malformed(format!("; got {target}({key}) {operator} {value}")));
    }

    let value = String::from_utf8_lossy(&found.value);
    let invalid = |_| Exit::new(INVALID_INPUT, format!("invalid txn compare request: {shown}"));
    let number = |base| parse_int(&value, base).map_err(invalid);
    let (target, union) = match &*target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(found.value.clone().into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(super::lease::parse_id(&value).map_err(invalid)?)),
        _ => return Err(malformed(format!(" (unknown target {target})"))),
    };

    let result = match &*operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        other => return Err(malformed(format!(" (unknown operator {other})"))),
    };

    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: found.key.into(),
        target_union: Some(union),
        ..Compare::default()
    })
}

/// Parses a `get`, `put` or `del` like a command line.
fn parse_op(line: &[u8], imitates_etcdctl: bool) -> Result<RequestOp, Exit> {
    let invalid =
        |what: &str| Exit::new(INVALID_INPUT, format!("invalid txn {what}: {}", String::from_utf8_lossy(line)));

    let words = words(line).map_err(|why| Exit::new(INVALID_INPUT, why))?;
    if words.len() < 2 {
        return Err(invalid("compare request"));
    }

    let (command, rest) = find(&words).ok_or_else(|| invalid("request"))?;
    let mut flags = Flags::new(command.flags.iter().copied().chain([HELP_FLAG]));
    flags.parse(&rest).map_err(|Malformed(_)| invalid("request"))?;
    if flags.on(HELP_FLAG.name) {
        return Err(invalid("request"));
    }
    if !imitates_etcdctl {
        ignored::check_operation(command.action.expect("the three commands are no groups"), &flags)?;
    }

    let request = match command.name {
        "get" => Request::RequestRange(get::request(&flags)?),
        "put" => Request::RequestPut(put::request(&flags, || None)?),
        _ => Request::RequestDeleteRange(del::request(&flags)?),
    };
    Ok(RequestOp { request: Some(request) })
}

/// Finds the command by its name or a prefix. Returns it with the remaining words.
fn find(words: &[Vec<u8>]) -> Option<(&'static Command, Vec<Vec<u8>>)> {
    let position = words.iter().position(|word| !word.starts_with(b"-"))?;
    let mut rest = words.to_vec();
    let name = rest.remove(position);

    let command = [&PUT, &GET, &DEL].into_iter().find(|command| command.name.as_bytes().starts_with(&name))?;
    Some((command, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compares_are_parsed() {
        let compare = parse_compare(br#"mod("k") > "7""#).expect("well formed");
        assert_eq!((compare.result(), compare.target()), (CompareResult::Greater, CompareTarget::Mod));
        assert_eq!(compare.target_union, Some(TargetUnion::ModRevision(7)));
        let why = |line: &str| parse_compare(line.as_bytes()).expect_err("malformed").message.expect("says why");
        assert_eq!(why("broken"), "malformed comparison: broken");
        assert_eq!(why("mod(a) = \"1\""), "malformed comparison: mod(a) = \"1\"; got mod(\"\")  \"\"");
        assert_eq!(why("mod(\"a\") = \"x\""), "invalid txn compare request: mod(\"a\") = \"x\"");
        assert_eq!(why("x(\"a\") = \"x\""), "malformed comparison: x(\"a\") = \"x\" (unknown target x)");
    }

    #[test]
    fn operations_are_parsed() {
        let op = parse_op(b"put --prev-kv 'a b' -- -1", true).expect("well formed");
        let Some(Request::RequestPut(put)) = op.request else { panic!("no put: {op:?}") };
        assert_eq!((&put.key[..], &put.value[..], put.prev_kv), (&b"a b"[..], &b"-1"[..], true));
        let op = parse_op(b"g --prefix k", true).expect("well formed");
        let Some(Request::RequestRange(get)) = op.request else { panic!("no get: {op:?}") };
        assert_eq!((&get.key[..], &get.range_end[..]), (&b"k"[..], &b"l"[..]));
        for (line, why) in [
            ("put", "invalid txn compare request: put"),
            ("foo a", "invalid txn request: foo a"),
            ("get --bad a", "invalid txn request: get --bad a"),
        ] {
            assert_eq!(parse_op(line.as_bytes(), true).expect_err("malformed"), Exit::new(INVALID_INPUT, why));
        }
    }
}
