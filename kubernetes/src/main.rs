//! `mechi-control`: the command line of the control plane. `mechi-plane` and `mechi-node` do the work.
#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

mod memory;
mod signals;
mod services;
mod arguments;

use anyhow::{Context as _, Result};
use arguments::{Arguments, Command};
use clap::CommandFactory as _;
use mechi_plane::limits::STACK_BYTES;
use mechi_plane::local::envtest;
use mechi_plane::{audit, demo, log};
use signals::stop_signal;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use tracing::Level;

/// `VERSION+COMMIT`.
const VERSION: &str = mechi_version::version!();

fn main() -> ExitCode {
    memory::keep_small();
    mechi_plane::VERSION.get_or_init(|| VERSION);

    let is_kube_apiserver = std::env::args_os().next().is_some_and(|name| Path::new(&name).ends_with(envtest::NAME));
    if is_kube_apiserver {
        let server = mechi_text::arguments::parse::<envtest::KubeApiserver>();
        let with_parent = false;
        return run_logged(Level::INFO, async { server.run(stop_signal(with_parent)?).await.map(success) });
    }

    let command = Command::parse();
    // `test` logs only warnings and errors, so that the tested command's output stands out.
    let level = if matches!(command, Command::Test(_)) { Level::WARN } else { Level::INFO };
    run_logged(level, dispatch(command))
}

async fn dispatch(mut command: Command) -> Result<ExitCode> {
    if command.store().is_some_and(|store| store.skips_verification()) {
        tracing::warn!(
            "--insecure-skip-tls-verify: any machine on the way to the store can read and change all requests, and \
             take the password"
        );
    }

    let mut stop = stop_signal(command.stops_with_parent())?;
    match command {
        Command::Up(up) => up.run(stop).await.map(success_if),
        Command::Node(node) => node.run(stop, log::print).await.map(success),
        Command::Test(test) => test.run(stop).await.map(ExitCode::from),
        Command::Failing { remote, output, exit_code } => {
            let has_failing = remote.failing(output).await?;
            Ok(success_if(!(has_failing && exit_code)))
        }
        Command::Advance { remote, seconds } => remote.advance(seconds).await.map(success),
        Command::KillNode { remote, name } => remote.kill_node(&name).await.map(success),
        Command::Envtest { folder } => envtest::link(&folder).map(success),
        Command::Run(arguments) => arguments.run(stop).await.map(success),
        Command::Nodes(arguments) => arguments.run(stop).await.map(success),
        Command::Audit { store, follow } => {
            let report = audit::run(&store.open()?, follow, &mut stop, &mut std::io::stdout()).await?;
            Ok(success_if(report.violations == 0))
        }
        Command::Demo(demo) => demo::run(&demo, stop).await.map(success_if),
        Command::Migrate(migrate) => migrate.run().await.map(success_if),
        Command::Completion { shell } => print_completion(shell).map(success),
    }
}

/// Installs the log with `level` as its default, runs `work`, and prints any error.
fn run_logged(level: Level, work: impl Future<Output = Result<ExitCode>>) -> ExitCode {
    if let Err(error) = log::install(level) {
        eprintln!("mechi-control: open the log: {error}");
        return ExitCode::FAILURE;
    }

    let result = block_on(work);
    if let Err(error) = &result {
        log::print(&format!("mechi-control: {error:#}"));
    }
    log::flush();
    result.unwrap_or(ExitCode::FAILURE)
}

fn block_on(work: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()
        .context("start the runtime")?;

    let result = runtime.block_on(work);
    // A blocked read or lookup must not delay the exit.
    runtime.shutdown_background();
    result
}

fn print_completion(shell: clap_complete::Shell) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "mechi-control", &mut script);

    // The generator for bash takes the hyphen in this program's name for the start of a subcommand.
    let script = String::from_utf8(script)?.replace("mechi__subcmd__control", "mechi__control");
    Ok(std::io::stdout().write_all(script.as_bytes())?)
}

fn success((): ()) -> ExitCode {
    ExitCode::SUCCESS
}

fn success_if(has_succeeded: bool) -> ExitCode {
    if has_succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
