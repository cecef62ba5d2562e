//! Runs a role on the library's loop, with the clock that tests can move, and starts it again after a panic.

pub use mechi_builtin::controllers::role::Controllers;
pub use mechi_builtin::scheduler::role::Scheduler;

use crate::election::Election;
use crate::{clock, panics};
use mechi_model::kv::Kv;
use mechi_runtime::host::Machine;
use mechi_runtime::metrics::Metrics;
use mechi_runtime::role::Role;
use std::sync::Arc;
use tokio::sync::watch;

/// A role of the control plane.
pub trait Component: Role {
    /// The name of its election.
    const NAME: &'static str;
}

impl Component for Controllers {
    const NAME: &'static str = mechi_builtin::controllers::role::COMPONENT;
}

impl Component for Scheduler {
    const NAME: &'static str = mechi_builtin::scheduler::COMPONENT;
}

/// Runs a replica until `stop`. After a panic it starts again with a role from `new_role`, as after a crash.
pub async fn run<K: Kv, R: Component>(
    kv: K,
    mut new_role: impl FnMut() -> R,
    identity: String,
    election: Election,
    metrics: Arc<Metrics>,
    mut stop: watch::Receiver<bool>,
) {
    loop {
        // An error means that the sender is gone, because the program ends.
        let stopped = async { drop(stop.wait_for(|is_stopped| *is_stopped).await) };
        let host = Machine::ahead_by(clock::ahead_ms);
        let elector = election.elector(R::NAME, &identity);
        let replica = mechi_runtime::replica::run(kv.clone(), host, new_role(), elector, metrics.clone(), stopped);

        let has_panicked = panics::run_catching_panic(R::NAME, replica).await;
        if !has_panicked {
            return;
        }
    }
}
