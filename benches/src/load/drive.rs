//! Puts load on servers: a number of clients in a closed loop, or a fixed rate (an open loop).

use super::calls::Listener;
use super::connection::Connection;
use super::http2::NO_MESSAGE;
use super::limits::{DRAIN_MAX, IN_FLIGHT_MAX, LATENCY_NS_MAX};
use super::pool::{Pool, on_this_thread};
use super::report::{Mark, Report, histogram};
use super::work::Work;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The number of connections, and of concurrent streams on each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Shape {
    pub connections: usize,
    pub streams: usize,
}

impl Shape {
    /// The load of the throughput figures: 256 clients.
    pub const MANY: Shape = Shape { connections: 16, streams: 16 };
    /// One client.
    pub const LONE: Shape = Shape { connections: 1, streams: 1 };

    /// The number of clients.
    pub fn clients(self) -> usize {
        self.connections * self.streams
    }
}

/// How long a closed loop runs.
#[derive(Clone, Copy, Debug)]
pub enum Extent {
    /// Warm-up and measured time.
    Time(Duration, Duration),
    /// Measures this many operations, without a warm-up.
    Count(u64),
}

/// State that all connections of a run share.
struct Shared<W> {
    work: RefCell<W>,
    latency: RefCell<Histogram<u64>>,
    operations: Cell<u64>,
    left: Cell<u64>,
    stop: Cell<bool>,
    /// Clients of an open loop without an operation in flight.
    free: RefCell<Vec<usize>>,
    ended: Notify,
}

impl<W: Work> Shared<W> {
    fn new(work: W, count: u64) -> Rc<Self> {
        Rc::new(Self {
            work: RefCell::new(work),
            latency: RefCell::new(histogram()),
            operations: Cell::new(0),
            left: Cell::new(count),
            stop: Cell::new(false),
            free: RefCell::default(),
            ended: Notify::new(),
        })
    }

    /// The next request of a client in a closed loop; `None` at the end of the run.
    fn next(&self, client: usize) -> Option<(Bytes, Instant)> {
        if self.stop.get() || self.left.get() == 0 {
            return None;
        }
        self.left.set(self.left.get() - 1);
        Some((self.work.borrow_mut().next(client), Instant::now()))
    }

    fn record(&self, began: Instant) {
        let ns = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX).min(LATENCY_NS_MAX);
        self.latency.borrow_mut().saturating_record(ns);
        self.operations.set(self.operations.get() + 1);
    }
}

/// Handles the responses of a closed loop.
struct Closed<W>(Rc<Shared<W>>);

impl<W: Work> Listener for Closed<W> {
    fn message(&mut self, client: usize, response: &[u8]) -> Result<Option<Bytes>> {
        self.0.work.borrow_mut().check_response(client, response)?;
        Ok(None)
    }

    fn done(&mut self, client: usize, began: Instant) -> Option<(Bytes, Instant)> {
        self.0.record(began);
        let next = self.0.next(client);
        if next.is_none() {
            self.0.ended.notify_one();
        }
        next
    }
}

/// Handles the responses of an open loop.
struct Open<W>(Rc<Shared<W>>);

impl<W: Work> Listener for Open<W> {
    fn message(&mut self, client: usize, response: &[u8]) -> Result<Option<Bytes>> {
        self.0.work.borrow_mut().check_response(client, response)?;
        Ok(None)
    }

    fn done(&mut self, client: usize, began: Instant) -> Option<(Bytes, Instant)> {
        self.0.record(began);
        self.0.free.borrow_mut().push(client);
        self.0.ended.notify_one();
        None
    }
}

/// Finds the gRPC status of a call that ended without a message: repeats the request with a client that decodes
/// headers.
async fn with_grpc_status<W: Work>(error: anyhow::Error, endpoint: &str, shared: &Shared<W>) -> anyhow::Error {
    if error.root_cause().to_string() != NO_MESSAGE {
        return error;
    }
    let asked = async {
        let (method, request) = {
            let mut work = shared.work.borrow_mut();
            (work.method(), work.next(0))
        };
        Connection::open(endpoint).await?.unary(method, request, |_| Ok(())).await
    };
    match asked.await {
        Ok(()) => error.context("the same request then succeeded"),
        Err(words) => words.context(error.to_string()),
    }
}

