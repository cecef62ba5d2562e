//! Clients that write and read one key through every member, and the check that their history is linearizable.
//!
//! Each response has a revision, and the cluster's history of the key says what was written at which. That is the one
//! order which can explain the responses, so there is nothing to search.

use super::site::MUST_MAX;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use mechi_harness::client::Client;
use mechi_harness::cluster::Cluster;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const KEY: &str = "register";

/// The time limit of one request.
const REQUEST_MAX: Duration = Duration::from_secs(2);

/// A client's pause after a response, and after an error.
const AGAIN: Duration = Duration::from_millis(10);
const AFTER_ERROR: Duration = Duration::from_millis(50);

/// What runs on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    Etcd,
    Mechi,
}

/// A successful request.
#[derive(Clone, Debug)]
struct Operation {
    machine: usize,
    /// The program that responded; `None` if another one was started meanwhile.
    program: Option<Program>,
    is_write: bool,
    /// The revision at which the value was written.
    revision: i64,
    value: Bytes,
    begun: Instant,
    ended: Instant,
}

#[derive(Default)]
struct Seen {
    /// For each machine, the programs that were started.
    starts: BTreeMap<usize, Vec<Program>>,
    operations: Vec<Operation>,
}

/// The clients, and what they have seen.
pub(super) struct History {
    seen: Arc<Mutex<Seen>>,
    clients: Vec<JoinHandle<()>>,
}

fn lock(seen: &Mutex<Seen>) -> MutexGuard<'_, Seen> {
    seen.lock().expect("no panic while locked")
}

impl History {
    /// Starts a client for each machine.
    pub(super) fn record(runtime: &Runtime, cluster: &Cluster, seed: u64) -> Self {
        let seen = Arc::<Mutex<Seen>>::default();
        let start = |n: usize| runtime.spawn(client(n, cluster.members[n].endpoint(), seen.clone(), seed));
        let clients = (0..cluster.len()).map(start).collect();
        Self { seen, clients }
    }

    /// Says that a stopped machine is about to start a program.
    pub(super) fn starts(&self, machine: usize, program: Program) {
        lock(&self.seen).starts.entry(machine).or_default().push(program);
    }

    /// The machine of each acknowledged write that was sent after `time`.
    pub(super) fn writers_since(&self, time: Instant) -> Vec<usize> {
        let seen = lock(&self.seen);
        seen.operations.iter().filter(|one| one.is_write && one.begun > time).map(|one| one.machine).collect()
    }

    /// Ends the clients.
    pub(super) fn stop(&mut self, runtime: &Runtime) {
        for client in self.clients.drain(..) {
            client.abort();
            drop(runtime.block_on(client));
        }
    }

    /// Compares all responses with the key's history in the cluster; returns the number of acknowledged writes.
    pub(super) async fn judge(&self, cluster: &Cluster) -> Result<u64> {
        let written = timeout(MUST_MAX, written(cluster)).await.context("a watch does not reach the last write")??;
        check(&lock(&self.seen).operations, &written)
    }
}

async fn client(machine: usize, endpoint: String, seen: Arc<Mutex<Seen>>, seed: u64) {
    let (mut rng, mut connection) = (Rng::new(seed ^ (machine as u64) << 32), None);
    let starts = || lock(&seen).starts.get(&machine).cloned().unwrap_or_default();
    for number in 0_u64.. {
        let (is_write, value) = (rng.chance(70), Bytes::from(format!("{machine}/{number}")));
        let (before, begun) = (starts(), Instant::now());
        let request = async {
            let mut client = match connection.take() {
                Some(client) => client,
                None => Client::connect(&endpoint).await.ok()?,
            };
            let found = if is_write {
                (client.put(KEY, value.clone()).await.ok()?, value)
            } else {
                client.get(KEY).await.ok()?.kvs.pop().map(|kv| (kv.mod_revision, kv.value)).unwrap_or_default()
            };
            Some((client, found))
        };
        let Ok(Some((client, (revision, value)))) = timeout(REQUEST_MAX, request).await else {
            sleep(AFTER_ERROR).await;
            continue;
        };
        connection = Some(client);
        let (program, ended) = (before.last().copied().filter(|_| before == starts()), Instant::now());
        lock(&seen).operations.push(Operation { machine, program, is_write, revision, value, begun, ended });
        sleep(AGAIN).await;
    }
}

