//! Replays a history with the help of the members' log, which shows the changes of every revision.
//!
//! The model always continues from the log's changes, so one wrong response causes no further findings, and nothing
//! needs to be guessed. Only the writers of the holes, the revisions that no response claims, are still unknown.
//! Several writes of unknown outcome can fit one hole, and one write can fit several holes but has run at most once.
//! Assigning writes to holes is thus a bipartite matching, which we extend by one augmenting path for each hole.

use super::Logged;
use super::holes::Writer;
use super::oracle::Oracle;
use crate::history::Kind;
use crate::model::{FIRST_WRITE_REVISION, Model};
use crate::verdict::Finding;
use std::collections::{BTreeMap, BTreeSet};

/// Replays every revision of the log, and returns the findings.
pub(super) fn replay(oracle: &mut Oracle<'_>, log: &[Logged]) -> Vec<Finding> {
    let mut findings = oracle.replay_reads();
    let mut matching = Matching::default();

    for (logged, revision) in log.iter().zip(FIRST_WRITE_REVISION..) {
        if logged.revision != revision {
            let text = format!("the members' logs go from revision {} to {}", revision - 1, logged.revision);
            findings.push(Finding::new("A1", text, []));
            return findings;
        }

        if let Some(position) = oracle.claimant(revision) {
            findings.extend(check_claimant(oracle, position, logged));
        } else if !matching.add_hole(oracle, logged) {
            findings.push(oracle.report_unfilled_hole(revision, Some(logged)));
        }

        oracle.model.change(logged.changes.iter().cloned());
        assert_eq!(oracle.model.revision(), revision, "each trial was rolled back");
        findings.extend(oracle.replay_reads());
    }

    if oracle.last_revision > oracle.model.revision() {
        findings.push(report_short_log(oracle));
    }
    findings
}

/// Compares the operation that claims a revision with the model and with the log. Leaves the model as it was.
fn check_claimant(oracle: &mut Oracle<'_>, position: usize, logged: &Logged) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(finding) = oracle.replay_claimant(position) {
        findings.push(finding);
    }

    if !has_made_changes(&oracle.model, logged) {
        let id = oracle.operations[position].id;
        let text = format!(
            "operation {id} wrote revision {}, but the members' logs show different changes: {:?}",
            logged.revision, logged.changes
        );
        findings.push(Finding::new("A1", text, [id]));
    }

    oracle.model.rollback(logged.revision - 1);
    findings
}

/// Whether the model's newest revision made the same changes as `logged`, in any order.
fn has_made_changes(model: &Model, logged: &Logged) -> bool {
    let sorted_by_key = |mut logged: Logged| {
        logged.changes.sort_by(|(left, _), (right, _)| left.cmp(right));
        logged
    };
    sorted_by_key(Logged::from_model(model, model.revision())) == sorted_by_key(logged.clone())
}

/// The finding for responses with revisions that the log does not have.
fn report_short_log(oracle: &Oracle<'_>) -> Finding {
    let log_end = oracle.model.revision();
    let beyond_log = oracle.operations.iter().filter(|op| op.kind == Kind::Ok && op.revision > log_end);

    let text = format!("answers name revision {}, the members' logs end at {log_end}", oracle.last_revision);
    Finding::new("A1", text, beyond_log.map(|op| op.id).take(3))
}

/// The graph of holes and their possible writers. The pairs that are currently matched are in `Oracle::writers`.
#[derive(Default)]
struct Matching {
    /// For each hole so far, the writers that make exactly its changes.
    fitting: BTreeMap<i64, Vec<Writer>>,
}

impl Matching {
    /// Finds a writer for the next hole, and returns whether there is one. Leaves the model as it was.
    fn add_hole(&mut self, oracle: &mut Oracle<'_>, logged: &Logged) -> bool {
        let mut fitting = Vec::new();
        for writer in oracle.holes.candidates_for(logged, &oracle.model) {
            if oracle.try_writer(writer, logged.revision) && has_made_changes(&oracle.model, logged) {
                fitting.push(writer);
            }
            oracle.model.rollback(logged.revision - 1);
        }

        self.fitting.insert(logged.revision, fitting);
        self.augment(oracle, logged.revision, &mut BTreeSet::new())
    }

    /// Assigns a fitting writer to the hole at `revision`, and returns whether that was possible. If all fitting
    /// writers are assigned to other holes, it recursively tries to find another writer for one of these holes.
    /// `visited` contains the operations that were already tried.
    fn augment(&self, oracle: &mut Oracle<'_>, revision: i64, visited: &mut BTreeSet<usize>) -> bool {
        let fitting = &self.fitting[&revision];

        // Prefer an unused operation. Expiries and assigned operations are tried only if there is none.
        let is_unused_operation = |writer: &Writer| match writer {
            Writer::Operation { position } => !oracle.used.contains(position),
            Writer::Expiry { .. } => false,
        };
        if let Some(unused) = fitting.iter().copied().find(is_unused_operation) {
            oracle.assign(unused, revision);
            return true;
        }

        for &writer in fitting {
            if self.make_available(oracle, writer, visited) {
                oracle.assign(writer, revision);
                return true;
            }
        }
        false
    }

    /// Tries to free `writer` by assigning another writer to its current hole. Returns whether `writer` is free now.
    fn make_available(&self, oracle: &mut Oracle<'_>, writer: Writer, visited: &mut BTreeSet<usize>) -> bool {
        // An expiry is always available: a lease id can be granted again, so its expiry can write any number of holes.
        let Writer::Operation { position } = writer else { return true };
        if !visited.insert(position) {
            return false;
        }

        match oracle.writers.iter().find(|(_, assigned)| **assigned == writer) {
            Some((&hole, _)) => self.augment(oracle, hole, visited),
            None => true,
        }
    }
}