/// Runs a closed loop: each client sends its next request after the response to the previous one.
///
/// - Errors: the first failed operation ends the run.
pub fn closed<W: Work + 'static>(
    endpoints: &[String],
    shape: Shape,
    extent: Extent,
    work: W,
    server_cpu: &dyn Fn() -> Duration,
) -> Result<Report> {
    on_this_thread(async {
        let count = if let Extent::Count(count) = extent { count } else { u64::MAX };
        let shared = Shared::new(work, count);
        let method = shared.work.borrow().method();
        let mut pool = Pool::open(endpoints, shape.connections, method, || Closed(shared.clone())).await?;
        let ran = run_closed(&mut pool, shape, extent, &shared, server_cpu).await;
        match ran {
            Ok(report) => Ok(report),
            Err(error) => Err(with_grpc_status(error, &endpoints[0], &shared).await),
        }
    })
}

async fn run_closed<W: Work>(
    pool: &mut Pool,
    shape: Shape,
    extent: Extent,
    shared: &Shared<W>,
    server_cpu: &dyn Fn() -> Duration,
) -> Result<Report> {
    let mut begin = Mark::now(0, server_cpu);
    for client in 0..shape.clients() {
        if let Some((request, began)) = shared.next(client) {
            pool.connections[client % shape.connections].begin(client, request, began);
        }
    }
    pool.flush()?;
    let end = match extent {
        Extent::Count(_) => {
            pool.wait_for(&shared.ended, |pool| pool.in_flight() == 0).await?;
            Mark::now(shared.operations.get(), server_cpu)
        }
        Extent::Time(warm, measure) => {
            pool.until(Instant::now() + warm).await?;
            begin = Mark::now(shared.operations.get(), server_cpu);
            shared.latency.borrow_mut().reset();
            let before = shared.operations.get();
            pool.until(begin.at + measure).await?;
            // Without a response there is nothing to report, so measure on until the next one.
            while shared.operations.get() == before {
                ensure!(begin.at.elapsed() < measure + DRAIN_MAX, "no operation finishes");
                pool.until(Instant::now() + measure).await?;
            }
            let end = Mark::now(shared.operations.get(), server_cpu);
            shared.stop.set(true);
            let drained = tokio::time::timeout(DRAIN_MAX, pool.wait_for(&shared.ended, |pool| pool.in_flight() == 0));
            drained.await.context("operations do not finish")??;
            end
        }
    };
    Ok(begin.report(end, shared.latency.replace(histogram())))
}

/// Runs an open loop: starts `rate` operations a second when they are due, even if the server is slow. Latencies count
/// from the time at which the operation was due, so a stall shows in all operations that it delayed.
///
/// - Errors: the first failed operation, or more than [`IN_FLIGHT_MAX`] in flight, ends the run.
pub fn open<W: Work + 'static>(
    endpoints: &[String],
    connections: usize,
    rate: f64,
    (warm, measure): (Duration, Duration),
    work: W,
    server_cpu: &dyn Fn() -> Duration,
) -> Result<Report> {
    ensure!(rate > 0.0, "an open loop needs a rate");
    on_this_thread(async {
        let shared = Shared::new(work, u64::MAX);
        // Each operation in flight has a client of its own. Low numbers are reused first, which keeps the number of
        // keys small.
        shared.free.borrow_mut().extend((0..IN_FLIGHT_MAX).rev());
        let method = shared.work.borrow().method();
        let mut pool = Pool::open(endpoints, connections, method, || Open(shared.clone())).await?;
        let ran = run_open(&mut pool, rate, (warm, measure), &shared, server_cpu).await;
        match ran {
            Ok(report) => Ok(report),
            Err(error) => Err(with_grpc_status(error, &endpoints[0], &shared).await),
        }
    })
}

