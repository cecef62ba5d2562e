//! Decides whether each serializable read shows a state that the store once had (K7).
//!
//! A member answers a serializable read from its own state, which may be old. The response must still equal the state
//! at the revision in its header, which the revision oracle's replay supplies. And the revisions in the responses of
//! one member must never decrease.
//!
//! The verdict is unknown if the replay did not reach a read's revision, or if the read contradicts a part of the
//! replay that depends on a guessed writer.

use crate::history::store::{Request, Response, branch};
use crate::history::{History, Malformed, Pair};
use crate::model::Model;
use crate::realtime::{HighWater, Returned};
use crate::revision::{Replay, difference};
use crate::verdict::{Finding, Verdict};
use mechi_proto::etcdserverpb as pb;
use pb::request_op::Request as TxnOp;
use pb::response_op::Response as TxnOpResponse;
use std::collections::BTreeMap;

/// Compares the serializable reads of a history with the revision oracle's replay.
pub fn check(history: &History, replay: &Replay) -> Result<Verdict, Malformed> {
    let pairs = history.pairs()?;

    let mut findings = Vec::new();
    let mut reads_beyond_replay = 0;
    let mut reads_against_guess = 0;
    for pair in &pairs {
        let (Some(request), Some(response)) = (pair.request(), pair.response()) else { continue };
        if !request.is_serializable() {
            continue;
        }

        if response.revision() > replay.through {
            reads_beyond_replay += 1;
        } else if let Some(finding) = check_content(pair.id(), request, response, replay) {
            if response.revision() <= replay.certain_through {
                findings.push(finding);
            } else {
                reads_against_guess += 1;
            }
        }
    }
    findings.extend(check_members_never_go_back(&pairs));

    let Replay { through, certain_through, .. } = replay;
    let mut doubts = Vec::new();
    if reads_beyond_replay > 0 {
        doubts.push(format!(
            "{reads_beyond_replay} serializable reads of revisions past {through}, which the replay did not reach"
        ));
    }
    if reads_against_guess > 0 {
        doubts.push(format!(
            "{reads_against_guess} serializable reads contradict a guess at who wrote a revision past {certain_through}"
        ));
    }

    if findings.is_empty() && !doubts.is_empty() {
        return Ok(Verdict::Unknown(doubts));
    }
    Ok(Verdict::of(findings))
}

/// The response must equal the state at the revision in its header.
fn check_content(id: u64, request: &Request, response: &Response, replay: &Replay) -> Option<Finding> {
    let revision = response.revision();
    let expected = match (request, response) {
        (Request::Range(range), _) => Response::Range(replay.model.range_as_of(range, revision)),
        (Request::Txn(txn), Response::Txn(actual)) => Response::Txn(read_txn(txn, actual, &replay.model, revision)),
        _ => return None,
    };
    let difference = difference(response, &expected)?;

    let mut ops = vec![id];
    ops.extend(difference.revisions.iter().filter_map(|revision| replay.writers.get(revision)));
    let text = format!("serializable read {id} is not the state at its revision {revision}: {}", difference.text);
    Some(Finding::new("K7", text, ops))
}

/// Evaluates the comparisons of a transaction at `revision`, and reads the ranges of the branch that they choose.
fn read_txn(txn: &pb::TxnRequest, actual: &pb::TxnResponse, model: &Model, revision: i64) -> pb::TxnResponse {
    let succeeded = model.compares_hold_as_of(txn, revision);

    let mut responses = Vec::new();
    for op in branch(txn, succeeded) {
        if let Some(TxnOp::RequestRange(range)) = &op.request {
            let response = TxnOpResponse::ResponseRange(model.range_as_of(range, revision));
            responses.push(pb::ResponseOp { response: Some(response) });
        }
    }
    pb::TxnResponse { header: actual.header, succeeded, responses }
}

