//! Members for the tests of connections, and a link that can be cut.

use super::super::{LocalMember, Outgoing, Peers, PeersConfig};
use crate::api::connection::{Handlers, Limits, Listener, serve};
use crate::config::urls::Url;
use crate::config::{Keepalive, SocketOptions};
use crate::storage::disk::RealDisk;
use crate::storage::store::{Database, SledStore};
use crate::telemetry::metrics::names::Network;
use axum::Router;
use bytes::Bytes;
use mechi_core::disk::crash_images::Numbers;
use mechi_core::input::Input;
use mechi_core::lease::Remaining;
use mechi_core::outcome::Error;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::entry::Entry;
use mechi_core::store::tally::Tally;
use mechi_core::types::record::{Fields, Record};
use mechi_core::types::{Index, LeaseId, MemberId, Revision, Term};
use mechi_proto::mechipb::StateMeta;
use parking_lot::{Condvar, Mutex};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::sync::watch;

/// Much more time than any step takes.
pub(super) const DEADLINE: Duration = Duration::from_secs(30);

pub(super) const CLUSTER: u64 = 0xc1;

/// A call of a [`LocalMember`] function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Heard {
    Raft(Bytes),
    Batch(MemberId, Bytes),
    Refused(u64, u64),
    Digest(MemberId, Index, u64),
    Unreachable(MemberId),
    Reset(MemberId),
    Sent(MemberId, bool),
    Received(Index, Term),
}

impl From<Input> for Heard {
    fn from(input: Input) -> Self {
        match input {
            Input::Peer(message) => Self::Raft(message),
            Input::Forwarded { from, batch } => Self::Batch(from, batch),
            Input::BatchRefused { boot, number } => Self::Refused(boot, number),
            Input::Digest { from, index, chain } => Self::Digest(from, index, chain),
            Input::Unreachable(member) => Self::Unreachable(member),
            Input::Reset(member) => Self::Reset(member),
            Input::SnapshotSent { to, ok } => Self::Sent(to, ok),
            other => panic!("no connection makes the input {other:?}"),
        }
    }
}

#[derive(Default)]
pub(super) struct Gate {
    closed: Mutex<bool>,
    changed: Condvar,
}

impl Gate {
    pub(super) fn set(&self, closed: bool) {
        *self.closed.lock() = closed;
        self.changed.notify_all();
    }

    /// Waits while it is closed.
    fn pass(&self) {
        let mut closed = self.closed.lock();
        while *closed {
            self.changed.wait(&mut closed);
        }
    }
}

/// A member that sends its calls to `heard`, and knows lease 7. While `gate` is closed, it blocks at the next batch.
fn local(heard: Sender<Heard>, gate: Arc<Gate>) -> LocalMember {
    let received = heard.clone();
    LocalMember {
        // An error says that the test has ended.
        input: Box::new(move |input| {
            // Each new stream brings it.
            if matches!(input, Input::Supports { .. }) {
                return;
            }
            if matches!(input, Input::Forwarded { .. }) {
                tokio::task::block_in_place(|| gate.pass());
            }
            drop(heard.send(input.into()));
        }),
        snapshot_received: Box::new(move |index, term| drop(received.send(Heard::Received(index, term)))),
        removed: Box::new(|_| panic!("no member is removed")),
        fence: Box::new(|| None),
        outranked: Box::new(|_| panic!("there is one cluster")),
        history: Box::new(|_| Default::default()),
        check_history: Box::new(|_| Ok(())),
        keep_alive: Box::new(|id| {
            Box::pin(async move { if id == LeaseId(7) { Ok(60) } else { Err(Error::NotLeader) } })
        }),
        time_to_live: Box::new(|id| {
            Box::pin(async move { Ok((id == LeaseId(7)).then_some(Remaining { ttl: 0, granted_ttl: 60 })) })
        }),
    }
}

/// The port and the directory of a member that does not run yet.
pub(super) struct Place {
    pub(super) id: MemberId,
    pub(super) runtime: Runtime,
    listener: Listener,
    pub(super) dir: Arc<tempfile::TempDir>,
}

impl Place {
    pub(super) fn new(id: u64) -> Self {
        Self::at("http://127.0.0.1:0", id, Arc::new(tempfile::tempdir().unwrap()))
    }

