//! Judges a run by the files in its folder alone, so that it can be judged again.
//!
//! The checkers decide whether the histories break a rule. This module adds what only the runner knows:
//!
//! - On an overloaded machine, a missed deadline is not a finding.
//! - The workload `lock` loses updates by design, so they are counted and not reported.
//! - A run in which too little happened is `unknown`, and never `valid`.

mod stored_run;
mod output;

use crate::merged_log::settle_unknown_outcomes;
use crate::run_files::{self, LOGS};
use crate::workload::{CATCH_UP_TIMEOUT, Workload};
use anyhow::{Context, Result};
use mechi_checker::edn::Edn;
use mechi_checker::history::value::Value;
use mechi_checker::history::{History, Kind, Op};
use mechi_checker::judge::{Evidence, judge as run_checkers};
use mechi_checker::lease::Bounds;
use mechi_checker::verdict::{Finding, Results, Verdict};
use mechi_checker::watch::{Ending, Stream};
use mechi_checker::{lock, logs, stats, timeline};
use mechi_harness::cluster::LATE;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use stored_run::StoredRun;

/// How late a lease may end on a busy machine, in addition to two election timeouts.
const LEASE_LATENESS: Duration = Duration::from_secs(4);

/// One of a run's histories, and what the checkers found in it.
struct Checked<'a> {
    history: &'a History,
    results: Results,
}

/// Judges the run in `dir`. Writes [`RESULTS`](run_files::RESULTS), and pictures of the findings.
///
/// # Errors
///
/// Fails if a file is missing, cannot be read, or is malformed.
pub fn judge(dir: &Path) -> Result<Results> {
    let run = StoredRun::read(dir)?;

    let mut history = run.history.clone();
    let settled = run.log.as_ref().map_or(0, |log| settle_unknown_outcomes(&mut history, log));

    // A workload whose operations are single requests has no separate history of requests.
    let request_history = run.requests.as_ref().unwrap_or(&history);
    let requests = Checked { history: request_history, results: run_checkers(&evidence(&run, request_history))? };
    let operations = Checked {
        history: &history,
        results: if run.requests.is_some() { run_checkers(&Evidence::new(&history))? } else { Results::default() },
    };

    let mut judgement = Judgement::new(&run);
    judgement.notes.push(("settled", settled.into()));
    for (checker, verdict) in requests.results.iter().chain(operations.results.iter()) {
        judgement.add_verdict(checker, verdict);
    }
    judgement.count_overlapping_owners(&history)?;
    judgement.check_wals_agree();
    judgement.check_log_output(&dir.join(LOGS))?;
    judgement.check_enough_happened(request_history)?;

    output::write_results(dir, &judgement, &history, request_history)?;
    output::export_registers(dir, &run)?;
    output::draw_findings(&dir.join(run_files::TIMELINE), &operations)?;
    output::draw_findings(&dir.join(run_files::REQUESTS_TIMELINE), &requests)?;
    Ok(judgement.results)
}

/// Collects the checkers' input: the history of requests, and everything else that the run has recorded.
fn evidence<'a>(run: &'a StoredRun, requests: &'a History) -> Evidence<'a> {
    let as_ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    Evidence {
        history: requests,
        log: run.log.as_deref(),
        streams: &run.streams,
        hashes: run.hashes.as_deref(),
        members: &run.members,
        leases: Bounds {
            late_ns: as_ns(LEASE_LATENESS + 2 * run.election_timeout()),
            leaderless_ns: leaderless_periods(requests),
        },
        ending: Ending { healed_ns: run.last_write_ns(), catch_up_ns: as_ns(CATCH_UP_TIMEOUT) },
    }
}

/// The times at which there may have been no leader or a new one: during each fault, and wherever the term rises.
fn leaderless_periods(requests: &History) -> Vec<Range<u64>> {
    /// The last response with the highest term so far.
    struct Newest {
        term: u64,
        time_ns: u64,
    }

    let mut periods: Vec<Range<u64>> =
        timeline::bands(requests).iter().map(|band| band.start_ns..band.end_ns).collect();

    let mut newest: Option<Newest> = None;
    for op in requests.ops().iter().filter(|op| op.kind == Kind::Ok && !matches!(op.value, Value::Other { .. })) {
        let Some(term) = op.raft_term else { continue };
        match &newest {
            // A response that a member gives without the leader may have an older term.
            Some(newest) if term < newest.term => continue,
            Some(newest) if term > newest.term => periods.push(newest.time_ns..op.time_ns),
            _ => {}
        }
        newest = Some(Newest { term, time_ns: op.time_ns });
    }
    periods
}

