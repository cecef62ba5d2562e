//! The load of a soak: guarded writes spread over all keys, with gets, pages, watches and leases in the background.

use crate::load::calls::Listener;
use crate::load::connection::{Connection, Method, frame};
use crate::load::list::{PAGE_KEYS, page};
use crate::load::pool::on_this_thread;
use crate::load::wire::{Fields, Value, bytes, number};
use crate::load::work::{GuardedKeys, KEY_BYTES, PREFIX, VALUE_BYTES, Work, key, prefix_end};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Kubernetes' guarded writes. They first write each key once in order, and random keys after [`SpreadTxns::spread`].
/// Each key has one writer at a time.
pub(crate) struct SpreadTxns {
    requests: GuardedKeys,
    /// The key that each client is writing.
    now: BTreeMap<usize, u64>,
    busy: Vec<bool>,
    next: Option<u64>,
    rng: Rng,
}

impl SpreadTxns {
    /// Writes the first `keys` keys.
    pub(crate) fn new(keys: u64) -> Self {
        Self {
            requests: GuardedKeys::new(0, keys as usize, VALUE_BYTES),
            now: BTreeMap::new(),
            busy: vec![false; keys as usize],
            next: Some(0),
            rng: Rng::new(7),
        }
    }

    /// Writes random keys from now on.
    pub(crate) fn spread(&mut self) {
        self.next = None;
    }

    /// The size of `keys` keys with their values, in bytes.
    pub(crate) fn live_bytes(keys: u64) -> u64 {
        keys * (KEY_BYTES + VALUE_BYTES) as u64
    }

    fn draw(&mut self) -> u64 {
        if let Some(next) = &mut self.next {
            *next += 1;
            return *next - 1;
        }
        loop {
            let key = self.rng.below(self.busy.len() as u64);
            if !self.busy[key as usize] {
                return key;
            }
        }
    }
}

impl Work for SpreadTxns {
    fn method(&self) -> Method {
        Method::Txn
    }

    fn next(&mut self, client: usize) -> Bytes {
        let key = self.draw();
        self.busy[key as usize] = true;
        self.now.insert(client, key);
        self.requests.request(key as usize)
    }

    fn check_response(&mut self, client: usize, response: &[u8]) -> Result<()> {
        let key = self.now.remove(&client).context("the client has a request in flight")?;
        self.busy[key as usize] = false;
        self.requests.check_response(key as usize, response)
    }
}

