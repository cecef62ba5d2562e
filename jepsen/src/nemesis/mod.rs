//! The faults: their kinds, how a run injects one after the other, and how it heals everything at the end.
//!
//! Each kind is one function, which takes the same steps: it chooses its targets, records its start, injects the fault,
//! waits, heals the fault, and lets the cluster recover for a moment. It also records each *effect* that it can
//! observe, such as a member that was down. A run whose faults had too few effects proves nothing.
//!
//! Misbehaviour that such a function detects directly, such as a member that does not start again, is a *violation*.
//! The harness adds it to that member's log, where the judge finds it.

mod random;
mod context;
pub mod ballast;
mod process;
mod partition;
mod slow_links;
mod clock;
mod disk;
mod data_dir;
mod damage;
mod corruption;
mod data_loss;
mod lag;
mod admin;
mod failpoint;
mod swarm;

pub(crate) use admin::move_leader;
pub use context::Schedule;
pub(crate) use partition::Partition;
pub(crate) use random::{random_duration, sample};

use crate::cluster::Needs;
use crate::recorder::Recorder;
use anyhow::Result;
use context::Context;
use mechi_checker::edn::Edn;
use mechi_harness::cluster::Cluster;
use mechi_harness::process::Kind;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Nemesis {
    None,
    Kill,
    Pause,
    Partition,
    Slow,
    Clock,
    Admin,
    DiskFull,
    DiskSlow,
    FsyncError,
    CorruptWal,
    CorruptSnapshot,
    CorruptStore,
    EngineLost,
    Wipe,
    Replace,
    RestartStorm,
    Lag,
    Failpoint,
    All,
}

/// The texts in a member's log when sled panics on a damaged store: a part of sled's source path, and the reason for
/// the rebuild.
const SLED_PANICS: [&str; 2] = ["/sled-0", "the database is damaged: engine lost"];

/// The texts in a member's log after a failed fsync: the I/O error and, if sled panicked, the reason for discarding the
/// database.
const FSYNC_FAILED: [&str; 2] = ["Input/output error", "sled panicked"];

impl Nemesis {
    /// Every kind, in the order of a report.
    pub const ALL: [Self; 20] = [
        Self::None,
        Self::Kill,
        Self::Pause,
        Self::Partition,
        Self::Slow,
        Self::Clock,
        Self::Admin,
        Self::DiskFull,
        Self::DiskSlow,
        Self::FsyncError,
        Self::CorruptWal,
        Self::CorruptSnapshot,
        Self::CorruptStore,
        Self::EngineLost,
        Self::Wipe,
        Self::Replace,
        Self::RestartStorm,
        Self::Lag,
        Self::Failpoint,
        Self::All,
    ];

