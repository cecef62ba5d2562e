//! Fair scheduling: each identity (a user or an anonymous client) has a queue for each class of requests.
//!
//! Without it, one client that sends many requests would make all others wait behind them.
//!
//! A request must hold *seats*, which are semaphore permits, while it runs. It takes them twice: first from its
//! identity's *share*, and then from the pool that all identities use for its class. Seats are granted in order of
//! arrival. So an identity competes with at most its share, however many requests it sends, and no class waits for
//! another. Internal work (raft, expiries, probes, administration) takes no seats.

mod list_rate;

use crate::limits::{
    CLASS_SEATS_MAX, CLASS_WAITING_SEATS_MAX, IDENTITY_SEATS_MAX, SEAT_WAIT_MAX, STORE_READS_MAX, WAITING_SEATS_MAX,
};
use crate::telemetry::metrics::names::Mechi;
use list_rate::ListDebt;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntGauge};
use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The time after which a refused client should try again. It is also the shortest time between two log lines about
/// refusals in the same class.
pub const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A class of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Renewals of leases.
    KeepAlive,
    /// Changes of keys and leases.
    Write,
    /// Reads of single keys.
    PointRead,
    /// Reads of ranges. A list is read in slices. It holds a seat while it reads a slice, but not while it waits for
    /// its client.
    List,
}

impl Class {
    const ALL: [Self; 4] = [Self::KeepAlive, Self::Write, Self::PointRead, Self::List];

    fn name(self) -> &'static str {
        match self {
            Self::KeepAlive => "keep-alive",
            Self::Write => "write",
            Self::PointRead => "point-read",
            Self::List => "list",
        }
    }

    /// The seats of one identity.
    fn share(self) -> u32 {
        match self {
            // Reading a slice occupies a core or one of the store's readers. One identity may use at most half of the
            // cores, and half of the readers.
            Self::List => list_cores().min(STORE_READS_MAX) as u32 / 2,
            _ => IDENTITY_SEATS_MAX,
        }
    }

    /// The seats of all identities together.
    fn seats(self) -> usize {
        match self {
            Self::List => list_cores(),
            _ => CLASS_SEATS_MAX as usize,
        }
    }
}

/// The number of cores for lists. It is at least 2, so that half of it is a whole seat.
fn list_cores() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from).max(2)
}

/// The owner of a share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Identity {
    /// A user, or the name in a certificate.
    Name(Arc<str>),
    /// All anonymous clients of another machine.
    Machine(IpAddr),
    /// One anonymous connection over loopback.
    Local(SocketAddr),
    /// All anonymous clients of unix sockets.
    Unix,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => write!(f, "{name:?}"),
            Self::Machine(address) => address.fmt(f),
            Self::Local(address) => address.fmt(f),
            Self::Unix => f.write_str("unix socket"),
        }
    }
}

/// The seats of all classes, and the identities that are connected.
pub struct Scheduler {
    /// The seats, by class.
    pools: [Pool; 4],
    /// The number of requests that all identities have sent, not counting lists.
    requests: AtomicU64,
    identities: Mutex<HashMap<Identity, Weak<Queues>>>,
}

/// The seats of one class.
struct Pool {
    seats: Semaphore,
    /// The seats that one identity may hold.
    share: u32,
    /// The seats that the requests of all identities wait for.
    waiting: IntGauge,
    refused: IntCounter,
    /// When a refusal was last logged.
    logged_at: Mutex<Option<Instant>>,
}

impl Scheduler {
    /// Makes a scheduler whose seats are all free.
    pub fn new(metrics: &Mechi) -> Arc<Self> {
        let pools = Class::ALL.map(|class| Pool {
            seats: Semaphore::new(class.seats()),
            share: class.share(),
            waiting: metrics.waiting_seats.with_label_values(&[class.name()]),
            refused: metrics.refused_requests_total.with_label_values(&[class.name()]),
            logged_at: Mutex::default(),
        });
        Arc::new(Self { pools, requests: 0.into(), identities: Mutex::default() })
    }

    /// The queues of an identity. They exist as long as a connection or a request holds them.
    pub fn queues(self: &Arc<Self>, identity: Identity) -> Arc<Queues> {
        let mut identities = self.identities.lock();
        let known = identities.entry(identity.clone()).or_default();
        if let Some(queues) = known.upgrade() {
            return queues;
        }

        let queues = Arc::new(Queues {
            identity,
            scheduler: self.clone(),
            shares: self.pools.each_ref().map(|pool| Semaphore::new(pool.share as usize)),
            waiting: Default::default(),
            requests: 0.into(),
            list_debt: Mutex::new(ListDebt::new(Instant::now())),
        });
        *known = Arc::downgrade(&queues);
        queues
    }
}

