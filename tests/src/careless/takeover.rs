//! The takeover of an etcd cluster in any order, with preparations, copies, kills, partitions, a member that lags or
//! has diverged, and returns to etcd.
//!
//! Clients use every member meanwhile, and [`History`] judges what they saw.

use super::history::{History, Program};
use super::{Plan, past};
use anyhow::{Context, Result, ensure};
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::process::{Kind, Server};
use mechi_harness::rng::Rng;
use mechi_harness::{command, files, oracle, wait};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// etcd's leader keeps so few entries that a member which lags needs a snapshot.
const FEW_ENTRIES: [&str; 2] = ["--snapshot-count=20", "--snapshot-catchup-entries=5"];

/// What Mechi logs once a directory is fenced.
const FENCED: &str = "etcd can no longer start on this data directory";

/// What Mechi logs when it refuses a copy.
const COPY: &str = "it must not reach its original";

/// What etcd logs before it opens its files.
const ETCD_STARTS: &str = "starting an etcd server";

/// How long something that must happen may take on a busy machine: elections, and a whole takeover.
const MUST_MAX: Duration = Duration::from_secs(180);

/// The writes that a member misses if it lags.
const LAG_WRITES: usize = 60;

/// How often the operator goes back to etcd in one sequence, at most.
const RETURNS_MAX: u64 = 3;

/// The longest pause between two steps, in milliseconds: a few election timeouts.
const PAUSE_MAX_MS: u64 = 1_200;

/// Runs a plan's takeover; returns the number of acknowledged writes.
pub(super) fn run(plan: &Plan, mechi: &Path) -> Result<u64> {
    let mut rng = Rng::new(!plan.seed);
    let mut setup = Setup::new(Kind::Etcd, plan.members, &["--heartbeat-interval=50", "--election-timeout=500"]);
    let is_old = rng.chance(30);
    let diverged = plan.conditions.has_diverged.then(|| rng.below(plan.members as u64) as usize);
    let difference = past::DIFFERENCES[plan.seed as usize % past::DIFFERENCES.len()];
    // A snapshot would heal a diverged member, or give its keys to a majority.
    if diverged.is_none() {
        setup.flags.extend(FEW_ENTRIES.iter().take(if is_old { 1 } else { 2 }).map(ToString::to_string));
    }
    let etcd = if is_old { oracle::etcd() } else { oracle::etcd_3_7("etcd") };
    let cluster = Cluster::prepare(&setup)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    if let Some(n) = diverged {
        let tool = if is_old { oracle::etcdctl_3_5() } else { oracle::etcd_3_7("etcdutl") };
        runtime.block_on(past::diverge(&cluster, n, difference, &tool))?;
    }
    let steps = vec![format!("{}; diverged: {:?}", etcd.display(), diverged.map(|n| (n, difference)))];
    let (programs, history, mechi) = (vec![Program::Etcd; plan.members], History::default(), mechi.to_owned());
    let mut run = Run { cluster, history, runtime, rng, etcd, mechi, programs, diverged, may_be_fenced: false, steps };
    run.follow().map_err(|violation| anyhow::anyhow!("{violation:#}\n{plan:?}\n{}", run.record()))
}

struct Run {
    cluster: Cluster,
    history: History,
    runtime: Runtime,
    rng: Rng,
    etcd: PathBuf,
    mechi: PathBuf,
    /// What each machine's unit starts.
    programs: Vec<Program>,
    /// The machine whose etcd has other data.
    diverged: Option<usize>,
    /// Whether a majority has ever had Mechi at once. Until then, going back must cost nothing.
    may_be_fenced: bool,
    steps: Vec<String>,
}

impl Run {
    fn follow(&mut self) -> Result<u64> {
        let all: Vec<usize> = (0..self.cluster.len()).collect();
        all.iter().try_for_each(|n| self.start(*n, Program::Etcd))?;
        self.live()?;
        self.must_serve(&all)?;
        let mut returns = self.rng.below(RETURNS_MAX + 1);
        let mut lags = all.len() > 2 && self.rng.chance(50) && self.diverged.is_none();
        while let Some(n) = self.any(Program::Etcd) {
            if std::mem::take(&mut lags) {
                self.steps.push(format!("machine {n} lags"));
                self.cluster.isolate(n);
                self.must_write(LAG_WRITES)?;
                self.stop(n)?;
                self.cluster.heal();
            } else {
                self.fault()?;
            }
            self.prepare(n)?;
            self.stop(n)?;
            self.start_copy(n)?;
            self.start(n, Program::Mechi)?;
            self.fault()?;
            while returns > 0
                && self.rng.chance(40)
                && let Some(n) = self.any(Program::Mechi)
            {
                returns -= 1;
                self.go_back(n)?;
                self.fault()?;
            }
            if self.rng.chance(30) {
                self.settle()?;
            }
        }
        self.settle()?;
        // An upgrade tool may put etcd back at any later time.
        let n = *self.rng.pick(&all);
        self.replace(n, Program::Etcd)?;
        self.must_be_fenced(n)?;
        self.replace(n, Program::Mechi)?;
        self.settle()?;
        self.history.stop(&self.runtime);
        self.runtime.block_on(past::judge(&self.cluster))?;
        self.runtime.block_on(self.cluster.wait_until_equal())?;
        self.runtime.block_on(self.history.judge(&self.cluster))
    }

