//! Judges a run by the files in its folder alone, so that it can be judged again.

use crate::recorder::{HISTORY, REQUESTS, RUN, WATCH};
use crate::resolve::{MERGED, map_of, read as read_merged, settle, watched};
use crate::workload::{CATCH_UP, HASHES, Workload};
use anyhow::{Context, Result};
use mechi_checker::edn::{Edn, read_lines};
use mechi_checker::history::value::Value;
use mechi_checker::history::{History, Kind, file};
use mechi_checker::judge::{Evidence, judge as judge_history};
use mechi_checker::lease::Bounds;
use mechi_checker::revision::Logged;
use mechi_checker::verdict::{Finding, Results, Verdict};
use mechi_checker::watch::{Ending, Stream};
use mechi_checker::{hash, lock, logs, stats, timeline, watch};
use mechi_harness::cluster::LATE;
use std::fs::{self, File};
use std::io::{BufReader, BufWriter, Write};
use std::path::Path;
use std::time::Duration;

/// The options of the run.
pub const OPTIONS: &str = "options.edn";
/// The verdict.
pub const RESULTS: &str = "results.edn";
/// A picture of the operations in findings.
pub const TIMELINE: &str = "timeline.svg";
/// A picture of the requests in findings.
pub const REQUESTS_TIMELINE: &str = "requests.svg";
/// The operations on registers, as Knossos reads them.
pub const KNOSSOS: &str = "history-knossos.edn";
/// The same, as Elle reads them.
pub const ELLE: &str = "history-elle.edn";
/// The members' logs.
pub const LOGS: &str = "logs";

/// How late a lease may end on a busy machine, in addition to an election.
const LEASE_LATE: Duration = Duration::from_secs(4);

/// The default election timeout.
const ELECTION_MS: u64 = 1_000;

/// The default number of faults that must have had an effect.
const EFFECTS: u64 = 5;

/// The files of a run.
struct Run {
    options: Edn,
    facts: Edn,
    workload: Workload,
    members: Vec<String>,
    history: History,
    /// The history of single requests, if it is another one.
    requests: Option<History>,
    streams: Vec<Stream>,
    hashes: Option<Vec<hash::Answer>>,
    /// The changes of each revision: from the members' WALs, or else from the witnesses.
    log: Option<Vec<Logged>>,
    /// Why the merged log is missing, and where members differ.
    why: Option<String>,
    differ: Vec<String>,
}

/// Judges the run in `dir`; writes [`RESULTS`], and pictures of findings.
///
/// - Errors: a file is missing, cannot be read, or has a wrong format.
pub fn judge(dir: &Path) -> Result<Results> {
    let run = read(dir)?;
    let mut results = Results::default();
    let mut notes: Vec<(&str, Edn)> = Vec::new();
    // The merged log shows which operations of unknown outcome had no effect.
    let (history, settled) = match &run.log {
        Some(log) => settle(&run.history, log),
        None => (run.history.clone(), 0),
    };
    notes.push(("settled", Edn::from(settled as u64)));
    let requests = run.requests.as_ref().unwrap_or(&history);

    let evidence = run.evidence(requests);
    let of_requests = judge_history(&evidence)?;
    let of_operations = match &run.requests {
        Some(_) => judge_history(&Evidence::new(&history))?,
        None => Results::default(),
    };
    // On an overloaded machine, late events are no findings.
    let starved = run.starved();
    let timed =
        |finding: &Finding| starved && (["L2", "W13"].contains(&&finding.rule[..]) || finding.text.contains(LATE));
    for (name, verdict) in of_requests.iter().chain(of_operations.iter()) {
        // Without a fence, the lock's set may lose elements: they are counted.
        if run.workload == Workload::Lock && name == "set" {
            let is_lost = |finding: &Finding| ["lost", "stale"].contains(&&finding.rule[..]);
            let (lost, others): (Vec<_>, Vec<_>) = verdict.findings().iter().cloned().partition(is_lost);
            notes.push(("lost-without-a-fence", Edn::from(lost.len() as u64)));
            results.add("lock", Verdict::of(others));
            continue;
        }
        results.add(name, excused(verdict.clone(), timed));
    }
    if matches!(run.workload, Workload::Lock | Workload::LockFenced | Workload::Election) {
        notes.push(("held-by-two-at-once", lock::overlaps(&history)?.into()));
    }
    let differ = run.differ.iter().map(|text| Finding::new("R4", text.clone(), []));
    results.add("log", Verdict::of(differ.collect()));
    for verdict in run.logs(dir)? {
        results.add("logs", excused(verdict, timed));
    }
    for gap in run.gaps(&results) {
        results.add("stats", Verdict::Unknown(vec![gap]));
    }
    let judged = results.iter().count() as u64;
    let unknown = results.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Unknown(_))).count() as u64;
    // A run in which too little happened has no verdict.
    results.add("stats", excused(run.stats(requests, judged, unknown)?, |_| true));
    if let Some(why) = &run.why {
        notes.push(("no-merged-log", Edn::text(why)));
    }
    notes.push(("starved", Edn::Bool(starved)));
    notes.push(("merged-log", Edn::Bool(run.log.is_some() && run.why.is_none())));
    notes.push(("watched-log", Edn::Bool(run.log.is_some() && run.why.is_some())));
    write(dir, &run, &results, notes, &history, requests, &of_operations, &of_requests)?;
    Ok(results)
}

