//! Measures the load by client, connection and key prefix, in consecutive time windows and with a fixed amount of
//! memory.
//!
//! Operators need to know where a member's load comes from, but there may be any number of clients and prefixes. So
//! each request is added to three [`Sketch`]es, which keep only the clients, connections and prefixes with the most
//! load. Requests go into the open window. Reports come from the last complete window, so that their figures cover a
//! known time.
//!
//! The two functions that each request calls are never inlined, so that `benches/usage.py` finds them in a profile.

mod sketch;

pub use sketch::{Cost, Sketch};

use crate::limits::{LOAD_NAME_BYTES_MAX, LOAD_WINDOW};
use mechi_core::auth::Caller;
use mechi_core::auth::access::{Access, Accesses};
use mechi_core::outcome::Error;
use mechi_core::types::folder_end;
use mechi_proto::mechi::v1::LoadResponse;
use parking_lot::Mutex;
use sketch::hash;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The remote end of a connection, in the form in which load reports name it.
#[derive(Debug, Default)]
pub struct Address {
    /// The name in the client's certificate, or an empty string. Reports show it in place of the user name for
    /// anonymous calls.
    certificate_name: Arc<str>,
    host: String,
    /// The port with its colon; empty for a unix socket.
    port: String,
    host_hash: u64,
    port_hash: u64,
}

impl Address {
    /// Names a connection; one without an address came over a unix socket.
    pub fn new(address: Option<SocketAddr>, certificate_name: Option<Arc<str>>) -> Self {
        let mut host = match address {
            Some(address) => SocketAddr::new(address.ip().to_canonical(), address.port()).to_string(),
            None => "unix".to_owned(),
        };
        let port = host.split_off(host.rfind(':').unwrap_or(host.len()));

        Self {
            certificate_name: certificate_name.unwrap_or_default(),
            host_hash: hash(0, host.as_bytes()),
            port_hash: hash(0, port.as_bytes()),
            host,
            port,
        }
    }

    /// The name of this connection when `caller` uses it.
    pub fn name(&self, caller: &Caller) -> String {
        String::from_utf8_lossy(&self.parts(caller).concat()).into_owned()
    }

    /// The name of its client, which lacks the port.
    pub fn client_name(&self, caller: &Caller) -> String {
        String::from_utf8_lossy(&self.parts(caller)[..3].concat()).into_owned()
    }

    /// The address without the port.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The pieces of `user@host:port`: the user, the `@`, the host and the port. The first two may be empty.
    fn parts<'a>(&'a self, caller: &'a Caller) -> [&'a [u8]; 4] {
        let user: &str = match caller {
            Caller::User { name, .. } | Caller::Remote { name, .. } => name,
            Caller::Anonymous | Caller::Certified { .. } | Caller::Member => &self.certificate_name,
        };
        [user, if user.is_empty() { "" } else { "@" }, &self.host, &self.port].map(str::as_bytes)
    }
}

/// The first two folders of a request's first key: `/a/` and `/a/b/` for the key `/a/b/c`. The bytes are copied, so
/// that they do not keep the request in memory.
#[derive(Debug, Default)]
pub struct Folders {
    /// The key up to the end of its second folder, or of its first if it has only one.
    path: Box<[u8]>,
    /// The end of the first folder in `path`.
    first_end: usize,
}

impl Folders {
    /// The deeper of the folders; empty if there is none.
    pub fn path(&self) -> &[u8] {
        &self.path
    }

    /// Finds the folders; a request without a key, or whose key has no slash, has none.
    #[inline(never)]
    pub fn of(request: &impl Accesses) -> Self {
        let mut folders = Self::default();
        // The closure returns an error merely to stop after the first key, so the result is ignored.
        let _ = request.accesses(&mut |access| {
            let (Access::Read(keys) | Access::Write(keys)) = access else { return Ok(()) };
            let key = &keys.from[..keys.from.len().min(LOAD_NAME_BYTES_MAX)];
            if let Some(first_end) = folder_end(key, 0) {
                let second_end = folder_end(key, first_end).unwrap_or(first_end);
                folders = Self { path: key[..second_end].into(), first_end };
            }
            Err(Error::Stopped)
        });
        folders
    }
}

