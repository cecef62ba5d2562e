//! The simulated store, clock and network, and a replica's link to them.
//!
//! A replica runs the same future as in production. Its [`Link`] is both its store and its machine. Nothing here reads
//! a real clock or depends on the order of threads.

use super::faults::{Call, Fault, Faults};
use crate::kv::memory::Memory;
use crate::kv::{Batch, Error, Kv, LeaseId, Outcome, Page, Range, Revision, Txn, Watch};
use crate::layout::{STAMP, STATUS};
use crate::limits::STORY_LINES_MAX;
use bytes::Bytes;
use mechi_runtime::host::{Effect, Host, Moment};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

/// The wall clock's time at the start.
const START: Duration = Duration::from_secs(1_800_000_000);

/// How long a request takes on its way to the store.
const LATENCY: Duration = Duration::from_millis(1);

pub(super) struct World {
    pub(super) now_ms: u64,
    pub(super) store: Memory,
    pub(super) faults: Faults,
    /// Futures that sleep, by their time and a serial number.
    timers: BTreeMap<(u64, u64), Waker>,
    /// Transactions that the replica has given up, by the time of their arrival and a serial number.
    late: BTreeMap<(u64, u64), (usize, Txn)>,
    serial: u64,
    /// The watches that wait for a write, by replica.
    watchers: BTreeMap<usize, Waker>,
    /// The last lease of each replica.
    leases: BTreeMap<usize, LeaseId>,
    pub(super) crashed: Vec<usize>,
    pub(super) paused_until_ms: BTreeMap<usize, u64>,
    /// The history up to here was checked, and may be compacted.
    pub(super) checked: Revision,
    /// Who has written the revisions that were not checked yet.
    pub(super) authors: BTreeMap<Revision, String>,
    /// The time and the text of the last failure of a reconcile.
    pub(super) last_failure: Option<(u64, String)>,
    /// Each running effect holds a clone.
    pub(super) effects: Arc<()>,
    pub(super) panic: Option<String>,
    pub(super) ignores_stamps: bool,
    /// The last lines of the story, and the number of all; `None` if the run tells none.
    pub(super) story: Option<(VecDeque<String>, usize)>,
}

#[derive(Clone)]
pub(super) struct Shared(Arc<Mutex<World>>);

