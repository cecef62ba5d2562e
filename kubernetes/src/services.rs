//! The commands `run` and `nodes`, which run against an existing store until they are stopped.

use crate::VERSION;
use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use mechi_plane::election::Election;
use mechi_plane::events::Events;
use mechi_plane::journal::Journal;
use mechi_plane::limits::NODES_MAX;
use mechi_plane::metrics::Metrics;
use mechi_plane::replica::{Controllers, Scheduler};
use mechi_plane::selection::{SCHEDULER, Selection};
use mechi_plane::shape::NodeShape;
use mechi_plane::store::Store;
use mechi_plane::{address, http, identity_of_process, migrate, nodes, replica};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

#[derive(clap::Args, Debug)]
pub(crate) struct RunArguments {
    #[command(flatten)]
    pub(crate) store: Store,
    /// Components to run
    #[arg(long, value_enum, value_delimiter = ',', default_value = "scheduler,controllers")]
    roles: Vec<RoleName>,
    #[command(flatten)]
    selection: Selection,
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
    pub(crate) election: Election,
    #[command(flatten)]
    pub(crate) serve: Serve,
}

#[derive(clap::Args, Debug)]
pub(crate) struct NodesArguments {
    #[command(flatten)]
    pub(crate) store: Store,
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
    pub(crate) serve: Serve,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Serve {
    /// Serves metrics at this address; loopback only
    #[arg(long, value_name = "ADDRESS", value_parser = address::parse)]
    listen_metrics: Option<SocketAddr>,
    /// Stops when its standard input ends
    #[arg(long, hide = true)]
    pub(crate) with_parent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RoleName {
    Scheduler,
    Controllers,
}

impl RunArguments {
    pub(crate) async fn run(self, mut stop: watch::Receiver<bool>) -> Result<()> {
        let Self { store, roles, selection, audit_queues, events, identity, election, serve } = self;
        let metrics = serve.start_metrics().await?;
        let may_lead = true;
        migrate::ready(&store, may_lead, &mut stop).await?;

        let identity = identity.unwrap_or_else(identity_of_process);
        let events = if events { Events::start(store.open()?, &identity) } else { Events::default() };

        let mut tasks = JoinSet::new();
        if roles.contains(&RoleName::Scheduler) && selection.has(SCHEDULER) {
            let role_metrics = metrics.clone();
            let events = events.clone();
            let role = move || Scheduler::new(events.sink(), role_metrics.clone()).auditing(audit_queues);
            tasks.spawn(replica::run(store.open()?, role, identity.clone(), election, metrics.clone(), stop.clone()));
        }
        if roles.contains(&RoleName::Controllers) {
            let role_metrics = metrics.clone();
            let role = move || Controllers::new(selection.reconcilers(), events.sink(), role_metrics.clone());
            tasks.spawn(replica::run(store.open()?, role, identity, election, metrics, stop.clone()));
        }
        ensure!(!tasks.is_empty(), "--controllers leaves out the scheduler, which is the only role");

        // When one role ends, so does the process: half a control plane would go unnoticed.
        while let Some(ended) = tasks.join_next().await {
            ended.context("a role has ended")?;
            ensure!(*stop.borrow(), "a role has ended by itself");
        }
        Ok(())
    }
}

impl NodesArguments {
    pub(crate) async fn run(self, mut stop: watch::Receiver<bool>) -> Result<()> {
        let Self { store, count, prefix, shape, journal, serve } = self;
        let journal = journal.as_deref().map(Journal::open).transpose()?;
        let metrics = serve.start_metrics().await?;
        let may_lead = false;
        migrate::ready(&store, may_lead, &mut stop).await?;

        let has_journal = journal.is_some();
        let fleet = || {
            let fleet = shape.fleet((0..count).map(|number| format!("{prefix}{number}")));
            if has_journal { fleet.with_journal() } else { fleet }
        };
        tracing::info!(count, script = %shape.script, "fake nodes");
        nodes::run(store.open()?, fleet, journal, None, metrics, stop.clone()).await;

        ensure!(*stop.borrow(), "the nodes have ended by themselves");
        Ok(())
    }
}

impl Serve {
    async fn start_metrics(&self) -> Result<Arc<Metrics>> {
        let metrics = Arc::new(Metrics::default());
        let (version, commit) = VERSION.rsplit_once('+').expect("the macro appends the commit");
        metrics.set("mechi_control_build_info", &[("version", version), ("commit", commit)], 1.0);
        tracing::info!(version = VERSION, "starting");

        if let Some(address) = self.listen_metrics {
            let served = http::serve(address, metrics.clone()).await;
            let (address, _) = served.with_context(|| format!("--listen-metrics {address}"))?;
            tracing::info!(%address, "serves metrics");
        }
        Ok(metrics)
    }
}
