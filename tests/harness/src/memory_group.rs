//! A memory cgroup for one server: the kernel kills a process that exceeds the group's limit.

use anyhow::{Context, Result};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Names of the files of one version of cgroups, and where it is mounted.
struct Version {
    root: &'static str,
    limit: &'static str,
    peak: &'static str,
    /// The file that counts processes that were killed for memory, as a line `oom_kill N`.
    kills: &'static str,
}

const VERSIONS: [Version; 2] = [
    Version {
        root: "/sys/fs/cgroup/memory",
        limit: "memory.limit_in_bytes",
        peak: "memory.max_usage_in_bytes",
        kills: "memory.oom_control",
    },
    Version { root: "/sys/fs/cgroup", limit: "memory.max", peak: "memory.peak", kills: "memory.events" },
];

/// A memory cgroup with a limit; it is removed when dropped, after its processes have ended.
pub struct MemoryGroup {
    path: PathBuf,
    version: &'static Version,
}

impl MemoryGroup {
    /// Creates a group with a limit of `bytes`, named after this process and `name`.
    ///
    /// # Errors
    ///
    /// Fails if this machine or user cannot create a cgroup. A test that needs one then prints the reason and ends.
    pub fn make(name: &str, bytes: u64) -> Result<Self> {
        let version = VERSIONS.iter().find(|version| Path::new(version.root).join("cgroup.procs").exists());
        let version = version.context("no cgroups are mounted")?;
        let path = Path::new(version.root).join(format!("mechi-test-{}-{name}", std::process::id()));
        std::fs::create_dir(&path).with_context(|| format!("make {}", path.display()))?;
        let group = Self { path, version };

        // Without the memory controller the kernel does not create this file.
        std::fs::write(group.path.join(version.limit), bytes.to_string()).context("limit the memory of a group")?;
        Ok(group)
    }

    /// The command prefix that starts a program inside the group.
    pub fn enter(&self) -> Vec<String> {
        let script = "echo $$ > \"$0/cgroup.procs\" && exec \"$@\"";
        ["sh", "-c", script, &self.path.display().to_string()].map(str::to_owned).into()
    }

    /// The most memory that the group has used since the last call, in bytes. That includes the page cache, which the
    /// kernel can evict.
    pub fn peak(&self) -> u64 {
        let path = self.path.join(self.version.peak);
        let peak = std::fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or_default();
        // Try to reset the peak for the next call.
        let _ = std::fs::write(path, "0");
        peak
    }

    /// The number of its processes that the kernel has killed because of the limit.
    pub fn kills(&self) -> u64 {
        let text = std::fs::read_to_string(self.path.join(self.version.kills)).expect("the group is there");
        let line = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
        line.and_then(|count| count.trim().parse().ok()).expect("the kernel counts its kills")
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        // Retry, since the kernel removes a process from the group only shortly after it was reaped.
        let _ = crate::wait::blocking_within(Duration::from_secs(1), || std::fs::remove_dir(&self.path));
    }
}