    /// Gives the cluster a past, with preparations that are stale afterwards, and starts the clients.
    fn live(&mut self) -> Result<()> {
        self.runtime.block_on(past::write(&self.cluster.members[0], self.diverged.is_some()));
        (0..self.cluster.len()).try_for_each(|n| self.prepare(n))?;
        let revision = self.runtime.block_on(past::compact(&self.cluster.members[0]));
        self.steps.push(format!("compact at revision {revision}"));
        self.history.record(&self.runtime, &self.cluster, revision, self.rng.next_u64());
        Ok(())
    }

    /// Now and then, starts Mechi at other addresses on a copy of a stopped etcd's directory. It must refuse.
    fn start_copy(&mut self, n: usize) -> Result<()> {
        let original = &self.cluster.members[n];
        if !self.rng.chance(25) || self.cluster.len() == 1 || original.data_dir().join("proxy").exists() {
            return Ok(());
        }
        self.steps.push(format!("start a copy of machine {n}"));
        let mut copy = Server::temporary(Kind::Etcd, &[])?;
        (copy.name, copy.program) = (original.name.clone(), Some(self.mechi.clone()));
        files::copy(&original.data_dir(), &copy.data_dir());
        copy.spawn_only()?;
        let ended = copy.wait_exit(MUST_MAX / 3);
        ensure!(ended.is_ok() && copy.log().contains(COPY), "O1: a copy of machine {n} runs:\n{}", copy.log_tail());
        Ok(())
    }

    /// The machines whose unit starts this program.
    fn with(&self, program: Program) -> Vec<usize> {
        (0..self.programs.len()).filter(|n| self.programs[*n] == program).collect()
    }

    fn any(&mut self, program: Program) -> Option<usize> {
        let machines = self.with(program);
        (!machines.is_empty()).then(|| *self.rng.pick(&machines))
    }

    fn start(&mut self, n: usize, program: Program) -> Result<()> {
        self.steps.push(format!("start {program:?} on machine {n}"));
        self.programs[n] = program;
        self.may_be_fenced |= self.with(Program::Mechi).len() > self.programs.len() / 2;
        self.cluster.members[n].program = Some(if program == Program::Etcd { &self.etcd } else { &self.mechi }.clone());
        self.history.starts(n, program);
        self.cluster.spawn_only(n)
    }

    /// Ends a process with SIGKILL, or first with SIGTERM, as a service manager does that has little patience.
    fn stop(&mut self, n: usize) -> Result<()> {
        let is_orderly = self.rng.chance(50);
        self.steps.push(format!("{} machine {n}", if is_orderly { "stop" } else { "kill" }));
        let server = &self.cluster.members[n];
        if is_orderly && server.signal(15).is_ok() {
            drop(server.wait_exit(Duration::from_secs(2)));
        }
        self.cluster.kill(n).map(drop)
    }

    fn replace(&mut self, n: usize, program: Program) -> Result<()> {
        self.stop(n)?;
        self.start(n, program)
    }

