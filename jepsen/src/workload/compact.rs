//! Frequent compactions, with reads and watches near the compact revision, and defragmentations.

use super::compactor::Compactor;
use super::requests::{get, get_prefix};
use super::watch::{Writers, start_watchers};
use super::{Clients, Work};
use crate::client::Client;
use anyhow::Result;
use mechi_harness::cluster::Address;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;

const PREFIX: &str = "c/";

/// etcd's robustness tests compact at the same interval.
const COMPACT_INTERVAL: Duration = Duration::from_millis(200);

const DEFRAGMENT_INTERVAL: Duration = Duration::from_secs(4);
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The defragmenter's actor number, from which its seed is derived. No client or watcher uses this number.
const DEFRAGMENTER: u64 = 2_000;

pub(super) async fn run(clients: &Clients) -> Result<()> {
    start_watchers(clients, PREFIX, 1);
    let compactor = Compactor::new(clients, COMPACT_INTERVAL, 0..120)?;
    let work = NearCompaction { writers: Writers::new(PREFIX) };

    let (result, (), ()) = tokio::join!(clients.run(work), compactor.run(), run_defragmenter(clients));
    result
}

/// Defragments random members until the load is over.
async fn run_defragmenter(clients: &Clients) {
    let mut rng = Rng::new(clients.seed(DEFRAGMENTER));
    loop {
        tokio::time::sleep(DEFRAGMENT_INTERVAL).await;
        if clients.recorder.is_load_over() {
            return;
        }

        // Ignore the result: a faulty member may fail to defragment. It must not lose data, which the checkers verify.
        let _ = tokio::time::timeout(DEFRAGMENT_TIMEOUT, defragment(rng.pick(&clients.members))).await;
    }
}

async fn defragment(member: &Address) -> Result<()> {
    let mut client = mechi_harness::client::Client::connect(&member.endpoint).await?;
    client.maintenance.defragment(pb::DefragmentRequest {}).await?;
    Ok(())
}

/// Writes, and reads old revisions on both sides of the compact revision.
struct NearCompaction {
    writers: Writers,
}

impl Work for NearCompaction {
    async fn step(&self, client: &mut Client) -> bool {
        if client.rng().chance(55) {
            return self.writers.step(client).await;
        }

        // The revision may be compacted, and is sometimes in the future.
        let newest = client.recorder().watchers.newest_revision();
        let revision = (newest + 2 - client.rng().below(150) as i64).max(1);
        let keys = if client.rng().chance(30) { get_prefix(PREFIX) } else { get(self.writers.random_key(client)) };
        let serializable = client.rng().chance(30);

        match client.range(pb::RangeRequest { revision, serializable, ..keys }).await {
            Ok(_) => true,
            // A compacted or future revision is an expected refusal, and no reason to back off.
            Err(failure) => failure.is_refusal_with("revision"),
        }
    }
}
