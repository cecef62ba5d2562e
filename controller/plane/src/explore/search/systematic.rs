//! The search of `--explore`: each fault that fits a step of the program, and then pairs of them, within a time.

use super::candidates::{self, Chooser};
use super::report::{self, Case, Outcome};
use super::run::Run;
use super::runs::{Progress, Runs};
use super::verdict::{self, Verdict};
use super::{name_of, replay, say, tame};
use crate::limits::EXPLORE_SECONDS;
use crate::log;
use anyhow::{Context as _, Result};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mechi_apiserver::faults::{Fault, Plan, Source};
use mechi_apiserver::shown_duration;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::time::{Duration, Instant};

struct Search<'a> {
    runs: Runs<'a>,
    folder: PathBuf,
    begun: Instant,
    /// The plans that were started.
    started: usize,
    /// Those whose step did not come, or belonged to an envtest suite itself.
    not_injected: usize,
    cases: Vec<Case>,
    /// The faults that were harmless alone, each with those that could follow it.
    partners: Vec<(Fault, Vec<Fault>)>,
    /// The number of each confirmed finding by its symptom.
    symptoms: BTreeMap<String, usize>,
    bugs: usize,
    findings: usize,
}

/// Returns 0 if faults were tried, and nothing has failed.
pub(super) async fn search(mut runs: Runs<'_>) -> Result<u8> {
    let (test, begun) = (runs.test, Instant::now());
    let folder = test.report.clone().unwrap_or_else(|| "mechi-report".into());
    let junit = test.junit.clone().unwrap_or_else(|| folder.join("junit.xml"));
    std::fs::create_dir_all(&folder).with_context(|| format!("create --report {}", folder.display()))?;
    replay::check_writable("--report", &folder.join("junit.xml"))?;
    // An old report must not pass for this search's, however that ends.
    let unfinished = Outcome::Failed("the command is broken, or the search did not end".to_owned(), String::new());
    report::write_junit(&junit, &[Case { name: CLEAN.to_owned(), duration: Duration::ZERO, outcome: unfinished }])?;
    let clean = match runs.calibrate().await? {
        Ok(clean) => clean,
        Err(code) => return Ok(code),
    };
    let traces: Vec<_> = clean.iter().map(|run| &*run.trace).collect();
    let (mut singles, random) = (Chooser { kinds: &test.faults }.singles(&traces), candidates::random_names(&traces));
    singles.retain(|fault| !random.contains(&*fault.object));
    if let Some(example) = random.first() {
        let (count, example) = (random.len(), tame(example));
        say(&format!("{count} objects get no faults, since only one run had their names, such as {example}"));
    }
    let count = |source| clean[0].trace.iter().filter(|step| step.source == source && step.nth > 0).count();
    say(&format!(
        "a run takes {:.1} s; writes: {}; watch events: {}; faults to try: {}, {} at a time",
        clean[0].duration.as_secs_f64(),
        count(Source::Program),
        count(Source::Event),
        singles.len(),
        runs.jobs
    ));
    let (cases, partners, symptoms, bugs) = Default::default();
    let mut search =
        Search { runs, folder, begun, started: 0, not_injected: 0, cases, partners, symptoms, bugs, findings: 0 };
    let tried = search.try_all("faults", singles.iter().map(|fault| vec![fault.clone()]), singles.len()).await?;
    let partners = std::mem::take(&mut search.partners);
    let pairs: usize = partners.iter().map(|(_, all)| all.len()).sum();
    // A bug that one fault shows would show in many pairs.
    let may_pair = tried == singles.len() && search.symptoms.is_empty();
    let paired = if may_pair { search.try_all("pairs", candidates::pairs(&partners), pairs).await? } else { 0 };
    search.finish(&singles, tried, (paired, pairs), junit)
}

const OWN_WRITE: &str =
    "  If one of the suite's own requests has failed with this fault, the controller is not to blame.\n";

const CLEAN: &str = "without faults";