/// The load statistics of one member: the open window, and the last complete one.
#[derive(Default)]
pub struct Traffic {
    open: Mutex<Window>,
    last: Mutex<Window>,
}

#[derive(Default)]
struct Window {
    /// The duration, and the revisions that were made in it. Both are set when the window ends.
    length: Duration,
    revisions: Range<i64>,

    total: Cost,
    /// As in [`LoadResponse::latencies`].
    latencies: Vec<u64>,
    clients: Sketch,
    connections: Sketch,
    prefixes: Sketch,
}

impl Window {
    /// Counts a duration in its bucket. The buckets grow by the square root of 2.
    fn count_latency(&mut self, micros: u64) {
        let bucket = micros.saturating_mul(micros).ilog2() as usize;
        if self.latencies.len() <= bucket {
            self.latencies.resize(bucket + 1, 0);
        }
        self.latencies[bucket] += 1;
    }

    /// Resets the statistics, but keeps their allocations.
    fn clear(&mut self) {
        self.total = Cost::default();
        self.latencies.clear();
        self.clients.clear();
        self.connections.clear();
        self.prefixes.clear();
    }
}

impl Traffic {
    /// Adds the cost of a finished request, or of a stream's message, to the open window.
    #[inline(never)]
    pub fn record(&self, address: &Address, caller: &Caller, folders: &Folders, cost: Cost) {
        // Hash the names before the lock is taken. A client is a connection without its port.
        let connection_name = address.parts(caller);
        let client_name = &connection_name[..3];
        let client_hash = hash(address.host_hash, connection_name[0]);
        let connection_hash = client_hash ^ address.port_hash;

        let first = &folders.path[..folders.first_end];
        let second = &folders.path[..];
        // A key may have fewer than two folders; count only those that it has.
        let depth = usize::from(!first.is_empty()) + usize::from(second.len() > first.len());
        let prefixes = [(hash(0, first), first), (hash(0, second), second)];
        let prefixes = &prefixes[..depth];

        let window = &mut *self.open.lock();
        window.total.add(cost);
        if cost.micros > 0 {
            window.count_latency(cost.micros);
        }
        for (hash, prefix) in prefixes {
            window.prefixes.add(*hash, &[prefix], cost);
        }

        // Track the most used prefix of each client and each connection, by a majority vote.
        let connection = window.connections.add(connection_hash, &connection_name, cost);
        let client = window.clients.add(client_hash, client_name, cost);
        for entry in [client, connection].into_iter().flatten() {
            for (vote, (hash, prefix)) in entry.votes.iter_mut().zip(prefixes) {
                vote.cast(*hash, prefix);
            }
        }
    }

    /// Starts a new window every `LOAD_WINDOW`, until the future is dropped. `revision` returns the store's current
    /// revision.
    pub async fn rotate_windows(&self, revision: impl Fn() -> i64) {
        let mut began = Instant::now();
        let mut revision_before = revision();
        loop {
            tokio::time::sleep(LOAD_WINDOW).await;

            let now = Instant::now();
            let last_revision = revision();
            self.end_window(now - began, revision_before + 1..last_revision + 1);

            began = now;
            revision_before = last_revision;
        }
    }

    /// Publishes the open window as `last`. The window that it replaces is cleared, and reused as the open window.
    fn end_window(&self, length: Duration, revisions: Range<i64>) {
        let last = &mut *self.last.lock();
        last.clear();
        std::mem::swap(last, &mut *self.open.lock());

        last.length = length;
        last.revisions = revisions;
    }

