//! The clients that never stop: a writer for each machine, a watcher, a holder of leases, and bursts.

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use mechi_harness::client::Client;
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

/// The keys of the writers, each of which is written once, and the end of their range.
const WRITTEN: (&str, &str) = ("/app/written/", "/app/written0");

/// The lease that is kept alive, and its TTL.
pub(super) const LEASE: (i64, i64) = (7, 60);

/// The time limit of one request.
const REQUEST_MAX: Duration = Duration::from_secs(2);

/// A writer's pause after a response, and every client's after an error.
const AGAIN: Duration = Duration::from_millis(120);
const AFTER_ERROR: Duration = Duration::from_millis(300);

/// An acknowledged write.
#[derive(Debug)]
struct Write {
    cluster: u64,
    revision: i64,
    key: String,
}

/// The events of a watch that was resumed without a gap.
#[derive(Debug)]
struct Watched {
    cluster: u64,
    /// It has reported the revisions after `after`, up to `last`.
    after: i64,
    last: i64,
    revisions: BTreeSet<i64>,
}

#[derive(Debug, Default)]
struct Seen {
    /// Counts the puts that were sent.
    sent: u64,
    /// Whether the writers do not pause.
    is_rushing: bool,
    writes: Vec<Write>,
    watches: Vec<Watched>,
    /// A revision that a watch has reported twice or out of order.
    disordered: Option<i64>,
}

/// The clients, and what they have seen. They end with their runtime.
#[derive(Clone, Debug)]
pub(super) struct Load {
    endpoints: Vec<String>,
    /// The folder with the restricted user's certificate.
    credentials: PathBuf,
    seen: Arc<Mutex<Seen>>,
}

impl Load {
    /// Starts the clients.
    pub(super) fn start(runtime: &Runtime, endpoints: Vec<String>, credentials: PathBuf, has_bursts: bool) -> Self {
        let load = Self { endpoints, credentials, seen: Arc::default() };
        for n in 0..load.endpoints.len() {
            runtime.spawn(load.clone().repeat(vec![n], async |load, client| load.write(client).await));
        }
        let all = || (0..load.endpoints.len()).collect();
        runtime.spawn(load.clone().repeat(all(), async |load, client| load.watch(client).await));
        runtime.spawn(load.clone().repeat(all(), async |_, client| hold_leases(client).await));
        has_bursts.then(|| runtime.spawn(load.clone().repeat(all(), async |_, client| burst(client).await)));
        load
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().expect("no panic while locked")
    }

    /// The keys that a cluster has acknowledged.
    pub(super) fn keys(&self, cluster: u64) -> Vec<String> {
        self.seen().writes.iter().filter(|it| it.cluster == cluster).map(|it| it.key.clone()).collect()
    }

    /// Lets the writers leave no idle moment, or pause again.
    pub(super) fn rush(&self, is_on: bool) {
        self.seen().is_rushing = is_on;
    }

    /// The number of acknowledged writes.
    pub(super) fn writes(&self) -> usize {
        self.seen().writes.len()
    }

    /// Whether the watcher has reported a write that was acknowledged after the first `writes`.
    pub(super) fn has_watched_since(&self, writes: usize) -> bool {
        let seen = self.seen();
        let Some(watch) = seen.watches.last() else { return false };
        seen.writes[writes..].iter().any(|it| it.cluster == watch.cluster && watch.revisions.contains(&it.revision))
    }

    /// Checks that the watcher has seen each acknowledged write once, and in order.
    pub(super) fn check(&self) -> Result<()> {
        let seen = self.seen();
        ensure!(seen.disordered.is_none(), "O7: a watch has repeated revision {:?}", seen.disordered);
        for watch in &seen.watches {
            let is_due =
                |it: &&Write| it.cluster == watch.cluster && (watch.after + 1..=watch.last).contains(&it.revision);
            let missed = seen.writes.iter().filter(is_due).find(|it| !watch.revisions.contains(&it.revision));
            ensure!(missed.is_none(), "O7: a watch has skipped {missed:?}");
        }
        Ok(())
    }

