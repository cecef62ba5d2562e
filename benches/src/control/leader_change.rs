//! Stops the scheduler's leader, and measures the time until the next leader binds a pod.

use super::limits::{LEADER_CHANGE_MAX, POLL_INTERVAL, SETTLE_MAX};
use super::scenario::{Testbed, check, sample};
use crate::scenario::Sample;
use anyhow::{Context, Result, ensure};
use mechi_harness::process::STOP_MAX;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How the leader is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// SIGKILL.
    Kill,
    /// SIGTERM, on which it gives up its leadership.
    Term,
}

/// The component whose leader is stopped.
const COMPONENT: &str = "scheduler";

/// Pause between two new pods, so that the next leader always has one to bind.
const PACE: Duration = Duration::from_millis(5);

/// Time for the next replica to fill its cache before the leader is stopped.
const FOLLOW: Duration = Duration::from_secs(2);

/// Stops the leader `times` times; returns one sample for each, in milliseconds.
pub(super) async fn measure(testbed: &Testbed<'_>, metric: &str, end: Signal, times: usize) -> Result<Vec<Sample>> {
    let binds = testbed.binds().await?;
    let mut leader = testbed.scheduler("scheduler-0")?;
    let mut next_pod = 0;
    testbed.store.create_one(next_pod).await?;
    binds.all(1, SETTLE_MAX).await?;
    let mut samples = Vec::new();
    for time in 1..=times {
        let next = testbed.scheduler(&format!("scheduler-{time}"))?;
        tokio::time::sleep(FOLLOW).await;
        check(&next)?;
        let old = testbed.store.token(COMPONENT).await?.context("the scheduler has no leader")?;
        let gone = Instant::now();
        match end {
            Signal::Kill => {
                leader.kill()?;
            }
            Signal::Term => leader.signal(15)?,
        }
        let mut made: JoinSet<Result<()>> = JoinSet::new();
        let token = loop {
            next_pod += 1;
            let (store, n) = (testbed.store.clone(), next_pod);
            made.spawn(async move { store.create_one(n).await });
            if let Some(token) = testbed.store.token(COMPONENT).await?.filter(|token| *token != old) {
                break token;
            }
            ensure!(
                gone.elapsed() < LEADER_CHANGE_MAX,
                "no new leader within {LEADER_CHANGE_MAX:?} after {end:?}:\n{}",
                next.log()
            );
            tokio::time::sleep(PACE).await;
        };
        next_pod += 1;
        testbed.store.create_one(next_pod).await?;
        while let Some(done) = made.join_next().await {
            done??;
        }
        // The token is the revision at which the next leader was elected. Only that leader binds pods at later
        // revisions.
        let first = binds.wait("a bind by the next leader", LEADER_CHANGE_MAX, |binds| {
            binds.values().filter(|bind| bind.revision > token).map(|bind| bind.at).min()
        });
        let first = first.await?;
        samples.push(sample(metric, (first - gone).as_secs_f64() * 1e3));
        if end == Signal::Term {
            leader.wait_exit(STOP_MAX)?;
        }
        leader = next;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(samples)
}