/// Collects the verdicts on a run.
struct Judgement<'a> {
    run: &'a StoredRun,
    results: Results,
    /// Extra statistics for the results file.
    notes: Vec<(&'static str, Edn)>,
}

impl<'a> Judgement<'a> {
    fn new(run: &'a StoredRun) -> Self {
        Self { run, results: Results::default(), notes: Vec::new() }
    }

    /// Adds a checker's verdict, without the findings that this run excuses.
    fn add_verdict(&mut self, checker: &str, verdict: &Verdict) {
        if self.run.workload == Workload::Lock && checker == "set" {
            self.add_unfenced_set_verdict(verdict);
        } else if self.run.was_starved() {
            self.results.add(checker, demote(verdict.clone(), is_about_lateness));
        } else {
            self.results.add(checker, verdict.clone());
        }
    }

    /// Adds the set checker's verdict for a lock without fencing. Such a lock cannot prevent lost updates, so lost and
    /// stale elements are only counted. All other findings are reported under the checker `lock`.
    fn add_unfenced_set_verdict(&mut self, verdict: &Verdict) {
        let is_loss = |finding: &Finding| matches!(finding.rule.as_str(), "lost" | "stale");
        let (losses, others): (Vec<Finding>, Vec<Finding>) = verdict.findings().iter().cloned().partition(is_loss);

        self.notes.push(("lost-without-a-fence", Edn::from(losses.len() as u64)));
        self.results.add("lock", Verdict::of(others));
    }

    fn count_overlapping_owners(&mut self, operations: &History) -> Result<()> {
        if matches!(self.run.workload, Workload::Lock | Workload::LockFenced | Workload::Election) {
            self.notes.push(("held-by-two-at-once", lock::overlaps(operations)?.into()));
        }
        Ok(())
    }

    /// R4: the members have committed the same entries.
    fn check_wals_agree(&mut self) {
        let findings = self.run.wal_conflicts.iter().map(|conflict| Finding::new("R4", conflict.clone(), []));
        self.results.add("log", Verdict::of(findings.collect()));
    }

    /// Searches the output of each member for panics, and for the violations that the runner has added to it.
    fn check_log_output(&mut self, folder: &Path) -> Result<()> {
        if !folder.is_dir() {
            return Ok(());
        }

        let mut paths = Vec::new();
        for entry in fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))? {
            paths.push(entry?.path());
        }
        paths.sort();

        let expected = self.run.expected_log_texts();
        for path in paths.iter().filter(|path| path.is_file()) {
            let verdict = logs::check(&run_files::file_name(path), run_files::open(path)?, &expected)?;
            self.add_verdict("logs", &verdict);
        }
        Ok(())
    }

    /// Makes the verdict unknown if the run proves too little. This comes last, since it looks at the other verdicts.
    fn check_enough_happened(&mut self, requests: &History) -> Result<()> {
        for gap in self.missing_evidence() {
            self.results.add("stats", Verdict::Unknown(vec![gap]));
        }

        let run = self.run;
        let facts = stats::Run {
            effects: run.effects(),
            healed_ns: run.healed_ns(),
            ended_ns: run.last_write_ns().unwrap_or(run.ended_ns()),
            judged: self.results.iter().count() as u64,
            unknown: self.results.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Unknown(_))).count() as u64,
        };
        let defaults = stats::Wanted::default();
        let wanted = stats::Wanted {
            ok_per_second: run.workload.ok_per_second(),
            effects: run.effects_wanted().unwrap_or(defaults.effects),
            ..defaults
        };

        // Too little traffic is not a bug of the servers, so all these findings only make the verdict unknown.
        let verdict = stats::check(requests, &facts, &wanted)?;
        self.results.add("stats", demote(verdict, |_| true));
        Ok(())
    }

    /// Describes the evidence that the workload requires, but that is missing from this run.
    fn missing_evidence(&self) -> Vec<String> {
        let run = self.run;
        let healed_ns = run.healed_ns();
        let mut gaps = Vec::new();

        for required in [run.workload.checker(), "revision", "hash", "logs"] {
            if self.results.iter().all(|(checker, _)| checker != required) {
                gaps.push(format!("the run recorded nothing for the checker {required}"));
            }
        }

        let has_event_after_healing = run.streams.iter().flat_map(Stream::events).any(|(at_ns, _)| at_ns >= healed_ns);
        if run.workload.checker() == "watch" && !has_event_after_healing {
            gaps.push("no watcher got an event after healing".to_owned());
        }

        let is_main_success =
            |op: &Op| op.kind == Kind::Ok && op.time_ns < healed_ns && run.workload.is_main_operation(&op.value);
        let mut ops = run.requests.iter().chain([&run.history]).flat_map(History::ops);
        if !ops.any(is_main_success) {
            gaps.push("the workload's own operation never succeeded".to_owned());
        }
        gaps
    }
}

