//! Compactions at random revisions, with reads and watches near the compacted revision, and defragmentations.

use super::requests::{get, get_prefix, range};
use super::watch::{Writers, compact, watchers};
use super::{COMPACTOR, Crew, Work};
use crate::client::{Client, Outcome};
use anyhow::Result;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;

const PREFIX: &str = "c/";

/// Between two compactions; the same as in etcd's robustness tests.
const COMPACT_EVERY: Duration = Duration::from_millis(200);

/// Between two defragmentations.
const DEFRAGMENT_EVERY: Duration = Duration::from_secs(4);

/// How long one of them may take.
const DEFRAGMENT_MAX: Duration = Duration::from_secs(2);

pub(super) async fn run(crew: &Crew) -> Result<()> {
    watchers(crew, PREFIX, 1);
    let mut compactor = crew.client(COMPACTOR, None)?;
    let compacting = async {
        while crew.wait(COMPACT_EVERY).await {
            compact(&mut compactor, 0, 120).await;
        }
    };
    let mut rng = crew.rng(2_000);
    let defragmenting = async {
        while crew.wait(DEFRAGMENT_EVERY).await {
            defragment(crew, &mut rng).await;
        }
    };
    let work = NearCompaction { writers: Writers::new(PREFIX) };
    let (worked, (), ()) = tokio::join!(crew.work(work), compacting, defragmenting);
    worked
}

/// Defragments a random member. A failure has no consequence.
async fn defragment(crew: &Crew, rng: &mut Rng) {
    let endpoint = rng.pick(&crew.members).endpoint.clone();
    let asked = async {
        let mut client = mechi_harness::client::Client::connect(&endpoint).await?;
        client.maintenance.defragment(pb::DefragmentRequest {}).await?;
        anyhow::Ok(())
    };
    let _ = tokio::time::timeout(DEFRAGMENT_MAX, asked).await;
}

/// Writes, and reads near the compacted revision.
struct NearCompaction {
    writers: Writers,
}

impl Work for NearCompaction {
    async fn step(&self, client: &mut Client) -> bool {
        if client.rng().chance(55) {
            return self.writers.step(client).await;
        }
        let newest = client.recorder().watchers.newest();
        let revision = (newest + 2 - client.rng().below(150) as i64).max(1);
        let all = client.rng().chance(30);
        let what = if all { get_prefix(PREFIX) } else { get(format!("{PREFIX}{:02}", client.rng().below(20))) };
        let ask = pb::RangeRequest { revision, serializable: client.rng().chance(30), ..what };
        match range(client, ask).await {
            Outcome::Ok(_) => true,
            // The revision is compacted or in the future.
            Outcome::Fail(why) => why.contains("revision"),
            Outcome::Info(_) => false,
        }
    }
}
