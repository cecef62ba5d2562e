//! How much memory there is to use, and how much of it the kernel charges to this process now.
//!
//! The limit is the machine's RAM, or less if a cgroup says so. It is read anew each time, since a container can be
//! resized while it runs.

use super::limits::{MEMORY_LIMIT_MIN, MEMORY_OVERHEAD_BYTES, MEMORY_OVERHEAD_FACTOR};
use crate::platform;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The RAM that is assumed if the system does not report it. It is small, because an underestimate only slows the
/// member down, while an overestimate can get it killed.
const UNKNOWN_MACHINE_BYTES: u64 = 1 << 30;

/// Whether `--memory-limit` was left unset, so that this process uses [`default_limit`].
static IS_LIMIT_DERIVED: AtomicBool = AtomicBool::new(false);

/// The files of one version of cgroups.
struct CgroupVersion {
    /// Its mount point, from the root of the file system.
    mount: &'static str,
    /// The files that contain a memory limit. `memory.high` counts as a limit, because the kernel stalls a process that
    /// exceeds it.
    limits: &'static [&'static str],
    /// The lines of `memory.stat` that count against the limit, and that the kernel cannot reclaim without swap.
    charges: &'static [&'static str],
}

/// Sockets are not among the charges, because version 1 counts them against a separate limit.
const V1: CgroupVersion = CgroupVersion {
    mount: "sys/fs/cgroup/memory",
    limits: &["memory.limit_in_bytes"],
    charges: &["total_rss", "total_shmem"],
};

const V2: CgroupVersion = CgroupVersion {
    mount: "sys/fs/cgroup",
    limits: &["memory.max", "memory.high"],
    charges: &["anon", "sock", "shmem", "kernel_stack", "pagetables", "percpu", "slab_unreclaimable"],
};

/// The default of `--memory-limit`, in bytes. It is chosen so that the whole process fits into its cgroup or machine.
pub fn default_limit() -> u64 {
    IS_LIMIT_DERIVED.store(true, Relaxed);
    default_limit_of(1)
}

/// The default memory limit for each of `members` processes that share this machine or cgroup.
pub fn default_limit_of(members: usize) -> u64 {
    limit_fitting_into(total() / members.max(1) as u64)
}

/// What the cgroup or the machine allows this process, in bytes.
pub fn total() -> u64 {
    Gauge::of_process().read().limit_bytes
}

/// The `--memory-limit` with which a process, including its overhead, fits into `total` bytes.
fn limit_fitting_into(total: u64) -> u64 {
    (total.saturating_sub(MEMORY_OVERHEAD_BYTES) / MEMORY_OVERHEAD_FACTOR).max(MEMORY_LIMIT_MIN)
}

/// The memory of this process at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// What the cgroup or the machine allows.
    pub limit_bytes: u64,
    /// The unreclaimable memory that counts against `limit_bytes`; 0 if the system does not report it.
    pub charged_bytes: u64,
}

impl Usage {
    /// Whether more than this percentage of the limit is charged.
    pub fn exceeds(&self, percent: u64) -> bool {
        self.charged_bytes > self.limit_bytes / 100 * percent
    }

    /// The default `--memory-limit` for the current `limit_bytes`; `None` if that flag was set explicitly.
    pub fn derived_limit(&self) -> Option<u64> {
        IS_LIMIT_DERIVED.load(Relaxed).then(|| limit_fitting_into(self.limit_bytes))
    }
}

/// Reads the [`Usage`].
pub struct Gauge {
    machine_bytes: u64,
    /// The process's cgroup and all above it, the innermost first.
    groups: Vec<(PathBuf, &'static CgroupVersion)>,
}

impl Gauge {
    /// Finds the cgroups of this process.
    pub fn of_process() -> Self {
        Self::below(Path::new("/"), platform::memory_bytes().unwrap_or(UNKNOWN_MACHINE_BYTES))
    }

    fn below(root: &Path, machine_bytes: u64) -> Self {
        let mut groups = Vec::new();
        for line in read(&root.join("proc/self/cgroup")).unwrap_or_default().lines() {
            let mut parts = line.splitn(3, ':').skip(1);
            let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
            let version = match controllers {
                "" => &V2,
                _ if controllers.split(',').any(|name| name == "memory") => &V1,
                _ => continue,
            };

            // List every ancestor up to the root. In a container, the process's own group may be mounted at the root,
            // and the longer paths then do not exist.
            for group in Path::new(path.trim_start_matches('/')).ancestors() {
                groups.push((root.join(version.mount).join(group), version));
            }
        }
        Self { machine_bytes, groups }
    }

    /// Reads the current usage. If no cgroup sets a limit, only this process's memory is counted, because such a cgroup
    /// may contain a whole login session.
    pub fn read(&self) -> Usage {
        let lowest = self.lowest_limit().filter(|limit| limit.bytes < self.machine_bytes);
        let charged = lowest.and_then(|limit| limit.charge()).or_else(platform::anonymous_bytes);
        let limit_bytes = lowest.map_or(self.machine_bytes, |limit| limit.bytes);
        Usage { limit_bytes, charged_bytes: charged.unwrap_or(0) }
    }

