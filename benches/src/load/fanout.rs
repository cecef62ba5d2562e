//! Many watchers of one key. Each must receive every put in order. The writer stays only a few puts ahead of the
//! slowest watcher.

use super::calls::Listener;
use super::connection::{Connection, Method, frame};
use super::drive::Extent;
use super::limits::{DRAIN_MAX, FANOUT_AHEAD};
use super::pool::{Pool, on_this_thread};
use super::report::{Mark, Report, histogram};
use super::wire::{Fields, Value, bytes, number, revision};
use super::work::{Keys, Puts, Work, key};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use mechi_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The number of watchers, and their distribution.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct Watchers {
    pub connections: usize,
    /// Streams of each connection.
    pub streams: usize,
    /// Watchers of each stream.
    pub watches: usize,
}

impl Watchers {
    /// The number of watchers.
    pub fn total(self) -> usize {
        self.connections * self.streams * self.watches
    }
}

/// Checks and counts the delivered events.
struct Tracker {
    watchers: u32,
    created: u32,
    /// The revision of the first put. The others follow without a gap, since there is no other writer.
    first: Option<u64>,
    /// The start time of each put, and the number of watchers that received it.
    puts: Vec<(Instant, u32)>,
    /// The first puts that every watcher received.
    complete: usize,
    /// The next revision that each watcher expects; 0 before its first.
    next: Vec<u64>,
    events: u64,
    latency: Histogram<u64>,
}

impl Tracker {
    fn delivered(&mut self, watcher: usize, revision: u64) -> Result<()> {
        let first = *self.first.get_or_insert(revision);
        let next = self.next.get_mut(watcher).with_context(|| format!("watcher {watcher} does not exist"))?;
        let expected = if *next == 0 { first } else { *next };
        ensure!(revision == expected, "watcher {watcher} received revision {revision} instead of {expected}");
        *next = revision + 1;
        let put = usize::try_from(revision - first)?;
        let (began, count) = self.puts.get_mut(put).with_context(|| format!("no put has revision {revision}"))?;
        *count += 1;
        self.latency.saturating_record(u64::try_from(began.elapsed().as_nanos())?);
        self.events += 1;
        while self.puts.get(self.complete).is_some_and(|(_, count)| *count == self.watchers) {
            self.complete += 1;
        }
        Ok(())
    }
}

/// Handles the watch responses of one connection.
struct EventListener {
    tracker: Rc<RefCell<Tracker>>,
    changed: Rc<Notify>,
    watches: usize,
}

impl Listener for EventListener {
    fn message(&mut self, stream: usize, message: &[u8]) -> Result<Option<Bytes>> {
        let mut tracker = self.tracker.borrow_mut();
        ensure!(number(message, 4)? == 0, "a watch was canceled");
        let complete = tracker.complete;
        // The watch ids of a stream are 1, 2 and so on.
        let id = usize::try_from(number(message, 2)?)?;
        let watcher = stream * self.watches + id.checked_sub(1).context("a watch without its id")?;
        let mut next_create = None;
        if number(message, 3)? == 1 {
            tracker.created += 1;
            next_create = (id < self.watches).then(|| create(&key(0), id + 1));
            self.changed.notify_one();
        }
        for field in Fields(message) {
            if let (11, Value::Bytes(event)) = field? {
                tracker.delivered(watcher, number(bytes(event, 2)?, 3)?)?;
            }
        }
        if tracker.complete > complete {
            self.changed.notify_one();
        }
        Ok(next_create)
    }

    fn done(&mut self, _client: usize, _began: Instant) -> Option<(Bytes, Instant)> {
        unreachable!("a watch stream does not end in success")
    }
}

/// The encoded request to watch one key.
pub fn create(key: &str, id: usize) -> Bytes {
    let request = pb::WatchCreateRequest { key: key.to_owned().into(), watch_id: id as i64, ..Default::default() };
    frame(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) })
}

