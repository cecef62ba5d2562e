//! Writes large values ("ballast") that make the WAL grow quickly. Members then take snapshots and trim their WALs, so
//! a member that was down needs a snapshot to catch up.

use crate::client::{Client, threads};
use crate::recorder::Recorder;
use anyhow::Result;
use mechi_harness::cluster::Address;
use mechi_proto::etcdserverpb as pb;
use pb::request_op::Request as TxnOp;
use std::sync::Arc;
use std::time::Duration;

/// The number of keys that are overwritten.
const KEYS: u64 = 8;

const VALUE_BYTES: u64 = 24 << 10;

/// The time between two steady writes. At this rate, it takes 5 s to fill a WAL of the smallest configurable size.
const PAUSE: Duration = Duration::from_millis(100);

/// A burst is several times as large as the WAL that members keep with `--snapshot-log-bytes=1MiB`.
const WRITES_PER_BURST: u64 = 200;

/// Writes at a steady rate until the future is dropped.
pub async fn write_steadily(members: Vec<Address>, recorder: Arc<Recorder>, seed: u64) -> Result<()> {
    let mut client = Client::new(threads::BALLAST_STEADY, &members, None, &recorder, seed)?;
    loop {
        write_one(&mut client).await;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Writes so much that a member which is down needs a snapshot.
pub(super) async fn write_burst(members: &[Address], recorder: &Arc<Recorder>, seed: u64) -> Result<()> {
    let mut client = Client::new(threads::BALLAST_BURST, members, None, recorder, seed)?;
    for _ in 0..WRITES_PER_BURST {
        write_one(&mut client).await;
    }
    Ok(())
}

async fn write_one(client: &mut Client) {
    let key = format!("ballast/{}", client.rng().below(KEYS));
    // Random digits compress poorly, and are still readable in a history.
    let value: String = (0..VALUE_BYTES / 16).map(|_| format!("{:016x}", client.rng().next_u64())).collect();

    // Read the key as well: its version tells the checker which earlier puts of unknown outcome took effect.
    let read = TxnOp::RequestRange(pb::RangeRequest { key: key.clone().into(), keys_only: true, ..Default::default() });
    let write = TxnOp::RequestPut(pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() });
    let steps = [read, write].map(|step| pb::RequestOp { request: Some(step) });

    // Ignore the outcome here. The client has recorded it for the checkers.
    let _ = client.txn(vec![], steps.into(), vec![]).await;
}