fn read(dir: &Path) -> Result<Run> {
    let options = map_of(&dir.join(OPTIONS))?;
    let facts = map_of(&dir.join(RUN))?;
    let open = |name: &str| {
        let path = dir.join(name);
        File::open(&path).map(BufReader::new).with_context(|| format!("open {}", path.display()))
    };
    let workload = options.get("workload").name().unwrap_or_default();
    let workload = workload.parse().map_err(anyhow::Error::msg)?;
    let members = options.get("members").items().unwrap_or_default();
    let members = members.iter().filter_map(|member| member.name().map(str::to_owned)).collect();
    let history = file::read(open(HISTORY)?).context("read the history")?;
    let requests = match dir.join(REQUESTS).exists() {
        true => Some(file::read(open(REQUESTS)?).context("read the requests")?),
        false => None,
    };
    let streams = match dir.join(WATCH).exists() {
        true => watch::read(open(WATCH)?).context("read what watchers saw")?,
        false => vec![],
    };
    let hashes = match dir.join(HASHES).exists() {
        true => {
            let mut answers = Vec::new();
            read_lines(open(HASHES)?, |line| {
                let bad = |what| std::io::Error::new(std::io::ErrorKind::InvalidData, what);
                answers.push(hash::Answer::from_edn(&line).map_err(bad)?);
                Ok(())
            })?;
            Some(answers)
        }
        false => None,
    };
    let merged = match dir.join(MERGED).exists() {
        true => read_merged(&dir.join(MERGED))?,
        false => Default::default(),
    };
    let (why, differ) = (merged.why, merged.differ);
    let log =
        merged.log.or_else(|| why.as_ref().and_then(|_| watched(&streams, requests.as_ref().unwrap_or(&history))));
    Ok(Run { options, facts, workload, members, history, requests, streams, hashes, log, why, differ })
}

impl Run {
    fn evidence<'a>(&'a self, requests: &'a History) -> Evidence<'a> {
        let election = Duration::from_millis(self.options.get("election-ms").unsigned().unwrap_or(ELECTION_MS));
        let ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        Evidence {
            log: self.log.as_deref(),
            streams: &self.streams,
            hashes: self.hashes.as_deref(),
            members: &self.members,
            leases: Bounds { late_ns: ns(LEASE_LATE + 2 * election), leaderless_ns: leaderless(requests) },
            ending: Ending { healed_ns: self.facts.get("quiet").unsigned(), catch_up_ns: ns(CATCH_UP) },
            ..Evidence::new(requests)
        }
    }