    pub(super) fn at(url: &str, id: u64, dir: Arc<tempfile::TempDir>) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(3).enable_all().build().unwrap();
        let listener = {
            let _in = runtime.enter();
            Listener::bind(&Url::parse(url).unwrap(), SocketOptions::default()).unwrap()
        };
        Self { id: MemberId(id), runtime, listener, dir }
    }

    pub(super) fn url(&self) -> Url {
        let address = self.listener.address();
        let scheme = if address.starts_with('/') { "unix" } else { "http" };
        Url::parse(&format!("{scheme}://{address}")).unwrap()
    }

    pub(super) fn config(&self, others: &[(MemberId, Url)]) -> PeersConfig {
        PeersConfig {
            cluster_id: CLUSTER,
            own: self.id,
            own_urls: Vec::new(),
            removed: Default::default(),
            others: others.iter().map(|(id, url)| (*id, vec![url.clone()])).collect(),
            tls: None,
            source: None,
            disk: RealDisk::new(self.dir.path()),
            database: Some(Arc::new(Database {
                catalog: Catalog::new(Sizes::default()).into(),
                store: SledStore::new(RealDisk::new(self.dir.path()), "store"),
            })),
            on_read_error: Arc::new(|_| {}),
            applied: Arc::new(|| 0),
            // A busy machine may stand still for seconds.
            election_timeout: DEADLINE,
            // A test exceeds this bound without much memory.
            message_bytes_max: 8 << 20,
            snapshot_silence: DEADLINE,
            reserve_bytes: 0,
            free_spare: Arc::new(|| false),
            on_declined: Arc::new(|_| {}),
            budget: Arc::new(Default::default),
            metrics: Network::new(&prometheus::Registry::new()),
        }
    }

    /// Serves another service than a member.
    pub(super) fn serve(self, service: Router) -> (Runtime, watch::Sender<bool>) {
        let (stop, stopped) = watch::channel(false);
        let keepalive = Keepalive { interval: None, timeout: DEADLINE };
        let limits = Limits { max_concurrent_streams: 100, keepalive };
        let _in = self.runtime.enter();
        drop(serve(self.listener, Handlers { http: None, http2: Some(service) }, limits, stopped));
        drop(_in);
        (self.runtime, stop)
    }

    pub(super) fn start(self, config: PeersConfig) -> End {
        self.start_as(config, super::super::hello::PROTOCOL)
    }

    pub(super) fn start_as(self, config: PeersConfig, protocol: u64) -> End {
        let (heard, hearing) = channel();
        let gate = Arc::<Gate>::default();
        let local = local(heard, gate.clone());
        std::fs::create_dir_all(self.dir.path().join("member")).unwrap();
        let (id, url) = (self.id, self.url());
        let (stop, stopped) = watch::channel(false);
        let keepalive = Keepalive { interval: None, timeout: DEADLINE };
        let limits = Limits { max_concurrent_streams: 100, keepalive };
        let peers = {
            let _in = self.runtime.enter();
            let peers = Peers::start_as(config, local, protocol);
            drop(serve(self.listener, Handlers { http: None, http2: Some(peers.service()) }, limits, stopped));
            peers
        };
        End { id, url, peers, runtime: Some(self.runtime), hearing, gate, dir: self.dir, _stop: stop }
    }
}

/// A running member's connections.
pub(super) struct End {
    pub(super) id: MemberId,
    pub(super) url: Url,
    pub(super) peers: Peers,
    runtime: Option<Runtime>,
    hearing: Receiver<Heard>,
    pub(super) gate: Arc<Gate>,
    pub(super) dir: Arc<tempfile::TempDir>,
    _stop: watch::Sender<bool>,
}

impl End {
    /// Waits for the next call.
    pub(super) fn next(&self) -> Heard {
        self.hearing.recv_timeout(DEADLINE).expect("there is a call in time")
    }

    /// Waits for this call; returns the calls before it.
    pub(super) fn until(&self, wanted: &Heard) -> Vec<Heard> {
        let mut before = Vec::new();
        loop {
            let heard = self.next();
            if heard == *wanted {
                return before;
            }
            before.push(heard);
        }
    }

    /// Returns the remaining calls.
    pub(super) fn rest(&self) -> Vec<Heard> {
        self.hearing.try_iter().collect()
    }

    pub(super) fn raft(&self, to: &End, text: &str, urgent: bool) {
        let message = Bytes::copy_from_slice(text.as_bytes());
        self.peers.send(to.id, Outgoing::Raft { message, urgent });
    }

