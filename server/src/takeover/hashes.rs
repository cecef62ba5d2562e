//! Asks the members that still run etcd for their HashKV, on their peer URLs.
//!
//! A member that already runs Mechi may wait a long time for the others. Meanwhile they compact the history that it
//! would need to compare their keys. So, as soon as it starts, it asks for their hashes to see which of them agree.

use super::decide::Log;
use super::limits::{HASH_ATTEMPTS_MAX, HASH_TIME_MAX, POLL_INTERVAL, RETRY_PAUSE};
use super::peers::{Asker, Heard, NoAnswer};
use crate::config::urls::Url;
use crate::limits::PEER_HTTP_BODY_BYTES_MAX;
use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use mechi_net::http;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeMap;
use tokio::time::{sleep, timeout};

/// In a HashKV request, this value means the newest revision.
pub(super) const NEWEST_REVISION: i64 = 0;

/// One etcd's response to HashKV.
#[derive(Clone, Copy)]
pub(super) struct Hash {
    /// The newest revision of that etcd.
    pub(super) newest: i64,
    pub(super) value: u64,
    /// The revision of the last compaction. Hashes are comparable only if it is equal.
    pub(super) compact_revision: i64,
}

impl Hash {
    fn equals(&self, other: &Self) -> bool {
        self.value == other.value && self.compact_revision == other.compact_revision
    }
}

/// The voters that run etcd, each with a peer URL.
pub(super) fn running(log: &Log, heard: &Heard) -> BTreeMap<u64, Url> {
    let mut etcds = BTreeMap::new();
    for (peer, answer) in heard {
        if matches!(answer, Err(NoAnswer::EtcdRuns)) && log.voters().any(|voter| voter == peer.member) {
            etcds.insert(peer.member, peer.url.clone());
        }
    }
    etcds
}

/// Returns the voters with equal hashes if they are a majority, else none. Waits until a majority runs etcd.
pub(super) async fn agreeing(asker: &Asker, cluster: u64, log: &Log, heard: &Mutex<Heard>) -> Vec<u64> {
    let running_etcds = || running(log, &heard.lock());
    for _ in 0..HASH_ATTEMPTS_MAX {
        while running_etcds().len() < log.quorum() {
            sleep(POLL_INTERVAL).await;
        }
        let etcds = running_etcds();
        let mut hashes = ask_all(asker, cluster, &etcds, NEWEST_REVISION).await;

        // Compare at the highest revision. At a lower one, a member that has lost the latest writes would still match.
        let highest = hashes.values().map(|hash| hash.newest).max().unwrap_or(0);
        if hashes.values().any(|hash| hash.newest != highest) {
            hashes = ask_all(asker, cluster, &etcds, highest).await;
        }

        for candidate in hashes.values() {
            let equal: Vec<u64> = hashes.iter().filter(|(_, hash)| hash.equals(candidate)).map(|(id, _)| *id).collect();
            if equal.len() >= log.quorum() {
                return equal;
            }
        }
        sleep(RETRY_PAUSE).await;
    }

    tracing::warn!(
        "the members that run etcd have different keys, or cannot be compared: run `mechictl migrate check` before you \
         replace the next one"
    );
    Vec::new()
}

/// Asks all `etcds` at once, and returns the hashes of those that respond.
async fn ask_all(asker: &Asker, cluster: u64, etcds: &BTreeMap<u64, Url>, revision: i64) -> BTreeMap<u64, Hash> {
    let responses = join_all(etcds.values().map(|url| ask(asker, cluster, url, revision))).await;
    etcds.keys().zip(responses).filter_map(|(id, response)| Some((*id, response.ok()?))).collect()
}

/// Asks one etcd for the hash of its keys at `revision`.
pub(super) async fn ask(asker: &Asker, cluster: u64, url: &Url, revision: i64) -> Result<Hash> {
    let fields = timeout(HASH_TIME_MAX, request_hash(asker, cluster, url, revision)).await??;

    let value = fields["hash"].as_u64().context("no hash")?;
    let compact_revision = fields["compact_revision"].as_i64().unwrap_or(0);
    let newest = fields["header"]["revision"].as_i64().context("no revision")?;
    Ok(Hash { newest, value, compact_revision })
}

/// Sends the request of etcd's `etcdserver/corrupt.go`, which is a GET with a body. Returns the response's JSON.
async fn request_hash(asker: &Asker, cluster: u64, url: &Url, revision: i64) -> Result<Value> {
    let stream = asker.transport().dial(url, b"http/1.1").await?;
    let request = http::request("peer", "/members/hashkv").header("x-etcd-cluster-id", format!("{cluster:x}"));
    let response = http::send(stream, request, format!(r#"{{"revision":{revision}}}"#), PEER_HTTP_BODY_BYTES_MAX);

    let (status, body) = response.await.map_err(anyhow::Error::from_boxed)?;
    ensure!(status == 200, "status {status}");
    Ok(serde_json::from_slice(&body)?)
}
