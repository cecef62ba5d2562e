//! The steps of a run: the API's start, the set-up, the operator's start, the command, and the final objects.

use super::bed::{ANY_PORT, Account, Bed};
use super::process::{self, FOLDER_VARIABLE, Process};
use super::settle::Settler;
use super::{Job, Mode, Run, WORKER_VARIABLE, in_cluster, operator};
use crate::explore::flags::Test;
use crate::explore::text::announce;
use crate::local::files::write_new;
use crate::local::remote::Remote;
use crate::local::{Plane, envtest};
use crate::{clock, log, panics};
use anyhow::{Context as _, Result, bail};
use mechi_apiserver::faults::{Faults, OBSERVER, Plan, Program, Proxy, RealCluster, TESTED_USER};
use mechi_apiserver::{ExecScript, Options};
use std::ffi::{OsStr, OsString};
use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Instant;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

type Variables = Vec<(&'static str, OsString)>;

/// Does one run in this process.
pub(crate) async fn once(test: &Test, job: &Job, mode: Mode<'_>, stop: watch::Receiver<bool>) -> Result<Run> {
    let folder = tempfile::Builder::new().prefix("mechi-control-").tempdir().context("make a temporary folder")?;
    let scene = Scene { test, job, mode, folder: folder.path(), stop };

    let begun = Instant::now();
    let run = match mode {
        Mode::Real(cluster) => scene.on_real_cluster(cluster).await,
        _ if test.envtest => scene.in_envtest().await,
        _ => scene.on_plane().await,
    };
    if scene.is_worker() {
        process::end_strays(folder.path()).await;
    }

    let mut run = Run { duration: begun.elapsed(), ..run? };
    if let Some(problem) = &run.problem {
        announce(problem);
        run.code = run.code.max(1);
    }
    Ok(run)
}

/// The parts of a run that its steps share.
struct Scene<'a> {
    test: &'a Test,
    job: &'a Job,
    mode: Mode<'a>,
    folder: &'a Path,
    stop: watch::Receiver<bool>,
}

