//! The single steps of a replay: run a write in the model, compare the reads at a revision, and undo both. A revision's
//! *claimant* is the operation whose response says that it wrote the revision. A revision without a claimant is a
//! *hole*.
//!
//! # Invariants
//!
//! - A writer of revision `n` runs only when the model is at revision `n - 1`.
//! - An operation writes at most one hole.

use super::difference::{Difference, difference};
use super::holes::{Holes, Writer};
use super::operation::{Mutation, Operation};
use super::{Logged, Replay};
use crate::history::Kind;
use crate::history::store::{Request, Response};
use crate::model::{self, Model};
use crate::verdict::{Finding, Verdict};
use crate::watch::Stream;
use std::collections::{BTreeMap, BTreeSet};

/// A replay in progress. It names operations by their position in `operations`.
pub(super) struct Oracle<'a> {
    pub(super) operations: &'a [Operation<'a>],
    /// The operations whose responses claim to have written each revision.
    claims: BTreeMap<i64, Vec<usize>>,
    /// The other successful operations, by the revision of their responses.
    reads: BTreeMap<i64, Vec<usize>>,
    pub(super) holes: Holes<'a>,
    /// The revision that the replay must reach: the newest one in a response or in the log.
    pub(super) last_revision: i64,

    pub(super) model: Model,
    /// The writer of each revision so far.
    pub(super) writers: BTreeMap<i64, Writer>,
    /// The operations that have been assigned to a hole.
    pub(super) used: BTreeSet<usize>,
}

impl<'a> Oracle<'a> {
    pub(super) fn new(operations: &'a [Operation<'a>], streams: &'a [Stream], last_logged_revision: i64) -> Self {
        let mut claims: BTreeMap<i64, Vec<usize>> = BTreeMap::new();
        let mut reads: BTreeMap<i64, Vec<usize>> = BTreeMap::new();
        let mut last_revision = last_logged_revision;
        for (position, op) in operations.iter().enumerate().filter(|(_, op)| op.has_current_revision()) {
            let by_revision = if op.wrote_revision { &mut claims } else { &mut reads };
            by_revision.entry(op.revision).or_default().push(position);
            last_revision = last_revision.max(op.revision);
        }