/// All values of the key, by their revisions.
async fn written(cluster: &Cluster) -> Result<BTreeMap<i64, Bytes>> {
    let mut client = cluster.connect(0).await?;
    let last = loop {
        match client.get(KEY).await {
            Ok(mut found) => break found.kvs.pop().context("the key is lost")?.mod_revision,
            Err(_) => sleep(AFTER_ERROR).await,
        }
    };
    let create = pb::WatchCreateRequest { key: KEY.into(), start_revision: 1, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let mut responses = client.watch.watch(stream::iter([request]).chain(stream::pending())).await?.into_inner();
    let mut written = BTreeMap::new();
    while !written.contains_key(&last) {
        let response = responses.message().await?.context("the watch has ended")?;
        ensure!(!response.canceled, "the watch is cancelled: {response:?}");
        for kv in response.events.into_iter().filter_map(|event| event.kv) {
            let next = written.len() as i64 + 2;
            ensure!(kv.mod_revision == next, "the watch has revision {} instead of {next}", kv.mod_revision);
            written.insert(next, kv.value);
        }
    }
    Ok(written)
}

/// `operations` are in the order of their ends.
fn check(operations: &[Operation], written: &BTreeMap<i64, Bytes>) -> Result<u64> {
    ensure!(written.values().collect::<BTreeSet<_>>().len() == written.len(), "a write was applied twice");
    let writes = |program| operations.iter().filter(move |one| one.is_write && one.program == Some(program));
    if let Some(first) = writes(Program::Mechi).min_by_key(|one| one.revision)
        && let Some(late) = writes(Program::Etcd).find(|one| one.revision >= first.revision)
    {
        bail!("etcd and Mechi both accept writes: {late:?} and {first:?}");
    }
    // For each operation, the highest revision among it and those that ended before.
    let mut highest = vec![0];
    for one in operations {
        let found = written.get(&one.revision).cloned().unwrap_or_default();
        ensure!(found == one.value, "an acknowledged write is lost: the cluster has {found:?} instead of {one:?}");
        let known = highest[operations.partition_point(|earlier| earlier.ended < one.begun)];
        ensure!(one.revision >= known + i64::from(one.is_write), "not linearizable: {one:?} follows revision {known}");
        highest.push(one.revision.max(highest[highest.len() - 1]));
    }
    Ok(operations.iter().filter(|one| one.is_write).count() as u64)
}

#[cfg(test)]
mod tests {
    use super::Program::{Etcd, Mechi};
    use super::*;

    /// Judges requests that follow each other, against the values `a` and `b` at the revisions 2 and 3.
    fn verdict(requests: &[(Program, bool, i64, &'static str)]) -> String {
        let start = Instant::now();
        let operation = |(&(program, is_write, revision, value), n): (&(_, _, _, &'static str), u32)| {
            let (begun, ended) = (start + AGAIN * 2 * n, start + AGAIN * (2 * n + 1));
            Operation { machine: 0, program: Some(program), is_write, revision, value: value.into(), begun, ended }
        };
        let operations: Vec<_> = requests.iter().zip(0..).map(operation).collect();
        format!("{:?}", check(&operations, &[(2, "a".into()), (3, "b".into())].into()).map_err(|why| why.to_string()))
    }

    #[test]
    fn a_lost_write_a_stale_read_and_a_late_write_of_etcd_are_violations() {
        assert_eq!(verdict(&[(Etcd, false, 0, ""), (Etcd, true, 2, "a"), (Mechi, true, 3, "b")]), "Ok(2)");
        assert!(verdict(&[(Etcd, true, 3, "c")]).contains("is lost"));
        assert!(verdict(&[(Mechi, true, 3, "b"), (Etcd, false, 2, "a")]).contains("not linearizable"));
        assert!(verdict(&[(Mechi, true, 2, "a"), (Etcd, true, 3, "b")]).contains("both accept"));
    }
}
