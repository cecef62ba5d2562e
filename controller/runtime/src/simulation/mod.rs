//! Runs replicas on simulated time, under the faults that a seed draws.
//!
//! A replica runs the same future as in production. Its link is both its store and its machine. Nothing here reads a
//! real clock or depends on the order of threads, so a seed repeats its run.
//!
//! The caller owns the [`Store`]. It executes the replicas' transactions, so it can check each revision, and it writes
//! as a user between two calls of [`Cluster::advance`].

mod faults;
mod world;
mod link;

pub use faults::{LEASE_MS, Random, Site};
pub use world::{START, Story};

use crate::elect::Elector;
use crate::host::Moment;
use crate::kv::memory::Memory;
use crate::kv::{Error, Outcome, Txn};
use crate::metrics::Metrics;
use crate::replica;
use crate::role::Role;
use faults::Faults;
use futures_util::future::BoxFuture;
use link::Link;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Wake, Waker};
use world::Shared;

/// The simulated store, with the caller's checks.
pub trait Store {
    /// Its data.
    fn memory(&mut self) -> &mut Memory;

    /// Executes a replica's transaction.
    fn write(&mut self, replica: usize, txn: &Txn) -> Result<Outcome, Error>;

    /// Checks the revisions that are new. They may be compacted afterwards.
    fn check(&mut self, now_ms: u64);
}

/// Replicas, with their clock and their network.
pub struct Cluster {
    world: Shared,
    processes: Vec<Process>,
}

struct Process {
    boot: Box<dyn Fn() -> BoxFuture<'static, ()>>,
    future: BoxFuture<'static, ()>,
    is_woken: Arc<Flag>,
}

struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

impl Cluster {
    /// A cluster without replicas. With `only`, it injects the seed's faults only at those sites.
    pub fn new(seed: u64, only: Option<&[Site]>, story: Story) -> Self {
        Self { world: Shared::new(Faults::new(seed, only), story), processes: Vec::new() }
    }

    /// The number of replicas, which is also the number of the next.
    pub fn replica_count(&self) -> usize {
        self.processes.len()
    }

    /// Starts a replica. `new` is called again after each crash. The elector's TTL should be [`LEASE_MS`].
    pub fn start<R: Role>(&mut self, new: impl Fn() -> (R, Elector) + 'static) {
        let link = Link { world: self.world.clone(), replica: self.processes.len() };
        let boot = move || -> BoxFuture<'static, ()> {
            let (role, elector) = new();
            let (metrics, stop) = (Arc::new(Metrics::off()), std::future::pending());
            Box::pin(replica::run(link.clone(), link.clone(), role, elector, metrics, stop))
        };
        self.processes.push(Process { future: boot(), boot: Box::new(boot), is_woken: Arc::new(Flag(true.into())) });
    }

    /// The time.
    pub fn now(&self) -> Moment {
        self.world.lock().now()
    }

    /// Switches new faults on or off.
    pub fn set_faults(&mut self, are_on: bool) {
        self.world.lock().faults.is_on = are_on;
    }

    /// The sites at which faults were injected.
    pub fn injected(&self) -> Vec<Site> {
        self.world.lock().faults.injected.clone()
    }

    /// Whether an effect runs, a transaction is on its way, or a replica or its cache stands still.
    pub fn is_busy(&self) -> bool {
        self.world.lock().is_busy()
    }

    /// Runs everything up to a time.
    pub fn run_until(&mut self, store: &mut impl Store, end_ms: u64) {
        while self.advance(store, end_ms) {}
    }

    /// Runs the replicas that can go on, or else moves the clock towards `end_ms`. Returns false once all is done up to
    /// that time.
    pub fn advance(&mut self, store: &mut impl Store, end_ms: u64) -> bool {
        self.world.lock().wake_watches(store.memory().revision());

        let mut has_run = false;
        for replica in 0..self.processes.len() {
            has_run |= self.poll(store, replica);
        }
        if has_run {
            return true;
        }

        let next_ms = [self.world.lock().next_ms(), store.memory().next_expiry_ms()].into_iter().flatten().min();
        let next_ms = next_ms.filter(|ms| *ms <= end_ms);
        let now_ms = self.world.lock().advance_to(next_ms.unwrap_or(end_ms));
        store.memory().expire(now_ms);
        self.deliver(store);
        next_ms.is_some()
    }

    /// Lets a replica run until it waits. Returns whether it had anything to do.
    fn poll(&mut self, store: &mut impl Store, replica: usize) -> bool {
        let process = &mut self.processes[replica];
        if self.world.lock().is_paused(replica) || !process.is_woken.0.swap(false, Relaxed) {
            return false;
        }

        // The replica's link reads the store, and grants leases in it.
        self.world.lock().lend(store.memory());
        let waker = Waker::from(process.is_woken.clone());
        let poll = process.future.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(poll.is_pending(), "a replica runs until it is stopped");
        self.world.lock().lend(store.memory());

        if std::mem::take(&mut self.world.lock().has_crashed) {
            process.future = (process.boot)();
            process.is_woken.0.store(true, Relaxed);
        }
        self.deliver(store);
        true
    }

    /// Executes the transactions that have arrived.
    fn deliver(&mut self, store: &mut impl Store) {
        let now_ms = self.now().ms;
        store.check(now_ms);

        loop {
            let Some(arrival) = self.world.lock().next_arrival() else { return };
            let outcome = store.write(arrival.replica, &arrival.txn);
            store.check(now_ms);
            if let Some(response) = arrival.response {
                // The replica may have given up.
                let _ = response.send(outcome);
            }
        }
    }
}