/// Whether a finding says only that something happened too late. L2 is a lease that ended late, and W13 is a watcher
/// that did not catch up.
fn is_about_lateness(finding: &Finding) -> bool {
    matches!(finding.rule.as_str(), "L2" | "W13") || finding.text.contains(LATE)
}

/// Removes the inconclusive findings from a verdict. If all findings are inconclusive, the verdict becomes unknown,
/// with their texts as its reasons.
fn demote(verdict: Verdict, is_inconclusive: impl Fn(&Finding) -> bool) -> Verdict {
    let Verdict::Invalid(findings) = verdict else { return verdict };

    let (inconclusive, conclusive): (Vec<Finding>, Vec<Finding>) = findings.into_iter().partition(is_inconclusive);
    if conclusive.is_empty() {
        Verdict::Unknown(inconclusive.into_iter().map(|finding| finding.text).collect())
    } else {
        Verdict::Invalid(conclusive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::{Completion, Level, Recorder};
    use crate::run_files::{OPTIONS, RESULTS, TIMELINE, read_map};
    use mechi_checker::history::value::Set;

    /// A run in which an element of a set is read, or lost.
    fn run(lost: bool, workload: &str) -> (tempfile::TempDir, Results) {
        let home = tempfile::tempdir().expect("a folder");
        let recorder = Recorder::create(home.path()).expect("begins");
        let value = |set| Value::Set(set);
        for element in 0..3 {
            recorder.invoke(Level::Operation, 0, value(Set::Add(element)), None);
            recorder.complete(Level::Operation, 0, Completion::new(Kind::Ok, value(Set::Add(element))));
        }
        recorder.nemesis("kill", Edn::Nil);
        recorder.record_healed();
        recorder.record_last_write();
        recorder.invoke(Level::Operation, 0, value(Set::Read(None)), None);
        let seen = (i64::from(lost)..3).collect();
        recorder.complete(Level::Operation, 0, Completion::new(Kind::Ok, value(Set::Read(Some(seen)))));
        recorder.finish().expect("writes");
        let options = format!("{{:workload {workload:?}, :nemesis \"kill\", :members [\"n1\"], :effects-wanted 0}}");
        fs::write(home.path().join(OPTIONS), options).expect("writes");
        fs::create_dir(home.path().join(LOGS)).expect("makes");
        fs::write(home.path().join(LOGS).join("n1.log"), "all is well\n").expect("writes");
        let results = judge(home.path()).expect("judges");
        (home, results)
    }

    #[test]
    fn a_run_is_judged_by_its_files_and_findings_are_drawn() {
        let rules = |results: &Results, name: &str| {
            let found = results.iter().find(|(checker, _)| *checker == name);
            found.map(|(_, verdict)| verdict.findings().iter().map(|finding| finding.rule.clone()).collect::<Vec<_>>())
        };
        let (_home, results) = run(false, "set");
        assert_eq!(rules(&results, "set"), Some(vec![]), "{}", results.to_edn());
        let (home, results) = run(true, "set");
        assert_eq!(rules(&results, "set"), Some(vec!["lost".to_owned()]), "{}", results.to_edn());
        let written = read_map(&home.path().join(RESULTS)).expect("is a map");
        assert_eq!(written.get("valid?"), &Edn::Bool(false));
        assert_eq!(written.get("workload").name(), Some("set"));
        let picture = fs::read_to_string(home.path().join(TIMELINE)).expect("is drawn");
        assert!(picture.contains("has lost 0"), "{picture}");
    }

    #[test]
    fn elements_lost_without_a_fence_are_counted() {
        let (home, results) = run(true, "lock");
        assert!(results.iter().all(|(name, _)| name != "set"), "{}", results.to_edn());
        let written = read_map(&home.path().join(RESULTS)).expect("is a map");
        assert_eq!(written.get("lost-without-a-fence").int(), Some(1), "{written}");
    }
}