async fn run_open<W: Work>(
    pool: &mut Pool,
    rate: f64,
    (warm, measure): (Duration, Duration),
    shared: &Shared<W>,
    server_cpu: &dyn Fn() -> Duration,
) -> Result<Report> {
    let mut schedule = Schedule::new(Instant::now(), rate);
    let (measured_from, end) = (schedule.begin + warm, schedule.begin + warm + measure);
    let mut due = ticker(Schedule::new(schedule.begin, rate), end + DRAIN_MAX);
    let (mut begin, mut before) = (None, u64::MAX);
    // Without a response there is nothing to report, so measure on until the next one.
    while Instant::now() < end || shared.operations.get() <= before {
        tokio::select! {
            failed = pool.failed() => failed?,
            tick = due.recv() => tick.context("no operation finishes")?,
        }
        let now = Instant::now();
        if begin.is_none() && now >= measured_from {
            before = shared.operations.get();
            begin = Some(Mark::now(before, server_cpu));
            shared.latency.borrow_mut().reset();
        }
        while let Some(at) = schedule.next_due(now) {
            let client = shared.free.borrow_mut().pop();
            let client = client.with_context(|| format!("more than {IN_FLIGHT_MAX} operations are in flight"))?;
            let request = shared.work.borrow_mut().next(client);
            pool.connections[schedule.sent as usize % pool.connections.len()].begin(client, request, at);
        }
        pool.flush()?;
    }
    let end = Mark::now(shared.operations.get(), server_cpu);
    // Operations that finish now count for the latencies, and not for the throughput of the measured time.
    tokio::time::timeout(DRAIN_MAX, pool.wait_for(&shared.ended, |pool| pool.in_flight() == 0))
        .await
        .context("operations do not finish")??;
    let begin = begin.context("the run was shorter than its warm-up")?;
    Ok(begin.report(end, shared.latency.replace(histogram())))
}

/// Computes when the operations of an open loop are due.
struct Schedule {
    begin: Instant,
    rate: f64,
    sent: u64,
}

impl Schedule {
    fn new(begin: Instant, rate: f64) -> Self {
        Self { begin, rate, sent: 0 }
    }

    fn next(&self) -> Instant {
        self.begin + Duration::from_secs_f64(self.sent as f64 / self.rate)
    }

    /// When the next operation was due; `None` if it is due after `now`.
    fn next_due(&mut self, now: Instant) -> Option<Instant> {
        let at = self.next();
        (at <= now).then(|| {
            self.sent += 1;
            at
        })
    }
}

/// Ticks when an operation is due, at most every 100 µs. A thread does it, since Tokio's timer has a resolution of a
/// millisecond, which is more than the measured latencies.
fn ticker(mut schedule: Schedule, end: Instant) -> tokio::sync::mpsc::UnboundedReceiver<()> {
    let (tx, rx) = tokio::sync::mpsc::unbounded_channel();
    std::thread::spawn(move || {
        // Ends when the receiver is dropped, and at the latest at the end of the run.
        while Instant::now() < end {
            let now = Instant::now();
            while schedule.next_due(now).is_some() {}
            if tx.send(()).is_err() {
                return;
            }
            let pause = schedule.next().saturating_duration_since(Instant::now());
            std::thread::sleep(pause.clamp(Duration::from_micros(100), Duration::from_millis(100)));
        }
    });
    rx
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_operations_keep_their_due_times() {
        let begin = Instant::now();
        let mut schedule = Schedule::new(begin, 1_000.0);
        assert_eq!(schedule.next_due(begin), Some(begin));
        assert_eq!(schedule.next_due(begin), None, "the second is due a millisecond later");
        let late = begin + Duration::from_millis(5);
        let due: Vec<_> = std::iter::from_fn(|| schedule.next_due(late)).collect();
        let expected: Vec<_> = (1..=5).map(|ms| begin + Duration::from_millis(ms)).collect();
        assert_eq!(due, expected, "all of them, each with its own time");
    }
}
