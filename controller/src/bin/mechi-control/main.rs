//! `mechi-control`: the command line of the control plane. `mechi-plane` and `mechi-node` do the work.

mod memory;

use anyhow::{Context as _, Result, bail};
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand, ValueEnum};
use mechi_plane::election::Election;
use mechi_plane::events::Events;
use mechi_plane::limits::{NODES_MAX, STACK_BYTES};
use mechi_plane::local::remote::{self, Output, Remote};
use mechi_plane::local::{self, envtest};
use mechi_plane::metrics::Metrics;
use mechi_plane::shape::NodeShape;
use mechi_plane::store::Store;
use mechi_plane::{address, audit, controllers, demo, http, identity_of_process, journal, log, migrate, nodes};
use mechi_plane::{replica, scheduler, selection};
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::Level;

/// `VERSION+COMMIT`.
const VERSION: &str = mechi_version::version!();

/// A thin, Kubernetes-like control plane on top of any etcd: pods, nodes, ReplicaSets and Deployments
#[derive(Parser, Debug)]
#[command(name = "mechi-control", version = VERSION, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Runs a whole control plane for kubectl, in memory or on a store, prints the path of its kubeconfig, and waits for Ctrl-C
    Up(Box<local::up::Up>),
    /// Makes this machine a node that runs real containers, until Ctrl-C; it needs root
    Node(Box<mechi_node::Command>),
    /// Runs a command against a new control plane, perhaps under faults, and removes everything afterwards
    Test(Box<local::test::Test>),
    /// Lists the objects that are not in their desired state, with reason, duration and next step
    Failing {
        #[command(flatten)]
        remote: Remote,
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
        /// Exits with 1 if the list is not empty
        #[arg(long)]
        exit_code: bool,
    },
    /// Moves the clock of a control plane of `up` or `test` forward, and prints its time
    Advance {
        #[command(flatten)]
        remote: Remote,
        /// How far: 90s, 5m, 2h or 7d
        #[arg(value_name = "DURATION", value_parser = remote::seconds)]
        seconds: u64,
    },
    /// Kills a simulated node of `up` or `test`: its heartbeat ends, and its pods never stop
    KillNode {
        #[command(flatten)]
        remote: Remote,
        /// The node
        name: String,
    },
    /// Fills a folder with links that replace envtest's etcd and kube-apiserver, and prints it for KUBEBUILDER_ASSETS
    Envtest {
        /// The folder; it is created if necessary
        folder: PathBuf,
    },
    /// Runs the scheduler and the controllers; of several replicas, one is the leader
    Run {
        #[command(flatten)]
        store: Store,
        /// Components to run
        #[arg(long, value_enum, value_delimiter = ',', default_value = "scheduler,controllers")]
        roles: Vec<RoleName>,
        #[command(flatten)]
        selection: selection::Selection,
        /// Checks the scheduler's queues once a second, and logs violations
        #[arg(long)]
        audit_queues: bool,
        /// Writes Kubernetes events to the store
        #[arg(long)]
        events: bool,
        /// Name of this replica [default: host name and process id]
        #[arg(long)]
        identity: Option<String>,
        #[command(flatten)]
        election: Election,
        #[command(flatten)]
        serve: Serve,
    },
    /// Runs simulated nodes, which take the pods bound to them through the stages of a script
    Nodes(Box<NodesArguments>),
    /// Checks every revision of the store's history; exits with 1 if there are violations
    Audit {
        #[command(flatten)]
        store: Store,
        /// Continues with new revisions until it is stopped
        #[arg(long)]
        follow: bool,
    },
    /// Starts a store, two replicas and simulated nodes on this machine, and shows a Deployment becoming available
    Demo(demo::Demo),
    /// Moves the objects of an older version to this version's keys; running pods are not touched
    Migrate(migrate::Migrate),
    /// Prints the completion script of a shell
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
}

impl Command {
    /// The options for the store; `None` for a command that connects to none.
    fn store(&mut self) -> Option<&mut Store> {
        match self {
            Self::Run { store, .. } | Self::Audit { store, .. } => Some(store),
            Self::Nodes(arguments) => Some(&mut arguments.store),
            // Only the flag, not a variable, takes `up` out of memory.
            Self::Up(up) if up.store.has_endpoints() => Some(&mut up.store),
            Self::Migrate(migrate) => Some(&mut migrate.store),
            _ => None,
        }
    }
}

