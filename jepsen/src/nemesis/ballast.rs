//! Large values: they make the log grow, so that members take snapshots and a member that was down needs one.

use crate::client::Client;
use crate::recorder::Recorder;
use anyhow::Result;
use mechi_checker::history::store::Request;
use mechi_harness::cluster::Address;
use mechi_proto::etcdserverpb as pb;
use pb::request_op::Request as Step;
use std::sync::Arc;
use std::time::Duration;

/// The threads in the histories that write these values; no workload has them.
const STEADY_THREAD: u64 = 29;
const BURST_THREAD: u64 = 28;

/// Keys that are overwritten.
const KEYS: u64 = 8;

/// Bytes of a value.
const VALUE_BYTES: u64 = 24 << 10;

/// Time between two writes: the shortest log that a member can be configured to keep is full after five seconds.
const PAUSE: Duration = Duration::from_millis(100);

/// Writes of a burst: several times the log that members keep with `--snapshot-log-bytes=1MiB`.
const BURST: u64 = 200;

/// Writes steadily until it is dropped.
pub async fn write(members: &[Address], recorder: &Arc<Recorder>, seed: u64) -> Result<()> {
    let mut client = Client::new(STEADY_THREAD, members, None, recorder, seed)?;
    loop {
        put(&mut client).await;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Writes as much as makes a member that is down need a snapshot.
pub(super) async fn burst(members: &[Address], recorder: &Arc<Recorder>, seed: u64) -> Result<()> {
    let mut client = Client::new(BURST_THREAD, members, None, recorder, seed)?;
    for _ in 0..BURST {
        put(&mut client).await;
    }
    Ok(())
}

async fn put(client: &mut Client) {
    let key = format!("ballast/{}", client.rng().below(KEYS));
    // Incompressible, and still readable in a history.
    let value: String = (0..VALUE_BYTES / 16).map(|_| format!("{:016x}", client.rng().next_u64())).collect();
    // The key's version shows the oracle which earlier puts of unknown outcome took effect.
    let range = pb::RangeRequest { key: key.clone().into(), keys_only: true, ..Default::default() };
    let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    let success = [Step::RequestRange(range), Step::RequestPut(put)].map(|step| pb::RequestOp { request: Some(step) });
    // The recorder notes the outcome.
    let _ = client.ask(Request::Txn(pb::TxnRequest { success: success.into(), ..Default::default() })).await;
}