    /// Prepares a machine now and then. Under faults that may fail; the result may also be damaged, or of another
    /// cluster.
    fn prepare(&mut self, n: usize) -> Result<()> {
        let kind = *self.rng.pick(&["none", "none", "none", "own", "own", "damaged", "foreign"]);
        let (member, other) = (&self.cluster.members[n], Server::temporary(Kind::Etcd, &[])?);
        let folder = |member: &Server| member.data_dir().join("unfinished-takeover");
        let prepare = |member: &Server| {
            let file = past::save(member)?;
            command::output(Command::new(&self.mechi).arg("prepare").arg(file).args(member.arguments())).result()
        };
        let outcome = match kind {
            "none" => return Ok(()),
            // A fenced member needs its folder.
            "foreign" if !folder(member).exists() => {
                let other = other.started();
                other.mechictl("put foreign key").ok();
                prepare(&other).inspect(|_| std::fs::rename(folder(&other), folder(member)).expect("it moves"))
            }
            _ => prepare(member),
        };
        if kind == "damaged" && outcome.is_ok() {
            for chunk in files::named(&folder(member), ".chunk").iter().take(1) {
                std::fs::write(chunk, Vec::from_iter(std::fs::read(chunk)?.iter().map(|byte| byte ^ 1)))?;
            }
        }
        self.steps.push(format!("prepare machine {n}, {kind}: {outcome:?}"));
        Ok(())
    }

    /// Starts etcd again. It must end if Mechi has said so.
    fn go_back(&mut self, n: usize) -> Result<()> {
        self.stop(n)?;
        let is_fenced = self.cluster.members[n].log().contains(FENCED);
        self.start(n, Program::Etcd)?;
        if is_fenced { self.must_be_fenced(n) } else { Ok(()) }
    }

    /// Checks that etcd ends at the fence, and not at some later obstacle.
    fn must_be_fenced(&self, n: usize) -> Result<()> {
        let etcd = &self.cluster.members[n];
        let ended = etcd.wait_exit(MUST_MAX / 3);
        ensure!(!etcd.log().contains(ETCD_STARTS), "O5: etcd passes the fence on machine {n}");
        ended.map(drop)
    }

    /// Pauses; mostly for so short a time that the next step hits a start or a switch.
    fn pause(&mut self) {
        let longest = *self.rng.pick(&[PAUSE_MAX_MS / 20, PAUSE_MAX_MS / 4, PAUSE_MAX_MS]);
        let pause = Duration::from_millis(self.rng.below(longest));
        self.steps.push(format!("pause {pause:?}"));
        std::thread::sleep(pause);
    }

    fn fault(&mut self) -> Result<()> {
        self.pause();
        let count = self.cluster.len();
        let (n, other) = (self.rng.below(count as u64) as usize, self.rng.below(count as u64) as usize);
        match self.rng.below(10) {
            0..=2 => self.replace(n, self.programs[n])?,
            3 => {
                self.steps.push("kill all".into());
                (0..count).try_for_each(|n| self.cluster.kill(n).map(drop))?;
                (0..count).try_for_each(|n| self.start(n, self.programs[n]))?;
            }
            4 | 5 => {
                self.steps.push(format!("isolate machine {n}"));
                self.cluster.isolate(n);
            }
            6 if n != other => {
                self.steps.push(format!("cut from machine {n} to {other}"));
                self.cluster.cut(n, other);
            }
            7 => {
                self.steps.push("heal".into());
                self.cluster.heal();
            }
            _ => return Ok(()),
        }
        self.pause();
        Ok(())
    }

    /// Ends all faults. Then a majority with Mechi serves, and one with etcd unless Mechi may have fenced a member.
    fn settle(&mut self) -> Result<()> {
        self.steps.push("heal, and wait for writes".into());
        self.cluster.heal();
        let machines = self.with(if self.may_be_fenced { Program::Mechi } else { Program::Etcd });
        // Mechi needs a majority with equal data.
        let counted = machines.iter().filter(|n| !self.may_be_fenced || self.diverged != Some(**n)).count();
        if counted > self.programs.len() / 2 { self.must_serve(&machines) } else { Ok(()) }
    }

    /// Waits until each of these machines has acknowledged a new write.
    fn must_serve(&self, machines: &[usize]) -> Result<()> {
        let begun = Instant::now();
        for n in machines {
            let has_written = || self.history.writers_since(begun).contains(n);
            let waited = wait::blocking_within(MUST_MAX, || has_written() || !self.cluster.is_running(*n));
            ensure!(waited.is_ok(), "machine {n} does not serve");
            ensure!(has_written(), "O6: machine {n} has ended");
        }
        Ok(())
    }

    fn must_write(&self, writes: usize) -> Result<()> {
        let begun = Instant::now();
        wait::blocking_within(MUST_MAX, || self.history.writers_since(begun).len() >= writes)
            .context("O4: the quorum is lost")
    }

    /// All steps so far, and the end of each machine's log.
    fn record(&self) -> String {
        let mut text = self.steps.join("\n");
        for (n, member) in self.cluster.members.iter().enumerate() {
            text += &format!("\n=== machine {n}\n{}", member.log_tail());
        }
        text
    }
}
