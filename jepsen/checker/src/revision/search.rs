//! Replays a history without the members' log, by a depth-first search for the writers of the holes. The [`Oracle`]
//! holds the model of the store and performs the single steps. A revision's *claimant* is the operation whose response
//! says that it wrote the revision, and a *hole* is a revision without a claimant.
//!
//! At a hole, the search guesses the likeliest writer and continues. At a contradiction, it undoes the replay back to
//! the last hole that has another candidate. The history is invalid only if every combination of guesses ends in a
//! contradiction. After [`ORACLE_GUESSES_MAX`] guesses, the search gives up.

use super::holes::Writer;
use super::oracle::Oracle;
use crate::limits::ORACLE_GUESSES_MAX;
use crate::verdict::Finding;
use std::collections::VecDeque;

/// How the search ended. An *open* guess is a hole with candidates that the search has not tried.
pub(super) enum Outcome {
    /// The guesses explain all responses.
    Explained { first_open_guess: Option<i64> },
    /// No combination of guesses explains all responses. These are the findings of the replay that got furthest.
    Contradicted(Vec<Finding>),
    /// The search reached its bound.
    GaveUp { reason: String, first_open_guess: i64 },
}

pub(super) fn replay(oracle: &mut Oracle<'_>) -> Outcome {
    let mut search = Search { oracle, guesses: Vec::new(), tries: 0 };
    match search.run() {
        Ok(outcome) => outcome,
        Err(OutOfTries { revision }) => Outcome::GaveUp {
            reason: format!("the writer of revision {revision} is unknown after {ORACLE_GUESSES_MAX} guesses"),
            first_open_guess: search.first_open_guess().unwrap_or(revision),
        },
    }
}

struct Search<'s, 'a> {
    oracle: &'s mut Oracle<'a>,
    /// The holes of the replay so far, oldest first.
    guesses: Vec<Guess>,
    tries: usize,
}

/// A hole with a guessed writer.
struct Guess {
    revision: i64,
    /// The other candidates, the likeliest first.
    untried: VecDeque<Writer>,
}

/// The findings that ended one attempt, and the revision that it had reached.
struct DeadEnd {
    revision: i64,
    findings: Vec<Finding>,
}

/// The search reached its bound at the hole at `revision`.
struct OutOfTries {
    revision: i64,
}

impl Search<'_, '_> {
    fn run(&mut self) -> Result<Outcome, OutOfTries> {
        // Report only the attempt that gets furthest. The findings of the other attempts probably result from wrong
        // guesses.
        let mut furthest = DeadEnd { revision: 0, findings: Vec::new() };
        let mut findings = self.oracle.replay_reads();

        loop {
            while findings.is_empty() {
                if self.oracle.model.revision() >= self.oracle.last_revision {
                    return Ok(Outcome::Explained { first_open_guess: self.first_open_guess() });
                }
                findings = self.replay_next_revision()?;
            }

            let revision = self.oracle.model.revision();
            if revision > furthest.revision {
                furthest = DeadEnd { revision, findings };
            }

            if !self.backtrack() {
                return Ok(Outcome::Contradicted(furthest.findings));
            }
            findings = self.replay_hole()?;
        }
    }

    /// Replays the write of the next revision, and then the reads at it.
    fn replay_next_revision(&mut self) -> Result<Vec<Finding>, OutOfTries> {
        let oracle = &mut *self.oracle;
        let revision = oracle.model.revision() + 1;

        let Some(position) = oracle.claimant(revision) else {
            let candidates = oracle.holes.candidates(revision, &oracle.model, &oracle.used);
            self.guesses.push(Guess { revision, untried: candidates.into() });
            return self.replay_hole();
        };

        Ok(match oracle.replay_claimant(position) {
            Some(finding) => vec![finding],
            None => oracle.replay_reads(),
        })
    }

    /// Fills the newest hole with its next candidate that agrees with the evidence, and replays the reads at it.
    fn replay_hole(&mut self) -> Result<Vec<Finding>, OutOfTries> {
        let oracle = &mut *self.oracle;
        let guess = self.guesses.last_mut().expect("the replay stands before a hole");
        let revision = guess.revision;

        while let Some(writer) = guess.untried.pop_front() {
            self.tries += 1;
            if self.tries > ORACLE_GUESSES_MAX {
                return Err(OutOfTries { revision });
            }

            if oracle.try_writer(writer, revision) && oracle.holes.agrees_with_evidence(revision, &oracle.model) {
                oracle.assign(writer, revision);
                return Ok(oracle.replay_reads());
            }
            oracle.model.rollback(revision - 1);
        }

        Ok(vec![oracle.report_unfilled_hole(revision, None)])
    }

    /// Undoes the replay back to the last hole with an untried candidate. Returns false if there is none.
    fn backtrack(&mut self) -> bool {
        while let Some(guess) = self.guesses.last() {
            if !guess.untried.is_empty() {
                self.oracle.undo_from(guess.revision);
                return true;
            }
            self.guesses.pop();
        }
        false
    }

    fn first_open_guess(&self) -> Option<i64> {
        self.guesses.iter().find(|guess| !guess.untried.is_empty()).map(|guess| guess.revision)
    }
}
