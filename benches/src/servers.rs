//! Starts the measured servers: etcd or Mechi, with one member or three.

use crate::load::pool::on_this_thread;
use crate::process::{self, Memory};
use anyhow::{Context, Result, ensure};
use mechi_harness::cluster::Cluster;
use mechi_harness::process::Kind;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Flags of both servers. The quota has room for the data; everything else has its default.
pub const FLAGS: [&str; 1] = ["--quota-backend-bytes=8589934592"];

/// The oldest etcd that can be compared. Version 3.4 copies its whole read buffer for each read.
const ETCD_OLDEST: (u32, u32) = (3, 5);

/// Both programs with their versions.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Programs {
    pub etcd: PathBuf,
    pub mechi: PathBuf,
    pub etcd_version: String,
    pub mechi_version: String,
}

impl Programs {
    /// Reads the versions of both programs.
    ///
    /// - Errors: a program that does not start, and an etcd before 3.5.
    pub fn find(etcd: PathBuf, mechi: PathBuf) -> Result<Self> {
        let (etcd_version, mechi_version) = (version(&etcd)?, version(&mechi)?);
        check_etcd_version(&etcd_version)?;
        Ok(Self { etcd, mechi, etcd_version, mechi_version })
    }

    /// The `mechictl` beside Mechi's program.
    pub fn mechictl(&self) -> PathBuf {
        self.mechi.with_file_name("mechictl")
    }

    /// The `etcdutl` beside etcd's program.
    pub fn etcdutl(&self) -> PathBuf {
        self.etcd.with_file_name("etcdutl")
    }

    /// The program of one kind of server.
    pub fn of(&self, kind: Kind) -> &Path {
        match kind {
            Kind::Etcd => &self.etcd,
            Kind::Mechi => &self.mechi,
        }
    }
}

/// The first two lines of a program's `--version`, and its size.
pub fn version(program: &Path) -> Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("start {}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    // Two builds of one version differ in size.
    let bytes = std::fs::metadata(program).map_or(0, |meta| meta.len());
    Ok(format!("{}, a binary of {bytes} bytes", text.lines().take(2).collect::<Vec<_>>().join(", ")))
}

/// Rejects an etcd that is too old for a comparison.
fn check_etcd_version(version: &str) -> Result<()> {
    let number = version.strip_prefix("etcd Version: ").unwrap_or(version);
    let mut parts = number.split('.').map(|part| part.parse().unwrap_or(0));
    let found: (u32, u32) = (parts.next().unwrap_or(0), parts.next().unwrap_or(0));
    ensure!(
        found >= ETCD_OLDEST,
        "{version:?} is no fair rival: etcd before 3.5 copies its whole read buffer for each read; give 3.5.1 or newer"
    );
    Ok(())
}

/// Running servers. Dropping them kills the processes and removes their data.
pub struct Servers {
    /// The processes.
    pub cluster: Cluster,
    leader: usize,
}

impl Servers {
    /// Starts `members` members with empty data directories, and waits for their leader.
    pub fn start(programs: &Programs, kind: Kind, members: usize, flags: &[&str]) -> Result<Self> {
        let flags: Vec<&str> = FLAGS.iter().chain(flags).copied().collect();
        let start = || Cluster::direct(kind, Some(programs.of(kind)), members, &flags);
        // Another program can take a free port before the server binds it. Try once more with other ports.
        let cluster = match start() {
            Err(error) if error.to_string().contains("address already in use") => start(),
            first => first,
        }?;
        let leader = on_this_thread(cluster.leader())?;
        Ok(Self { cluster, leader })
    }

    /// The client address of the leader, where a cluster is fastest.
    pub fn leader(&self) -> Vec<String> {
        vec![self.cluster.members[self.leader].endpoint()]
    }

    /// The leader's process id. Fails if another member leads than at the start.
    pub fn leader_pid(&self) -> Result<u32> {
        ensure!(on_this_thread(self.cluster.leader())? == self.leader, "the leader has changed");
        self.cluster.members[self.leader].pid().context("the leader has ended")
    }

    /// The client addresses of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.cluster.members.iter().map(|member| member.endpoint()).collect()
    }

    fn pids(&self) -> impl Iterator<Item = u32> + '_ {
        self.cluster.members.iter().filter_map(|member| member.pid())
    }

    /// The CPU time of all members so far. A member that has died counts nothing; the load reports its error.
    pub fn cpu(&self) -> Duration {
        self.pids().filter_map(|pid| process::cpu(pid).ok()).sum()
    }

    /// The bytes that all members have read from disks so far.
    pub fn disk_reads(&self) -> Result<u64> {
        self.pids().map(process::disk_reads).sum()
    }

    /// The context switches of all members so far.
    pub fn context_switches(&self) -> Result<u64> {
        self.pids().map(process::context_switches).sum()
    }

    /// The memory of all members.
    pub fn memory(&self) -> Result<Memory> {
        Ok(self.memory_of_each()?.into_iter().fold(Memory::default(), Memory::sum))
    }

    /// The memory of each member, in their order.
    pub fn memory_of_each(&self) -> Result<Vec<Memory>> {
        self.pids().map(process::memory).collect()
    }

    /// Resets the members' peaks of memory.
    pub fn reset_peak(&self) -> Result<()> {
        self.pids().try_for_each(process::reset_peak)
    }

    /// The disk space of all members.
    pub fn disk(&self) -> u64 {
        self.cluster.members.iter().map(|member| process::disk(&member.data_dir())).sum()
    }

    /// The disk space of all members by subfolder of `member`.
    pub fn disk_parts(&self) -> BTreeMap<String, u64> {
        let mut parts = BTreeMap::new();
        for member in &self.cluster.members {
            for (name, bytes) in process::disk_parts(&member.data_dir().join("member")) {
                // The folder of Mechi's store has a number after its name.
                let name = name.split('-').next().unwrap_or_default().to_owned();
                *parts.entry(name).or_default() += bytes;
            }
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etcd_before_3_5_is_rejected() {
        for good in ["etcd Version: 3.5.1, Git SHA: e8732fb5f", "etcd Version: 3.7.0-rc.1", "etcd Version: 4.0.0"] {
            check_etcd_version(good).expect(good);
        }
        for bad in ["etcd Version: 3.4.23", "etcd Version: 2.3.8", "bash 5", ""] {
            check_etcd_version(bad).expect_err(bad);
        }
    }
}
