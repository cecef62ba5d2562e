//! Clients that write and read one key through every member. `mechi-checker` judges their history.

use super::site::MUST_MAX;
use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, stream};
use mechi_checker::history::store::{Request, Response};
use mechi_checker::history::value::Value;
use mechi_checker::history::{self, Kind, Op, Process};
use mechi_checker::revision::{self, Logged};
use mechi_checker::verdict::Verdict;
use mechi_harness::client::Client;
use mechi_harness::cluster::Cluster;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use std::collections::BTreeMap;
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

/// An acknowledged write.
struct Write {
    machine: usize,
    /// The program that responded; `None` if another one was started meanwhile.
    program: Option<Program>,
    revision: i64,
    begun: Instant,
}

#[derive(Default)]
struct Seen {
    /// The revisions of the cluster's past. They are subtracted from all others: the checker expects an empty store.
    earlier: i64,
    /// For each machine, the programs that were started.
    starts: BTreeMap<usize, Vec<Program>>,
    writes: Vec<Write>,
    /// The start and the end of each request, in the order of their times.
    ops: Vec<Op>,
}

/// The clients, and what they have seen.
#[derive(Default)]
pub(super) struct History {
    seen: Arc<Mutex<Seen>>,
    clients: Vec<JoinHandle<()>>,
}

fn lock(seen: &Mutex<Seen>) -> MutexGuard<'_, Seen> {
    seen.lock().expect("no panic while locked")
}

impl History {
    /// Starts a client for each machine of a cluster that is at `revision`.
    pub(super) fn record(&mut self, runtime: &Runtime, cluster: &Cluster, revision: i64, seed: u64) {
        let (seen, epoch) = (&self.seen, Instant::now());
        lock(seen).earlier = revision - 1;
        let start = |n: usize| runtime.spawn(client(n, cluster.members[n].endpoint(), seen.clone(), seed, epoch));
        self.clients = (0..cluster.len()).map(start).collect();
    }

    /// Says that a stopped machine is about to start a program.
    pub(super) fn starts(&self, machine: usize, program: Program) {
        lock(&self.seen).starts.entry(machine).or_default().push(program);
    }

    /// The machine of each acknowledged write that was sent after `time`.
    pub(super) fn writers_since(&self, time: Instant) -> Vec<usize> {
        let seen = lock(&self.seen);
        seen.writes.iter().filter(|one| one.begun > time).map(|one| one.machine).collect()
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
        let earlier = lock(&self.seen).earlier;
        let written = timeout(MUST_MAX, written(cluster, earlier)).await;
        let written = written.context("a watch does not reach the last write")??;
        let mut seen = lock(&self.seen);
        seen.ops.sort_by_key(|op| op.time_ns);
        let numbered = seen.ops.iter().zip(0..).map(|(op, index)| Op { index, ..op.clone() });
        match revision::check(&history::History::from_ops(numbered.collect()), Some(&written))?.verdict {
            Verdict::Valid => {}
            Verdict::Unknown(why) => bail!("no verdict: {why:?}"),
            Verdict::Invalid(findings) => bail!("{}", findings[0]),
        }
        let revisions =
            |program| seen.writes.iter().filter(move |it| it.program == Some(program)).map(|it| it.revision);
        let (last, first) = (revisions(Program::Etcd).max(), revisions(Program::Mechi).min());
        ensure!(last.is_some() && first.is_some(), "no verdict: etcd or Mechi has acknowledged no write");
        ensure!(last < first, "O5: etcd wrote revision {last:?}, and Mechi {first:?}");
        Ok(seen.writes.len() as u64)
    }
}

async fn client(machine: usize, endpoint: String, seen: Arc<Mutex<Seen>>, seed: u64, epoch: Instant) {
    let (mut rng, mut connection) = (Rng::new(seed ^ (machine as u64) << 32), None);
    let starts = || lock(&seen).starts.get(&machine).cloned().unwrap_or_default();
    let earlier = lock(&seen).earlier;
    for number in 0..u64::MAX {
        if connection.is_none() {
            connection = timeout(REQUEST_MAX, Client::connect(&endpoint)).await.ok().and_then(Result::ok);
        }
        let Some(mut client) = connection.take() else {
            sleep(AFTER_ERROR).await;
            continue;
        };
        let put = pb::PutRequest { key: KEY.into(), value: format!("{machine}/{number}").into(), ..Default::default() };
        let get = pb::RangeRequest { key: KEY.into(), ..Default::default() };
        let is_write = rng.chance(70);
        let asked = Value::Request(if is_write { Request::Put(put.clone()) } else { Request::Range(get.clone()) });
        // Each request is a process of its own, whose outcome is unknown until a response replaces it.
        let process = Process::Client(number << 8 | machine as u64);
        let op = |kind, value| Op::new(epoch.elapsed().as_nanos() as u64, kind, process, value);
        let (before, begun) = (starts(), Instant::now());
        let end = {
            let ops = &mut lock(&seen).ops;
            ops.extend([op(Kind::Invoke, asked.clone()), op(Kind::Info, asked)]);
            ops.len() - 1
        };
        let request = async {
            match is_write {
                true => client.kv.put(put).await.map(|it| Response::Put(it.into_inner())),
                false => client.kv.range(get).await.map(|it| Response::Range(it.into_inner())),
            }
        };
        let Ok(Ok(mut response)) = timeout(REQUEST_MAX, request).await else {
            sleep(AFTER_ERROR).await;
            continue;
        };
        connection = Some(client);
        if let Response::Put(pb::PutResponse { header: Some(header), .. })
        | Response::Range(pb::RangeResponse { header: Some(header), .. }) = &mut response
        {
            header.revision -= earlier;
        }
        if let Response::Range(range) = &mut response {
            range.kvs.iter_mut().for_each(|kv| subtract(kv, earlier));
        }
        let (program, revision) = (before.last().copied().filter(|_| before == starts()), response.revision());
        lock(&seen).ops[end] = op(Kind::Ok, Value::Response(response));
        lock(&seen).writes.extend(is_write.then_some(Write { machine, program, revision, begun }));
        sleep(AGAIN).await;
    }
}

fn subtract(kv: &mut KeyValue, revisions: i64) {
    kv.create_revision -= revisions;
    kv.mod_revision -= revisions;
}

/// All changes of the key, as the cluster has them.
async fn written(cluster: &Cluster, earlier: i64) -> Result<Vec<Logged>> {
    let mut client = cluster.connect(0).await?;
    let last = loop {
        match client.get(KEY).await {
            Ok(mut found) => break found.kvs.pop().context("O3: the key is lost")?.mod_revision - earlier,
            Err(_) => sleep(AFTER_ERROR).await,
        }
    };
    let create = pb::WatchCreateRequest { key: KEY.into(), start_revision: earlier + 2, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let mut responses = client.watch.watch(stream::iter([request]).chain(stream::pending())).await?.into_inner();
    let mut written = Vec::new();
    while written.len() as i64 + 1 < last {
        let response = responses.message().await?.context("the watch has ended")?;
        ensure!(!response.canceled, "the watch is cancelled: {response:?}");
        for mut kv in response.events.into_iter().filter_map(|event| event.kv) {
            subtract(&mut kv, earlier);
            let revision = written.len() as i64 + 2;
            ensure!(
                kv.mod_revision == revision,
                "W5: the watch has revision {} instead of {revision}",
                kv.mod_revision
            );
            written.push(Logged { revision, changes: vec![(kv.key.clone(), Some(kv))] });
        }
    }
    Ok(written)
}
