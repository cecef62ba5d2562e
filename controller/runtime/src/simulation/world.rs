//! The state that the replicas' links share: the clock, the timers, the transactions on their way, and the story.

use super::faults::{Call, Fault, Faults};
use crate::host::Moment;
use crate::kv::memory::Memory;
use crate::kv::{Error, LeaseId, Outcome, Revision, Txn};
use crate::limits::STORY_LINES_MAX;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;
use tokio::sync::oneshot;

/// The wall clock's time at the start.
pub const START: Duration = Duration::from_secs(1_800_000_000);

/// What has happened in a run. The default value keeps nothing, and formats no line.
#[derive(Clone, Default)]
pub struct Story(Option<Arc<Mutex<Lines>>>);

#[derive(Default)]
struct Lines {
    now_ms: u64,
    last: VecDeque<String>,
    dropped_count: usize,
}

impl Story {
    /// A story that keeps its last [`STORY_LINES_MAX`] lines.
    pub fn kept() -> Self {
        Self(Some(Arc::default()))
    }

    /// Adds a line at the current time.
    pub fn tell(&self, line: impl FnOnce() -> String) {
        let Some(mut lines) = self.lock() else { return };
        if lines.last.len() == STORY_LINES_MAX {
            lines.last.pop_front();
            lines.dropped_count += 1;
        }

        let seconds = lines.now_ms as f64 / 1_000.0;
        lines.last.push_back(format!("{seconds:>9.3} s  {}", line()));
    }

    /// Removes and returns the lines.
    pub fn take(&self) -> Vec<String> {
        let Some(mut lines) = self.lock() else { return Vec::new() };
        let dropped_count = std::mem::take(&mut lines.dropped_count);
        let dropped = (dropped_count > 0).then(|| format!("({dropped_count} earlier lines)"));
        dropped.into_iter().chain(lines.last.drain(..)).collect()
    }

