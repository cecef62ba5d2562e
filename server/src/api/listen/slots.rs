//! Connection slots: a bounded pool that several listeners may share.

use super::greetings::Greetings;
use crate::config::limits::{ACCEPT_LOG_PAUSE, CONNECTIONS_ADDRESS_PART, CONNECTIONS_MAX};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A pool of connection slots; clones share it.
#[derive(Clone, Debug)]
pub struct Slots {
    free: Arc<Semaphore>,
    all: usize,
    /// How many connections each client address has.
    addresses: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
    pub(super) greetings: Greetings,
}

/// One connection's slot; dropping it frees the slot.
pub(super) type Slot = OwnedSemaphorePermit;

/// A connection that counts for its client's address until this is dropped.
#[derive(Debug)]
pub(super) struct Counted {
    addresses: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
    /// `None` if it does not count.
    address: Option<IpAddr>,
}

impl Slots {
    /// Makes a pool of `all` slots.
    pub fn new(all: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(all)), all, addresses: Arc::default(), greetings: Greetings::of(all) }
    }

    /// The total number of slots.
    pub(super) fn all(&self) -> usize {
        self.all
    }

    /// Takes a slot, if one is free.
    pub(super) fn take_now(&self) -> Option<Slot> {
        self.free.clone().try_acquire_owned().ok()
    }

    /// Takes a slot; waits until one is free.
    pub(super) async fn take(&self) -> Slot {
        self.free.clone().acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Counts a connection for its client's address; `None` if the address has used up its share of the slots.
    pub(super) fn count(&self, client: Option<SocketAddr>) -> Option<Counted> {
        let address = client.and_then(|client| network(client.ip()));
        if let Some(address) = address {
            let mut addresses = self.addresses.lock();
            let count = addresses.entry(address).or_default();
            if *count >= (self.all / CONNECTIONS_ADDRESS_PART).max(1) {
                return None;
            }
            *count += 1;
        }
        Some(Counted { addresses: self.addresses.clone(), address })
    }
}

impl Default for Slots {
    fn default() -> Self {
        Self::new(CONNECTIONS_MAX)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let Some(address) = self.address else { return };
        let mut addresses = self.addresses.lock();
        if let Some(count) = addresses.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                addresses.remove(&address);
            }
        }
    }
}

/// The key under which a client is counted: its IPv4 address or its IPv6 /64 network. `None` for loopback.
fn network(address: IpAddr) -> Option<IpAddr> {
    match address.to_canonical() {
        address if address.is_loopback() => None,
        IpAddr::V6(address) => Some(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into()),
        address => Some(address),
    }
}

/// Lets a message be logged at most once in [`ACCEPT_LOG_PAUSE`].
#[derive(Debug, Default)]
pub(super) struct LogThrottle(Option<Instant>);

impl LogThrottle {
    pub(super) fn may_log(&mut self) -> bool {
        let may = self.0.is_none_or(|last| last.elapsed() >= ACCEPT_LOG_PAUSE);
        if may {
            self.0 = Some(Instant::now());
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Handlers, Limits, Listener, serve};
    use super::*;
    use crate::config::urls::Url;
    use crate::config::{Keepalive, SocketOptions};
    use axum::Router;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio::sync::watch;

    /// Connects and asks, and leaves the connection open.
    async fn ask(address: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
        stream
    }

    async fn answer(stream: &mut TcpStream) -> String {
        let mut start = [0; 12];
        stream.read_exact(&mut start).await.unwrap();
        String::from_utf8(start.to_vec()).unwrap()
    }

    #[tokio::test]
    async fn a_waiting_connection_is_served_when_another_listener_frees_a_slot() {
        let slots = Slots::new(1);
        let (stop, shutdown) = watch::channel(false);
        let keepalive = Keepalive { interval: None, timeout: Duration::from_secs(20) };
        let limits = Limits { max_concurrent_streams: 100, keepalive };
        let start = || {
            let url = Url::parse("http://127.0.0.1:0").unwrap();
            let listener = Listener::bind(&url, SocketOptions::default()).unwrap().within(slots.clone());
            let address = listener.address().to_owned();
            let handlers = Handlers { http: Some(Router::new()), http2: None::<Router> };
            (address, serve(listener, handlers, limits, shutdown.clone()))
        };
        let ((one, served), (other, also_served)) = (start(), start());
        let mut first = ask(&one).await;
        assert_eq!(answer(&mut first).await, "HTTP/1.1 404");
        let mut second = ask(&other).await;
        assert!(tokio::time::timeout(Duration::from_millis(50), answer(&mut second)).await.is_err(), "no slot is free");
        drop(first);
        assert_eq!(answer(&mut second).await, "HTTP/1.1 404");
        // A waiting connection does not delay shutdown.
        let _third = ask(&one).await;
        stop.send(true).unwrap();
        served.await.unwrap();
        also_served.await.unwrap();
    }

    #[test]
    fn connections_per_address_are_limited_except_from_loopback() {
        let slots = Slots::new(4);
        let count = |address: &str| slots.count(Some(SocketAddr::new(address.parse().unwrap(), 1)));
        let held = [count("10.0.0.1").unwrap(), count("::ffff:10.0.0.1").unwrap()];
        assert!(count("10.0.0.1").is_none() && count("10.0.0.2").is_some());
        let _network = [count("fd00::1").unwrap(), count("fd00::2").unwrap()];
        assert!(count("fd00::3").is_none() && count("fd00:0:0:1::3").is_some());
        drop(held);
        assert!(count("10.0.0.1").is_some());
        let _local: Vec<_> = (0..9).map(|_| count("127.0.0.1").unwrap()).collect();
        assert!(slots.count(None).is_some());
    }

    #[test]
    fn a_message_is_logged_once_in_a_while() {
        let mut seldom = LogThrottle::default();
        assert!(seldom.may_log() && !seldom.may_log());
        seldom.0 = Instant::now().checked_sub(ACCEPT_LOG_PAUSE);
        assert!(seldom.may_log());
    }
}