    /// The checkers that had nothing to check.
    fn gaps(&self, results: &Results) -> Vec<String> {
        let checker = self.workload.checker();
        let missing = [checker, "revision", "hash", "logs"].into_iter();
        let missing = missing.filter(|wanted| results.iter().all(|(name, _)| name != *wanted));
        let mut gaps: Vec<_> = missing.map(|name| format!("the run recorded nothing for the checker {name}")).collect();
        let healed = self.facts.get("healed").unsigned().unwrap_or(0);
        if checker == "watch" && !self.streams.iter().flat_map(Stream::events).any(|(at, _)| at >= healed) {
            gaps.push("no watcher got an event after healing".to_owned());
        }
        let mut ops = self.requests.iter().chain([&self.history]).flat_map(History::ops);
        if !ops.any(|op| op.kind == Kind::Ok && op.time_ns < healed && self.workload.is_about(&op.value)) {
            gaps.push("the workload's own operation never succeeded".to_owned());
        }
        gaps
    }

    /// Whether the runner waited for a CPU for a tenth of the time.
    fn starved(&self) -> bool {
        let ns = |name: &str| self.facts.get(name).unsigned().unwrap_or(0);
        ns("late") > ns("ended") / 10
    }

    fn stats(&self, requests: &History, judged: u64, unknown: u64) -> Result<Verdict> {
        let effects = self.facts.get("effects").items().unwrap_or_default().len() as u64;
        let healed_ns = self.facts.get("healed").unsigned().unwrap_or(0);
        let ended_ns = self.facts.get("quiet").unsigned().or(self.facts.get("ended").unsigned()).unwrap_or(0);
        let facts = stats::Run { effects, healed_ns, ended_ns, judged, unknown };
        let wanted = stats::Wanted {
            ok_per_second: self.workload.ok_per_second(),
            effects: self.options.get("effects-wanted").unsigned().unwrap_or(EFFECTS),
            ..stats::Wanted::default()
        };
        Ok(stats::check(requests, &facts, &wanted)?)
    }

    /// Suspicious lines in each member's log.
    fn logs(&self, dir: &Path) -> Result<Vec<Verdict>> {
        let expected = self.options.get("expected-logs").items().unwrap_or_default();
        let expected: Vec<&str> = expected.iter().filter_map(Edn::name).collect();
        let folder = dir.join(LOGS);
        let mut found = Vec::new();
        if !folder.is_dir() {
            return Ok(found);
        }
        let entries = fs::read_dir(&folder).with_context(|| format!("list {}", folder.display()))?;
        let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
        paths.sort();
        for path in paths.iter().filter(|path| path.is_file()) {
            let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
            let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
            found.push(logs::check(&name, BufReader::new(file), &expected)?);
        }
        Ok(found)
    }
}

/// Drops findings that do not count; if no other is left, the verdict is unknown.
fn excused(verdict: Verdict, does_not_count: impl Fn(&Finding) -> bool) -> Verdict {
    let Verdict::Invalid(findings) = verdict else { return verdict };
    let (open, wrong): (Vec<_>, Vec<_>) = findings.into_iter().partition(does_not_count);
    match wrong.is_empty() {
        true => Verdict::Unknown(open.into_iter().map(|finding| finding.text).collect()),
        false => Verdict::Invalid(wrong),
    }
}

/// Times at which there may have been no leader or a new one: around each fault, and wherever the term rises.
fn leaderless(requests: &History) -> Vec<std::ops::Range<u64>> {
    let mut spans: Vec<_> = timeline::bands(requests).into_iter().map(|band| band.start_ns..band.end_ns).collect();
    let mut last: Option<(u64, u64)> = None;
    for op in requests.ops().iter().filter(|op| op.kind == Kind::Ok) {
        // A response that a member gives alone may have an older term.
        let Some(term) = op.raft_term.filter(|_| !matches!(&op.value, Value::Other { .. })) else { continue };
        match last {
            Some((at, before)) if term > before => {
                spans.push(at..op.time_ns);
                last = Some((op.time_ns, term));
            }
            Some((at, before)) if term == before => last = Some((at.max(op.time_ns), term)),
            None => last = Some((op.time_ns, term)),
            Some(_) => {}
        }
    }
    spans
}

