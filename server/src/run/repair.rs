//! Repairs a member from its peers if damage has made its start fail, and then restarts the program.

use super::restart::restart_program;
use super::signals::Signals;
use crate::api::current_member::CurrentMember;
use crate::api::http;
use crate::api::listener::Listeners;
use crate::config::Config;
use crate::member::repair::Repair;
use crate::storage::recovery::Damaged;
use crate::telemetry::activity;
use crate::telemetry::metrics::Metrics;
use crate::tls::Sides;
use anyhow::{Error, Result, bail};
use axum::Router;
use mechi_report::State;
use std::sync::Arc;

/// Repairs the member and restarts the program, if its start has failed with an `error` that indicates damage. It
/// returns `Ok` only if a stop signal has interrupted the repair.
///
/// The caller must already be serving the peer and metrics URLs through `current`.
///
/// # Errors
///
/// Returns `error` unchanged if it was not caused by damage. Any other error means that the repair or the restart
/// failed.
pub(super) async fn if_damaged(
    error: Error,
    config: &Config,
    tls: &Sides,
    metrics: &Metrics,
    current: &CurrentMember,
    signals: &mut Signals,
) -> Result<()> {
    let Some(Damaged { what, .. }) = error.downcast_ref() else { return Err(error) };
    tracing::error!(what, "the data directory is damaged: this member asks its peers for a repair");

    activity::set(State::Starting, "its data is damaged, and it asks the other members for a copy");
    let repair = Repair { config, tls: tls.peers.clone(), metrics, incoming_peer: || current.caller() };
    let Some(repaired) = signals.unless_stopped(repair.run()).await else { return Ok(()) };
    match repaired {
        Ok(()) => Err(restart_program(metrics)),
        Err(why) => bail!("no repair from other members, since {why:#}. The start has failed: {error:#}"),
    }
}

/// Runs [`if_damaged`] for a member that cannot read its identity. No URL is served at that point, so it first serves
/// the peer and metrics URLs itself.
pub(super) async fn without_identity(error: Error, config: &Config, tls: &Sides, signals: &mut Signals) -> Result<()> {
    if !error.is::<Damaged>() {
        return Err(error);
    }

    let current = CurrentMember::default();
    let unknown_member_id = 0;
    let metrics = Arc::new(Metrics::new(config, unknown_member_id));
    let shared = http::Shared::new(current.for_http(), metrics.clone(), config);
    let mut listeners = Listeners::bind(config, tls)?;
    listeners.serve_peers(&shared, &Router::new(), &Router::new(), current.peer_router());

    if_damaged(error, config, tls, &metrics, &current, signals).await
}