    /// Its name on a command line and in a report.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Partition => "partition",
            Self::Slow => "slow",
            Self::Clock => "clock",
            Self::Admin => "admin",
            Self::DiskFull => "disk-full",
            Self::DiskSlow => "disk-slow",
            Self::FsyncError => "fsync-error",
            Self::CorruptWal => "corrupt-wal",
            Self::CorruptSnapshot => "corrupt-snapshot",
            Self::CorruptStore => "corrupt-store",
            Self::EngineLost => "engine-lost",
            Self::Wipe => "wipe",
            Self::Replace => "replace",
            Self::RestartStorm => "restart-storm",
            Self::Lag => "lag",
            Self::Failpoint => "failpoint",
            Self::All => "all",
        }
    }

    /// What it does, in one line.
    pub fn about(self) -> &'static str {
        match self {
            Self::None => "no fault",
            Self::Kill => "kill -9 or SIGTERM of one member, a minority, all, or the leader",
            Self::Pause => "SIGSTOP of one member, a minority, all, or the leader",
            Self::Partition => {
                "one member alone, halves, a ring, one direction, a bridge, clients only, one link after the other"
            }
            Self::Slow => "delays, lost packets and closed connections, between members and to clients",
            Self::Clock => "the wall clock jumps, oscillates, or runs at another rate",
            Self::Admin => "frequent compactions, transfers of leadership, defragmentations",
            Self::DiskFull => "the disk is full",
            Self::DiskSlow => "each fsync takes 50 ms to 2 s",
            Self::FsyncError => "an fsync fails with EIO",
            Self::CorruptWal => "flipped bits, wrong pages and truncations in a stopped member's log",
            Self::CorruptSnapshot => "the same in its database's checkpoint",
            Self::CorruptStore => "the same in its working store",
            Self::EngineLost => "a stopped member loses its working store",
            Self::Wipe => "a member starts with an empty directory, then gets its own back",
            Self::Replace => "a member, often the leader, loses its machine, and a new one takes its place",
            Self::RestartStorm => "all members are killed every 2 s",
            Self::Lag => "a follower is down until it needs a snapshot; its transfer is disturbed",
            Self::Failpoint => "the server ends or waits at a failpoint",
            Self::All => "a random half of all kinds, two at a time",
        }
    }

    /// What a cluster of `kind` needs for this fault.
    pub fn needs(self, kind: Kind) -> Needs {
        let none = Needs::default();
        match self {
            Self::Clock | Self::DiskSlow | Self::FsyncError => Needs { shim: kind == Kind::Mechi, ..none },
            Self::DiskFull => Needs { small_disks: true, ..none },
            // This fault never damages the tail of a killed member's WAL, so the WAL must grow longer than that tail.
            Self::CorruptWal => Needs { ballast: true, ..none },
            Self::CorruptSnapshot | Self::Lag => Needs { snapshots: true, ballast: true, ..none },
            Self::CorruptStore | Self::EngineLost => Needs { frequent_flushes: true, ..none },
            Self::All => swarm::kinds().map(|nemesis| nemesis.needs(kind)).fold(none, Needs::union),
            _ => none,
        }
    }

    /// Why this fault is impossible with a server of `kind`, or `None` if it is possible.
    pub fn why_impossible(self, kind: Kind) -> Option<&'static str> {
        match (self, kind) {
            (Self::Clock | Self::DiskSlow | Self::FsyncError, Kind::Etcd) => {
                Some("a Go program does not call the C library, where this fault is injected")
            }
            (Self::CorruptStore | Self::EngineLost, Kind::Etcd) => Some("etcd cannot rebuild its database"),
            (Self::Failpoint, Kind::Etcd) => Some("this build of etcd has no failpoints"),
            (Self::Replace, Kind::Etcd) => Some("etcd counts a new member before it has started"),
            (Self::Lag, Kind::Etcd) => Some("its effect is read from Mechi's log"),
            _ => None,
        }
    }

    /// The texts that this fault is expected to cause in a member's log. The judge ignores lines that contain them.
    pub fn expected_logs(self) -> &'static [&'static str] {
        match self {
            Self::FsyncError => &FSYNC_FAILED,
            Self::Failpoint => &["failpoint"],
            // sled may panic when it opens a damaged store; the member then rebuilds it.
            Self::CorruptStore => &SLED_PANICS,
            Self::All => &[FSYNC_FAILED[0], FSYNC_FAILED[1], "failpoint", SLED_PANICS[0], SLED_PANICS[1]],
            _ => &[],
        }
    }

    /// How many effects a run needs for a verdict, if its faults last for `seconds`.
    pub fn effects_wanted(self, seconds: u64) -> u64 {
        let seconds_per_effect = match self {
            Self::None => return 0,
            Self::Lag => 12,
            Self::CorruptWal
            | Self::CorruptSnapshot
            | Self::CorruptStore
            | Self::EngineLost
            | Self::Wipe
            | Self::Replace => 6,
            Self::FsyncError | Self::DiskFull | Self::DiskSlow | Self::Pause | Self::Failpoint => 4,
            _ => 3,
        };
        (seconds / seconds_per_effect).clamp(1, 5)
    }
}

impl fmt::Display for Nemesis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Nemesis {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|nemesis| nemesis.name() == name);
        found.ok_or_else(|| format!("it must be one of {}", Self::ALL.map(Self::name).join(", ")))
    }
}