/// A kind of background work: its name, and the function that a thread runs.
type Task = (&'static str, fn(&[String], u64, &Background) -> Result<()>);

const TASKS: [Task; 4] = [("gets", gets), ("pages", pages), ("watch events", watches), ("keep-alives", leases)];

/// Streams that watch all keys, like API servers.
const WATCHERS: usize = 5;

const LEASES: usize = 100;
const LEASE_TTL: i64 = 30;

/// Time between two renewals of a lease.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// Pages at one revision, before the next list begins.
const PAGES_OF_A_LIST: usize = 20;

const GET_PAUSE: Duration = Duration::from_millis(2);
const PAGE_PAUSE: Duration = Duration::from_millis(100);

/// Time for the watchers to receive the last events after the writes have ended.
const CATCH_UP: Duration = Duration::from_secs(30);

/// State that a background thread shares with [`BackgroundLoad`].
#[derive(Default)]
struct Background {
    stop: AtomicBool,
    done: AtomicU64,
    error: Mutex<Option<String>>,
}

impl Background {
    fn is_running(&self) -> bool {
        !self.stop.load(Relaxed)
    }

    fn count(&self, more: u64) {
        self.done.fetch_add(more, Relaxed);
    }
}

/// The threads of the background work.
pub(crate) struct BackgroundLoad(Vec<(&'static str, Arc<Background>, JoinHandle<()>)>);

impl BackgroundLoad {
    /// Starts all threads. Each uses all members in turn.
    pub(crate) fn start(endpoints: &[String], keys: u64) -> Result<Self> {
        let start = |(name, run): &Task| {
            let (background, endpoints, run) = (Arc::new(Background::default()), endpoints.to_vec(), *run);
            let shared = background.clone();
            let thread = std::thread::Builder::new().name((*name).to_owned()).spawn(move || {
                if let Err(error) = run(&endpoints, keys, &shared) {
                    *shared.error.lock().expect("no thread panics while it holds the lock") =
                        Some(format!("{error:#}"));
                }
            })?;
            Ok((*name, background, thread))
        };
        Ok(Self(TASKS.iter().map(start).collect::<Result<_>>()?))
    }

    /// Whether a thread has not finished its first operation.
    pub(crate) fn has_idle_task(&self) -> bool {
        self.0.iter().any(|(_, background, _)| background.done.load(Relaxed) == 0)
    }

    /// The first error of a thread.
    pub(crate) fn failed(&self) -> Option<String> {
        let error = |background: &Background| {
            background.error.lock().expect("no thread panics while it holds the lock").clone()
        };
        self.0.iter().find_map(|(name, background, _)| Some(format!("{name}: {}", error(background)?)))
    }

    /// Stops all threads, and returns the number of operations of each.
    pub(crate) fn stop(self, error: &mut Option<String>) -> Vec<(String, u64)> {
        self.0.iter().for_each(|(_, background, _)| background.stop.store(true, Relaxed));
        let mut done = Vec::new();
        for (name, background, thread) in self.0 {
            if thread.join().is_err() {
                error.get_or_insert_with(|| format!("{name} panicked"));
            }
            if let Some(failed) = background.error.lock().expect("no thread panics while it holds the lock").take() {
                error.get_or_insert_with(|| format!("{name}: {failed}"));
            }
            done.push((name.to_owned(), background.done.load(Relaxed)));
        }
        done
    }
}

/// Reads single keys linearizably, through each member in turn.
fn gets(endpoints: &[String], keys: u64, background: &Background) -> Result<()> {
    on_this_thread(async {
        let (mut members, mut rng) = (open_each(endpoints).await?, Rng::new(8));
        while background.is_running() {
            let request = frame(&pb::RangeRequest { key: key(rng.below(keys)).into(), ..Default::default() });
            let turn = background.done.load(Relaxed) as usize % members.len();
            let count = members[turn].unary(Method::Range, request, |response| number(response, 4)).await?;
            ensure!(count == 1, "a key does not exist");
            background.count(1);
            tokio::time::sleep(GET_PAUSE).await;
        }
        Ok(())
    })
}

/// Reads lists in pages, each list at the revision of its first page.
fn pages(endpoints: &[String], keys: u64, background: &Background) -> Result<()> {
    on_this_thread(async {
        let mut members = open_each(endpoints).await?;
        let (mut rng, mut revision, size) = (Rng::new(9), 0, PAGE_KEYS.min(keys));
        while background.is_running() {
            let done = background.done.load(Relaxed) as usize;
            if done.is_multiple_of(PAGES_OF_A_LIST) {
                revision = 0;
            }
            let turn = done / PAGES_OF_A_LIST % members.len();
            match page(&mut members[turn], rng.below(keys - size + 1), size, keys, revision).await {
                Ok(pinned) => {
                    revision = pinned;
                    background.count(1);
                }
                // Begin a new list, like every client that lists in pages.
                Err(error) if revision != 0 && format!("{error:#}").contains(COMPACTED) => revision = 0,
                Err(error) => return Err(error),
            }
            tokio::time::sleep(PAGE_PAUSE).await;
        }
        Ok(())
    })
}

/// The error for a compacted revision, as gRPC encodes it.
const COMPACTED: &str = "required%20revision%20has%20been%20compacted";

/// Checks that a watch of all keys delivers every revision. The revisions have no gap, since nothing else is written.
struct EventListener<'a> {
    last: u64,
    background: &'a Background,
}

impl Listener for EventListener<'_> {
    fn message(&mut self, _stream: usize, message: &[u8]) -> Result<Option<Bytes>> {
        ensure!(number(message, 4)? == 0, "a watch was canceled");
        for field in Fields(message) {
            if let (11, Value::Bytes(event)) = field? {
                let revision = number(bytes(event, 2)?, 3)?;
                ensure!(self.last == 0 || revision == self.last + 1, "revision {revision} after {}", self.last);
                self.last = revision;
                self.background.count(1);
            }
        }
        Ok(None)
    }

    fn done(&mut self, _client: usize, _began: Instant) -> Option<(Bytes, Instant)> {
        unreachable!("a watch stream does not end in success")
    }
}

fn watches(endpoints: &[String], _keys: u64, background: &Background) -> Result<()> {
    let stopped = || async {
        while background.is_running() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let request =
        pb::WatchCreateRequest { key: PREFIX.into(), range_end: prefix_end(), prev_kv: true, ..Default::default() };
    let create = frame(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
    on_this_thread(async {
        let mut watchers = Vec::new();
        for n in 0..WATCHERS {
            let endpoint = &endpoints[n % endpoints.len()];
            let calls = crate::load::calls::Calls::open(endpoint, Method::Watch).await?;
            calls.begin(0, create.clone(), Instant::now());
            calls.flush()?;
            watchers.push((calls, EventListener { last: 0, background }));
        }
        // One task drives all streams; the first error ends it.
        let drive = |watchers: &mut Vec<(_, EventListener<'_>)>, cx: &mut std::task::Context<'_>| {
            watchers
                .iter_mut()
                .map(|(calls, listener): &mut (crate::load::calls::Calls, _)| calls.poll(cx, listener))
                .fold(std::task::Poll::Pending, |first, next| if first.is_ready() { first } else { next })
        };
        tokio::select! {
            failed = std::future::poll_fn(|cx| drive(&mut watchers, cx)) => failed?,
            () = stopped() => {}
        }
        let mut connection = Connection::open(&endpoints[0]).await?;
        let request = frame(&pb::RangeRequest { key: key(0).into(), ..Default::default() });
        let revision = connection.unary(Method::Range, request, crate::load::wire::revision).await?;
        let deadline = Instant::now() + CATCH_UP;
        while watchers.iter().any(|(_, listener)| listener.last < revision) {
            let seen: Vec<u64> = watchers.iter().map(|(_, listener)| listener.last).collect();
            ensure!(Instant::now() < deadline, "watchers are at revisions {seen:?}, the store is at {revision}");
            tokio::select! {
                failed = std::future::poll_fn(|cx| drive(&mut watchers, cx)) => failed?,
                () = tokio::time::sleep(Duration::from_millis(100)) => {}
            }
        }
        Ok(())
    })
}

/// Counts keep-alive responses.
struct KeepAliveListener<'a>(&'a Background);

impl Listener for KeepAliveListener<'_> {
    fn message(&mut self, _stream: usize, message: &[u8]) -> Result<Option<Bytes>> {
        ensure!(number(message, 3)? > 0, "a lease was lost");
        self.0.count(1);
        Ok(None)
    }

    fn done(&mut self, _client: usize, _began: Instant) -> Option<(Bytes, Instant)> {
        unreachable!("a keep-alive stream does not end in success")
    }
}

fn leases(endpoints: &[String], _keys: u64, background: &Background) -> Result<()> {
    on_this_thread(async {
        // Concurrent grants: on a loaded cluster, sequential ones could outlast the first lease.
        let mut grants = tokio::task::JoinSet::new();
        for mut granter in std::iter::repeat_n(Connection::open(&endpoints[0]).await?, LEASES) {
            let grant = frame(&pb::LeaseGrantRequest { ttl: LEASE_TTL, id: 0 });
            grants.spawn_local(async move { granter.unary(Method::LeaseGrant, grant, |it| number(it, 2)).await });
        }
        let renewal = |id: Result<u64>| Ok(frame(&pb::LeaseKeepAliveRequest { id: id? as i64 }));
        let renewals = grants.join_all().await.into_iter().map(renewal).collect::<Result<Vec<_>>>()?;
        // Connect after the grants, since a member closes a connection that stays silent.
        let calls = crate::load::calls::Calls::open(&endpoints[endpoints.len() - 1], Method::LeaseKeepAlive).await?;
        for (n, renewal) in renewals.iter().enumerate() {
            calls.begin(n, renewal.clone(), Instant::now());
        }
        let (mut listener, mut sent) = (KeepAliveListener(background), 0);
        while background.is_running() {
            calls.flush()?;
            tokio::select! {
                failed = std::future::poll_fn(|cx| calls.poll(cx, &mut listener)) => failed?,
                () = tokio::time::sleep(RENEWAL_INTERVAL / LEASES as u32) => {}
            }
            calls.send(sent % LEASES, renewals[sent % LEASES].clone())?;
            sent += 1;
            let unanswered = (sent as u64).saturating_sub(background.done.load(Relaxed));
            ensure!(unanswered <= 5 * LEASES as u64, "{unanswered} keep-alives have no response");
        }
        Ok(())
    })
}

async fn open_each(endpoints: &[String]) -> Result<Vec<Connection>> {
    let mut members = Vec::new();
    for endpoint in endpoints {
        members.push(Connection::open(endpoint).await?);
    }
    Ok(members)
}
