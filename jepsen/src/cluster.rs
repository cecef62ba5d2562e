//! The servers of a run: which program, and what its members need for the planned faults.

use anyhow::{Context, Result, ensure};
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::oracle;
use mechi_harness::process::Kind;
use std::path::PathBuf;
use std::process::Command;

/// The server under test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    /// What it is.
    pub kind: Kind,
    /// Where it is.
    pub path: PathBuf,
}

impl Program {
    /// Finds a server: `mechi` of this build, `etcd` 3.5.1, or any build of either by its path.
    ///
    /// - Errors: there is no such program, or `--version` does not print an etcd version.
    pub fn find(name: &str) -> Result<Self> {
        match name {
            "mechi" => Ok(Self { kind: Kind::Mechi, path: oracle::mechi() }),
            "etcd" => Ok(Self { kind: Kind::Etcd, path: oracle::etcd() }),
            path => {
                let ran = Command::new(path).arg("--version").output().with_context(|| format!("run {path}"))?;
                let version = String::from_utf8_lossy(&ran.stdout).into_owned();
                ensure!(version.contains("etcd Version"), "{path} --version prints {version:?}, which is no etcd's");
                let kind = if version.contains("mechi") { Kind::Mechi } else { Kind::Etcd };
                Ok(Self { kind, path: std::fs::canonicalize(path)? })
            }
        }
    }
}

/// What the members need for the planned faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The library that disturbs fsyncs and the wall clock.
    pub shim: bool,
    /// A small disk for each member.
    pub small_disks: bool,
    /// Frequent flushes to the database.
    pub store: bool,
    /// A short log, so that there are snapshots.
    pub snapshots: bool,
    /// Large values beside the workload's, so that the WAL grows quickly.
    pub ballast: bool,
    /// The default flags, without those that make rare events frequent.
    pub plain: bool,
}

impl Needs {
    /// What both need.
    pub fn and(self, other: Self) -> Self {
        Self {
            shim: self.shim || other.shim,
            small_disks: self.small_disks || other.small_disks,
            store: self.store || other.store,
            snapshots: self.snapshots || other.snapshots,
            ballast: self.ballast || other.ballast,
            plain: self.plain || other.plain,
        }
    }

    fn flags(self, kind: Kind) -> Vec<&'static str> {
        if self.plain {
            return vec![];
        }
        if kind == Kind::Etcd {
            // As in etcd's own robustness tests: rare events happen within one run.
            return vec![
                "--experimental-watch-progress-notify-interval=200ms",
                "--experimental-compaction-batch-limit=10",
                "--snapshot-count=100",
            ];
        }
        let flags = [
            (true, "--watch-progress-notify-interval=200ms"),
            (self.store, "--store-flush-interval=200ms"),
            (self.snapshots, "--snapshot-log-bytes=1MiB"),
            (self.small_disks, "--quota-backend-bytes=-1"),
        ];
        flags.into_iter().filter(|(wanted, _)| *wanted).map(|(_, flag)| flag).collect()
    }
}

/// Starts the members with empty data directories and waits until all serve.
pub async fn start(program: &Program, members: usize, needs: Needs, seed: u64) -> Result<Cluster> {
    let Needs { shim, small_disks, .. } = needs;
    let setup = Setup::new(program.kind, members, &needs.flags(program.kind));
    let cluster = Cluster::prepare(&Setup { program: Some(program.path.clone()), shim, small_disks, seed, ..setup })?;
    (0..members).try_for_each(|n| cluster.spawn_only(n))?;
    cluster.wait_until_all_serve().await?;
    Ok(cluster)
}
