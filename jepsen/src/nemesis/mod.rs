//! Faults: their kinds, how a run injects one after the other, and how everything is healed.
//!
//! In reading order: `context` (what every kind uses), one file for each family of kinds, `swarm` (several kinds at once),
//! [`ballast`] (large values for kinds that need a long WAL).

pub mod ballast;
mod context;
mod process;
mod network;
mod clock;
mod disk;
mod damage;
mod files;
mod lag;
mod admin;
mod failpoint;
mod swarm;

pub(crate) use admin::move_leader;
pub use context::Schedule;
pub(crate) use context::sample;
pub(crate) use network::draw as draw_cut;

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

use Nemesis as N;

/// Logged when sled panics on a damaged store: the place in sled, and that the store is rebuilt.
const SLED_PANICS: [&str; 2] = ["/sled-0", "the database is damaged: engine lost"];

/// Logged after a failed fsync: the error, and why the database is discarded if sled has panicked on it.
const FSYNC_FAILED: [&str; 2] = ["Input/output error", "sled panicked"];

impl Nemesis {
    /// Every kind, in the order of a report.
    pub const ALL: [Self; 20] = [
        N::None,
        N::Kill,
        N::Pause,
        N::Partition,
        N::Slow,
        N::Clock,
        N::Admin,
        N::DiskFull,
        N::DiskSlow,
        N::FsyncError,
        N::CorruptWal,
        N::CorruptSnapshot,
        N::CorruptStore,
        N::EngineLost,
        N::Wipe,
        N::Replace,
        N::RestartStorm,
        N::Lag,
        N::Failpoint,
        N::All,
    ];

    /// Its name on a command line and in a report.
    pub fn name(self) -> &'static str {
        match self {
            N::None => "none",
            N::Kill => "kill",
            N::Pause => "pause",
            N::Partition => "partition",
            N::Slow => "slow",
            N::Clock => "clock",
            N::Admin => "admin",
            N::DiskFull => "disk-full",
            N::DiskSlow => "disk-slow",
            N::FsyncError => "fsync-error",
            N::CorruptWal => "corrupt-wal",
            N::CorruptSnapshot => "corrupt-snapshot",
            N::CorruptStore => "corrupt-store",
            N::EngineLost => "engine-lost",
            N::Wipe => "wipe",
            N::Replace => "replace",
            N::RestartStorm => "restart-storm",
            N::Lag => "lag",
            N::Failpoint => "failpoint",
            N::All => "all",
        }
    }

    /// What it does, in one line.
    pub fn about(self) -> &'static str {
        match self {
            N::None => "no fault",
            N::Kill => "kill -9 or SIGTERM of one member, a minority, all, or the leader",
            N::Pause => "SIGSTOP of one member, a minority, all, or the leader",
            N::Partition => {
                "one member alone, halves, a ring, one direction, a bridge, clients only, one link after the other"
            }
            N::Slow => "delays, lost packets and closed connections, between members and to clients",
            N::Clock => "the wall clock jumps, oscillates, or runs at another rate",
            N::Admin => "frequent compactions, transfers of leadership, defragmentations",
            N::DiskFull => "the disk is full",
            N::DiskSlow => "each fsync takes 50 ms to 2 s",
            N::FsyncError => "an fsync fails with EIO",
            N::CorruptWal => "flipped bits, wrong pages and truncations in a stopped member's log",
            N::CorruptSnapshot => "the same in its snapshots",
            N::CorruptStore => "the same in its working store",
            N::EngineLost => "a stopped member loses its working store",
            N::Wipe => "a member starts with an empty directory, then gets its own back",
            N::Replace => "a member, often the leader, loses its machine, and a new one takes its place",
            N::RestartStorm => "all members are killed every 2 s",
            N::Lag => "a follower is down until it needs a snapshot; its transfer is disturbed",
            N::Failpoint => "the server ends or waits at a failpoint",
            N::All => "a random half of all kinds, two at a time",
        }
    }

    /// What members of this kind need for it.
    pub fn needs(self, kind: Kind) -> Needs {
        let none = Needs::default();
        match self {
            N::Clock | N::DiskSlow | N::FsyncError => Needs { shim: kind == Kind::Mechi, ..none },
            N::DiskFull => Needs { small_disks: true, ..none },
            // The end of a killed member's WAL is spared, and a short WAL has nothing else.
            N::CorruptWal => Needs { ballast: true, ..none },
            N::CorruptSnapshot | N::Lag => Needs { snapshots: true, ballast: true, ..none },
            N::CorruptStore | N::EngineLost => Needs { store: true, ..none },
            N::All => swarm::kinds().fold(none, |needs, one| needs.and(one.needs(kind))),
            _ => none,
        }
    }

    /// Why it is impossible with a server of this kind; `None` if it is possible.
    pub fn impossible(self, kind: Kind) -> Option<&'static str> {
        match (self, kind) {
            (N::Clock | N::DiskSlow | N::FsyncError, Kind::Etcd) => {
                Some("a Go program does not call the C library, where this fault is injected")
            }
            (N::CorruptStore | N::EngineLost, Kind::Etcd) => Some("etcd cannot rebuild its database"),
            (N::Failpoint, Kind::Etcd) => Some("this build of etcd has no failpoints"),
            (N::Replace, Kind::Etcd) => Some("etcd counts a new member before it has started"),
            (N::Lag, Kind::Etcd) => Some("its effect is read from Mechi's log"),
            _ => None,
        }
    }

    /// Texts that it may cause in a member's log, although they are suspicious elsewhere.
    pub fn expected_logs(self) -> &'static [&'static str] {
        match self {
            N::FsyncError => &FSYNC_FAILED,
            N::Failpoint => &["failpoint"],
            // sled may panic when it opens a damaged store; the member then rebuilds it.
            N::CorruptStore => &SLED_PANICS,
            N::All => &[FSYNC_FAILED[0], FSYNC_FAILED[1], "failpoint", SLED_PANICS[0], SLED_PANICS[1]],
            _ => &[],
        }
    }

    /// How many effects a run with so many seconds of faults needs for a verdict.
    pub fn effects_wanted(self, seconds: u64) -> u64 {
        // Seconds that one fault of this kind takes at the most.
        let per_effect = match self {
            N::None => return 0,
            N::Lag => 12,
            N::CorruptWal | N::CorruptSnapshot | N::CorruptStore | N::EngineLost | N::Wipe | N::Replace => 6,
            N::FsyncError | N::DiskFull | N::DiskSlow | N::Pause | N::Failpoint => 4,
            _ => 3,
        };
        (seconds / per_effect).clamp(1, 5)
    }
}

