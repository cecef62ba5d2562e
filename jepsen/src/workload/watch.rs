//! Concurrent writers and watchers. Each watch has a random start revision, range, filter and duration.

use super::compactor::Compactor;
use super::requests::{delete, get, get_prefix, op_delete, op_get, op_put, put};
use super::{Clients, Counter, Work};
use crate::client::{Client, Outcome};
use crate::recorder::Recorder;
use crate::watcher::{Plan, RECONNECT_PAUSE, watch};
use anyhow::Result;
use bytes::Bytes;
use mechi_checker::history::store::Request;
use mechi_checker::watch::Request as WatchRequest;
use mechi_harness::cluster::Address;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const PREFIX: &str = "w/";
const KEYS: u64 = 20;
const WATCHERS_PER_MEMBER: usize = 2;
const COMPACT_INTERVAL: Duration = Duration::from_millis(700);

/// A new watch starts at most this many revisions before or after the newest one.
const START_DISTANCE: u64 = 100;

/// The first watcher's actor number, from which its seed is derived. The other watchers count up from it.
const FIRST_WATCHER: u64 = 1_000;

pub(super) async fn run(clients: &Clients) -> Result<()> {
    start_watchers(clients, PREFIX, WATCHERS_PER_MEMBER);
    let compactor = Compactor::new(clients, COMPACT_INTERVAL, 20..220)?;

    let (result, ()) = tokio::join!(clients.run(Writers::new(PREFIX)), compactor.run());
    result
}

/// Starts watchers of the keys below `prefix`, which run until the end.
pub(super) fn start_watchers(clients: &Clients, prefix: &'static str, per_member: usize) {
    for number in 0..clients.members.len() * per_member {
        let watcher = Watcher {
            recorder: clients.recorder.clone(),
            members: clients.members.clone(),
            rng: Rng::new(clients.seed(FIRST_WATCHER + number as u64)),
            prefix,
            member: number % clients.members.len(),
        };
        clients.recorder.watchers.spawn(watcher.run());
    }
}

fn numbered_key(prefix: &str, number: u64) -> String {
    format!("{prefix}{number:02}")
}

/// Puts, deletes, transactions of several keys, and a few reads.
pub(super) struct Writers {
    prefix: &'static str,
    values: Counter,
}

impl Work for Writers {
    async fn step(&self, client: &mut Client) -> bool {
        let key = self.random_key(client);
        match client.rng().below(100) {
            0..50 => client.put(self.unique_put(key)).await.is_ok(),
            50..65 => {
                let request = pb::DeleteRangeRequest { prev_kv: true, ..delete(key) };
                client.send(Request::DeleteRange(request)).await.is_ok()
            }
            65..85 => self.change_several_keys(client, key).await.is_ok(),
            85..93 => client.range(get(key)).await.is_ok(),
            _ => {
                let serializable = client.rng().chance(50);
                client.range(pb::RangeRequest { serializable, ..get_prefix(self.prefix) }).await.is_ok()
            }
        }
    }
}

impl Writers {
    pub(super) fn new(prefix: &'static str) -> Self {
        Self { prefix, values: Counter::starting_at(1) }
    }

    pub(super) fn random_key(&self, client: &mut Client) -> String {
        numbered_key(self.prefix, client.rng().below(KEYS))
    }

    fn unique_put(&self, key: String) -> pb::PutRequest {
        put(key, self.values.next().to_string())
    }

    /// Changes two to four neighbouring keys in one revision. `other_key` appears only in the branch that never runs.
    async fn change_several_keys(&self, client: &mut Client, other_key: String) -> Outcome<pb::TxnResponse> {
        let first = client.rng().below(KEYS);
        let count = 2 + client.rng().below(3);

        let mut changes = Vec::new();
        for number in first..first + count {
            let key = numbered_key(self.prefix, number % KEYS);
            changes.push(if client.rng().chance(75) { op_put(self.unique_put(key)) } else { op_delete(delete(key)) });
        }
        client.txn(vec![], changes, vec![op_get(get(other_key))]).await
    }
}

/// Runs one random watch after the other.
struct Watcher {
    recorder: Arc<Recorder>,
    members: Vec<Address>,
    rng: Rng,
    prefix: &'static str,
    /// The index in `members` of the member that the watcher currently uses.
    member: usize,
}

impl Watcher {
    /// Starts one watch after another until the run is ending. The last watch stays open, to receive all remaining
    /// events.
    async fn run(mut self) {
        let mut resume_revision = None;
        while !self.recorder.watchers.is_draining() {
            let mut request = self.random_request();
            let start_revision = self.random_start(resume_revision);
            request.start_revision = start_revision;
            let plan = self.random_plan();

            let ended = watch(&self.recorder, &self.members[self.member], request, plan).await;
            resume_revision = match ended.compact_revision {
                Some(compact_revision) => Some(compact_revision.max(start_revision)),
                None if ended.position > 0 => Some(ended.position + 1),
                None => None,
            };

            if ended.is_disconnected {
                tokio::time::sleep(RECONNECT_PAUSE).await;
            }
            if ended.is_disconnected || self.rng.chance(20) {
                self.member = (self.member + 1) % self.members.len();
            }
        }
    }

    /// A watch of one key, of some keys, or of all, without its start revision.
    fn random_request(&mut self) -> WatchRequest {
        let single_key = numbered_key(self.prefix, self.rng.below(KEYS));
        let (key, range_end) = match self.rng.below(4) {
            0 => (single_key, Bytes::new()),
            1 => {
                let end = numbered_key(self.prefix, KEYS / 2 + self.rng.below(KEYS / 2));
                let start = numbered_key(self.prefix, self.rng.below(KEYS / 2));
                (start, end.into())
            }
            _ => (self.prefix.to_owned(), get_prefix(self.prefix).range_end),
        };

        let filter = self.rng.below(10);
        WatchRequest {
            key: key.into(),
            range_end,
            no_put: filter == 0,
            no_delete: filter == 1,
            prev_kv: self.rng.chance(50),
            fragment: self.rng.chance(30),
            ..WatchRequest::default()
        }
    }

    /// Chooses a start revision. Mostly, the watch resumes where the last one ended. Otherwise it starts from now
    /// (revision 0), or from a past or future revision.
    fn random_start(&mut self, resume_revision: Option<i64>) -> i64 {
        if let Some(revision) = resume_revision
            && self.rng.chance(70)
        {
            return revision;
        }
        if self.rng.chance(25) {
            return 0;
        }

        let offset = self.rng.below(2 * START_DISTANCE) as i64 - START_DISTANCE as i64;
        (self.recorder.watchers.newest_revision() + offset).max(1)
    }

    fn random_plan(&mut self) -> Plan {
        let until = Instant::now() + Duration::from_millis(300 + self.rng.below(7_000));
        let progress_interval =
            if self.rng.chance(60) { Some(Duration::from_millis(50 + self.rng.below(500))) } else { None };
        Plan { until, progress_interval, cancels: self.rng.chance(30) }
    }
}