        Self {
            operations,
            claims,
            reads,
            holes: Holes::new(operations, streams, last_revision),
            last_revision,
            model: Model::default(),
            writers: BTreeMap::new(),
            used: BTreeSet::new(),
        }
    }

    /// Ends the replay. `first_open_guess` is the first hole for which another writer remains possible.
    pub(super) fn finish(self, verdict: Verdict, first_open_guess: Option<i64>) -> Replay {
        let through = self.model.revision();
        let certain_through = first_open_guess.map_or(through, |revision| through.min(revision - 1));

        let mut writers = BTreeMap::new();
        for (revision, writer) in self.writers {
            if let Writer::Operation { position } = writer {
                writers.insert(revision, self.operations[position].id);
            }
        }
        Replay { verdict, model: self.model, through, certain_through, writers }
    }

    /// K2: no two responses claim the same revision.
    pub(super) fn check_single_writers(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (revision, claimants) in &self.claims {
            if claimants.len() > 1 {
                let text = format!("{} operations wrote revision {revision} by their responses", claimants.len());
                findings.push(Finding::new("K2", text, claimants.iter().map(|position| self.operations[*position].id)));
            }
        }
        findings
    }

    /// The operation whose response claims `revision`, or `None` for a hole.
    pub(super) fn claimant(&self, revision: i64) -> Option<usize> {
        self.claims.get(&revision).map(|claimants| claimants[0])
    }

    /// Runs the claimant of the next revision, and compares its response with the model's.
    pub(super) fn replay_claimant(&mut self, position: usize) -> Option<Finding> {
        let op = self.operations[position];
        assert_eq!(self.model.revision() + 1, op.revision, "revisions are replayed in order");

        self.writers.insert(op.revision, Writer::Operation { position });
        let expected = self.execute(&op);
        if let Some(finding) = self.compare(&op, &expected) {
            return Some(finding);
        }

        if self.model.revision() != op.revision {
            let text = format!(
                "operation {} wrote revision {} by its response, but changes nothing there",
                op.id, op.revision
            );
            return Some(Finding::new("K2", text, [op.id]));
        }
        None
    }

    /// Checks the operations that responded with the model's newest revision, and did not write it.
    pub(super) fn replay_reads(&mut self) -> Vec<Finding> {
        let positions = self.reads.get(&self.model.revision()).cloned().unwrap_or_default();
        positions.into_iter().filter_map(|position| self.replay_read(position)).collect()
    }

    fn replay_read(&mut self, position: usize) -> Option<Finding> {
        let op = self.operations[position];
        match op.request {
            // K6 reports a read of a future revision.
            Request::Range(range) if range.revision > op.revision => None,
            Request::Range(range) => {
                let expected = Response::Range(self.model.range_as_of(range, op.revision));
                self.compare(&op, &Ok(expected))
            }
            Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) => {
                // The response says that the operation changed nothing, so undo its effects. If it did change the
                // model, the comparison fails.
                let expected = self.execute(&op);
                self.model.rollback(op.revision);
                self.compare(&op, &expected)
            }
            Request::LeaseRevoke(revoke) => self.check_revoke_left_no_keys(position, revoke.id),
            // K6 and the lease checker cover these.
            Request::Compaction(_)
            | Request::LeaseGrant(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseTimeToLive(_) => None,
        }
    }

    /// L3: at the revision of a revoke's response, its lease has no keys.
    fn check_revoke_left_no_keys(&self, position: usize, lease: i64) -> Option<Finding> {
        let Operation { id, revision, .. } = self.operations[position];
        let remaining = self.model.attached(lease);
        let wrote_revision = self.writers.get(&revision) == Some(&Writer::Operation { position });
        if remaining.is_empty() || wrote_revision {
            return None;
        }

        let text = format!(
            "operation {id} revoked lease {lease} at revision {revision}, which leaves {remaining:?} attached to it"
        );
        Some(Finding::new("L3", text, [id]))
    }

    /// Runs a candidate for the hole at `revision`, and returns whether it created that revision. The caller keeps the
    /// result with [`Oracle::assign`], or rolls the model back.
    pub(super) fn try_writer(&mut self, writer: Writer, revision: i64) -> bool {
        assert_eq!(self.model.revision() + 1, revision, "revisions are replayed in order");

        match writer {
            Writer::Operation { position } => {
                let op = self.operations[position];
                // Ignore the result: a refused request creates no revision, which the check below detects.
                let _ = self.execute(&op);
            }
            Writer::Expiry { lease } => self.model.delete_attached(lease),
        }
        self.model.revision() == revision
    }

    /// Records the writer of the hole at `revision`.
    pub(super) fn assign(&mut self, writer: Writer, revision: i64) {
        if let Writer::Operation { position } = writer {
            self.used.insert(position);
        }
        self.writers.insert(revision, writer);
    }

    /// Undoes `revision` and all later ones, and frees their writers.
    pub(super) fn undo_from(&mut self, revision: i64) {
        self.model.rollback(revision - 1);
        for writer in self.writers.split_off(&revision).into_values() {
            if let Writer::Operation { position } = writer {
                self.used.remove(&position);
            }
        }
    }

    /// Runs a put, a delete, a transaction or a revoke in the model.
    ///
    /// Grants create no revision, so the replay does not know when they happened. It assumes that every lease in the
    /// request exists, and leaves that question to the lease checker.
    fn execute(&mut self, op: &Operation<'_>) -> Result<Response, model::Error> {
        if let Request::LeaseRevoke(revoke) = op.request {
            self.model.assume_lease(revoke.id);
        }
        for mutation in op.mutations() {
            if let Mutation::Put(put) = mutation
                && put.lease != 0
            {
                self.model.assume_lease(put.lease);
            }
        }

        self.model.respond(op.request).expect("the response to a write does not depend on a clock")
    }

    /// Compares an operation's response with the model's. The finding also names the operations that wrote the
    /// mismatching versions.
    fn compare(&self, op: &Operation<'_>, expected: &Result<Response, model::Error>) -> Option<Finding> {
        let actual = op.response.expect("only successful operations are compared");
        let Difference { text, revisions } = match expected {
            Ok(expected) => difference(actual, expected)?,
            Err(error) => {
                Difference { text: format!("it should have been refused: {error}"), revisions: BTreeSet::new() }
            }
        };

        let mut involved = BTreeSet::from([op.id]);
        involved.extend(revisions.into_iter().filter_map(|revision| self.writer_id(revision)));

        let rule = match op.request {
            Request::Range(range) if range.revision > 0 => "K5",
            Request::Range(_) => "K1",
            Request::Txn(_) => "K8",
            _ => "K4",
        };
        let Operation { id, request, revision, .. } = op;
        let text = format!("operation {id} {} {} at revision {revision}: {text}", request.function(), request.to_edn());
        Some(Finding::new(rule, text, involved))
    }

    /// The id of the operation that wrote `revision`, even if the replay has not reached it yet.
    fn writer_id(&self, revision: i64) -> Option<u64> {
        let position = match self.writers.get(&revision) {
            Some(Writer::Operation { position }) => *position,
            _ => self.claimant(revision)?,
        };
        Some(self.operations[position].id)
    }

    /// The finding for a hole that no candidate fills: G1a if a refused write would fill it, and K1 otherwise.
    /// `logged` has the hole's changes, if the log is known.
    pub(super) fn report_unfilled_hole(&mut self, revision: i64, logged: Option<&Logged>) -> Finding {
        let detail = match logged {
            Some(logged) => format!("which changed {:?} by the members' logs", logged.changes),
            None => "and no operation of unknown outcome fits there".to_owned(),
        };
        let text = format!("no operation wrote revision {revision}, {detail}");

        // Two responses with the revision are enough to show that it exists.
        let reads = self.reads.get(&revision).into_iter().flatten().take(2);
        let mut involved: Vec<u64> = reads.map(|position| self.operations[*position].id).collect();

        if let Some(refused) = self.find_refused_writer(revision, logged) {
            involved.push(refused);
            let text = format!("{text}; operation {refused} would explain it, and was refused");
            return Finding::new("G1a", text, involved);
        }

        if let Some(reader) = self.holes.first_reader(revision) {
            involved.push(reader);
        }
        involved.sort_unstable();
        involved.dedup();
        Finding::new("K1", text, involved)
    }

    /// The id of a refused operation that would have made exactly the changes of the hole at `revision`.
    fn find_refused_writer(&mut self, revision: i64, logged: Option<&Logged>) -> Option<u64> {
        let operations = self.operations;
        for (position, op) in operations.iter().enumerate() {
            if op.kind != Kind::Fail || !op.can_write() {
                continue;
            }

            let fits = self.try_writer(Writer::Operation { position }, revision) && self.explains(revision, logged);
            self.model.rollback(revision - 1);
            if fits {
                return Some(op.id);
            }
        }
        None
    }

    /// Whether the model's newest revision has the changes that the hole at `revision` is known to have.
    fn explains(&self, revision: i64, logged: Option<&Logged>) -> bool {
        match logged {
            Some(logged) => *logged == Logged::from_model(&self.model, revision),
            // Require that a client saw a version from this revision, since any write agrees with empty evidence.
            None => self.holes.has_seen_version(revision) && self.holes.agrees_with_evidence(revision, &self.model),
        }
    }
}
