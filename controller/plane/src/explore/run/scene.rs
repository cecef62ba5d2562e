//! One run of the tested command, against a control plane of its own.

use super::process::{self, Process};
use super::state::{Expected, State};
use super::{Test, operator, say, worker};
use crate::limits::{EXPECTED_QUIET, RUN_POLL, SETTLE_EXTRA_MAX};
use crate::local::files::write_new;
use crate::local::remote::Remote;
use crate::local::{OBSERVER, Plane, envtest};
use crate::{clock, log, panics};
use anyhow::{Context as _, Result, bail};
use mechi_apiserver::faults::{Faults, Injected, Plan, Program, Source, Step};
use mechi_apiserver::{ExecScript, Options};
use mechi_model::keys::{ROOT, prefix_end};
use mechi_model::kv::{Kv as _, Local, Range};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::sleep;

const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// What a run prints.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// The command's output, and a summary.
    Plain,
    /// After a failure also the table of `failing`.
    Explained,
    /// The same, but both outputs of the command go to standard output, apart from all others.
    Worker,
}

/// What to run.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Job {
    pub(super) plan: Option<Plan>,
    /// With it the run waits for its final objects: until they are as expected, or unchanged for so long.
    pub(super) comparison: Option<(Expected, Duration)>,
    /// After a failure of the command, for so long the run waits whether the operator still acts.
    pub(super) linger: Duration,
    /// When the command is stopped.
    pub(super) timeout: Option<Duration>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Run {
    /// The command's exit code, or 1 for a `problem`.
    pub(super) code: u8,
    /// What has failed, if not the command.
    pub(super) problem: Option<String>,
    pub(super) faults: Vec<Injected>,
    pub(super) trace: Vec<Step>,
    /// The final objects, if they are compared and the command has passed.
    pub(super) state: Option<State>,
    /// The longest time for which they stood still before a change.
    pub(super) pause: Duration,
    /// If the operator wrote again after the command had failed: its pause before that write.
    pub(super) retry: Option<Duration>,
    pub(super) duration: Duration,
    /// Whether the job's timeout has ended it.
    pub(super) is_overdue: bool,
    /// The end of the command's output, if it ran in a worker.
    pub(super) output: String,
    /// The same for the operator, the set-up and the control plane.
    pub(super) log: String,
}

/// The parts of a run that its steps share.
struct Scene<'a> {
    test: &'a Test,
    job: &'a Job,
    mode: Mode,
    folder: &'a Path,
    stop: watch::Receiver<bool>,
}

impl Test {
    pub(super) async fn once(&self, job: Job, mode: Mode, stop: &mut watch::Receiver<bool>) -> Result<Run> {
        let folder = tempfile::Builder::new().prefix("mechi-control-").tempdir().context("make a temporary folder")?;
        let (scene, begun) =
            (Scene { test: self, job: &job, mode, folder: folder.path(), stop: stop.clone() }, Instant::now());
        let run = if self.envtest { scene.in_envtest().await } else { scene.on_plane().await };
        if mode == Mode::Worker {
            process::end_strays(folder.path()).await;
        }
        let mut run = Run { duration: begun.elapsed(), ..run? };
        if let Some(problem) = &run.problem {
            say(problem);
            run.code = run.code.max(1);
        }
        Ok(run)
    }
}

