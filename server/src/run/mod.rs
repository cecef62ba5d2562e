//! The process of a member, from its configuration to its exit code.
//!
//! This file does what comes before the member is opened: it loads keys, finishes a takeover from etcd, and finds out
//! who the member is. `supervisor` then opens the member, serves and stops it, and opens it again if needed.
//!
//! Several steps wait for other members, perhaps for ever. A stop signal ends each of those waits.

pub mod notify;
mod signals;
mod restart;
mod runs;
mod gauges;
mod background;
mod repair;
mod auto_join;
mod frontend;
mod supervisor;

use crate::allocator;
use crate::auth::jwt::Jwt;
use crate::backup;
use crate::config::{AuthToken, Config};
use crate::member::bootstrap::{self, Bootstrap};
use crate::member::recover;
use crate::takeover::Takeover;
use crate::telemetry::logs;
use crate::tls::Sides;
use anyhow::{Context, Result};
use signals::Signals;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use supervisor::Supervisor;

/// How long open calls and connections get to end when their listeners close for good. It is short, because the rest of
/// the stop takes time too.
const STOP_DRAIN_MAX: Duration = Duration::from_secs(3);

/// Runs a member until a signal stops it or it fails. Returns the process's exit code.
pub fn run(config: &Config) -> ExitCode {
    let result = run_on_new_runtime(config);
    if let Err(error) = &result {
        let error = format!("{error:#}");
        let advice = bootstrap::advice::for_joined(config, &error);
        tracing::error!(error = format!("{error}{advice}"), "the member stops");
    }

    logs::flush();
    if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_on_new_runtime(config: &Config) -> Result<()> {
    let signals = Signals::listen()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .on_thread_park(allocator::tidy_if_asked)
        .build()
        .context("start the runtime")?;

    let result = runtime.block_on(run_member(config, signals));

    // A task that is still blocked must not keep the process from ending.
    runtime.shutdown_background();
    result
}

async fn run_member(config: &Config, mut signals: Signals) -> Result<()> {
    let jwt = match &config.auth_token {
        AuthToken::Jwt(options) => Some(Arc::new(Jwt::load(options).context("--auth-token")?)),
        AuthToken::Simple | AuthToken::None => None,
    };
    let backups = backup::Setup::load(config)?;

    // Inspect the data directory first: before the peers are contacted, and before `--auto-tls` writes into it.
    let takeover = Takeover::find(config)?;
    let tls = Sides::load(config)?;
    recover::check_flags(config)?;

    if let Some(takeover) = takeover {
        // Report readiness as soon as the takeover waits for the other members. Otherwise the service manager would
        // time out and restart this process.
        let report_ready = notify::tell(notify::READY);
        let Some(taken_over) = signals.unless_stopped(takeover.run(&tls, report_ready)).await else { return Ok(()) };
        taken_over?;
    }

    let Some(decided) = signals.unless_stopped(auto_join::decide(config, &tls)).await else { return Ok(()) };
    let config = decided?;

    let Some(found) = signals.unless_stopped(Bootstrap::find(&config, tls.peers.as_deref())).await else {
        return Ok(());
    };
    let bootstrap = match found {
        Ok(bootstrap) => bootstrap,
        Err(error) => return repair::without_identity(error, &config, &tls, &mut signals).await,
    };

    Supervisor::new(&config, bootstrap, tls, jwt, backups, signals)?.run().await
}