/// Injects one fault after the other until the schedule ends, and records them with their effects.
///
/// # Errors
///
/// Fails if an operation on a process or a file fails. A fault may then still be in place.
pub async fn run(
    nemesis: Nemesis,
    cluster: &Cluster,
    recorder: &Arc<Recorder>,
    seed: u64,
    schedule: Schedule,
) -> Result<()> {
    match nemesis {
        Nemesis::None => tokio::time::sleep_until(schedule.end.into()).await,
        Nemesis::All => swarm::run(cluster, recorder, seed, schedule).await?,
        _ => {
            let mut ctx = Context::new(cluster, recorder, seed, schedule);
            while !ctx.is_over() {
                inject(nemesis, &mut ctx).await?;
            }
        }
    }
    Ok(())
}

/// Injects one fault and heals it.
async fn inject(nemesis: Nemesis, ctx: &mut Context<'_>) -> Result<()> {
    match nemesis {
        Nemesis::None | Nemesis::All => unreachable!("{nemesis} is no single fault"),
        Nemesis::Kill => process::kill(ctx).await,
        Nemesis::Pause => process::pause(ctx).await,
        Nemesis::RestartStorm => process::restart_storm(ctx).await,
        Nemesis::Partition => partition::inject(ctx).await,
        Nemesis::Slow => slow_links::inject(ctx).await,
        Nemesis::Clock => clock::skew(ctx).await,
        Nemesis::Admin => admin::storm(ctx).await,
        Nemesis::DiskFull => disk::fill(ctx).await,
        Nemesis::DiskSlow => disk::slow_fsyncs(ctx).await,
        Nemesis::FsyncError => disk::fail_fsync(ctx).await,
        Nemesis::CorruptWal => corruption::corrupt(ctx, corruption::Part::Wal).await,
        Nemesis::CorruptSnapshot => corruption::corrupt(ctx, corruption::Part::Snapshot).await,
        Nemesis::CorruptStore => corruption::corrupt(ctx, corruption::Part::Store).await,
        Nemesis::EngineLost => corruption::remove_store(ctx).await,
        Nemesis::Wipe => data_loss::wipe(ctx).await,
        Nemesis::Replace => data_loss::replace(ctx).await,
        Nemesis::Lag => lag::fall_behind(ctx).await,
        Nemesis::Failpoint => failpoint::trigger(ctx).await,
    }
}

/// Heals all faults, and waits until all members serve.
///
/// # Errors
///
/// Fails if a member does not serve again. The error quotes the end of the member's log.
pub async fn heal(cluster: &Cluster, recorder: &Recorder) -> Result<()> {
    cluster.heal();
    for member in 0..cluster.len() {
        if let Ok(shim) = cluster.shim(member) {
            shim.heal()?;
        }
        disk::free(cluster, member)?;
        revive(cluster, member)?;
    }
    cluster.wait_until_all_serve().await?;

    // These steps need members that serve.
    for member in 0..cluster.len() {
        disk::disarm_alarms(cluster, member).await;
        if cluster.members[member].kind == Kind::Mechi {
            failpoint::clear_all(cluster, member);
        }
    }

    recorder.nemesis("heal", Edn::Nil);
    Ok(())
}

/// Resumes a paused member, or starts one that does not run.
pub(crate) fn revive(cluster: &Cluster, member: usize) -> Result<()> {
    cluster.thaw(member)?;
    // This records a violation if the member has ended by itself, which the new start would hide.
    cluster.ended(member);
    cluster.spawn_only(member)
}

/// Whether a running member was built with failpoints.
pub fn has_failpoints(cluster: &Cluster, member: usize) -> bool {
    !failpoint::sites(cluster, member).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use Nemesis as N;

    #[test]
    fn each_kind_is_found_by_its_name() {
        for one in Nemesis::ALL {
            assert_eq!(one.name().parse(), Ok(one));
            assert!(!one.about().is_empty());
        }
        assert!("kil".parse::<Nemesis>().is_err());
        assert!(N::All.needs(Kind::Mechi).shim && N::All.needs(Kind::Mechi).small_disks);
        assert_eq!((N::None.effects_wanted(30), N::Kill.effects_wanted(17), N::Kill.effects_wanted(1)), (0, 5, 1));
    }
}
