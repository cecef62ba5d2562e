//! Repairs a member whose start has failed for damage, and starts the program again.

use super::restart_program;
use super::signals::Signals;
use crate::api::current::CurrentMember;
use crate::api::http;
use crate::api::listeners::Listeners;
use crate::config::Config;
use crate::member::repair::Repair;
use crate::storage::recovery::Damaged;
use crate::telemetry::metrics::Metrics;
use crate::tls::{Sides, Tls};
use anyhow::{Error, Result, bail};
use axum::Router;
use std::sync::Arc;

/// Returns `error` unless it is damage that the other members repair. Returns `Ok` only after a signal.
///
/// - Shape: the peer and metrics URLs are served with `current`, which has no member.
pub(super) async fn or_refuse(
    error: Error,
    config: &Config,
    (tls, metrics): (Option<Arc<Tls>>, &Metrics),
    current: &CurrentMember,
    signals: &mut Signals,
) -> Result<()> {
    let Some(Damaged { what, .. }) = error.downcast_ref() else { return Err(error) };
    tracing::error!(what, "the data directory is damaged: this member asks its peers for a repair");
    let repair = Repair { config, tls, metrics, caller: || current.caller() };
    tokio::select! {
        repaired = repair.run() => match repaired {
            Ok(()) => Err(restart_program(metrics, false)),
            Err(why) => bail!("no repair from other members, since {why:#}. The start has failed: {error:#}"),
        },
        () = signals.stop() => Ok(()),
    }
}

/// The same before anything is served, for a member that cannot read its identity.
pub(super) async fn without_identity(error: Error, config: &Config, tls: &Sides, signals: &mut Signals) -> Result<()> {
    if !error.is::<Damaged>() {
        return Err(error);
    }
    let (current, metrics) = (CurrentMember::default(), Arc::new(Metrics::new(config, 0)));
    let shared = http::Shared::new(current.for_http(), metrics.clone(), config);
    let mut listeners = Listeners::bind(config, tls)?;
    listeners.serve_peers(&shared, &Router::new(), &Router::new(), current.peer_router());
    or_refuse(error, config, (tls.peers.clone(), &metrics), &current, signals).await
}