#[derive(clap::Args, Debug)]
struct NodesArguments {
    #[command(flatten)]
    store: Store,
    /// Number of nodes
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=NODES_MAX as i64))]
    count: u32,
    /// Prefix of the nodes' names; a number follows
    #[arg(long, default_value = "node-")]
    prefix: String,
    #[command(flatten)]
    shape: NodeShape,
    /// Appends a line of JSON to this file before each start of a container and after each end
    #[arg(long, value_name = "FILE")]
    journal: Option<PathBuf>,
    #[command(flatten)]
    serve: Serve,
}

#[derive(clap::Args, Debug)]
struct Serve {
    /// Serves metrics at this address; loopback only
    #[arg(long, value_name = "ADDRESS", value_parser = address::parse)]
    listen_metrics: Option<SocketAddr>,
    /// Stops when its standard input ends
    #[arg(long, hide = true)]
    with_parent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum RoleName {
    Scheduler,
    Controllers,
}

fn main() -> ExitCode {
    memory::keep_small();
    mechi_plane::VERSION.get_or_init(|| VERSION);
    if std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with(envtest::NAME)) {
        let server = mechi_text::arguments::parse::<envtest::KubeApiserver>();
        return begin(Level::INFO, async { server.run(stop_signal(false)?).await.map(|()| ExitCode::SUCCESS) });
    }
    let mut command = mechi_text::arguments::parse::<Arguments>().command;
    if let Some(Err(why)) = command.store().map(|store| store.complete(|name| std::env::var(name).ok())) {
        Arguments::command().error(ErrorKind::MissingRequiredArgument, why).exit();
    }
    let election = match &command {
        Command::Run { election, .. } => *election,
        Command::Up(up) => up.election,
        _ => Election::default(),
    };
    if let Err(why) = election.check() {
        Arguments::command().error(ErrorKind::ValueValidation, why).exit();
    }
    match command {
        // The output belongs to the tested command.
        Command::Test(test) => begin(Level::WARN, async { test.run(stop_signal(false)?).await.map(ExitCode::from) }),
        command => {
            begin(Level::INFO, async { Ok(if run(command).await? { ExitCode::SUCCESS } else { ExitCode::FAILURE }) })
        }
    }
}

/// Does the program's work with a log of this default level.
fn begin(level: Level, work: impl Future<Output = Result<ExitCode>>) -> ExitCode {
    if let Err(error) = log::install(level) {
        eprintln!("mechi-control: open the log: {error}");
        return ExitCode::FAILURE;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build();
    let done = runtime.context("start the runtime").and_then(|runtime| {
        let done = runtime.block_on(work);
        runtime.shutdown_background();
        done
    });
    let code = done.unwrap_or_else(|error| {
        log::print(&format!("mechi-control: {error:#}"));
        ExitCode::FAILURE
    });
    log::flush();
    code
}

/// Becomes true when the program is to stop: at SIGTERM, SIGINT, SIGHUP, or with `with_parent` at the end of standard input.
fn stop_signal(with_parent: bool) -> Result<watch::Receiver<bool>> {
    let (stop, stopped) = watch::channel(false);
    let stop = Arc::new(stop);
    if with_parent {
        let stop = stop.clone();
        std::thread::spawn(move || {
            // An error counts as the end.
            let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
            stop.send_replace(true);
        });
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = (!ignores_hangup()).then(|| signal(SignalKind::hangup())).transpose()?;
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
        }
        tracing::info!("stopping");
        stop.send_replace(true);
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::warn!("second signal: exiting at once; if a real node ran, `mechi-control node undo` cleans up");
        log::flush();
        std::process::exit(1);
    });
    Ok(stopped)
}

/// Whether the program was started to outlive its terminal, as by `nohup`. SIGHUP is ignored from now on, until
/// the caller installs its handler.
#[allow(unsafe_code)]
fn ignores_hangup() -> bool {
    const SIG_IGN: usize = 1;
    unsafe extern "C" {
        fn signal(number: std::ffi::c_int, handler: usize) -> usize;
    }
    // SAFETY: `SIG_IGN` is a valid disposition, with this value on Linux and macOS.
    unsafe { signal(SignalKind::hangup().as_raw_value(), SIG_IGN) == SIG_IGN }
}