impl Scene<'_> {
    async fn on_plane(&self) -> Result<Run> {
        clock::reset();
        let mut plane = Plane::start(&self.test.nodes, ANY_PORT, Default::default(), None, self.options()).await?;
        write_new(&self.tested(), &plane.kubeconfig(false))?;
        write_new(&self.observer(), &serve_observer(&mut plane).await?)?;
        let (api, kv) = (plane.api.clone(), plane.kv.clone());
        let mut run = plane.during(Box::pin(self.play(&api, &kv))).await??;
        refuse_panic(panics::take())?;
        (run.faults, run.trace) = (api.faults.injected(), api.faults.trace());
        if run.code == 0 && run.problem.is_some() {
            // The command has not run, or was cut short.
            return Ok(run);
        }
        say(&format!("exit code: {}; faults: {}; {}", run.code, run.faults.len(), plane.history.summary()));
        if run.code == 0 && plane.history.violations() > 0 {
            run.problem.get_or_insert("the auditor has found a violation".to_owned());
        }
        if self.mode != Mode::Plain && (run.code != 0 || run.problem.is_some()) {
            match Remote::of(self.observer()).failing_table().await {
                Ok(table) => {
                    say("what was failing at the end of this run:");
                    log::print(table.trim_end());
                }
                Err(error) => say(&format!("list the failing objects: {error:#}")),
            }
        }
        Ok(run)
    }

    /// The set-up, the operator's start, the command, and the wait for the final objects.
    async fn play(&self, api: &mechi_apiserver::ApiServer, kv: &Local) -> Result<Run> {
        let failed = |problem: String| Ok(Run { problem: Some(problem), ..Run::default() });
        if let Some(setup) = &self.test.setup {
            let code = self.supervise(self.beside(setup, self.observer()), true).await.context("run --setup")?.code;
            if code != 0 {
                return failed(format!("--setup has exited with {code}"));
            }
        }
        let (is_up, mut started) = watch::channel(self.test.operator.is_none());
        let operator = async {
            let Some(script) = &self.test.operator else { return std::future::pending().await };
            operator::keep(api, self.beside(script, self.tested()), &is_up).await
        };
        let test = async {
            tokio::select! {
                _ = started.wait_for(|is_up| *is_up) => {}
                () = self.stopped() => return failed("stopped during the operator's start".to_owned()),
            }
            let kubeconfig = if self.test.operator.is_some() { self.observer() } else { self.tested() };
            let mut run = self.run_command(self.variables(kubeconfig)).await?;
            if let Some((expected, quiet)) = self.job.comparison.as_ref().filter(|_| run.code == 0) {
                tokio::select! {
                    settled = settle(kv, expected, *quiet, &is_up) => (run.state, run.pause) = settled?,
                    () = self.stopped() => {}
                }
            }
            if run.code != 0 && !self.job.linger.is_zero() {
                tokio::select! {
                    retry = late_write(api, self.job.linger) => run.retry = retry,
                    () = self.stopped() => {}
                }
            }
            Ok(run)
        };
        tokio::select! {
            run = test => run,
            problem = operator => failed(problem?),
        }
    }

    async fn in_envtest(&self) -> Result<Run> {
        let assets = self.folder.join("envtest");
        let variables = envtest::prepare(&assets, self.job.plan.as_ref())?.map(|(name, path)| (name, path.into()));
        let mut variables = Vec::from(variables);
        variables.extend(self.scratch().chain([("USE_EXISTING_CLUSTER", "false".into())]));
        let mut run = self.run_command(variables).await?;
        // A suite that fails may leave its servers running, and each writes its record as it stops.
        process::end_strays(self.folder).await;
        match envtest::collect(&assets)? {
            Some(record) => {
                refuse_panic(record.panic)?;
                (run.faults, run.trace) = (record.faults, record.trace);
            }
            None if run.code == 0 => {
                let why = "the suite has started no API server of Mechi; does it set its own paths to the programs?";
                run.problem = Some(why.to_owned());
            }
            None => {}
        }
        say(&format!("exit code: {}; faults: {}", run.code, run.faults.len()));
        Ok(run)
    }

    fn options(&self) -> Options {
        let mut options = Options::default();
        options.faults = match self.test.operator {
            // A plan makes the server count requests, which tell when the operator has started.
            Some(_) => Faults::of(Program::Operator, self.job.plan.clone().or(Some(Plan::Listed(Vec::new())))),
            None => Faults::new(self.job.plan.clone()),
        };
        options.exec =
            self.test.exec.clone().map(|script| ExecScript { script, variables: self.variables(self.observer()) });
        options
    }

    fn tested(&self) -> PathBuf {
        self.folder.join("kubeconfig")
    }

    fn observer(&self) -> PathBuf {
        self.folder.join("mechi_observer_kubeconfig")
    }

    fn variables(&self, kubeconfig: PathBuf) -> Vec<(&'static str, OsString)> {
        let mut variables = vec![
            ("KUBECONFIG", kubeconfig.into()),
            ("MECHI_OBSERVER_KUBECONFIG", self.observer().into()),
            // kubectl would otherwise leave a cache for each port in the user's home.
            ("KUBECACHEDIR", self.folder.join("cache").into()),
        ];
        variables.extend(self.scratch());
        variables
    }

    /// Programs that are killed hundreds of times must not leave their temporary files.
    fn scratch(&self) -> impl Iterator<Item = (&'static str, OsString)> {
        let names = [process::FOLDER].into_iter().chain((self.mode == Mode::Worker).then_some("TMPDIR"));
        names.map(|name| (name, self.folder.into()))
    }

    /// A script that runs beside the command, and leaves standard output to it.
    fn beside(&self, script: &OsString, kubeconfig: PathBuf) -> Command {
        let mut command = process::shell(script);
        command.envs(self.variables(kubeconfig)).env_remove(worker::VARIABLE);
        // Inside a pod, clients would prefer the cluster that the test runs in.
        command.env_remove("KUBERNETES_SERVICE_HOST").stdin(Stdio::null()).stdout(std::io::stderr());
        command
    }

    async fn run_command(&self, variables: Vec<(&'static str, OsString)>) -> Result<Run> {
        let words = &self.test.command;
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).envs(variables).env_remove(worker::VARIABLE);
        if self.mode == Mode::Worker {
            command.stderr(std::io::stdout());
        }
        self.supervise(command, !std::io::stdin().is_terminal()).await.with_context(|| format!("run {:?}", words[0]))
    }

    async fn supervise(&self, mut command: Command, has_group: bool) -> Result<Run> {
        let (timeout, begun) = (self.job.timeout, Instant::now());
        let end = async {
            tokio::select! {
                () = self.stopped() => {}
                () = sleep(timeout.unwrap_or_default()), if timeout.is_some() => {}
            }
        };
        let code = Process::spawn(&mut command, has_group)?.wait_or_end(end, 1).await?;
        let overdue = timeout.filter(|timeout| begun.elapsed() >= *timeout);
        let problem = overdue.map(|timeout| format!("the command has not ended within {} s", timeout.as_secs()));
        Ok(Run { code, is_overdue: overdue.is_some(), problem, ..Run::default() })
    }

    async fn stopped(&self) {
        let _ = self.stop.clone().wait_for(|is_stopped| *is_stopped).await;
    }
}