/// A member's response must not have a lower revision than any response that the member gave before the request
/// started.
fn check_members_never_go_back(pairs: &[Pair<'_>]) -> Vec<Finding> {
    struct Served {
        invoked_ns: u64,
        response: Returned,
    }

    let mut by_member: BTreeMap<&str, Vec<Served>> = BTreeMap::new();
    for pair in pairs {
        if let (Some(member), Some(response)) = (&pair.done.node, pair.response()) {
            let response = Returned { id: pair.id(), position: response.revision(), returned_ns: pair.returned_ns() };
            by_member.entry(member).or_default().push(Served { invoked_ns: pair.invoked_ns(), response });
        }
    }

    let mut findings = Vec::new();
    for (member, all_served) in by_member {
        let revisions = HighWater::new(all_served.iter().map(|served| served.response));
        for Served { invoked_ns, response } in all_served {
            if let Some(earlier) = revisions.before(invoked_ns)
                && response.position < earlier.position
            {
                let text = format!(
                    "{member} answered operation {} at revision {}, after it had answered {} at {}",
                    response.id, response.position, earlier.id, earlier.position
                );
                findings.push(Finding::new("K7", text, [earlier.id, response.id]));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::value::Value;
    use crate::history::{Kind, Op, Process};
    use crate::revision;
    use crate::testing::{get, key, put};

    /// One of two puts of unknown outcome wrote revision 3. A serializable read counts its key, without showing a
    /// revision.
    fn judged(happened: usize) -> Verdict {
        let (mut model, mut history) = (Model::default(), History::default());
        let unknown = [put(key(1), "a"), put(key(2), "b")];
        let mut line = |kind, client, value| {
            history.push(Op::new(history.ops().len() as u64, kind, Process::Client(client), value));
        };
        let answered = |model: &mut Model, ask: Request, line: &mut dyn FnMut(Kind, u64, Value)| {
            line(Kind::Invoke, 0, Value::Request(ask.clone()));
            let answer = model.respond(&ask).expect("is known").expect("is right");
            line(Kind::Ok, 0, Value::Response(answer));
        };
        answered(&mut model, put(key(0), "first"), &mut line);
        for (ask, client) in unknown.iter().zip(1..) {
            line(Kind::Invoke, client, Value::Request(ask.clone()));
            line(Kind::Info, client, Value::Request(ask.clone()));
        }
        let _ = model.respond(&unknown[happened]);
        answered(&mut model, put(key(0), "last"), &mut line);
        let Request::Range(read) = get(key(happened as u64 + 1)) else { panic!("a get is a range") };
        answered(
            &mut model,
            Request::Range(pb::RangeRequest { serializable: true, count_only: true, ..read }),
            &mut line,
        );
        let replay = revision::check(&history, None).expect("is well formed");
        assert!(replay.verdict.is_valid() && replay.certain_through == 2, "{replay:?}");
        check(&history, &replay).expect("is well formed")
    }

    #[test]
    fn a_contradiction_to_a_guess_is_unknown() {
        let verdicts = [judged(0), judged(1)];
        assert!(verdicts.contains(&Verdict::Valid), "{verdicts:?}");
        assert!(verdicts.iter().any(|verdict| matches!(verdict, Verdict::Unknown(_))), "{verdicts:?}");
    }

    /// Twelve puts of unknown outcome whose order a serializable read shows, and a response that no order explains, so
    /// that the search gives up.
    fn given_up(first: usize) -> Verdict {
        let (mut model, mut history) = (Model::default(), History::default());
        let unknown: Vec<Request> = (1..=12).map(|n| put(key(n), "a")).collect();
        let mut line = |kind, client, value| {
            history.push(Op::new(history.ops().len() as u64, kind, Process::Client(client), value));
        };
        for (ask, client) in unknown.iter().zip(1..) {
            line(Kind::Invoke, client, Value::Request(ask.clone()));
            line(Kind::Info, client, Value::Request(ask.clone()));
        }
        let _ = model.respond(&unknown[first]);
        let Request::Range(read) = get(key(first as u64 + 1)) else { panic!("a get is a range") };
        let read = Request::Range(pb::RangeRequest { serializable: true, count_only: true, ..read });
        let answer = model.respond(&read).expect("is known").expect("is right");
        line(Kind::Invoke, 0, Value::Request(read));
        line(Kind::Ok, 0, Value::Response(answer));
        for ask in unknown.iter().enumerate().filter(|(place, _)| *place != first).map(|(_, ask)| ask) {
            let _ = model.respond(ask);
        }
        let last = put(key(0), "last");
        line(Kind::Invoke, 0, Value::Request(last.clone()));
        line(Kind::Ok, 0, Value::Response(model.respond(&last).expect("is known").expect("is right")));
        let read = get(key(0));
        let mut wrong = model.respond(&read).expect("is known").expect("is right");
        let Response::Range(range) = &mut wrong else { panic!("a get is a range") };
        range.kvs[0].value = "another".into();
        line(Kind::Invoke, 0, Value::Request(read));
        line(Kind::Ok, 0, Value::Response(wrong));
        let replay = revision::check(&history, None).expect("is well formed");
        assert!(matches!(replay.verdict, Verdict::Unknown(_)) && replay.certain_through == 1, "{:?}", replay.verdict);
        check(&history, &replay).expect("is well formed")
    }

    #[test]
    fn a_contradiction_to_a_guess_is_unknown_after_the_search_gave_up() {
        for first in [0, 11] {
            let verdict = given_up(first);
            assert!(verdict.findings().is_empty(), "{verdict:?}");
        }
    }
}
