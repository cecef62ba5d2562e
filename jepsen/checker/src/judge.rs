//! Runs all checkers that apply to a run.
//!
//! The kinds of operations in the history decide which checkers apply. The revision oracle replays the history in a
//! model of the store. It runs before the checkers of serializable reads, leases and watches, because they need that
//! replay.

use crate::history::store::Request;
use crate::history::value::Value;
use crate::history::{History, Kind, Malformed};
use crate::lease::Bounds;
use crate::model::FIRST_WRITE_REVISION;
use crate::revision::{Logged, Replay};
use crate::sightings::Sightings;
use crate::verdict::{Results, Verdict};
use crate::watch::{Ending, Stream, Truth};
use crate::{hash, lease, lock, revision, serializable, set, watch};

/// The evidence of a run.
#[derive(Clone, Debug)]
pub struct Evidence<'a> {
    /// The clients' history.
    pub history: &'a History,
    /// The members' merged logs, if they were read.
    pub log: Option<&'a [Logged]>,
    /// The watchers' streams.
    pub streams: &'a [Stream],
    /// The members' hashes at the end, if they were requested.
    pub hashes: Option<&'a [hash::Answer]>,
    /// The names of all members. Each of them must have returned a hash.
    pub members: &'a [String],
    /// How late a lease may end.
    pub leases: Bounds,
    /// When watchers must have caught up.
    pub ending: Ending,
}

impl<'a> Evidence<'a> {
    /// Creates evidence from a history alone, without time limits for watchers and leases.
    pub fn new(history: &'a History) -> Self {
        Self {
            history,
            log: None,
            streams: &[],
            hashes: None,
            members: &[],
            leases: Bounds { late_ns: u64::MAX, leaderless_ns: vec![] },
            ending: Ending { healed_ns: None, catch_up_ns: 0 },
        }
    }

    fn has_value(&self, is_wanted: impl Fn(&Value) -> bool) -> bool {
        self.history.ops().iter().any(|op| is_wanted(&op.value))
    }
}

/// Runs every checker that knows the history's operations.
pub fn judge(evidence: &Evidence<'_>) -> Result<Results, Malformed> {
    let history = evidence.history;
    history.check()?;

    let mut results = Results::default();
    if evidence.has_value(|value| matches!(value, Value::Set(_))) {
        results.add("set", set::check(history)?);
    }
    if evidence.has_value(|value| matches!(value, Value::Lock(_) | Value::Election(_))) {
        results.add("lock", lock::check(history)?);
    }
    if evidence.has_value(|value| matches!(value, Value::Request(_))) || !evidence.streams.is_empty() {
        judge_store(evidence, &mut results)?;
    }
    if let Some(hashes) = evidence.hashes {
        results.add("hash", hash::check(hashes, evidence.members));
    }
    Ok(results)
}

/// Runs the revision oracle, and the checkers that need its replay.
fn judge_store(evidence: &Evidence<'_>, results: &mut Results) -> Result<(), Malformed> {
    let history = evidence.history;
    let replay = revision::check_watched(history, evidence.log, evidence.streams)?;
    results.add("revision", replay.verdict.clone());

    if evidence.has_value(|value| matches!(value, Value::Request(request) if request.is_serializable())) {
        results.add("serializable", serializable::check(history, &replay)?);
    }

    if evidence.has_value(|value| matches!(value, Value::Request(Request::LeaseGrant(_)))) {
        // Use the replay only if it is valid. Otherwise it may lack the writer of a revision, and the lease checker
        // would mistake that revision for an expiry.
        let valid_replay = if replay.verdict.is_valid() { Some(&replay) } else { None };
        results.add("lease", lease::check(history, valid_replay, &evidence.leases)?);
    }

    if !evidence.streams.is_empty() {
        results.add("watch", judge_watches(evidence, &replay)?);
    }
    Ok(())
}

/// Compares the watchers' streams with the changes of the replay.
fn judge_watches(evidence: &Evidence<'_>, replay: &Replay) -> Result<Verdict, Malformed> {
    let pairs = evidence.history.pairs()?;
    let sightings = Sightings::from_pairs(&pairs);
    if sightings.newest_revision().is_some_and(|newest| replay.through < newest) {
        let reason =
            format!("the events after revision {} are unknown, so that watchers cannot be checked", replay.through);
        return Ok(Verdict::Unknown(vec![reason]));
    }

    let revisions = FIRST_WRITE_REVISION..=replay.through;
    let first_seen_ns = revisions.map(|revision| (revision, sightings.first_ns(revision))).collect();

    let mut compactions = Vec::new();
    for pair in &pairs {
        if let Some(Request::Compaction(compaction)) = pair.request()
            && pair.done.kind != Kind::Fail
        {
            compactions.push((compaction.revision, pair.invoked_ns()));
        }
    }

    let truth = Truth::new(replay.changes(), first_seen_ns, compactions);
    Ok(watch::check(evidence.streams, &truth, &evidence.ending))
}
