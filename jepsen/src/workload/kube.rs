//! The requests of Kubernetes' API server: guarded creates, updates and deletes, lists in pages, and informers.

use super::compactor::Compactor;
use super::requests::{delete, get, get_prefix, is_absent, modified_at, op_delete, op_get, op_put, put};
use super::{Clients, Counter, Work};
use crate::client::{Client, Outcome, threads};
use crate::watcher::{Plan, RECONNECT_PAUSE, watch};
use anyhow::Result;
use bytes::Bytes;
use mechi_checker::history::store::revision;
use mechi_checker::watch::Request as WatchRequest;
use mechi_harness::cluster::Address;
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;
use tokio::time::Instant;

const PREFIX: &str = "registry/pods/";
const NAMESPACES: u64 = 3;
const PODS_PER_NAMESPACE: u64 = 10;
const PODS_PER_PAGE: i64 = 4;

/// Kubernetes compacts every five minutes, which is longer than a run.
const COMPACT_INTERVAL: Duration = Duration::from_secs(3);

pub(super) async fn run(clients: &Clients) -> Result<()> {
    for (position, member) in clients.members.iter().enumerate() {
        let client = clients.client(threads::FIRST_INFORMER + position as u64, Some(position))?;
        clients.recorder.watchers.spawn(run_informer(client, member.clone()));
    }
    let compactor = Compactor::new(clients, COMPACT_INTERVAL, 100..400)?;

    let (result, ()) = tokio::join!(clients.run(Pods { values: Counter::starting_at(1) }), compactor.run());
    result
}

struct Pods {
    values: Counter,
}

impl Work for Pods {
    async fn step(&self, client: &mut Client) -> bool {
        let namespace = client.rng().below(NAMESPACES);
        let pod = client.rng().below(PODS_PER_NAMESPACE);
        let key = format!("{PREFIX}ns{namespace}/p{pod}");
        let value = self.values.next().to_string();

        match client.rng().below(100) {
            0..25 => create(client, key, value).await.is_ok(),
            25..70 => update_or_delete(client, key, value).await.is_ok(),
            70..85 => client.range(get(key)).await.is_ok(),
            _ => list(client).await.is_ok(),
        }
    }
}

async fn create(client: &mut Client, key: String, value: String) -> Outcome<pb::TxnResponse> {
    client.txn(vec![is_absent(key.clone())], vec![op_put(put(key, value))], vec![]).await
}

/// Reads a pod, and then updates or deletes it, unless it was modified in between.
async fn update_or_delete(client: &mut Client, key: String, value: String) -> Outcome<()> {
    let found = client.range(get(key.clone())).await?;
    let Some(pod) = found.kvs.first() else { return Ok(()) };

    let guard = modified_at(key.clone(), pod.mod_revision);
    let change = if client.rng().chance(75) { op_put(put(key.clone(), value)) } else { op_delete(delete(key.clone())) };
    client.txn(vec![guard], vec![change], vec![op_get(get(key))]).await?;
    Ok(())
}

/// Lists all pods in pages, and returns the list's revision. All pages are read at the revision of the first page.
async fn list(client: &mut Client) -> Outcome<i64> {
    let mut request = pb::RangeRequest { limit: PODS_PER_PAGE, ..get_prefix(PREFIX) };
    loop {
        let page = client.range(request.clone()).await?;
        if request.revision == 0 {
            request.revision = revision(&page.header);
        }

        match page.kvs.last() {
            Some(last) if page.more => request.key = key_after(&last.key),
            _ => return Ok(request.revision),
        }
    }
}

/// The smallest key that is greater than `key`.
fn key_after(key: &[u8]) -> Bytes {
    Bytes::from([key, &[0]].concat())
}

/// Acts like a Kubernetes informer: lists, and watches from the list's revision. When the watch ends, the informer
/// either resumes the watch or lists again.
async fn run_informer(mut client: Client, member: Address) {
    let recorder = client.recorder().clone();
    let mut resume_revision: Option<i64> = None;

    while !recorder.watchers.is_draining() {
        let start_revision = match resume_revision.take() {
            Some(revision) => revision,
            // Once the load is over, skip the list, so that no request is open at the end of the run.
            None if recorder.is_load_over() => recorder.watchers.newest_revision() + 1,
            None => {
                let Ok(list_revision) = list(&mut client).await else {
                    tokio::time::sleep(RECONNECT_PAUSE).await;
                    continue;
                };
                list_revision + 1
            }
        };

        let pb::RangeRequest { key, range_end, .. } = get_prefix(PREFIX);
        let request = WatchRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
        let plan = Plan {
            until: Instant::now() + Duration::from_millis(2_000 + client.rng().below(8_000)),
            progress_interval: Some(Duration::from_millis(250)),
            cancels: client.rng().chance(50),
        };
        let ended = watch(&recorder, &member, request, plan).await;

        // A watch that was ended by a compaction cannot be resumed, so the informer lists again.
        if ended.compact_revision.is_none() && client.rng().chance(60) {
            resume_revision = Some(ended.position + 1);
        }
        if ended.is_disconnected {
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }
}
