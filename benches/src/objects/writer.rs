//! Sends the generator's writes as kube-apiserver does: guarded, with leases for events, watches and compactions.

use super::generator::{FIVE_MINUTES_TICKS, Generator, Job, TICKS, Write};
use super::inventory::{Inventory, Version};
use super::{EVENTS, PODS};
use crate::load::connection::{Connection, Method, frame};
use crate::load::pool::on_this_thread;
use crate::load::prefix_watch::PrefixWatch;
use crate::load::report::{Mark, Report, histogram};
use crate::load::wire::{number, revision};
use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use mechi_harness::client::Client;
use mechi_proto::etcdserverpb as pb;
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const CONNECTIONS: usize = 5;
const CLIENTS: usize = 50;

/// kube-apiserver keeps events for an hour, and shares a lease among a thousand of them for up to a minute.
const EVENT_TTL_SECONDS: i64 = 3_660;
const EVENTS_PER_LEASE: u64 = 1_000;

/// The resources that kube-apiserver caches: all but events.
const WATCHED: [&str; 5] = [
    PODS,
    "/registry/replicasets/",
    "/registry/deployments/",
    "/registry/minions/",
    "/registry/leases/kube-node-lease/",
];

/// The state that the clients share.
struct Progress {
    jobs: VecDeque<Job>,
    inventory: Inventory,
    leases: Vec<i64>,
    /// Events that have been given a lease.
    events: u64,
    revision: i64,
    latency: Histogram<u64>,
}

/// Writes a cluster of `pods` pods as fast as the store allows, and calls `after_tick` a hundred times on the way.
///
/// # Errors
///
/// Fails if a request or a guard fails, or if the watches miss a write.
pub fn populate(
    endpoint: &str,
    pods: u64,
    server_cpu: &dyn Fn() -> Duration,
    mut after_tick: impl FnMut() -> Result<()>,
) -> Result<(Report, Inventory)> {
    let mut generator = Generator::new(pods)?;
    let progress = Rc::new(RefCell::new(Progress {
        jobs: VecDeque::new(),
        inventory: Inventory::default(),
        leases: Vec::new(),
        events: 0,
        revision: 0,
        latency: histogram(),
    }));

    on_this_thread(async {
        let mut client = Client::connect(endpoint).await?;
        let mut watch = PrefixWatch::open(endpoint, &WATCHED).await?;
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            connections.push(Connection::open(endpoint).await?);
        }

        let begin = Mark::now(0, server_cpu);
        let mut writes = 0;
        let mut events = 0;
        let mut period_began = None;
        for tick in 1..=TICKS {
            let jobs = generator.jobs(tick);
            writes += jobs.iter().flatten().count() as u64;
            events += jobs.iter().flatten().filter(|write| is_event(write)).count() as u64;

            grant_leases(&mut client, &progress, events).await?;
            run_jobs(&connections, &progress, jobs).await?;
            watch.wait_for(writes - events).await?;
            after_tick()?;

            // A compaction keeps the history of the period that has just ended.
            let newest = progress.borrow().revision;
            if tick.is_multiple_of(FIVE_MINUTES_TICKS)
                && let Some(revision) = period_began.replace(newest)
            {
                client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
            }
        }

        let mut progress = progress.borrow_mut();
        let report = begin.report(Mark::now(writes, server_cpu), progress.latency.clone());
        Ok((report, std::mem::take(&mut progress.inventory)))
    })
}

fn is_event(write: &Write) -> bool {
    write.key.starts_with(EVENTS.as_bytes())
}

/// Grants leases until there are enough for `events` events.
async fn grant_leases(client: &mut Client, progress: &RefCell<Progress>, events: u64) -> Result<()> {
    let granted = progress.borrow().leases.len() as u64;
    for _ in granted..events.div_ceil(EVENTS_PER_LEASE) {
        let lease = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: EVENT_TTL_SECONDS, id: 0 }).await?;
        progress.borrow_mut().leases.push(lease.into_inner().id);
    }
    Ok(())
}

async fn run_jobs(connections: &[Connection], progress: &Rc<RefCell<Progress>>, jobs: Vec<Job>) -> Result<()> {
    progress.borrow_mut().jobs = jobs.into();

    let mut clients = JoinSet::new();
    for connection in connections.iter().cycle().take(CLIENTS) {
        clients.spawn_local(run_client(connection.clone(), progress.clone()));
    }
    clients.join_all().await.into_iter().collect()
}

async fn run_client(mut connection: Connection, progress: Rc<RefCell<Progress>>) -> Result<()> {
    let next_job = || progress.borrow_mut().jobs.pop_front();
    for write in std::iter::from_fn(next_job).flatten() {
        let request = frame(&progress.borrow_mut().request(&write));
        let began = Instant::now();
        let acknowledge = |response: &[u8]| progress.borrow_mut().acknowledge(write, response, began);
        connection.unary(Method::Txn, request, acknowledge).await?;
    }
    Ok(())
}

impl Progress {
    fn request(&mut self, write: &Write) -> pb::TxnRequest {
        let key = || write.key.clone();
        let mut lease = 0;
        if is_event(write) {
            lease = self.leases[(self.events / EVENTS_PER_LEASE) as usize];
            self.events += 1;
        }

        let current = self.inventory.versions.get(&write.key);
        let guard = pb::Compare {
            key: key(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(current.map_or(0, |version| version.revision))),
            ..Default::default()
        };
        let change = match write.value.clone() {
            Some(value) => Request::RequestPut(pb::PutRequest { key: key(), value, lease, ..Default::default() }),
            None => Request::RequestDeleteRange(pb::DeleteRangeRequest { key: key(), ..Default::default() }),
        };
        let get = Request::RequestRange(pb::RangeRequest { key: key(), ..Default::default() });

        // A failed create does not read the existing object.
        let only = |request| vec![pb::RequestOp { request: Some(request) }];
        let failure = if current.is_some() { only(get) } else { Vec::new() };
        pb::TxnRequest { compare: vec![guard], success: only(change), failure }
    }

    fn acknowledge(&mut self, write: Write, response: &[u8], began: Instant) -> Result<()> {
        ensure!(number(response, 2)? == 1, "the guard of {:?} has failed; was the store empty?", write.key);
        let revision = i64::try_from(revision(response)?)?;
        self.revision = self.revision.max(revision);
        self.latency.saturating_record(u64::try_from(began.elapsed().as_nanos())?);

        match write.value {
            Some(value) => self.inventory.versions.insert(write.key, Version { revision, value_bytes: value.len() }),
            None => self.inventory.versions.remove(&write.key),
        };
        Ok(())
    }
}
