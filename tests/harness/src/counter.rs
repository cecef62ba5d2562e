//! A writer in the background, for tests that check that no acknowledged write is lost.

use crate::client::Client;
use crate::process::Server;
use crate::wait::{self, SOON};
use crate::wire::span;
use mechi_proto::etcdserverpb as pb;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// The time limit of one write; a member that is paused or was removed does not answer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between two writes, and before each connection.
const PAUSE: Duration = Duration::from_millis(2);

/// Puts `PREFIX/N` = N for N = 1, 2 and so on. A failed put is retried at one member after another, until it is
/// acknowledged.
pub struct Counter {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Shared {
    prefix: String,
    endpoints: Mutex<Vec<String>>,
    /// The number of acknowledged writes.
    written: AtomicU64,
    stop: AtomicBool,
}

impl Counter {
    /// Starts to write through these members.
    pub fn start(prefix: &str, members: &[Server]) -> Self {
        let endpoints = Mutex::new(members.iter().map(Server::endpoint).collect());
        let shared = Arc::new(Shared { prefix: format!("{prefix}/"), endpoints, ..Shared::default() });
        Self { task: tokio::spawn(write(shared.clone())), shared }
    }

    /// Replaces the members that the writer uses for its next connections.
    pub fn follow(&self, members: &[Server]) {
        *self.shared.endpoints.lock().expect("no panic while locked") = members.iter().map(Server::endpoint).collect();
    }

    /// Waits until `count` more writes are acknowledged.
    pub async fn goes_on(&self, count: u64) {
        let wanted = self.shared.written.load(Relaxed) + count;
        wait::until("writes go on", async || self.shared.written.load(Relaxed) >= wanted).await;
    }

    /// Stops after one more acknowledged write, and asserts that each of `members` has all writes.
    pub async fn finish(self, members: &[Server]) {
        self.goes_on(1).await;
        self.shared.stop.store(true, Relaxed);
        timeout(SOON, self.task).await.expect("the last write is acknowledged").expect("the writer does not panic");

        let (key, range_end) = span(&self.shared.prefix);
        let range = pb::RangeRequest { key, range_end, ..Default::default() };
        for member in members {
            let response = member.call(async |mut client| client.kv.range(range.clone()).await).await;
            let found = response.into_inner().kvs;

            assert_eq!(found.len() as u64, self.shared.written.load(Relaxed), "writes on {}", member.name);
            for (kv, n) in found.iter().zip(1_u64..) {
                assert_eq!(kv.key, self.shared.key(n), "{}", member.name);
                assert_eq!(kv.value, n.to_string(), "{}", member.name);
            }
        }
    }
}

impl Shared {
    fn key(&self, n: u64) -> String {
        format!("{}{n:08}", self.prefix)
    }

    /// The endpoint for connection number `turn`, in round-robin order.
    fn endpoint(&self, turn: usize) -> String {
        let endpoints = self.endpoints.lock().expect("no panic while locked");
        endpoints[turn % endpoints.len()].clone()
    }
}

/// Writes through one member until a write fails, and then through the next. It stops only after an acknowledgement,
/// so that no write with an unknown outcome is left.
async fn write(shared: Arc<Shared>) {
    for turn in 0.. {
        sleep(PAUSE).await;
        let Ok(mut client) = Client::connect(&shared.endpoint(turn)).await else { continue };

        let mut next = shared.written.load(Relaxed) + 1;
        while let Ok(Ok(_)) = timeout(WRITE_TIMEOUT, client.put(shared.key(next), next.to_string())).await {
            shared.written.store(next, Relaxed);
            if shared.stop.load(Relaxed) {
                return;
            }
            next += 1;
            sleep(PAUSE).await;
        }
    }
}
