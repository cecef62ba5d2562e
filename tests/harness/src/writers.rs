//! Writers with a constant rate: each sends its next write on time, whether or not the last one was answered.

use crate::arguments::from_env;
use crate::client::Client;
use anyhow::{Context, Result};
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// The largest number of unanswered writes per writer. At this limit, the writer skips writes until an earlier one is
/// answered or times out.
const WAITING_MAX: usize = 512;

/// Keys of one writer.
const KEYS: u64 = 100;

/// The rate and timeout of writes.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    /// Time between two writes of one writer.
    pub every: Duration,
    /// The time limit of one write. It should be shorter than 512 times `every`, since a writer pauses at 512
    /// unanswered writes, and etcd never answers requests that arrived while it had no leader.
    pub give_up: Duration,
}

/// How a write ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// When it was sent.
    pub began: Instant,
    /// When it was answered or timed out.
    pub ended: Instant,
    /// Whether it was acknowledged.
    pub is_acked: bool,
}

/// One writer for each endpoint.
#[derive(Debug)]
pub struct Writers {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
    ended: mpsc::UnboundedReceiver<Written>,
}

impl Writers {
    /// Connects to each endpoint (`host:port`) and starts writing.
    pub async fn start(endpoints: &[String], rate: Rate) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let (ended_tx, ended) = mpsc::unbounded_channel();

        let mut tasks = Vec::new();
        for endpoint in endpoints {
            let client = Client::connect(endpoint).await?;
            tasks.push(tokio::spawn(write(client, rate, ended_tx.clone(), stop.clone())));
        }
        Ok(Self { stop, tasks, ended })
    }

    /// The next write that ended.
    ///
    /// # Errors
    ///
    /// Fails if no write ends before `deadline`.
    pub async fn next(&mut self, deadline: Instant) -> Result<Written> {
        let next = tokio::time::timeout_at(deadline.into(), self.ended.recv()).await;
        next.context("no write ended in time")?.context("the writers live")
    }

    /// Stops the writers and returns the writes that [`Writers::next`] has not returned.
    pub async fn stop(mut self) -> Result<Vec<Written>> {
        self.stop.store(true, Relaxed);
        for task in self.tasks {
            task.await?;
        }

        let mut all = Vec::new();
        // Each pending write holds a sender, so the channel closes after the last one.
        while let Some(written) = self.ended.recv().await {
            all.push(written);
        }
        Ok(all)
    }
}

/// Starts a write at each tick, in a task of its own.
async fn write(client: Client, rate: Rate, ended_tx: mpsc::UnboundedSender<Written>, stop: Arc<AtomicBool>) {
    let permits = Arc::new(Semaphore::new(WAITING_MAX));
    let mut ticks = tokio::time::interval(rate.every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

    let mut number = 0u64;
    while !stop.load(Relaxed) {
        ticks.tick().await;
        let Ok(permit) = permits.clone().try_acquire_owned() else { continue };
        number += 1;

        let mut client = client.clone();
        let ended_tx = ended_tx.clone();
        tokio::spawn(async move {
            let began = Instant::now();
            let put = client.put(format!("writers/{}", number % KEYS), "x");
            let is_acked = matches!(tokio::time::timeout(rate.give_up, put).await, Ok(Ok(_)));

            // The receiver is gone after a failed measurement.
            let _ = ended_tx.send(Written { began, ended: Instant::now(), is_acked });
            drop(permit);
        });
    }
}

/// Returns the length and the end of the longest gap between two acknowledgements, or `None` if there are fewer than
/// two. The search starts at the last acknowledgement before `from`.
pub fn longest_gap(all: &[Written], from: Instant) -> Option<(Duration, Instant)> {
    let mut acks: Vec<Instant> = all.iter().filter(|written| written.is_acked).map(|written| written.ended).collect();
    acks.sort_unstable();

    let first = acks.partition_point(|at| *at < from).saturating_sub(1);
    acks[first..].windows(2).map(|pair| (pair[1] - pair[0], pair[1])).max()
}

/// Sends puts until `done` completes, and returns the 99th percentile of their latency. `MECHI_WRITERS` sets the number
/// of clients, each of which pauses for 1 ms between puts.
pub async fn p99(endpoint: &str, done: impl Future<Output = ()>) -> Duration {
    p99_of(&mut all_latencies(endpoint, done).await)
}

async fn all_latencies(endpoint: &str, done: impl Future<Output = ()>) -> Vec<Duration> {
    let done = done.shared();
    let writers = (0..from_env("MECHI_WRITERS", 1)).map(|_| latencies(endpoint, done.clone()));
    join_all(writers).await.concat()
}

fn p99_of(durations: &mut [Duration]) -> Duration {
    durations.sort_unstable();
    durations.get(durations.len() * 99 / 100).copied().unwrap_or_default()
}

/// Puts on one connection until `done`, and returns the time of each put.
async fn latencies(endpoint: &str, done: impl Future<Output = ()>) -> Vec<Duration> {
    let mut client = Client::connect(endpoint).await.expect("it answers");
    let mut durations = Vec::new();
    tokio::pin!(done);
    loop {
        let began = Instant::now();
        tokio::select! {
            biased;
            () = &mut done => return durations,
            put = client.put("writer", vec![b'x'; 1_000]) => drop(put.expect("puts")),
        }
        durations.push(began.elapsed());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// The p99 of puts on an idle server, measured in rounds of two seconds: over all rounds, and in the best round.
#[derive(Clone, Copy, Debug)]
pub struct IdleP99 {
    all: Duration,
    best_round: Duration,
}

impl std::fmt::Display for IdleP99 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.1?} ({:.1?} in the best two seconds)", self.all, self.best_round)
    }
}

/// Measures the [`IdleP99`] after a pause, since a server that was just filled still writes snapshots.
pub async fn idle_p99(endpoint: &str, rounds: u64) -> IdleP99 {
    tokio::time::sleep(Duration::from_secs(rounds.saturating_sub(1))).await;

    let mut all = Vec::new();
    let mut best_round = Duration::MAX;
    for _ in 0..rounds {
        let mut durations = all_latencies(endpoint, tokio::time::sleep(Duration::from_secs(2))).await;
        best_round = best_round.min(p99_of(&mut durations));
        all.append(&mut durations);
    }
    IdleP99 { all: p99_of(&mut all), best_round }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gap_between_acknowledgements_is_found() {
        let zero = Instant::now();
        let at = |ms: u64| zero + Duration::from_millis(ms);
        let written = |ms, is_acked| Written { began: zero, ended: at(ms), is_acked };
        let acks = [0, 500, 510, 520, 900, 910].map(|ms| written(ms, true));
        let mut all = [&acks[..], &[written(700, false)]].concat();
        all.reverse();
        // Of the time before the fault, only the last acknowledgement counts.
        assert_eq!(longest_gap(&all, at(515)), Some((Duration::from_millis(380), at(900))));
        assert_eq!(longest_gap(&all, at(0)), Some((Duration::from_millis(500), at(500))));
        assert_eq!(longest_gap(&all, at(2_000)), None);
        assert_eq!(longest_gap(&[], at(0)), None);
    }
}
