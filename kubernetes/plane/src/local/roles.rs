//! Starts the scheduler and the controllers of a local control plane.

use crate::election::Election;
use crate::events::Events;
use crate::metrics::Metrics;
use crate::replica;
use crate::replica::{Controllers, Scheduler};
use crate::selection::{SCHEDULER, Selection};
use mechi_model::kv::Kv;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Starts a replica of the scheduler and one of the controllers.
pub(super) fn spawn_roles(
    tasks: &mut JoinSet<()>,
    kv: &impl Kv,
    selection: &Selection,
    election: Election,
    metrics: &Arc<Metrics>,
    stop: &watch::Receiver<bool>,
) {
    let identity = crate::identity_of_process();
    let events = Events::start(kv.clone(), &identity);

    if selection.has(SCHEDULER) {
        let role_metrics = metrics.clone();
        let events = events.clone();
        let scheduler = move || Scheduler::new(events.sink(), role_metrics.clone());
        tasks.spawn(replica::run(kv.clone(), scheduler, identity.clone(), election, metrics.clone(), stop.clone()));
    }

    let role_metrics = metrics.clone();
    let selection = selection.clone();
    let controllers = move || Controllers::new(selection.reconcilers(), events.sink(), role_metrics.clone());
    tasks.spawn(replica::run(kv.clone(), controllers, identity, election, metrics.clone(), stop.clone()));
}
