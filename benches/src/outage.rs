//! Measures what clients of three real members notice of a fault: how long no write is acknowledged, which writes fail,
//! and when all members are equal again.

use anyhow::{Context, Result};
use mechi_harness::cluster::Cluster;
use mechi_harness::process::Server;
use mechi_harness::writers::{Rate, Writers, Written, longest_gap};
use std::time::{Duration, Instant};
use tokio::task::block_in_place;
use tokio::time::sleep;

const MEMBERS: usize = 3;

/// How long a cluster may be without a leader.
const RECOVER_MAX: Duration = Duration::from_secs(60);

/// The load and the times of a measurement.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    rate: Rate,
    /// How long the writers run before the fault.
    before: Duration,
    /// How long the fault lasts; longer if no write is acknowledged until then.
    fault: Duration,
    /// How long the writers run after it. The member's return is then part of the fault.
    after: Duration,
}

/// For the time of a failover. The timeout keeps the number of pending writes below the writers' maximum.
pub const FAILOVER: Schedule = Schedule {
    rate: Rate { every: Duration::from_millis(2), give_up: Duration::from_millis(500) },
    before: Duration::from_millis(300),
    fault: Duration::from_millis(300),
    after: Duration::ZERO,
};

/// For the service during a long fault.
pub const SERVICE: Schedule = Schedule {
    rate: Rate { every: Duration::from_millis(5), give_up: Duration::from_secs(2) },
    before: Duration::from_secs(1),
    fault: Duration::from_secs(5),
    after: Duration::from_secs(1),
};

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL of the leader.
    LeaderKilled,
    /// SIGTERM of the leader, which transfers its leadership.
    LeaderTerminated,
    /// SIGSTOP of the leader.
    LeaderPaused,
    /// Both links of the leader to other members are cut.
    LeaderCutOff,
    /// The same for a follower.
    FollowerCutOff,
}

/// What clients of the two other members noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The longest time between two acknowledged writes.
    pub gap: Duration,
    /// The time from the fault to the first acknowledgement of a write that was sent later.
    pub failover: Duration,
    /// Failed writes that were sent before that gap ended.
    pub failed_until: usize,
    /// Failed writes that were sent later.
    pub failed_after: usize,
    /// Acknowledged writes.
    pub acked: usize,
    /// Time from the end of the fault until all members had the same data.
    pub whole: Duration,
}

/// Injects one fault and ends it.
///
/// - Panics: outside a multi-threaded runtime, since it blocks on processes.
pub async fn measure(cluster: &mut Cluster, fault: Fault, schedule: Schedule) -> Result<Seen> {
    let leader = cluster.leader().await?;
    let victim = if fault == Fault::FollowerCutOff { (leader + 1) % MEMBERS } else { leader };
    let others = (0..MEMBERS).filter(|n| *n != victim).map(|n| &cluster.members[n]);
    let mut writers = Writers::start(&others.map(Server::endpoint).collect::<Vec<_>>(), schedule.rate).await?;
    sleep(schedule.before).await;
    let (begun, mut all) = (Instant::now(), Vec::<Written>::new());
    match fault {
        Fault::LeaderKilled => block_in_place(|| cluster.kill(victim)).map(drop)?,
        Fault::LeaderTerminated => cluster.members[victim].signal(15)?,
        Fault::LeaderPaused => cluster.freeze(victim).map(drop)?,
        Fault::LeaderCutOff | Fault::FollowerCutOff => cluster.isolate(victim),
    }
    while !all.last().is_some_and(|last| last.is_acked && last.began > begun && last.ended > begun + schedule.fault) {
        all.push(writers.next(begun + RECOVER_MAX).await.context("no write was acknowledged within a minute")?);
    }
    let ended = Instant::now();
    block_in_place(|| match fault {
        Fault::LeaderKilled => cluster.spawn(victim),
        Fault::LeaderTerminated => {
            cluster.members[victim].wait_exit(RECOVER_MAX)?;
            cluster.kill(victim)?;
            cluster.spawn(victim)
        }
        Fault::LeaderPaused => cluster.thaw(victim),
        Fault::LeaderCutOff | Fault::FollowerCutOff => {
            cluster.heal();
            Ok(())
        }
    })?;
    sleep(schedule.after).await;
    all.extend(writers.stop().await?.into_iter().filter(|_| !schedule.after.is_zero()));
    cluster.wait_until_equal().await?;
    seen(&all, begun, ended.elapsed())
}

fn seen(all: &[Written], begun: Instant, whole: Duration) -> Result<Seen> {
    let (gap, over) = longest_gap(all, begun).context("no write was acknowledged after the fault")?;
    let failed =
        |after: bool| all.iter().filter(|written| !written.is_acked && (written.began >= over) == after).count();
    let acked = all.iter().filter(|written| written.is_acked).count();
    let later = all.iter().filter(|written| written.is_acked && written.began > begun);
    let failover = later.map(|written| written.ended - begun).min().context("no later write was acknowledged")?;
    Ok(Seen { gap, failover, failed_until: failed(false), failed_after: failed(true), acked, whole })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_counted_before_and_after_the_end_of_the_gap() {
        let zero = Instant::now();
        let at = |ms: u64| zero + Duration::from_millis(ms);
        let written = |began, ended, is_acked| Written { began: at(began), ended: at(ended), is_acked };
        let all = [
            written(0, 10, true),
            written(20, 2_020, false),
            written(90, 100, true),
            written(95, 2_095, false),
            written(100, 2_100, false),
            written(110, 120, true),
        ];
        let found = seen(&all, at(5), Duration::from_secs(1)).expect("writes were acknowledged");
        assert_eq!((found.gap, found.acked), (Duration::from_millis(90), 3));
        assert_eq!(found.failover, Duration::from_millis(95));
        assert_eq!((found.failed_until, found.failed_after), (2, 1));
        assert!(seen(&all[1..2], at(5), Duration::ZERO).is_err());
    }
}
