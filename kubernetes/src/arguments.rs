//! The subcommands, and the checks of their flags that clap cannot express.

use crate::VERSION;
use crate::services::{NodesArguments, RunArguments};
use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser, Subcommand};
use mechi_plane::election::Election;
use mechi_plane::local::remote::{self, Output, Remote};
use mechi_plane::store::Store;
use mechi_plane::{demo, explore, local, migrate};
use std::path::PathBuf;

/// A thin, Kubernetes-like control plane on top of any etcd: pods, nodes, ReplicaSets and Deployments
#[derive(Parser, Debug)]
#[command(name = "mechi-control", version = VERSION, about)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Runs a whole control plane for kubectl, in memory or on a store, prints the path of its kubeconfig, and
    /// waits for Ctrl-C
    Up(Box<local::up::Up>),
    /// Makes this machine a node that runs real containers, until Ctrl-C; it needs root
    Node(Box<mechi_node::Command>),
    /// Runs a command against a new control plane, perhaps under faults, and removes everything afterwards
    Test(Box<explore::Test>),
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
        /// How far: 90s, 5m, 1h30m or 7d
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
    Run(Box<RunArguments>),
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
    /// Starts a store, a control plane and simulated nodes on this machine, and shows a Deployment becoming available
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
    /// Reads the command line and the store's variables. It exits if they are wrong.
    pub(crate) fn parse() -> Self {
        let mut command = mechi_text::arguments::parse::<Arguments>().command;

        if let Some(store) = command.store()
            && let Err(why) = store.complete(|name| std::env::var(name).ok())
        {
            Arguments::command().error(ErrorKind::MissingRequiredArgument, why).exit();
        }
        if let Err(why) = command.election().check() {
            Arguments::command().error(ErrorKind::ValueValidation, why).exit();
        }
        command
    }

    /// Whether the command stops when its standard input ends.
    pub(crate) fn stops_with_parent(&self) -> bool {
        match self {
            Self::Run(arguments) => arguments.serve.with_parent,
            Self::Nodes(arguments) => arguments.serve.with_parent,
            Self::Node(node) => node.has_parent(),
            _ => false,
        }
    }

    fn election(&self) -> Election {
        match self {
            Self::Run(arguments) => arguments.election,
            Self::Up(up) => up.election,
            _ => Election::default(),
        }
    }

    /// The options for the store; `None` for a command that connects to none.
    pub(crate) fn store(&mut self) -> Option<&mut Store> {
        match self {
            Self::Run(arguments) => Some(&mut arguments.store),
            Self::Audit { store, .. } => Some(store),
            Self::Nodes(arguments) => Some(&mut arguments.store),
            // `up` uses an external store only if `--endpoints` is given as a flag, not as a variable.
            Self::Up(up) if up.store.has_endpoints() => Some(&mut up.store),
            Self::Migrate(migrate) => Some(&mut migrate.store),
            _ => None,
        }
    }
}
