//! The revision oracle decides whether a history of the whole store is strictly serializable.
//!
//! In general, that takes a search for an order of the operations. Here, every response has a revision, and revisions
//! are a total order. So the oracle sorts the operations by revision and replays them in [the model](crate::model), in
//! O(n log n).
//!
//! | rule | what must hold |
//! | --- | --- |
//! | K1 | A read returns the state at its revision, and some operation wrote each revision. |
//! | K2 | Each revision has only one writer. |
//! | K3 | The order of the revisions agrees with [real time](crate::realtime). |
//! | K4 | The response to a put or a delete equals the model's. |
//! | K5 | A read of an old revision returns the state at that revision. |
//! | K6 | Exactly the compacted revisions and the future ones are refused. |
//! | K8 | The response to a transaction equals the model's. |
//! | G1a | A refused write has no effect. |
//! | L3 | A revoke leaves no key attached to its lease. |
//! | A1 | The members' log has exactly the writes that clients saw. |
//!
//! # Holes
//!
//! A *hole* is a revision that no response claims to have written. Its writer is an operation of unknown outcome, a
//! revoke, or the expiry of a lease. `holes.rs` lists the candidates. If the members' log is known, it shows what each
//! hole changed, and `with_log.rs` matches the holes with their writers. Otherwise `search.rs` guesses, and backtracks
//! at a contradiction. Both use the replay steps in `oracle.rs`.

mod operation;
mod compaction;
mod difference;
mod holes;
mod oracle;
mod with_log;
mod search;

pub(crate) use difference::difference;

use crate::history::store::Request;
use crate::history::{History, Malformed};
use crate::model::{Change, EMPTY_REVISION, FIRST_WRITE_REVISION, Model};
use crate::realtime::{self, Placed};
use crate::verdict::{Finding, Verdict};
use crate::watch::Stream;
use bytes::Bytes;
use mechi_proto::mvccpb::KeyValue;
use operation::Operation;
use oracle::Oracle;
use search::Outcome;
use std::collections::BTreeMap;

/// The changes of one revision, from the members' logs.
#[derive(Clone, Debug, PartialEq)]
pub struct Logged {
    /// The revision.
    pub revision: i64,
    /// Each changed key with its new version; `None` if it was deleted.
    pub changes: Vec<(Bytes, Option<KeyValue>)>,
}

impl Logged {
    /// What `revision` changed in a model.
    pub fn from_model(model: &Model, revision: i64) -> Self {
        Self { revision, changes: model.changes(revision).map(|change| (change.key, change.now)).collect() }
    }
}

/// The result of the oracle.
#[derive(Clone, Debug)]
pub struct Replay {
    /// Its verdict.
    pub verdict: Verdict,
    /// The store up to [`Replay::through`].
    pub model: Model,
    /// The last replayed revision. If the history has later ones, the verdict gives the reason.
    pub through: i64,
    /// The last revision up to which the replay is certain. After it, the oracle guessed a hole's writer and left other
    /// candidates untried. Another replay may also explain all responses, so a contradiction after this revision proves
    /// nothing.
    pub certain_through: i64,
    /// The id of the operation that wrote each revision. The expiry of a lease has no entry.
    pub writers: BTreeMap<i64, u64>,
}

impl Replay {
    /// Every change of every revision that was replayed, in order.
    pub fn changes(&self) -> impl Iterator<Item = Change> {
        (FIRST_WRITE_REVISION..=self.through).flat_map(|revision| self.model.changes(revision))
    }
}

/// Checks the operations on the whole store, except [serializable reads](crate::serializable).
///
/// The store must have been empty at the start. A `log` must have every revision, in order.
pub fn check(history: &History, log: Option<&[Logged]>) -> Result<Replay, Malformed> {
    check_watched(history, log, &[])
}

/// Like [`check`], but also takes the streams of watchers. Without a log, their events help to fill the holes.
pub fn check_watched(history: &History, log: Option<&[Logged]>, streams: &[Stream]) -> Result<Replay, Malformed> {
    let operations: Vec<Operation<'_>> = history.pairs()?.iter().filter_map(Operation::from_pair).collect();
    let last_logged_revision = log.and_then(<[Logged]>::last).map_or(EMPTY_REVISION, |logged| logged.revision);
    let mut oracle = Oracle::new(&operations, streams, last_logged_revision);

    let mut findings = check_real_time(&operations);
    findings.extend(operations.iter().filter_map(check_revision_is_possible));
    findings.extend(compaction::check(&operations));

    // With two writers of one revision, there is no order to replay.
    let conflicts = oracle.check_single_writers();
    if !conflicts.is_empty() {
        findings.extend(conflicts);
        return Ok(oracle.finish(Verdict::of(findings), None));
    }

    if let Some(log) = log {
        findings.extend(with_log::replay(&mut oracle, log));
        return Ok(oracle.finish(Verdict::of(findings), None));
    }

    Ok(match search::replay(&mut oracle) {
        Outcome::Explained { first_open_guess } => oracle.finish(Verdict::of(findings), first_open_guess),
        Outcome::Contradicted(contradictions) => {
            findings.extend(contradictions);
            oracle.finish(Verdict::of(findings), None)
        }
        Outcome::GaveUp { reason, first_open_guess } => {
            let verdict = Verdict::of(findings).and(Verdict::Unknown(vec![reason]));
            oracle.finish(verdict, Some(first_open_guess))
        }
    })
}

/// K3: the order of the revisions agrees with real time.
fn check_real_time(operations: &[Operation<'_>]) -> Vec<Finding> {
    let ordered = operations.iter().filter(|op| op.has_current_revision() && op.revision > 0);
    let placed = ordered.map(|op| Placed {
        id: op.id,
        position: op.revision,
        writes: op.wrote_revision,
        invoked: op.invoked_ns,
        returned: op.returned_ns,
    });
    realtime::check("revision", placed.collect())
}

/// Reports a read or a write whose revision is impossibly low. The replay never visits such a revision, so it would not
/// check the response at all.
fn check_revision_is_possible(op: &Operation<'_>) -> Option<Finding> {
    let Operation { id, revision, .. } = *op;
    let is_about_keys =
        matches!(op.request, Request::Range(_) | Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_));
    if !is_about_keys || !op.has_current_revision() {
        return None;
    }

    if op.wrote_revision && revision < FIRST_WRITE_REVISION {
        let text = format!("operation {id} wrote revision {revision} by its response, which no write can create");
        return Some(Finding::new("K2", text, [id]));
    }
    if revision < EMPTY_REVISION {
        let text = format!("operation {id} was answered at revision {revision}, which no store can have");
        return Some(Finding::new("K1", text, [id]));
    }
    None
}

#[cfg(test)]
mod tests;
