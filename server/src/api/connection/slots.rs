//! Connection slots: a bounded pool that several listeners may share.
//!
//! Each open connection holds one slot. To keep one client from taking all slots, the pool also counts the connections
//! of each address, and limits them to a share of the slots.

use super::handshake_limit::Greetings;
use crate::config::limits::{CONNECTIONS_ADDRESS_SHARE, CONNECTIONS_MAX};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A pool of connection slots. Clones share it.
#[derive(Clone, Debug)]
pub struct Slots {
    free: Arc<Semaphore>,
    capacity: usize,
    counts: CountsByAddress,
    /// The separate, smaller bound on connections that have not finished their handshake.
    pub(super) greetings: Greetings,
}

/// The number of connections of each address. An address without a connection has no entry.
type CountsByAddress = Arc<Mutex<BTreeMap<IpAddr, usize>>>;

/// One connection's slot. Dropping it frees the slot.
pub(super) type Slot = OwnedSemaphorePermit;

/// Counts one connection for its client's address, until it is dropped.
#[derive(Debug)]
pub(super) struct AddressCount {
    counts: CountsByAddress,
    /// `None` for loopback and unix sockets, whose connections are not counted.
    address: Option<IpAddr>,
}

impl Slots {
    /// Makes a pool of `capacity` slots.
    pub fn new(capacity: usize) -> Self {
        Self {
            free: Arc::new(Semaphore::new(capacity)),
            capacity,
            counts: Arc::default(),
            greetings: Greetings::for_slots(capacity),
        }
    }

    /// The number of slots, free or taken.
    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Takes a slot, if one is free.
    pub(super) fn try_take(&self) -> Option<Slot> {
        self.free.clone().try_acquire_owned().ok()
    }

    /// Waits until a slot is free, and takes it.
    pub(super) async fn take(&self) -> Slot {
        self.free.clone().acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Counts a connection for its client's address. Returns `None` if the address has used up its share of the slots.
    pub(super) fn count_address(&self, client: Option<SocketAddr>) -> Option<AddressCount> {
        let address = client.and_then(|client| counted_address(client.ip()));
        if let Some(address) = address {
            let share = (self.capacity / CONNECTIONS_ADDRESS_SHARE).max(1);
            let mut counts = self.counts.lock();
            let count = counts.entry(address).or_default();
            if *count >= share {
                return None;
            }
            *count += 1;
        }
        Some(AddressCount { counts: self.counts.clone(), address })
    }
}

impl Default for Slots {
    fn default() -> Self {
        Self::new(CONNECTIONS_MAX)
    }
}

impl Drop for AddressCount {
    fn drop(&mut self) {
        let Some(address) = self.address else { return };

        let mut counts = self.counts.lock();
        if let Some(count) = counts.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&address);
            }
        }
    }
}

/// The key under which a client is counted: its IPv4 address or its IPv6 /64 network. `None` for loopback.
fn counted_address(address: IpAddr) -> Option<IpAddr> {
    const NETWORK_MASK: u128 = u128::MAX << 64;

    match address.to_canonical() {
        address if address.is_loopback() => None,
        IpAddr::V6(address) => Some(Ipv6Addr::from_bits(address.to_bits() & NETWORK_MASK).into()),
        address @ IpAddr::V4(_) => Some(address),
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
        let count = |address: &str| slots.count_address(Some(SocketAddr::new(address.parse().unwrap(), 1)));
        let held = [count("10.0.0.1").unwrap(), count("::ffff:10.0.0.1").unwrap()];
        assert!(count("10.0.0.1").is_none() && count("10.0.0.2").is_some());
        let _network = [count("fd00::1").unwrap(), count("fd00::2").unwrap()];
        assert!(count("fd00::3").is_none() && count("fd00:0:0:1::3").is_some());
        drop(held);
        assert!(count("10.0.0.1").is_some());
        let _local: Vec<_> = (0..9).map(|_| count("127.0.0.1").unwrap()).collect();
        assert!(slots.count_address(None).is_some());
    }
}
