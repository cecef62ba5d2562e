//! Asks the members that still run etcd for their HashKV, on their peer URLs.
//!
//! A member that waits for long can no longer compare its own keys with theirs, since they compact. So it finds out at
//! its start which of them agree with each other.

use super::decide::Log;
use super::limits::{ASK_INTERVAL, HASH_ATTEMPTS_MAX, HASH_PAUSE, HASH_TIME_MAX};
use super::peers::{Asker, ETCD_RUNS, Heard};
use crate::config::urls::Url;
use crate::limits::KNOWN_ANSWER_BYTES_MAX;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeMap;
use tokio::time::{sleep, timeout};

/// What one etcd responds.
#[derive(Clone, Copy)]
pub(super) struct Hash {
    /// Its newest revision.
    pub(super) newest: i64,
    /// The hash, and the compaction from which it counts.
    pub(super) sum: (u64, i64),
}

/// The voters that run etcd, each with a peer URL.
pub(super) fn running(log: &Log, heard: &Heard) -> BTreeMap<u64, Url> {
    let running = heard.iter().filter(|(_, answer)| answer.as_ref().is_err_and(|why| why == ETCD_RUNS));
    running.map(|(place, _)| place.clone()).filter(|(id, _)| log.voters().any(|voter| voter == *id)).collect()
}

/// Returns the voters with equal hashes if they are a majority, else none. Waits until a majority runs etcd.
pub(super) async fn agreeing(asker: &Asker, cluster: u64, log: &Log, heard: &Mutex<Heard>) -> Vec<u64> {
    let etcds = || running(log, &heard.lock());
    for _ in 0..HASH_ATTEMPTS_MAX {
        while etcds().len() < log.quorum() {
            sleep(ASK_INTERVAL).await;
        }
        let etcds = etcds();
        let ask_all = async |revision| {
            let hashes = join_all(etcds.values().map(|url| ask(asker, cluster, url, revision))).await;
            etcds.keys().zip(hashes).filter_map(|(id, hash)| Some((*id, hash.ok()?))).collect::<Vec<_>>()
        };
        let mut hashes = ask_all(0).await;
        // A member that lacks the last writes for good must not pass, so all need the highest revision.
        let highest = hashes.iter().map(|(_, hash)| hash.newest).max().unwrap_or(0);
        if hashes.iter().any(|(_, hash)| hash.newest != highest) {
            hashes = ask_all(highest).await;
        }
        for (_, own) in &hashes {
            let equal: Vec<_> = hashes.iter().filter(|(_, it)| it.sum == own.sum).map(|(id, _)| *id).collect();
            if equal.len() >= log.quorum() {
                return equal;
            }
        }
        sleep(HASH_PAUSE).await;
    }
    tracing::warn!(
        "the members that run etcd have different keys, or cannot be compared: run `mechictl migrate check` before you \
         replace the next one"
    );
    Vec::new()
}

/// - Source: etcd `etcdserver/corrupt.go`. The request is a GET with a body.
pub(super) async fn ask(asker: &Asker, cluster: u64, url: &Url, revision: i64) -> Result<Hash> {
    let exchange = async {
        let stream = TokioIo::new(asker.transport().dial(url, b"http/1.1").await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        // It ends with the sender.
        tokio::spawn(connection);
        let request = mechi_net::http::request("peer", "/members/hashkv");
        let body = Full::new(Bytes::from(format!(r#"{{"revision":{revision}}}"#)));
        let response =
            sender.send_request(request.header("x-etcd-cluster-id", format!("{cluster:x}")).body(body)?).await?;
        ensure!(response.status().is_success(), "status {}", response.status());
        let body = Limited::new(response.into_body(), KNOWN_ANSWER_BYTES_MAX).collect().await;
        anyhow::Ok(serde_json::from_slice::<Value>(&body.map_err(anyhow::Error::from_boxed)?.to_bytes())?)
    };
    let fields = timeout(HASH_TIME_MAX, exchange).await??;
    let sum = (fields["hash"].as_u64().context("no hash")?, fields["compact_revision"].as_i64().unwrap_or(0));
    Ok(Hash { newest: fields["header"]["revision"].as_i64().context("no revision")?, sum })
}