impl Search<'_> {
    fn time_left(&self) -> Duration {
        Duration::from_secs(self.runs.test.time.unwrap_or(EXPLORE_SECONDS)).saturating_sub(self.begun.elapsed())
    }

    /// Why no further plan may start.
    fn end(&self) -> Option<&'static str> {
        let test = self.runs.test;
        let reasons = [
            (self.runs.is_stopped(), "the search was stopped"),
            (test.fail_fast && self.bugs > 0, "--fail-fast"),
            (test.runs.is_some_and(|most| self.started >= most as usize), "--runs was reached"),
            (self.time_left().is_zero(), "--time was over"),
        ];
        reasons.into_iter().find_map(|(holds, reason)| holds.then_some(reason))
    }

    /// Returns how many plans were tried. Failures are judged while nothing else runs, so the load stays the same.
    async fn try_all(
        &mut self,
        what: &str,
        mut plans: impl Iterator<Item = Vec<Fault>>,
        total: usize,
    ) -> Result<usize> {
        let (mut running, mut failed) = (FuturesUnordered::new(), VecDeque::new());
        let (mut progress, mut done) = (Progress::new(), 0);
        loop {
            while failed.is_empty() && running.len() < self.runs.jobs && self.end().is_none() {
                let Some(plan) = plans.next() else { break };
                let run = self.runs.start(Plan::Listed(plan.clone()));
                running.push(async { (plan, run.await) });
                self.started += 1;
            }
            match running.next().await {
                Some(_) if self.runs.is_stopped() => {}
                Some((plan, run)) => {
                    failed.extend(self.sort(plan, run?));
                    done += 1;
                    progress.tell(what, done, total, self.time_left());
                }
                None => match failed.pop_front() {
                    Some(run) => self.judge(run).await?,
                    None => return Ok(done),
                },
            }
        }
    }

    /// Records a run, or returns it if it has failed under a fault.
    fn sort(&mut self, plan: Vec<Fault>, run: Run) -> Option<Run> {
        if !run.faults.is_empty() && self.runs.exit_code(&run) != 0 {
            return Some(run);
        }
        if run.faults.is_empty() {
            self.runs.count_clean(&run);
        }
        let is_injected = plan.iter().all(|fault| run.faults.iter().any(|one| one.fault == *fault));
        self.not_injected += usize::from(!is_injected);
        if let ([single], true) = (&plan[..], is_injected) {
            self.partners.push((single.clone(), Chooser { kinds: &self.runs.test.faults }.partners(&run.trace)));
        }
        let outcome = if is_injected { Outcome::Passed } else { Outcome::Skipped(self.why_not_injected().to_owned()) };
        self.cases.push(Case { name: report::case_name(&plan), duration: run.duration, outcome });
        None
    }

    fn why_not_injected(&self) -> &'static str {
        match self.runs.test.envtest {
            true => "the write was the suite's own, or the run took another course",
            false => "the run took another course",
        }
    }

    /// Saves a failed run at once, and then finds out what it means.
    async fn judge(&mut self, run: Run) -> Result<()> {
        let (faults, differences, duration) = (run.faults.clone(), self.runs.differences(&run), run.duration);
        let name = report::case_name(&faults.iter().map(|one| one.fault.clone()).collect::<Vec<_>>());
        if self.runs.exit_code(&run) == 0 {
            // Its difference has turned out to be noise.
            self.cases.push(Case { name, duration, outcome: Outcome::Passed });
            return Ok(());
        }
        let path = report::save(&self.folder, &faults, &run, &differences)?;
        let (replay, symptom) = (replay::command(&path), verdict::symptom(&run, &differences));
        let is_over = self.runs.test.fail_fast && self.bugs > 0;
        let brief = self.symptoms.get(&symptom).map(|number| format!("fails like finding {number}"));
        if let Some(headline) = brief.or(is_over.then(|| "fails, and was not rerun".to_owned())) {
            say(&format!("{} {headline}; see {}", tame(&name), path.with_extension("log").display()));
            let text = format!("{}  Replay: {replay}", verdict::evidence(&run, &differences));
            self.cases.push(Case { name, duration, outcome: Outcome::Failed(headline, text) });
            return Ok(());
        }
        say(&format!("a run has failed with {}; rerunning it with and without", tame(&name)));
        let finding = self.runs.confirm(faults, run).await?;
        report::save(&self.folder, &finding.faults, &finding.run, &finding.differences)?;
        let has_only_differed = finding.run.code == 0 && finding.with.failed == 0 && !self.runs.is_stopped();
        let outcome = if has_only_differed {
            let why = "its objects differed once, but not in reruns that waited longer";
            say(&format!("no finding: {why}; see {}", path.with_extension("log").display()));
            Outcome::Skipped(why.to_owned())
        } else {
            self.findings += 1;
            self.bugs += usize::from(finding.verdict == Verdict::Bug);
            if matches!(finding.verdict, Verdict::Bug | Verdict::Impatient(_)) {
                self.symptoms.insert(symptom, self.findings);
            }
            let hint = if self.runs.test.envtest { OWN_WRITE } else { "" };
            let text =
                format!("{}{hint}  Log: {}\n  Replay: {replay}", finding.text(), path.with_extension("log").display());
            say(&format!("finding {}: {}", self.findings, finding.headline()));
            log::print(&text);
            Outcome::Failed(finding.headline().to_owned(), text)
        };
        self.cases.push(Case { name, duration, outcome });
        Ok(())
    }

    fn finish(
        mut self,
        singles: &[Fault],
        tried: usize,
        (paired, pairs): (usize, usize),
        junit: PathBuf,
    ) -> Result<u8> {
        let why = self.end().unwrap_or("pairs wait until single faults find no bug");
        let mut outcome = Outcome::Passed;
        if let Some(flake) = &self.runs.flake {
            let (headline, log) = (
                format!("the test is flaky: it fails in {} without faults", self.runs.clean),
                self.folder.join("flaky.log"),
            );
            report::write_log(&log, flake, &[])?;
            say(&format!("{headline} ({}); see {}", verdict::last_words(flake), log.display()));
            outcome = Outcome::Failed(headline, verdict::evidence(flake, &[]));
        } else if tried == self.not_injected.min(tried) && paired == 0 {
            let headline = match singles.len() {
                0 => "nothing was tested: no fault fits; only writes and watches with KUBECONFIG get faults".to_owned(),
                _ if tried == 0 => format!("nothing was tested: {why}"),
                _ => format!("nothing was tested: {}", self.why_not_injected()),
            };
            say(&headline);
            outcome = Outcome::Failed(headline, String::new());
        }
        self.cases.insert(0, Case { name: CLEAN.to_owned(), duration: Duration::ZERO, outcome });
        let mut untried = BTreeMap::<String, usize>::new();
        for fault in &singles[tried..] {
            *untried.entry(name_of(fault.fault)).or_default() += 1;
            let (name, outcome) =
                (report::case_name(std::slice::from_ref(fault)), Outcome::Skipped(format!("not tried: {why}")));
            self.cases.push(Case { name, duration: Duration::ZERO, outcome });
        }
        report::write_junit(&junit, &self.cases)?;
        let time = shown_duration(self.begun.elapsed().as_secs() as i64);
        say(&format!("tried {tried} of {} faults and {paired} of {pairs} pairs in {time}", singles.len()));
        if self.not_injected > 0 {
            say(&format!("of those, {} were not injected: {}", self.not_injected, self.why_not_injected()));
        }
        let mut untried: Vec<String> = untried.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        untried.extend((paired < pairs).then(|| format!("{} pairs", pairs - paired)));
        if !untried.is_empty() {
            say(&format!("not tried ({why}): {}", untried.join(", ")));
        }
        say(&format!(
            "bugs: {}; other findings: {}; report: {}",
            self.bugs,
            self.findings - self.bugs,
            junit.display()
        ));
        let has_failed = self.cases.iter().any(|case| matches!(case.outcome, Outcome::Failed(..)));
        Ok(u8::from(has_failed || self.runs.is_stopped()))
    }
}