    fn lock(&self) -> Option<MutexGuard<'_, Lines>> {
        Some(self.0.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A transaction on its way to the store.
pub(super) struct Arrival {
    pub(super) replica: usize,
    pub(super) txn: Txn,
    pub(super) response: Option<oneshot::Sender<Result<Outcome, Error>>>,
}

pub(super) struct World {
    pub(super) now_ms: u64,
    /// The caller's store while a replica runs, and an empty one otherwise.
    pub(super) store: Memory,
    /// The store's revision when it was lent. The caller has checked all up to there.
    checked: Revision,
    pub(super) faults: Faults,
    pub(super) story: Story,
    /// Futures that sleep, by their time and a serial number.
    pub(super) timers: BTreeMap<(u64, u64), Waker>,
    /// By the time of their arrival and a serial number.
    arrivals: BTreeMap<(u64, u64), Arrival>,
    serial: u64,
    /// The watch of each replica that waits for a write, with the revision that it waits for.
    pub(super) watches: BTreeMap<usize, (Revision, Waker)>,
    /// The last lease of each replica.
    pub(super) leases: BTreeMap<usize, LeaseId>,
    /// Whether the running replica has crashed.
    pub(super) has_crashed: bool,
    paused_until_ms: BTreeMap<usize, u64>,
    frozen_until_ms: u64,
    /// Each running effect and transaction holds a clone.
    pub(super) calls: Arc<()>,
}

#[derive(Clone)]
pub(super) struct Shared(Arc<Mutex<World>>);

impl Shared {
    pub(super) fn new(faults: Faults, story: Story) -> Self {
        Self(Arc::new(Mutex::new(World {
            now_ms: 0,
            store: Memory::new(0),
            checked: 0,
            faults,
            story,
            timers: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            serial: 0,
            watches: BTreeMap::new(),
            leases: BTreeMap::new(),
            has_crashed: false,
            paused_until_ms: BTreeMap::new(),
            frozen_until_ms: 0,
            calls: Arc::default(),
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

    /// Takes the caller's store, or gives it back.
    pub(super) fn lend(&mut self, store: &mut Memory) {
        std::mem::swap(&mut self.store, store);
        self.checked = self.store.revision();
    }

    pub(super) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(super) fn is_paused(&self, replica: usize) -> bool {
        self.paused_until_ms.contains_key(&replica)
    }

    pub(super) fn is_busy(&self) -> bool {
        let has_calls = Arc::strong_count(&self.calls) > 1 || !self.arrivals.is_empty();
        has_calls || !self.paused_until_ms.is_empty() || self.now_ms < self.frozen_until_ms
    }

    pub(super) fn send(&mut self, delay_ms: u64, arrival: Arrival) {
        let key = (self.now_ms + delay_ms, self.next_serial());
        self.arrivals.insert(key, arrival);
    }

    pub(super) fn next_arrival(&mut self) -> Option<Arrival> {
        let now_ms = self.now_ms;
        Some(self.arrivals.first_entry().filter(|arrival| arrival.key().0 <= now_ms)?.remove())
    }

    /// The time of the next timer, arrival, or end of a pause.
    pub(super) fn next_ms(&self) -> Option<u64> {
        let timer_ms = self.timers.keys().next().map(|(ms, _)| *ms);
        let arrival_ms = self.arrivals.keys().next().map(|(ms, _)| *ms);
        let resume_ms = self.paused_until_ms.values().copied().min();
        [timer_ms, arrival_ms, resume_ms].into_iter().flatten().min()
    }

    /// Moves the clock, unless it is ahead, and returns its time.
    pub(super) fn advance_to(&mut self, ms: u64) -> u64 {
        let now_ms = self.now_ms.max(ms);
        self.now_ms = now_ms;
        if let Some(mut lines) = self.story.lock() {
            lines.now_ms = now_ms;
        }

        self.paused_until_ms.retain(|_, until_ms| *until_ms > now_ms);
        while let Some(timer) = self.timers.first_entry().filter(|timer| timer.key().0 <= now_ms) {
            timer.remove().wake();
        }
        now_ms
    }

    pub(super) fn wake_watches(&mut self, revision: Revision) {
        for (_, (_, watch)) in self.watches.extract_if(.., |_, (awaited, _)| *awaited <= revision) {
            watch.wake();
        }
    }

    /// Draws the fault of a request, and does the part of it that comes before the request.
    pub(super) fn inject(&mut self, replica: usize, call: Call) -> Option<Fault> {
        let fault = self.faults.draw(replica, call)?;
        match fault {
            Fault::Pause(ms) => drop(self.paused_until_ms.insert(replica, self.now_ms + ms)),
            // The lease may have expired already.
            Fault::Deposed => drop(self.leases.get(&replica).map(|lease| self.store.revoke(*lease))),
            Fault::Frozen(ms) => self.frozen_until_ms = self.now_ms + ms,
            Fault::Compaction => self.store.compact(self.checked),
            _ => {}
        }

        self.story.tell(|| format!("FAULT: {}", describe(fault, replica, call)));
        Some(fault)
    }
}

fn describe(fault: Fault, replica: usize, call: Call) -> String {
    let what = ["transaction", "watch", "effect"][call as usize];
    match fault {
        Fault::Unavailable => format!("the store is unavailable for replica {replica}'s {what}"),
        Fault::LostRequest => format!("replica {replica}'s {what} is lost"),
        Fault::LostResponse => format!("the response to replica {replica}'s {what} is lost"),
        Fault::Late(ms) => format!("replica {replica}'s {what} times out, and arrives {ms} ms later"),
        Fault::Frozen(ms) => format!("replica {replica}'s cache is stale for {} s", ms / 1_000),
        Fault::Slow(ms) if call == Call::Watch => format!("replica {replica}'s cache is stale for {ms} ms"),
        Fault::Slow(ms) => format!("replica {replica}'s {what} takes {ms} ms"),
        Fault::Crash => format!("replica {replica} crashes right after its {what}"),
        Fault::Pause(ms) => format!("replica {replica} stands still for {ms} ms before its {what}"),
        Fault::Deposed => format!("replica {replica} loses its lease, and does not know"),
        Fault::Compaction => format!("replica {replica}'s watch breaks, and the history is compacted"),
    }
}