/// Waits until the objects have not changed for `quiet`, and returns them with their longest pause. The operator's
/// start does not count as quiet.
async fn settle(
    kv: &Local,
    expected: &Expected,
    quiet: Duration,
    is_up: &watch::Sender<bool>,
) -> Result<(Option<State>, Duration)> {
    let all = Range { key: ROOT.into(), end: prefix_end(ROOT).into(), ..Range::default() };
    let (begun, mut changed, mut pause) = (Instant::now(), Instant::now(), Duration::ZERO);
    let (mut state, mut revision, mut needed) = (State::default(), 0, quiet);
    loop {
        let page = kv.range(all.clone()).await?;
        if std::mem::replace(&mut revision, page.revision) != page.revision {
            let new = State::of(&page.items);
            if new != state {
                pause = pause.max(changed.elapsed());
                let is_expected = expected.is_known() && expected.compare(&new).is_empty();
                (state, changed, needed) = (new, Instant::now(), if is_expected { EXPECTED_QUIET } else { quiet });
            }
        }
        if !*is_up.borrow() {
            changed = Instant::now();
        }
        let most = quiet + SETTLE_EXTRA_MAX;
        if changed.elapsed() >= needed || begun.elapsed() >= most {
            return Ok((Some(state), pause));
        }
        sleep(RUN_POLL * 2).await;
    }
}

/// Waits for the program's next change of an object, and returns the pause before it.
async fn late_write(api: &mechi_apiserver::ApiServer, most: Duration) -> Option<Duration> {
    let is_write = |step: &&Step| step.source == Source::Program && step.is_change;
    let (known, begun) = (api.faults.trace(), Instant::now());
    let last = known.iter().rfind(|step| is_write(step) || step.fault.is_some()).map_or(0, |step| step.ms);
    while begun.elapsed() < most {
        sleep(EXPECTED_QUIET).await;
        if let Some(next) = api.faults.trace()[known.len()..].iter().find(is_write) {
            return Some(Duration::from_millis(next.ms - last));
        }
    }
    None
}

fn refuse_panic(panic: Option<String>) -> Result<()> {
    if let Some(panic) = panic {
        bail!("the control plane has panicked, which is a bug in Mechi, so this run proves nothing: {panic}");
    }
    Ok(())
}

/// Serves the observer at a port of its own, and returns its kubeconfig. Go's clients in one process share their
/// connections to an address, even with different tokens, and a restart must close only those of the program.
async fn serve_observer(plane: &mut Plane) -> Result<String> {
    let socket = TcpListener::bind(ANY_PORT).await.with_context(|| format!("listen on {ANY_PORT}"))?;
    let kubeconfig =
        plane.credentials.kubeconfig(socket.local_addr()?, OBSERVER, &plane.api.administrator_token(OBSERVER));
    plane.tasks.spawn(plane.api.clone().serve(socket, plane.credentials.clone()));
    Ok(kubeconfig)
}