impl Scene<'_> {
    async fn on_plane(&self) -> Result<Run> {
        clock::reset();
        let mut plane = Plane::start(&self.test.nodes, ANY_PORT, Default::default(), None, self.options()).await?;
        let bed =
            Bed::Simulated { api: plane.api.clone(), credentials: plane.credentials.clone(), kv: plane.kv.clone() };
        let observer_address = bed.listen(&mut plane.tasks).await?;

        let mut run = plane.during(Box::pin(self.play(&bed, plane.address, observer_address))).await??;
        refuse_panic(panics::take())?;
        if run.code == 0 && run.problem.is_some() {
            // The command has not run, or was cut short.
            return Ok(run);
        }

        announce(&format!("exit code: {}; faults: {}; {}", run.code, run.faults.len(), plane.audit_summary()));
        if run.code == 0 && plane.has_violations() {
            run.problem = Some("the auditor has found a violation".to_owned());
        }

        let has_failed = run.code != 0 || run.problem.is_some();
        if has_failed && !matches!(self.mode, Mode::Plain) {
            self.print_failing_objects().await;
        }
        Ok(run)
    }

    async fn on_real_cluster(&self, cluster: &Arc<RealCluster>) -> Result<Run> {
        let bed = Bed::Real(Proxy::new(cluster.clone(), self.faults())?);
        let mut listeners = JoinSet::new();
        let tested_address = bed.listen(&mut listeners).await?;
        let observer_address = bed.listen(&mut listeners).await?;

        let run = Box::pin(self.play(&bed, tested_address, observer_address)).await;
        listeners.shutdown().await;
        cluster.clean_up().await?;
        run
    }

    async fn in_envtest(&self) -> Result<Run> {
        let assets = self.folder.join("envtest");
        let mut variables = self.scratch_variables();
        variables.push(("USE_EXISTING_CLUSTER", "false".into()));
        if self.test.nodes.accept_unenforced {
            variables.push((envtest::ACCEPT_UNENFORCED, "true".into()));
        }
        for (name, path) in envtest::prepare(&assets, self.job.plan.as_ref())? {
            variables.push((name, path.into()));
        }
        let mut run = self.run_command(variables).await?;

        // A suite that fails may leave its servers running, and each writes its record as it stops.
        process::end_strays(self.folder).await;
        if let Some(record) = envtest::collect(&assets)? {
            refuse_panic(record.panic)?;
            run.faults = record.faults;
            run.trace = record.trace;
            run.exempt_writes = record.exempt_writes;
            if record.is_incomplete && run.problem.is_none() {
                let problem = "an API server of the suite was killed or still runs, so its faults are unknown";
                run.problem = Some(problem.to_owned());
            }
        } else if run.code == 0 {
            let problem = "the suite has started no API server of Mechi; does it set its own paths to the programs?";
            run.problem = Some(problem.to_owned());
        }

        announce(&format!("exit code: {}; faults: {}", run.code, run.faults.len()));
        Ok(run)
    }

    /// Runs the set-up, and then the test beside the operator.
    async fn play(&self, bed: &Bed, tested_address: SocketAddr, observer_address: SocketAddr) -> Result<Run> {
        let tested = bed.account(TESTED_USER, tested_address);
        write_new(&self.tested_kubeconfig(), &tested.kubeconfig)?;
        write_new(&self.observer_kubeconfig(), &bed.account(OBSERVER, observer_address).kubeconfig)?;

        if let Some(script) = &self.test.setup {
            let command = self.beside_command(shell_outside_cluster(script), self.observer_kubeconfig());
            let code = self.run_to_end(command, true).await.context("run --setup")?.code;
            if code != 0 {
                return Ok(Run::with_problem(format!("--setup has exited with {code}")));
            }
        }

        let is_up = watch::Sender::new(self.test.operator.is_none());
        let mut exits = Vec::new();
        let operator = async {
            let Some(script) = &self.test.operator else { return std::future::pending().await };
            operator::supervise(bed, self.operator_command(script, bed, &tested)?, &is_up, &mut exits).await
        };
        let run = tokio::select! {
            biased;
            problem = operator => Run::with_problem(problem?),
            run = self.run_test(bed, is_up.subscribe()) => run?,
        };

        let faults = bed.faults();
        Ok(Run {
            exits,
            faults: faults.injected(),
            trace: faults.trace(),
            exempt_writes: faults.exempt_writes(),
            ..run
        })
    }

    async fn run_test(&self, bed: &Bed, mut is_operator_up: watch::Receiver<bool>) -> Result<Run> {
        tokio::select! {
            _ = is_operator_up.wait_for(|is_up| *is_up) => {}
            () = self.stopped() => return Ok(Run::with_problem("stopped during the operator's start".to_owned())),
        }

        let kubeconfig =
            if self.test.operator.is_some() { self.observer_kubeconfig() } else { self.tested_kubeconfig() };
        let mut run = self.run_command(self.variables(kubeconfig)).await?;

        tokio::select! {
            waited = self.wait_for_operator(bed, is_operator_up, &mut run) => waited?,
            () = self.stopped() => {}
        }
        Ok(run)
    }

    /// Waits until the objects are final. If the command has failed, waits instead for the operator to retry, if the
    /// job asks for that.
    async fn wait_for_operator(&self, bed: &Bed, is_up: watch::Receiver<bool>, run: &mut Run) -> Result<()> {
        let Some(comparison) = &self.job.comparison else { return Ok(()) };
        let mut settler = Settler::new(bed, comparison, is_up).await?;

        if run.code != 0 {
            if comparison.awaits_retry {
                self.begin_waiting("the command has failed")?;
                run.retry = settler.wait_for_retry().await?;
            }
            return Ok(());
        }

        settler.settle().await?;
        if let Some(difference) = settler.repairable().filter(|_| self.test.compares()) {
            self.begin_waiting(&difference.to_string())?;
            run.recovery = settler.wait_for_repair().await?;
        }
        settler.record(run);
        Ok(())
    }

    fn begin_waiting(&self, reason: &str) -> Result<()> {
        if let Mode::Worker { waiting_mark } = self.mode {
            return write_new(waiting_mark, "");
        }

        let seconds = self.test.patience().as_secs();
        announce(&format!("{reason}; waiting up to {seconds} s whether the operator recovers (--patience)"));
        Ok(())
    }

    async fn print_failing_objects(&self) {
        match Remote::of(self.observer_kubeconfig()).failing_table().await {
            Ok(table) => {
                announce("what was failing at the end of this run:");
                log::print(table.trim_end());
            }
            Err(error) => announce(&format!("list the failing objects: {error:#}")),
        }
    }

    fn faults(&self) -> Faults {
        let plan = self.job.plan.clone();
        match self.test.operator {
            // A plan makes the server count requests, which tell when the operator has started.
            Some(_) => Faults::of(Program::Operator, plan.or(Some(Plan::CLEAN))),
            None => Faults::new(plan),
        }
    }

    fn options(&self) -> Options {
        let mut options = Options::default();
        options.faults = self.faults();
        if let Some(script) = self.test.exec.clone() {
            options.exec = Some(ExecScript { script, variables: self.variables(self.observer_kubeconfig()) });
        }
        options
    }

    fn is_worker(&self) -> bool {
        matches!(self.mode, Mode::Worker { .. })
    }

    fn tested_kubeconfig(&self) -> PathBuf {
        self.folder.join("kubeconfig")
    }

    fn observer_kubeconfig(&self) -> PathBuf {
        self.folder.join("mechi_observer_kubeconfig")
    }

    fn variables(&self, kubeconfig: PathBuf) -> Variables {
        let mut variables = self.scratch_variables();
        variables.extend([
            ("KUBECONFIG", kubeconfig.into()),
            ("MECHI_OBSERVER_KUBECONFIG", self.observer_kubeconfig().into()),
            // kubectl would otherwise leave a cache for each port in the user's home.
            ("KUBECACHEDIR", self.folder.join("cache").into()),
        ]);
        variables
    }

    fn scratch_variables(&self) -> Variables {
        let mut variables = vec![(FOLDER_VARIABLE, self.folder.into())];
        // Programs that are killed hundreds of times must not leave their temporary files.
        if self.is_worker() {
            variables.push(("TMPDIR", self.folder.into()));
        }
        variables
    }

    fn operator_command(&self, script: &OsStr, bed: &Bed, account: &Account) -> Result<Command> {
        let shell = if self.test.in_cluster {
            in_cluster::shell(script, &self.folder.join("serviceaccount"), account, bed.authority())?
        } else {
            shell_outside_cluster(script)
        };
        Ok(self.beside_command(shell, self.tested_kubeconfig()))
    }

    /// Prepares the set-up or operator script. Its output goes to stderr, because stdout is reserved for the tested
    /// command.
    fn beside_command(&self, mut script: Command, kubeconfig: PathBuf) -> Command {
        script.envs(self.variables(kubeconfig)).env_remove(WORKER_VARIABLE);
        script.stdin(Stdio::null()).stdout(std::io::stderr());
        script
    }

    async fn run_command(&self, variables: Variables) -> Result<Run> {
        let (program, arguments) = self.test.command.split_first().expect("the flags require a command");
        let mut command = Command::new(program);
        command.args(arguments).envs(variables).env_remove(WORKER_VARIABLE);
        if self.is_worker() {
            command.stderr(std::io::stdout());
        }

        let has_group = !std::io::stdin().is_terminal();
        self.run_to_end(command, has_group).await.with_context(|| format!("run {program:?}"))
    }

    /// Runs a process until it exits, is overdue, or the run is stopped.
    async fn run_to_end(&self, mut command: Command, has_group: bool) -> Result<Run> {
        let timeout = self.job.timeout;
        let begun = Instant::now();
        let end = async {
            tokio::select! {
                () = self.stopped() => {}
                () = sleep(timeout.unwrap_or_default()), if timeout.is_some() => {}
            }
        };
        let code = Process::spawn(&mut command, has_group)?.wait_or_end(end, 1).await?;

        let exceeded = timeout.filter(|timeout| begun.elapsed() >= *timeout);
        let problem = exceeded.map(|timeout| format!("the command has not ended within {} s", timeout.as_secs()));
        Ok(Run { code, is_overdue: exceeded.is_some(), problem, ..Run::default() })
    }

    async fn stopped(&self) {
        let _ = self.stop.clone().wait_for(|is_stopped| *is_stopped).await;
    }
}

/// Hides the cluster that the test itself may run in, which clients would prefer to their kubeconfig.
fn shell_outside_cluster(script: &OsStr) -> Command {
    let mut command = process::shell(script);
    command.env_remove("KUBERNETES_SERVICE_HOST");
    command
}

fn refuse_panic(panic: Option<String>) -> Result<()> {
    if let Some(panic) = panic {
        bail!("the control plane has panicked, which is a bug in Mechi, so this run proves nothing: {panic}");
    }
    Ok(())
}