    /// The lowest limit of any group. Of equal limits, it is the outermost, since that group is charged the most.
    fn lowest_limit(&self) -> Option<GroupLimit<'_>> {
        let mut limits = Vec::new();
        for (group, version) in self.groups.iter().rev() {
            for name in version.limits {
                // A file that contains `max` sets no limit. It fails to parse, and is skipped.
                if let Some(bytes) = read(&group.join(name)).and_then(|text| text.trim().parse().ok()) {
                    limits.push(GroupLimit { bytes, group, version });
                }
            }
        }
        limits.into_iter().min_by_key(|limit| limit.bytes)
    }
}

/// A memory limit, and the cgroup that sets it.
#[derive(Clone, Copy)]
struct GroupLimit<'a> {
    bytes: u64,
    group: &'a Path,
    version: &'a CgroupVersion,
}

impl GroupLimit<'_> {
    /// The unreclaimable memory that counts against the limit, also that of other processes and of the groups below.
    fn charge(&self) -> Option<u64> {
        let figures = read(&self.group.join("memory.stat"))?;
        let lines = figures.lines().filter_map(|line| line.split_once(' '));
        let charges = lines.filter(|(name, _)| self.version.charges.contains(name));
        charges.filter_map(|(_, bytes)| bytes.parse().ok()).reduce(u64::saturating_add)
    }
}

fn read(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE_BYTES: u64 = 8 << 30;

    fn write(root: &Path, files: &[(&str, &str)]) {
        for (path, text) in files {
            let path = root.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
    }

    fn usage(files: &[(&str, &str)]) -> Usage {
        let root = tempfile::tempdir().unwrap();
        write(root.path(), files);
        Gauge::below(root.path(), MACHINE_BYTES).read()
    }

    #[test]
    fn twice_the_default_limit_plus_overhead_fits_into_memory() {
        for total in [512 << 20, 1 << 30, 24 << 30] {
            assert_eq!(limit_fitting_into(total) * 2 + MEMORY_OVERHEAD_BYTES, total);
        }
        assert_eq!(limit_fitting_into(1 << 20), MEMORY_LIMIT_MIN);
    }

    #[test]
    fn version_2_charges_sockets_and_not_the_page_cache_against_the_least_limit() {
        let figures = "anon 100\nfile 9000\nkernel_stack 1\npagetables 2\nsock 400\nanon_thp 50\nslab_reclaimable 70\n";
        let found = usage(&[
            ("proc/self/cgroup", "0::/slice/unit\n"),
            ("sys/fs/cgroup/slice/unit/memory.max", "max\n"),
            ("sys/fs/cgroup/slice/unit/memory.high", "2000\n"),
            ("sys/fs/cgroup/slice/unit/memory.stat", figures),
            ("sys/fs/cgroup/slice/memory.max", "3000\n"),
            ("sys/fs/cgroup/slice/memory.stat", "anon 2900\n"),
        ]);
        assert_eq!(found, Usage { limit_bytes: 2000, charged_bytes: 503 });
    }

    #[test]
    fn a_parents_limit_is_compared_with_the_charge_of_all_groups_below_it() {
        for own_limit in ["max\n", "3000\n", "4000\n"] {
            let found = usage(&[
                ("proc/self/cgroup", "0::/slice/unit\n"),
                ("sys/fs/cgroup/slice/unit/memory.max", own_limit),
                ("sys/fs/cgroup/slice/unit/memory.stat", "anon 100\n"),
                ("sys/fs/cgroup/slice/memory.max", "3000\n"),
                ("sys/fs/cgroup/slice/memory.stat", "anon 2900\n"),
            ]);
            assert_eq!(found, Usage { limit_bytes: 3000, charged_bytes: 2900 }, "{own_limit}");
        }
    }

    #[test]
    fn version_1_is_read_in_a_container_that_has_its_group_at_the_root() {
        let found = usage(&[
            ("proc/self/cgroup", "nonsense\n3:cpu:/x\n12:cpuset,memory:/docker/a\n0::/\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "2000\n"),
            ("sys/fs/cgroup/memory/memory.stat", "rss 7\ntotal_cache 900\ntotal_rss 100\ntotal_shmem 20\n"),
        ]);
        assert_eq!(found, Usage { limit_bytes: 2000, charged_bytes: 120 });
    }

    #[test]
    fn without_a_limit_below_its_ram_the_machine_counts() {
        let unlimited = [
            ("proc/self/cgroup", "4:memory:/\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("sys/fs/cgroup/memory/memory.stat", "total_rss 9000000000000\n"),
        ];
        for found in [usage(&[]), usage(&unlimited)] {
            assert!(found.limit_bytes == MACHINE_BYTES && !found.exceeds(100), "{found:?}");
        }
    }

    #[test]
    fn a_resize_is_seen_by_the_next_read() {
        let root = tempfile::tempdir().unwrap();
        write(root.path(), &[("proc/self/cgroup", "0::/\n")]);
        let gauge = Gauge::below(root.path(), MACHINE_BYTES);
        for (text, bytes) in [("3000", 3000), ("2000", 2000), ("max", MACHINE_BYTES)] {
            write(root.path(), &[("sys/fs/cgroup/memory.max", text)]);
            assert_eq!(gauge.read().limit_bytes, bytes);
        }
    }
}