    /// Runs a client on one of `machines` until it fails, and then on the next.
    async fn repeat<F: Future<Output = Result<()>>>(self, machines: Vec<usize>, run: impl Fn(Self, Client) -> F) {
        for n in machines.into_iter().cycle() {
            let connected = timeout(REQUEST_MAX, Client::connect_tls(&self.endpoints[n], &self.credentials)).await;
            if let Ok(Ok(client)) = connected {
                // Members fail all the time. The judge checks what was acknowledged, and that the clients make
                // progress.
                let _ = run(self.clone(), client).await;
            }
            sleep(AFTER_ERROR).await;
        }
    }

    async fn write(&self, mut client: Client) -> Result<()> {
        loop {
            let key = {
                let sent = &mut self.seen().sent;
                *sent += 1;
                format!("{}{sent}", WRITTEN.0)
            };
            let put = pb::PutRequest { key: key.clone().into(), value: vec![b'v'; 100].into(), ..Default::default() };
            let header = timeout(REQUEST_MAX, client.kv.put(put)).await??.into_inner().header.unwrap_or_default();
            self.seen().writes.push(Write { cluster: header.cluster_id, revision: header.revision, key });
            let pause = if self.seen().is_rushing { Duration::ZERO } else { AGAIN };
            sleep(pause).await;
        }
    }

    async fn watch(&self, mut client: Client) -> Result<()> {
        let now = timeout(REQUEST_MAX, client.get(WRITTEN.0)).await??.header.unwrap_or_default();
        let begin = || {
            let (cluster, after) = (now.cluster_id, now.revision);
            self.seen().watches.push(Watched { cluster, after, last: after, revisions: BTreeSet::new() });
        };
        if self.seen().watches.last().is_none_or(|watch| watch.cluster != now.cluster_id) {
            begin();
        }
        let start_revision = self.seen().watches.last().context("a watch")?.last + 1;
        let (key, range_end) = (WRITTEN.0.into(), WRITTEN.1.into());
        let create = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        let opened = client.watch.watch(stream::iter([request]).chain(stream::pending()));
        let mut responses = timeout(REQUEST_MAX, opened).await??.into_inner();
        while let Some(response) = timeout(REQUEST_MAX, responses.message()).await?? {
            if response.canceled {
                (response.compact_revision > 0).then(begin);
                bail!("the watch is cancelled");
            }
            let seen = &mut *self.seen();
            let watch = seen.watches.last_mut().context("a watch")?;
            for revision in response.events.iter().flat_map(|event| &event.kv).map(|kv| kv.mod_revision) {
                seen.disordered = seen.disordered.or((revision <= watch.last).then_some(revision));
                watch.last = revision;
                watch.revisions.insert(revision);
            }
        }
        Ok(())
    }
}

/// Keeps [`LEASE`] alive, and lets other leases expire with their keys.
async fn hold_leases(mut client: Client) -> Result<()> {
    loop {
        let round = async {
            let renewal = stream::iter([pb::LeaseKeepAliveRequest { id: LEASE.0 }]);
            client.lease.lease_keep_alive(renewal).await?.into_inner().message().await?;
            let lease = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 2, id: 0 }).await?.into_inner().id;
            let key = format!("/app/expiring/{lease}").into();
            client.kv.put(pb::PutRequest { key, lease, ..Default::default() }).await
        };
        timeout(REQUEST_MAX, round).await??;
        sleep(Duration::from_secs(1)).await;
    }
}

async fn burst(client: Client) -> Result<()> {
    loop {
        sleep(Duration::from_secs(5)).await;
        let put = async |n: usize| client.clone().put(format!("/app/burst/{n}"), vec![b'b'; 1024]).await;
        timeout(REQUEST_MAX, join_all((0..200).map(put))).await?.into_iter().collect::<Result<Vec<_>, _>>()?;
    }
}