/// Watches one key and writes it for a time. An operation is one event that one watcher receives; its latency counts
/// from the start of the put.
///
/// With a count of puts, each put waits until all watchers have the previous one, so every run sends the same messages.
///
/// - Errors: a failed request, and a missing, duplicate or reordered event.
pub fn fan_out(
    endpoint: &str,
    watchers: Watchers,
    extent: Extent,
    value_bytes: usize,
    server_cpu: &dyn Fn() -> Duration,
) -> Result<Report> {
    on_this_thread(async {
        let total = watchers.total();
        let tracker = Rc::new(RefCell::new(Tracker {
            watchers: total as u32,
            created: 0,
            first: None,
            puts: Vec::new(),
            complete: 0,
            next: vec![0; total],
            events: 0,
            latency: histogram(),
        }));
        let changed = Rc::new(Notify::new());
        let listener =
            || EventListener { tracker: tracker.clone(), changed: changed.clone(), watches: watchers.watches };
        let to = [endpoint.to_owned()];
        let mut pool = Pool::open(&to, watchers.connections, Method::Watch, listener).await?;
        for stream in 0..watchers.connections * watchers.streams {
            pool.connections[stream % watchers.connections].begin(stream, create(&key(0), 1), Instant::now());
        }
        pool.flush()?;
        let all = pool.wait_for(&changed, |_| tracker.borrow().created == total as u32);
        tokio::time::timeout(DRAIN_MAX, all).await.context("watches are not created")??;

        let mut writer = Connection::open(endpoint).await?;
        let mut puts = Puts::new(Keys::One, value_bytes);
        let begun = Instant::now();
        let mut begin = None;
        let (warm, ahead_max) = match extent {
            Extent::Time(warm, _) => (warm, FANOUT_AHEAD),
            Extent::Count(_) => (Duration::ZERO, 1),
        };
        let is_over = || match extent {
            Extent::Time(warm, measure) => begun.elapsed() >= warm + measure,
            Extent::Count(puts) => tracker.borrow().puts.len() as u64 >= puts,
        };
        while !is_over() {
            if begin.is_none() && begun.elapsed() >= warm {
                begin = Some(Mark::now(tracker.borrow().events, server_cpu));
                tracker.borrow_mut().latency.reset();
            }
            let ahead = |tracker: &Tracker| tracker.puts.len() - tracker.complete < ahead_max;
            let room = pool.wait_for(&changed, |_| ahead(&tracker.borrow()));
            tokio::time::timeout(DRAIN_MAX, room).await.context("watchers do not receive events")??;
            tracker.borrow_mut().puts.push((Instant::now(), 0));
            let written = writer.unary(Method::Put, puts.next(0), revision).await?;
            let (first, count) = (tracker.borrow().first, tracker.borrow().puts.len() as u64);
            let first = first.unwrap_or(written + 1 - count);
            ensure!(written == first + count - 1, "another client writes: revision {written}");
        }
        let mut end = Mark::now(tracker.borrow().events, server_cpu);
        let all = pool.wait_for(&changed, |_| tracker.borrow().complete == tracker.borrow().puts.len());
        if tokio::time::timeout(DRAIN_MAX, all).await.is_err() {
            let tracker = tracker.borrow();
            bail!("only {} of {} puts reached all watchers", tracker.complete, tracker.puts.len());
        }
        if matches!(extent, Extent::Count(_)) {
            end = Mark::now(tracker.borrow().events, server_cpu);
        }
        let latency = std::mem::replace(&mut tracker.borrow_mut().latency, histogram());
        Ok(begin.context("the run was shorter than its warm-up")?.report(end, latency))
    })
}

/// Creates idle watchers of different keys, and runs `then` before they are closed.
pub fn idle<T>(endpoint: &str, watchers: Watchers, then: impl FnOnce() -> Result<T>) -> Result<T> {
    struct Counted {
        created: Rc<std::cell::Cell<usize>>,
        changed: Rc<Notify>,
        watches: usize,
    }
    impl Listener for Counted {
        fn message(&mut self, stream: usize, message: &[u8]) -> Result<Option<Bytes>> {
            ensure!(number(message, 3)? == 1, "the response does not confirm a watch");
            let id = usize::try_from(number(message, 2)?)?;
            self.created.set(self.created.get() + 1);
            self.changed.notify_one();
            Ok((id < self.watches).then(|| create(&key((stream * self.watches + id) as u64), id + 1)))
        }

        fn done(&mut self, _client: usize, _began: Instant) -> Option<(Bytes, Instant)> {
            unreachable!("a watch stream does not end in success")
        }
    }
    on_this_thread(async {
        let (created, changed) = (Rc::new(std::cell::Cell::new(0)), Rc::new(Notify::new()));
        let count = || Counted { created: created.clone(), changed: changed.clone(), watches: watchers.watches };
        let to = [endpoint.to_owned()];
        let mut pool = Pool::open(&to, watchers.connections, Method::Watch, count).await?;
        for stream in 0..watchers.connections * watchers.streams {
            let first = create(&key((stream * watchers.watches) as u64), 1);
            pool.connections[stream % watchers.connections].begin(stream, first, Instant::now());
        }
        pool.flush()?;
        let all = pool.wait_for(&changed, |_| created.get() == watchers.total());
        tokio::time::timeout(DRAIN_MAX, all).await.context("watches are not created")??;
        then()
    })
}