impl Shared {
    pub(super) fn new(faults: Faults, tells_story: bool) -> Self {
        Self(Arc::new(Mutex::new(World {
            now_ms: 0,
            store: Memory::new(1),
            faults,
            timers: BTreeMap::new(),
            late: BTreeMap::new(),
            serial: 0,
            watchers: BTreeMap::new(),
            leases: BTreeMap::new(),
            crashed: Vec::new(),
            paused_until_ms: BTreeMap::new(),
            checked: 1,
            authors: BTreeMap::new(),
            last_failure: None,
            effects: Arc::default(),
            panic: None,
            ignores_stamps: false,
            story: tells_story.then(Default::default),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl World {
    pub(super) fn now(&self) -> Moment {
        Moment { ms: self.now_ms, unix: START + Duration::from_millis(self.now_ms) }
    }

    pub(super) fn tell(&mut self, line: impl FnOnce() -> String) {
        let Some((lines, count)) = &mut self.story else { return };
        if lines.len() == STORY_LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(format!("{:>9.3} s  {}", self.now_ms as f64 / 1_000.0, line()));
        *count += 1;
    }

    /// The time of the next thing that happens by itself.
    pub(super) fn next_ms(&self) -> Option<u64> {
        let timer_ms = self.timers.keys().next().map(|(ms, _)| *ms);
        let late_ms = self.late.keys().next().map(|(ms, _)| *ms);
        let resume_ms = self.paused_until_ms.values().copied().min();
        [timer_ms, late_ms, resume_ms, self.store.next_expiry_ms()].into_iter().flatten().min()
    }

    pub(super) fn advance_to(&mut self, ms: u64) {
        self.now_ms = self.now_ms.max(ms);
        let now_ms = self.now_ms;
        self.paused_until_ms.retain(|_, until_ms| *until_ms > now_ms);
        self.change(|store| store.expire(now_ms));

        while let Some(late) = self.late.first_entry().filter(|late| late.key().0 <= now_ms) {
            let (replica, txn) = late.remove();
            let _ = self.write(|| format!("replica {replica}'s late transaction"), &txn);
        }
        while let Some(timer) = self.timers.first_entry().filter(|timer| timer.key().0 <= now_ms) {
            timer.remove().wake();
        }
    }

    fn change<T>(&mut self, act: impl FnOnce(&mut Memory) -> T) -> T {
        let before = self.store.revision();
        let result = act(&mut self.store);
        if self.store.revision() != before {
            for watcher in std::mem::take(&mut self.watchers).into_values() {
                watcher.wake();
            }
        }
        result
    }

    pub(super) fn write(&mut self, author: impl Fn() -> String, txn: &Txn) -> Result<Outcome, Error> {
        let stripped = self.ignores_stamps.then(|| without_stamps(txn));
        let outcome = self.change(|store| store.txn(stripped.as_ref().unwrap_or(txn)));

        match &outcome {
            Ok(Outcome::Committed(revision)) if self.story.is_some() => drop(self.authors.insert(*revision, author())),
            Ok(Outcome::Refused { seen, .. }) if txn.guards().len() > 1 => self.tell(|| {
                let stale = txn.guards().iter().zip(seen).find(|(guard, state)| !guard.holds(state));
                let key = stale.map(|(guard, _)| guard.key().escape_ascii().to_string()).unwrap_or_default();
                format!("{} is refused, since {key} has changed", author())
            }),
            _ => {}
        }
        outcome
    }

    /// Draws the fault of a request, and does the part of it that comes before the request.
    fn inject(&mut self, replica: usize, call: Call) -> Option<Fault> {
        let fault = self.faults.draw(replica, call)?;
        let what = ["transaction", "watch", "effect"][call as usize];

        let text = match fault {
            Fault::LostRequest => format!("replica {replica}'s {what} is lost"),
            Fault::LostResponse => format!("the response to replica {replica}'s {what} is lost"),
            Fault::Late(ms) => format!("replica {replica}'s {what} times out, and arrives {ms} ms later"),
            Fault::Slow(ms) if call == Call::Watch => format!("replica {replica}'s cache is stale for {ms} ms"),
            Fault::Slow(ms) => format!("replica {replica}'s {what} takes {ms} ms"),
            Fault::Crash => format!("replica {replica} crashes right after its {what}"),
            Fault::Pause(ms) => {
                self.paused_until_ms.insert(replica, self.now_ms + ms);
                format!("replica {replica} stands still for {ms} ms before its {what}")
            }
            Fault::Deposed => {
                if let Some(lease) = self.leases.get(&replica).copied() {
                    let _ = self.change(|store| store.revoke(lease));
                }
                format!("replica {replica} loses its lease, and does not know")
            }
            Fault::Compaction => {
                self.store.compact(self.checked);
                format!("replica {replica}'s watch breaks, and the history is compacted")
            }
        };
        self.tell(|| format!("FAULT: {text}"));
        Some(fault)
    }
}

fn without_stamps(txn: &Txn) -> Txn {
    let is_stamp = |key: &Bytes| [STAMP, STATUS].iter().any(|stamp| key.escape_ascii().to_string().contains(stamp));
    let guards = txn.guards().iter().filter(|guard| !is_stamp(guard.key()));
    let guarded = guards.cloned().fold(Txn::new(), Txn::guard);
    txn.writes().iter().cloned().fold(guarded, Txn::write)
}

/// A replica's store and machine.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) world: Shared,
    pub(super) replica: usize,
}

/// Removes a timer whose future is dropped.
struct Timer<'a>(&'a Shared, (u64, u64));

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.0.lock().timers.remove(&self.1);
    }
}

impl Link {
    /// Takes a request to its server, with the fault that it draws. `execute` is not called if the request is lost.
    async fn call<T>(&self, call: Call, execute: impl AsyncFnOnce(Option<Fault>) -> T) -> Option<T> {
        let fault = self.world.lock().inject(self.replica, call);
        let delay = if let Some(Fault::Slow(ms)) = fault { Duration::from_millis(ms) } else { Duration::ZERO };
        self.sleep(LATENCY + delay).await;
        if fault == Some(Fault::LostRequest) {
            return None;
        }

        let response = execute(fault).await;
        if fault == Some(Fault::Crash) {
            self.world.lock().crashed.push(self.replica);
            std::future::pending::<()>().await;
        }
        (fault != Some(Fault::LostResponse)).then_some(response)
    }
}

impl Host for Link {
    fn now(&self) -> Moment {
        self.world.lock().now()
    }

    async fn sleep_until(&self, ms: u64) {
        let timer = {
            let mut world = self.world.lock();
            world.serial += 1;
            Timer(&self.world, (ms, world.serial))
        };
        poll_fn(|context| {
            let mut world = self.world.lock();
            if world.now_ms >= ms {
                return Poll::Ready(());
            }
            world.timers.insert(timer.1, context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn perform(&self, effect: Effect) -> Effect {
        let link = self.clone();
        let running = self.world.lock().effects.clone();
        Box::pin(async move {
            let _running = running;
            let execute = async |_| {
                link.world.lock().tell(|| format!("replica {} acts in the outside world", link.replica));
                effect.await
            };
            let result = link.call(Call::Effect, execute).await;
            result.unwrap_or_else(|| Err("a simulated fault".to_owned()))
        })
    }
}

impl Kv for Link {
    type Watch = LinkWatch;

    async fn range(&self, range: Range) -> Result<Page, Error> {
        self.sleep(LATENCY).await;
        self.world.lock().store.range(&range)
    }

    async fn txn(&self, txn: &Txn) -> Result<Outcome, Error> {
        let unknown = || Err(Error::Unknown("a simulated fault".to_owned()));
        let execute = async |fault| {
            let mut world = self.world.lock();
            let Some(Fault::Late(ms)) = fault else {
                return world.write(|| format!("replica {}'s transaction", self.replica), txn);
            };

            world.serial += 1;
            let arrival = (world.now_ms + ms, world.serial);
            world.late.insert(arrival, (self.replica, txn.clone()));
            unknown()
        };
        self.call(Call::Txn, execute).await.unwrap_or_else(unknown)
    }

    async fn watch(&self, key: Bytes, end: Bytes, from: Revision) -> Result<LinkWatch, Error> {
        Ok(LinkWatch { link: self.clone(), key, end, from, due_ms: None })
    }

    async fn grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        let mut world = self.world.lock();
        let now_ms = world.now_ms;
        let lease = world.store.grant(ttl.as_millis() as u64, now_ms);
        world.leases.insert(self.replica, lease);
        Ok(lease)
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        let mut world = self.world.lock();
        let now_ms = world.now_ms;
        world.store.keep_alive(lease, now_ms)
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.world.lock().change(|store| store.revoke(lease))
    }
}

/// Delivers one revision at a time.
pub(super) struct LinkWatch {
    link: Link,
    key: Bytes,
    end: Bytes,
    from: Revision,
    /// When the next revision arrives, once it is on its way.
    due_ms: Option<u64>,
}

impl Watch for LinkWatch {
    async fn next(&mut self) -> Result<Batch, Error> {
        let Link { world, replica } = &self.link;
        if self.due_ms.is_none() {
            poll_fn(|context| {
                let mut world = world.lock();
                if world.store.revision() >= self.from {
                    return Poll::Ready(());
                }
                world.watchers.insert(*replica, context.waker().clone());
                Poll::Pending
            })
            .await;

            let mut world = world.lock();
            let delay_ms = match world.inject(*replica, Call::Watch) {
                Some(Fault::Compaction) => return Err(Error::Unavailable("a simulated fault".to_owned())),
                Some(Fault::Slow(ms)) => ms,
                _ => 0,
            };
            self.due_ms = Some(world.now_ms + delay_ms);
        }

        self.link.sleep_until(self.due_ms.expect("it was set above")).await;
        self.due_ms = None;
        let batch = world.lock().store.events(&self.key, &self.end, self.from, 1)?;
        self.from = batch.through + 1;
        Ok(batch)
    }
}