async fn run(mut command: Command) -> Result<bool> {
    if command.store().is_some_and(|store| store.skips_verification()) {
        tracing::warn!(
            "--insecure-skip-tls-verify: any machine on the way to the store can read and change all requests, and take \
             the password"
        );
    }
    let serve = match &command {
        Command::Run { serve, .. } => Some(serve),
        Command::Nodes(arguments) => Some(&arguments.serve),
        _ => None,
    };
    let has_parent = matches!(&command, Command::Node(node) if node.has_parent());
    let mut stop = stop_signal(has_parent || serve.is_some_and(|serve| serve.with_parent))?;
    let metrics = Arc::new(Metrics::default());
    match command {
        Command::Run { store, mut roles, selection, audit_queues, events, identity, election, serve } => {
            serve.begin(&metrics).await?;
            migrate::ready(&store, true, &mut stop).await?;
            let identity = identity.unwrap_or_else(identity_of_process);
            let events = if events { Events::start(store.open()?, &identity) } else { Events::default() };
            roles.sort_unstable();
            roles.dedup();
            roles.retain(|role| *role != RoleName::Scheduler || selection.has(selection::SCHEDULER));
            anyhow::ensure!(!roles.is_empty(), "--controllers leaves out the scheduler, which is the only role");
            let mut tasks = JoinSet::new();
            for role in roles {
                let (kv, identity, metrics, stop) = (store.open()?, identity.clone(), metrics.clone(), stop.clone());
                let (own, events, selection) = (metrics.clone(), events.clone(), selection.clone());
                match role {
                    RoleName::Scheduler => {
                        let role = move || {
                            scheduler::Scheduler::new(own.clone()).auditing(audit_queues).reporting(events.clone())
                        };
                        tasks.spawn(replica::run(kv, role, identity, election, metrics, stop))
                    }
                    RoleName::Controllers => {
                        let role = move || {
                            controllers::Controllers::new(own.clone()).only(&selection).reporting(events.clone())
                        };
                        tasks.spawn(replica::run(kv, role, identity, election, metrics, stop))
                    }
                };
            }
            // When one role ends, so does the process: half a control plane would go unnoticed.
            while let Some(ended) = tasks.join_next().await {
                ended.context("a role has ended")?;
                if !*stop.borrow() {
                    bail!("a role has ended by itself");
                }
            }
            Ok(true)
        }
        Command::Nodes(arguments) => {
            let NodesArguments { store, count, prefix, shape, journal, serve } = *arguments;
            let journal = journal.as_deref().map(journal::Journal::open).transpose()?;
            serve.begin(&metrics).await?;
            migrate::ready(&store, false, &mut stop).await?;
            let has_journal = journal.is_some();
            let fleet = || {
                let fleet = shape.fleet((0..count).map(|n| format!("{prefix}{n}")));
                if has_journal { fleet.with_journal() } else { fleet }
            };
            tracing::info!(count, script = %shape.script, "fake nodes");
            let stopped = stop.clone();
            nodes::run(store.open()?, fleet, journal, None, metrics, stop).await;
            if !*stopped.borrow() {
                bail!("the nodes have ended by themselves");
            }
            Ok(true)
        }
        Command::Audit { store, follow } => {
            let report = audit::run(&store.open()?, follow, &mut stop, &mut std::io::stdout()).await?;
            Ok(report.violations == 0)
        }
        Command::Demo(demo) => demo::run(&demo, stop).await,
        Command::Migrate(migrate) => migrate.run().await,
        Command::Up(up) => up.run(stop).await,
        Command::Node(node) => node.run(stop, log::print).await.map(|()| true),
        Command::Test(_) => unreachable!("it has its own exit codes, so `main` runs it"),
        Command::Failing { remote, output, exit_code } => Ok(!(remote.failing(output).await? && exit_code)),
        Command::Advance { remote, seconds } => remote.advance(seconds).await.map(|()| true),
        Command::KillNode { remote, name } => remote.kill_node(&name).await.map(|()| true),
        Command::Envtest { folder } => envtest::link(&folder).map(|()| true),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "mechi-control", &mut script);
            // The generator for bash takes the hyphen in this program's name for the start of a subcommand.
            let script = String::from_utf8(script)?.replace("mechi__subcmd__control", "mechi__control");
            Ok(std::io::stdout().write_all(script.as_bytes()).map(|()| true)?)
        }
    }
}

impl Serve {
    async fn begin(&self, metrics: &Arc<Metrics>) -> Result<()> {
        let (version, commit) = VERSION.rsplit_once('+').expect("the macro appends the commit");
        metrics.set("mechi_control_build_info", &[("version", version), ("commit", commit)], 1.0);
        tracing::info!(version = VERSION, "starting");
        if let Some(address) = self.listen_metrics {
            let (address, _) = http::serve(address, metrics.clone()).await?;
            tracing::info!(%address, "serves metrics");
        }
        Ok(())
    }
}
