//! The servers of a run: which program, and what its members need for the planned faults.

use anyhow::{Context, Result, ensure};
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::oracle;
use mechi_harness::process::Kind;
use std::path::PathBuf;
use std::process::Command;

/// The default election timeout of both servers.
pub const ELECTION_MS: u64 = 1_000;

/// The server under test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    /// Whether the server is Mechi or etcd.
    pub kind: Kind,
    /// The path of the executable.
    pub path: PathBuf,
}

impl Program {
    /// Finds a server: `mechi` of this build, `etcd` 3.5.1, or any build of either by its path.
    ///
    /// # Errors
    ///
    /// Fails if there is no such program, or if its `--version` does not print a version of etcd.
    pub fn find(name: &str) -> Result<Self> {
        match name {
            "mechi" => Ok(Self { kind: Kind::Mechi, path: oracle::mechi() }),
            "etcd" => Ok(Self { kind: Kind::Etcd, path: oracle::etcd() }),
            path => Self::identify(path),
        }
    }

    fn identify(path: &str) -> Result<Self> {
        let output = Command::new(path).arg("--version").output().with_context(|| format!("run {path}"))?;
        let version = String::from_utf8_lossy(&output.stdout);
        ensure!(version.contains("etcd Version"), "{path} --version prints {version:?}, which is no etcd's");

        let kind = if version.contains("mechi") { Kind::Mechi } else { Kind::Etcd };
        Ok(Self { kind, path: std::fs::canonicalize(path)? })
    }
}

/// What the members need for the planned faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// A preloaded library that disturbs fsyncs and the wall clock.
    pub shim: bool,
    /// A small disk for each member.
    pub small_disks: bool,
    /// Frequent flushes to the database.
    pub frequent_flushes: bool,
    /// A short log, so that there are snapshots.
    pub snapshots: bool,
    /// A client that writes large values in addition to the workload, so that the WAL grows quickly.
    pub ballast: bool,
    /// Whether to run with the server's defaults, and omit the flags that make rare events frequent.
    pub default_flags: bool,
}

impl Needs {
    /// Combines the needs of two faults.
    pub fn union(self, other: Self) -> Self {
        Self {
            shim: self.shim || other.shim,
            small_disks: self.small_disks || other.small_disks,
            frequent_flushes: self.frequent_flushes || other.frequent_flushes,
            snapshots: self.snapshots || other.snapshots,
            ballast: self.ballast || other.ballast,
            default_flags: self.default_flags || other.default_flags,
        }
    }

    fn flags(self, kind: Kind) -> Vec<&'static str> {
        if self.default_flags {
            return vec![];
        }
        if kind == Kind::Etcd {
            // etcd's own robustness tests use these flags to make rare events happen within one run.
            return vec![
                "--experimental-watch-progress-notify-interval=200ms",
                "--experimental-compaction-batch-limit=10",
                "--snapshot-count=100",
            ];
        }

        let mut flags = vec!["--watch-progress-notify-interval=200ms"];
        if self.frequent_flushes {
            flags.push("--store-flush-interval=200ms");
        }
        if self.snapshots {
            flags.push("--snapshot-log-bytes=1MiB");
        }
        if self.small_disks {
            flags.push("--quota-backend-bytes=-1");
        }
        flags
    }
}

/// Starts the members with empty data directories, and waits until all serve.
pub async fn start(program: &Program, members: usize, needs: Needs, seed: u64) -> Result<Cluster> {
    let setup = Setup {
        program: Some(program.path.clone()),
        shim: needs.shim,
        small_disks: needs.small_disks,
        seed,
        ..Setup::new(program.kind, members, &needs.flags(program.kind))
    };
    let cluster = Cluster::prepare(&setup)?;

    for member in 0..members {
        cluster.spawn_only(member)?;
    }
    cluster.wait_until_all_serve().await?;
    Ok(cluster)
}