    pub(super) fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("it runs")
    }

    /// Whether both connections to this member stand.
    pub(super) fn is_up(&self, to: MemberId) -> bool {
        let member = self.peers.shared.member(to).expect("it knows the member");
        member.urgent.is_open() && member.bulk.is_open()
    }

    /// Ends it like a killed process.
    pub(super) fn kill(mut self) -> (Url, Arc<tempfile::TempDir>) {
        let Some(runtime) = self.runtime.take() else { unreachable!("it runs") };
        runtime.shutdown_background();
        (self.url.clone(), self.dir.clone())
    }

    /// Ends it in order.
    pub(super) fn stop(mut self) {
        let Some(runtime) = self.runtime.take() else { unreachable!("it runs") };
        runtime.block_on(self.peers.stop());
        runtime.shutdown_background();
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.gate.set(false);
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Waits until a condition holds.
pub(super) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < DEADLINE, "{what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Starts members that know each other, and waits for all connections.
pub(super) fn cluster(count: u64, change: impl Fn(&mut PeersConfig)) -> Vec<End> {
    let places: Vec<Place> = (1..=count).map(|id| Place::new(id + 9)).collect();
    let urls: Vec<(MemberId, Url)> = places.iter().map(|place| (place.id, place.url())).collect();
    let mut ends = Vec::new();
    for place in places {
        let others: Vec<_> = urls.iter().filter(|(id, _)| *id != place.id).cloned().collect();
        let mut config = place.config(&others);
        change(&mut config);
        ends.push(place.start(config));
    }
    connected(&ends);
    ends
}

pub(super) fn connected(ends: &[End]) {
    for from in ends {
        for to in ends.iter().filter(|to| to.id != from.id) {
            eventually("the members are connected", || from.is_up(to.id));
        }
    }
}

/// Gives a member a checkpoint at `index`, with `count` more records of 1.2 MB that do not compress. Returns its tally.
pub(super) fn checkpoint(end: &End, index: Index, count: u64) -> Tally {
    let Database { catalog, store } = &**end.peers.shared.config.database.as_ref().unwrap();
    let mut catalog = catalog.write();
    let mut tally = catalog.stored_checkpoint().map_or_else(Tally::default, |stored| stored.tally);

    for _ in 0..count {
        let main = tally.records as i64 + 2;
        let mut numbers = Numbers::new(tally.records);
        let value: Vec<u8> = (0..150_000).flat_map(|_| numbers.below(u64::MAX).to_le_bytes()).collect();
        let record = Record::encode(&Fields { key: b"key", value: &value, mod_revision: main, ..Fields::default() });
        let entry = Entry::new(Revision::new(main, 0), false, record);
        tally.add(entry.summary());
        catalog.append(store, &[entry]).unwrap();
    }

    let meta = StateMeta { applied_index: index, applied_term: 2, revision: i64::from(u32::MAX), ..Default::default() };
    let checkpoint = catalog.checkpoint(store, meta, tally).unwrap();
    checkpoint.commit(store).unwrap();
    catalog.set_stored_checkpoint(checkpoint);
    tally
}

/// Forwards connections to an address, and cuts the first one that returns so many bytes.
pub(super) struct Link {
    pub(super) url: Url,
    /// Bytes that all connections returned.
    pub(super) back: Arc<AtomicU64>,
    left: Arc<AtomicU64>,
    gate: Arc<Gate>,
    clients: Arc<Mutex<Vec<TcpStream>>>,
}

impl Link {
    pub(super) fn new(to: &Url, cut_after: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = Url::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let target = (to.host().to_owned(), to.port());
        let (back, left) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(cut_after)));
        let (counted, limits) = (back.clone(), left.clone());
        let gate = Arc::<Gate>::default();
        let link_gate = gate.clone();
        let clients = Arc::<Mutex<Vec<TcpStream>>>::default();
        let accepted = clients.clone();
        std::thread::spawn(move || {
            for client in listener.incoming() {
                let Ok(client) = client else { return };
                let Ok(server) = TcpStream::connect((&*target.0, target.1)) else { continue };
                accepted.lock().push(client.try_clone().unwrap());
                let (counted, left) = (counted.clone(), limits.clone());
                let gates = [link_gate.clone(), link_gate.clone()];
                let (from, to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
                let [there, back] = gates;
                std::thread::spawn(move || {
                    pass(from, to, |_| {
                        there.pass();
                        true
                    })
                });
                std::thread::spawn(move || {
                    let mut mine = 0;
                    pass(server, client, |bytes| {
                        back.pass();
                        mine += bytes;
                        counted.fetch_add(bytes, SeqCst);
                        let limit = left.load(SeqCst);
                        // Only one connection is cut.
                        !(mine > limit && left.compare_exchange(limit, u64::MAX, SeqCst, SeqCst).is_ok())
                    })
                });
            }
        });
        Self { url, back, left, gate, clients }
    }

    /// Whether a connection was cut.
    pub(super) fn was_cut(&self) -> bool {
        self.left.load(SeqCst) == u64::MAX
    }

    /// Cuts all present connections.
    pub(super) fn cut(&self) {
        for client in self.clients.lock().drain(..) {
            let _ = client.shutdown(Shutdown::Both);
        }
    }

    /// Forwards no more bytes, and keeps the connections open.
    pub(super) fn freeze(&self) {
        self.gate.set(true);
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, mut goes_on: impl FnMut(u64) -> bool) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read) = from.read(&mut buffer) {
        if read == 0 || !goes_on(read as u64) || to.write_all(&buffer[..read]).is_err() {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