#[allow(clippy::too_many_arguments)]
fn write(
    dir: &Path,
    run: &Run,
    results: &Results,
    notes: Vec<(&str, Edn)>,
    history: &History,
    requests: &History,
    of_operations: &Results,
    of_requests: &Results,
) -> Result<()> {
    let counts = |history: &History| {
        let counts = stats::counts(history);
        Edn::map([
            ("ok", counts.ok.into()),
            ("fail", counts.fail.into()),
            ("info", counts.info.into()),
            ("nemesis", Edn::from(counts.nemesis)),
        ])
    };
    let Edn::Map(mut map) = results.to_edn() else { anyhow::bail!("results are a map") };
    let mut add = |name: &str, value: Edn| drop(map.insert(Edn::keyword(name), value));
    for name in ["workload", "nemesis", "seed", "seconds", "server", "commit", "command"] {
        add(name, run.options.get(name).clone());
    }
    let effects = run.facts.get("effects").items().unwrap_or_default().len() as u64;
    add("effects", effects.into());
    add("operations", counts(history));
    add("requests", counts(requests));
    add("watchers", Edn::from(run.streams.len() as u64));
    let events = run.streams.iter().flat_map(|stream| &stream.received).map(|(_, received)| match received {
        watch::Received::Events { events, .. } => events.len() as u64,
        _ => 0,
    });
    add("watch-events", Edn::from(events.sum::<u64>()));
    for (name, value) in notes {
        add(name, value);
    }
    fs::write(dir.join(RESULTS), format!("{}\n", Edn::Map(map))).context("write the results")?;
    if run.workload == Workload::Register {
        for (name, form) in [(KNOSSOS, file::Form::Tuples), (ELLE, file::Form::Transactions)] {
            let path = dir.join(name);
            let write = || {
                let mut out = BufWriter::new(File::create(&path)?);
                file::write(&run.history, form, &mut out)?;
                out.flush()
            };
            write().with_context(|| format!("write {}", path.display()))?;
        }
    }
    let pictures =
        [(TIMELINE, history, of_operations, run.requests.is_some()), (REQUESTS_TIMELINE, requests, of_requests, true)];
    for (name, history, results, there) in pictures {
        let path = dir.join(name);
        if there && !results.verdict().findings().is_empty() {
            fs::write(&path, timeline::svg(history, results)).with_context(|| format!("write {}", path.display()))?;
        } else if path.exists() {
            fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::{Done, Level, Recorder};
    use mechi_checker::history::value::Set;

    /// A run in which an element of a set is read, or lost.
    fn run(lost: bool, workload: &str) -> (tempfile::TempDir, Results) {
        let home = tempfile::tempdir().expect("a folder");
        let recorder = Recorder::create(home.path()).expect("begins");
        let value = |set| Value::Set(set);
        for element in 0..3 {
            recorder.invoke(Level::Operation, 0, value(Set::Add(element)), None);
            recorder.complete(Level::Operation, 0, Done::new(Kind::Ok, value(Set::Add(element))));
        }
        recorder.nemesis("kill", Edn::Nil);
        recorder.healed();
        recorder.quiet();
        recorder.invoke(Level::Operation, 0, value(Set::Read(None)), None);
        let seen = (i64::from(lost)..3).collect();
        recorder.complete(Level::Operation, 0, Done::new(Kind::Ok, value(Set::Read(Some(seen)))));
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
            found.map(|(_, verdict)| verdict.findings().iter().map(|it| it.rule.clone()).collect::<Vec<_>>())
        };
        let (_home, results) = run(false, "set");
        assert_eq!(rules(&results, "set"), Some(vec![]), "{}", results.to_edn());
        let (home, results) = run(true, "set");
        assert_eq!(rules(&results, "set"), Some(vec!["lost".to_owned()]), "{}", results.to_edn());
        let written = map_of(&home.path().join(RESULTS)).expect("is a map");
        assert_eq!(written.get("valid?"), &Edn::Bool(false));
        assert_eq!(written.get("workload").name(), Some("set"));
        let picture = fs::read_to_string(home.path().join(TIMELINE)).expect("is drawn");
        assert!(picture.contains("has lost 0"), "{picture}");
    }

    #[test]
    fn elements_lost_without_a_fence_are_counted() {
        let (home, results) = run(true, "lock");
        assert!(results.iter().all(|(name, _)| name != "set"), "{}", results.to_edn());
        let written = map_of(&home.path().join(RESULTS)).expect("is a map");
        assert_eq!(written.get("lost-without-a-fence").int(), Some(1), "{written}");
    }
}
