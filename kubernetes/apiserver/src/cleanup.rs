//! Deletes the custom objects of a CRD that is being deleted.
//!
//! Normally our garbage collector does this. In Kubernetes it is kube-apiserver's job, so it must also work when no
//! controllers run. This task covers that case, and reuses the garbage collector's logic.

use super::backend::Backend;
use super::clock::Clock;
use super::limits::READ_RETRY;
use futures_util::FutureExt as _;
use mechi_model::cache::{Cache, Reflector, Request};
use mechi_model::finalize::empty_crds;
use mechi_model::keys::{ROOT, prefix_end};
use mechi_model::kv::Error;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// Runs until the future is dropped, and restarts after a panic. The panic hook logs the panic.
pub(super) async fn run(kv: Arc<dyn Backend>) {
    while AssertUnwindSafe(follow(&*kv)).catch_unwind().await.is_err() {
        tokio::time::sleep(READ_RETRY).await;
    }
}

async fn follow(kv: &dyn Backend) {
    let mut reflector = Reflector::default();
    let mut cache = Cache::default();

    loop {
        if let Err(error) = step(kv, &mut reflector, &mut cache).await {
            tracing::debug!(%error, "the cleanup of CRDs waits for the store");
            tokio::time::sleep(READ_RETRY).await;
        }
    }
}

/// Reads the next page into the cache if the cache is incomplete. Otherwise watches the store and cleans up CRDs until
/// an error occurs.
async fn step(kv: &dyn Backend, reflector: &mut Reflector<Cache>, cache: &mut Cache) -> Result<(), Error> {
    let from = match reflector.next_request(cache) {
        Request::List(range) => return reflector.listed(cache, kv.read(range).await).map(drop),
        Request::Watch(from) => from,
    };

    let mut changes = kv.follow(ROOT.into(), prefix_end(ROOT).into(), from).await?;
    loop {
        // The outcome of a write can be ignored. If it commits, the watch reports it; if its guard fails, the watch
        // reports the conflicting write. Either way the loop wakes up and plans again.
        for txn in empty_crds(cache, Clock::new().now()) {
            kv.write(&txn).await?;
        }
        reflector.watched(cache, changes.batch().await)?;
    }
}