/// The queues of one identity.
pub struct Queues {
    /// Their owner.
    pub identity: Identity,
    scheduler: Arc<Scheduler>,
    /// The free seats of its share, by class.
    shares: [Semaphore; 4],
    /// The seats that its requests wait for, by class.
    waiting: [AtomicU32; 4],
    /// The number of requests that this identity has sent, not counting lists.
    requests: AtomicU64,
    list_debt: Mutex<ListDebt>,
}

/// Taken seats; they are free again when this is dropped.
pub struct Seats<'a> {
    _of_share: SemaphorePermit<'a>,
    _of_class: SemaphorePermit<'a>,
}

/// A request that got no seats. It had no effect.
#[derive(Debug)]
pub struct Overload {
    /// The identity that sent it.
    pub identity: String,
    /// The limit, as a sentence.
    pub limit: String,
}

impl Queues {
    /// Takes `count` seats for a new request, or the whole share if that is less.
    ///
    /// # Errors
    ///
    /// The queue is full, or the request has waited too long.
    pub async fn admit(&self, class: Class, count: usize) -> Result<Seats<'_>, Overload> {
        if let Some(seats) = self.try_take(class, count) {
            return Ok(seats);
        }
        self.check_room(class)?;

        // The wait is boxed, so that the future of a request that does not wait stays small.
        let seats = Box::pin(tokio::time::timeout(SEAT_WAIT_MAX, self.wait(class, count))).await;
        seats.map_err(|_| self.refuse(class, format_args!("a request waits for at most {SEAT_WAIT_MAX:?}")))
    }

    /// Refuses a new request if its queue is full.
    pub fn check_room(&self, class: Class) -> Result<(), Overload> {
        let waiting = self.waiting[class as usize].load(Relaxed);
        if waiting >= WAITING_SEATS_MAX {
            return Err(self.refuse(class, format_args!("its queue holds at most {WAITING_SEATS_MAX}")));
        }

        // An identity with an empty queue may always wait, so that the others cannot shut it out.
        if waiting > 0 && self.pool(class).waiting.get() >= CLASS_WAITING_SEATS_MAX {
            return Err(self.refuse(class, format_args!("all queues together hold at most {CLASS_WAITING_SEATS_MAX}")));
        }
        Ok(())
    }

    /// Takes seats for the next step of a stream, which must not be refused.
    pub async fn take(&self, class: Class, count: usize) -> Seats<'_> {
        match self.try_take(class, count) {
            Some(seats) => seats,
            None => Box::pin(self.wait(class, count)).await,
        }
    }

    /// Counts the bytes of a slice towards the rate of this identity's lists.
    pub fn charge_list(&self, bytes: u64) {
        let others = self.scheduler.requests.load(Relaxed).saturating_sub(self.requests.load(Relaxed));
        self.list_debt.lock().charge(bytes, others, Instant::now());
    }

    /// How long the rate limit on this identity's lists delays the next request, if at all.
    fn delay(&self, class: Class) -> Option<Duration> {
        if class == Class::List { self.list_debt.lock().delay(Instant::now()) } else { None }
    }

    /// Counts a request, and takes its seats if it need not wait for them.
    fn try_take(&self, class: Class, count: usize) -> Option<Seats<'_>> {
        if class != Class::List {
            self.requests.fetch_add(1, Relaxed);
            self.scheduler.requests.fetch_add(1, Relaxed);
        }
        if self.delay(class).is_some() {
            return None;
        }

        let count = self.capped_at_share(class, count);
        let of_share = self.shares[class as usize].try_acquire_many(count).ok()?;
        let of_class = self.pool(class).seats.try_acquire_many(count).ok()?;
        Some(Seats { _of_share: of_share, _of_class: of_class })
    }

    /// Waits for seats in the identity's share, then for the rate limit on lists, and then for seats in the class's
    /// pool.
    async fn wait(&self, class: Class, count: usize) -> Seats<'_> {
        let pool = self.pool(class);
        let count = self.capped_at_share(class, count);
        let _waiting = Waiting::begin(&self.waiting[class as usize], &pool.waiting, count);

        let of_share = self.shares[class as usize].acquire_many(count).await.expect("the semaphore is never closed");
        if let Some(delay) = self.delay(class) {
            tokio::time::sleep(delay).await;
        }
        let of_class = pool.seats.acquire_many(count).await.expect("the semaphore is never closed");
        Seats { _of_share: of_share, _of_class: of_class }
    }

    /// Counts and logs a refusal. `bound` names the limit that was reached.
    fn refuse(&self, class: Class, bound: fmt::Arguments<'_>) -> Overload {
        let pool = self.pool(class);
        let identity = self.identity.to_string();
        let limit = format!("a client has {} seats of the class {}, and {bound}", pool.share, class.name());
        pool.refused.inc();

        let mut logged_at = pool.logged_at.lock();
        if logged_at.is_none_or(|logged_at| logged_at.elapsed() >= RETRY_AFTER) {
            *logged_at = Some(Instant::now());
            tracing::warn!(client = identity, limit, "too many requests");
        }
        Overload { identity, limit }
    }

    fn capped_at_share(&self, class: Class, count: usize) -> u32 {
        count.min(self.pool(class).share as usize) as u32
    }

    fn pool(&self, class: Class) -> &Pool {
        &self.scheduler.pools[class as usize]
    }
}