    /// The statistics of the last complete window, and the revisions that were made in it.
    pub fn last(&self) -> (LoadResponse, Range<i64>) {
        let last = self.last.lock();
        let load = LoadResponse {
            window_micros: last.length.as_micros() as u64,
            total: Some(last.total.load()),
            latencies: last.latencies.clone(),
            clients: last.clients.heaviest(),
            connections: last.connections.heaviest(),
            prefixes: last.prefixes.heaviest(),
            ..LoadResponse::default()
        };
        (load, last.revisions.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_proto::etcdserverpb::PutRequest;
    use mechi_proto::mechi::v1::Load;

    const SMALL: Cost = Cost { requests: 1, bytes: 100, micros: 300 };

    fn folders(key: String) -> Folders {
        Folders::of(&PutRequest { key: key.into(), ..Default::default() })
    }

    fn address(n: u32) -> Address {
        Address::new(Some(((0x0a00_0000 + n).to_be_bytes(), 4000).into()), None)
    }

    fn first(rows: &[Load], measure: fn(&Load) -> u64) -> (&[u8], &[u8], u64) {
        let row = rows.iter().max_by_key(|row| measure(row)).unwrap();
        (&row.name, &row.prefix, measure(row))
    }

    #[test]
    fn among_10_000_clients_and_a_million_keys_the_heavy_ones_are_named_in_bounded_memory() {
        let (traffic, mut keys) = (Traffic::default(), Sketch::default());
        let (addresses, long): (Vec<_>, _) = ((0..10_000).map(address).collect(), "x".repeat(1_000));
        let user = Caller::User { name: long.as_str().into(), revision: 1 };
        for n in 0..1_000_000 {
            let key = format!("/{n}/{}/key", &long[..if n % 100 == 0 { 240 } else { 1 }]);
            keys.count(key.as_bytes());
            let caller = if n % 100 == 1 { &user } else { &Caller::Anonymous };
            traffic.record(&addresses[n % 10_000], caller, &folders(key), SMALL);
            if n % 50 == 0 {
                keys.count(b"hot");
                traffic.record(&addresses[7], &Caller::Anonymous, &folders(format!("/busy/{n}/key")), SMALL);
            }
            if n % 200_000 == 100 {
                let list = Cost { bytes: 50 << 20, ..SMALL };
                traffic.record(&address(1 << 16), &Caller::Anonymous, &folders("/big/list/".into()), list);
            }
        }
        traffic.end_window(LOAD_WINDOW, 0..0);
        let (load, _) = traffic.last();
        let (name, prefix, requests) = first(&load.clients, |row| row.requests);
        assert_eq!((name, prefix), (&b"10.0.0.7"[..], &b"/busy/"[..]));
        assert!((19_000..=20_100).contains(&requests), "{requests}");
        assert_eq!(first(&load.connections, |row| row.bytes), (&b"10.1.0.0:4000"[..], &b"/big/list/"[..], 250 << 20));
        assert_eq!(first(&load.prefixes, |row| row.requests).0, b"/busy/");
        assert_eq!(first(&keys.heaviest(), |row| row.requests).0, b"hot");
        assert_eq!(load.total.unwrap().requests, 1_020_005);
        let last = traffic.last.lock();
        for sketch in [&last.clients, &last.connections, &last.prefixes, &keys] {
            assert!(sketch.heap_bytes() < 2 << 20, "{}", sketch.heap_bytes());
        }
    }

    #[test]
    fn a_client_that_connects_for_each_request_is_one_client_and_a_window_forgets_the_one_before() {
        let traffic = Traffic::default();
        for port in 0..5_000 {
            let address = Address::new(Some(([0, 0, 0, 0, 0, 0, 0, 1_u16], port).into()), Some("cron".into()));
            traffic.record(&address, &Caller::Anonymous, &folders("no slash".into()), SMALL);
        }
        traffic.end_window(LOAD_WINDOW, 0..0);
        let (load, _) = traffic.last();
        assert_eq!(first(&load.clients, |row| row.requests), (&b"cron@[::1]"[..], &b""[..], 5_000));
        assert_eq!((load.prefixes.len(), load.latencies.len(), load.latencies[16]), (0, 17, 5_000));
        for _ in 0..2 {
            traffic.end_window(LOAD_WINDOW, 0..0);
            assert_eq!(traffic.last().0.clients, []);
        }
    }
}
