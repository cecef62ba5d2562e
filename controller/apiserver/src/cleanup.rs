//! Empties deleted CRDs where no controllers run, as kube-apiserver does. The steps are the garbage collector's.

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

/// Runs until it is dropped. After a panic, which its hook logs, it starts again.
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

/// Reads one page into the cache. Once the cache is complete, it follows the store and empties CRDs until an error.
async fn step(kv: &dyn Backend, reflector: &mut Reflector<Cache>, cache: &mut Cache) -> Result<(), Error> {
    let from = match reflector.next_request(cache) {
        Request::List(range) => return reflector.listed(cache, kv.read(range).await).map(drop),
        Request::Watch(from) => from,
    };

    let mut changes = kv.follow(ROOT.into(), prefix_end(ROOT).into(), from).await?;
    loop {
        // A committed write causes a change, and a refused one was overtaken by one. So the wait below ends either way.
        for txn in empty_crds(cache, Clock::new().now()) {
            kv.write(&txn).await?;
        }
        reflector.watched(cache, changes.batch().await)?;
    }
}