impl Drop for Queues {
    fn drop(&mut self) {
        let mut identities = self.scheduler.identities.lock();
        // The identity may have new queues already.
        if identities.get(&self.identity).is_some_and(|queues| queues.strong_count() == 0) {
            identities.remove(&self.identity);
        }
    }
}

/// Counts a request as waiting until it gets its seats or is dropped.
struct Waiting<'a> {
    of_identity: &'a AtomicU32,
    of_class: &'a IntGauge,
    count: u32,
}

impl<'a> Waiting<'a> {
    fn begin(of_identity: &'a AtomicU32, of_class: &'a IntGauge, count: u32) -> Self {
        of_identity.fetch_add(count, Relaxed);
        of_class.add(count.into());
        Self { of_identity, of_class, count }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.of_identity.fetch_sub(self.count, Relaxed);
        self.of_class.sub(self.count.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const WHOLE_SHARE: usize = usize::MAX;

    fn clients(count: u32) -> Vec<Arc<Queues>> {
        let scheduler = Scheduler::new(&Mechi::new(&prometheus::Registry::new()));
        (0..count).map(|n| scheduler.queues(Identity::Name(n.to_string().into()))).collect()
    }

    /// Starts requests for the whole share, all of which must wait.
    fn queued(client: &Queues, count: u32) -> Vec<impl Future> {
        let mut requests: Vec<_> = (0..count).map(|_| Box::pin(client.take(Class::Write, WHOLE_SHARE))).collect();
        assert!(requests.iter_mut().all(|request| request.now_or_never().is_none()));
        requests
    }

    #[test]
    fn a_full_queue_refuses_only_its_own_identity_and_class() {
        let clients = clients(2);
        let _running = clients[0].try_take(Class::Write, WHOLE_SHARE).unwrap();
        let waiting = queued(&clients[0], WAITING_SEATS_MAX / IDENTITY_SEATS_MAX);
        let second_connection = clients[0].scheduler.queues(clients[0].identity.clone());
        let refusal = second_connection.check_room(Class::Write).unwrap_err();
        assert_eq!(refusal.limit, "a client has 512 seats of the class write, and its queue holds at most 16384");
        assert!(clients[0].try_take(Class::KeepAlive, 1).is_some() && clients[1].try_take(Class::Write, 1).is_some());
        drop(waiting);
        assert!(clients[0].check_room(Class::Write).is_ok());
    }

    #[test]
    fn in_a_full_class_a_new_identity_overtakes_the_queues_of_the_others() {
        let mut busy = clients(CLASS_SEATS_MAX / IDENTITY_SEATS_MAX + 1);
        let new = busy.pop().unwrap();
        let mut running: Vec<_> = busy.iter().map(|busy| busy.try_take(Class::Write, WHOLE_SHARE).unwrap()).collect();
        let _waiting: Vec<_> = busy.iter().map(|busy| queued(busy, 10)).collect();
        assert!(busy[0].check_room(Class::Write).is_err() && new.check_room(Class::Write).is_ok());
        let request = queued(&new, 1).remove(0);
        running.pop();
        assert!(request.now_or_never().is_some());
    }

    #[test]
    fn identities_without_a_connection_are_forgotten() {
        let scheduler = clients(3)[0].scheduler.clone();
        assert!(scheduler.identities.lock().is_empty());
    }
}