impl fmt::Display for Nemesis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Nemesis {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let names = || Self::ALL.map(Self::name).join(", ");
        Self::ALL.into_iter().find(|one| one.name() == text).ok_or_else(|| format!("it must be one of {}", names()))
    }
}

/// Injects one fault after the other until the schedule ends, and records them with their effects.
///
/// - Errors: a process or a file could not be handled; a fault may still be there.
pub async fn run(
    nemesis: Nemesis,
    cluster: &Cluster,
    recorder: &Arc<Recorder>,
    seed: u64,
    schedule: Schedule,
) -> Result<()> {
    let mut ctx = Context::new(cluster, recorder, seed, schedule);
    match nemesis {
        N::None => {
            tokio::time::sleep_until(schedule.end.into()).await;
            Ok(())
        }
        N::All => swarm::run(cluster, recorder, seed, schedule).await,
        one => {
            while !ctx.is_over() {
                inject(one, &mut ctx).await?;
            }
            Ok(())
        }
    }
}

/// Injects one fault and heals it.
async fn inject(nemesis: Nemesis, ctx: &mut Context<'_>) -> Result<()> {
    match nemesis {
        N::None | N::All => ctx.hold(100..1_000).await,
        N::Kill => return process::kill(ctx).await,
        N::Pause => return process::pause(ctx).await,
        N::RestartStorm => return process::restart_storm(ctx).await,
        N::Partition => return network::partition(ctx).await,
        N::Slow => return network::slow(ctx).await,
        N::Clock => return clock::change(ctx).await,
        N::Admin => return admin::storm(ctx).await,
        N::DiskFull => return disk::fill(ctx).await,
        N::DiskSlow => return disk::slow(ctx).await,
        N::FsyncError => return disk::fail(ctx).await,
        N::CorruptWal => return files::corrupt(ctx, files::Part::Wal).await,
        N::CorruptSnapshot => return files::corrupt(ctx, files::Part::Snapshot).await,
        N::CorruptStore => return files::corrupt(ctx, files::Part::Store).await,
        N::EngineLost => return files::lose_store(ctx).await,
        N::Wipe => return files::wipe(ctx).await,
        N::Replace => return files::replace(ctx).await,
        N::Lag => return lag::fall_behind(ctx).await,
        N::Failpoint => return failpoint::hit(ctx).await,
    }
    Ok(())
}

/// Heals all faults and waits until all members serve.
///
/// - Errors: a member does not serve again; with the end of its log.
pub async fn heal(cluster: &Cluster, recorder: &Recorder) -> Result<()> {
    cluster.heal();
    for n in 0..cluster.len() {
        if let Ok(shim) = cluster.shim(n) {
            shim.heal()?;
        }
        disk::free(cluster, n)?;
        cluster.thaw(n)?;
        cluster.ended(n);
        cluster.spawn_only(n)?;
    }
    cluster.wait_until_all_serve().await?;
    for n in 0..cluster.len() {
        disk::disarm(cluster, n).await;
        if cluster.members[n].kind == Kind::Mechi && has_failpoints(cluster, n) {
            failpoint::clear(cluster, n);
        }
    }
    recorder.nemesis("heal", Edn::Nil);
    Ok(())
}

/// Whether a running member was built with failpoints.
pub fn has_failpoints(cluster: &Cluster, n: usize) -> bool {
    !failpoint::sites(cluster, n).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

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
