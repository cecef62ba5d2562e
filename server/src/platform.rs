//! What Linux and macOS do in different ways. `docs/start/install.md` lists the effects for users.
//!
//! Durable syncs need nothing here: on macOS, std's `sync_all` and `sync_data` call `fcntl(F_FULLFSYNC)`, which also
//! flushes the drive's cache.

pub use system::*;

#[cfg(target_os = "linux")]
mod system {
    use rustix::fs::{Advice, fadvise};
    use rustix::process::{Signal, set_parent_process_death_signal};
    use std::fs::{self, File};
    use std::io;
    use std::num::NonZeroU64;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::SocketAddr;

    /// The directory with an entry for each open file descriptor.
    pub const OPEN_FDS: &str = "/proc/self/fd";

    /// Drops the synced pages of a file, or of its first `bytes`, from the page cache. Errors are ignored.
    pub fn uncache(file: &File, bytes: Option<NonZeroU64>) {
        let _ = fadvise(file, 0, bytes, Advice::DontNeed);
    }

    /// Makes reads cache only the pages that they ask for. Errors are ignored.
    pub fn disable_readahead(file: &File) {
        let _ = fadvise(file, 0, None, Advice::Random);
    }

    /// The id of this boot of the machine.
    pub fn boot_id() -> Option<String> {
        Some(fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
    }

    /// Seconds since the machine has booted.
    pub fn uptime_seconds() -> Option<u64> {
        Some(rustix::system::sysinfo().uptime.unsigned_abs())
    }

    /// The machine's RAM.
    pub fn memory_bytes() -> Option<u64> {
        kilobytes(&fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:")
    }

    /// This process's resident memory that the kernel cannot reclaim.
    pub fn anonymous_bytes() -> Option<u64> {
        kilobytes(&fs::read_to_string("/proc/self/status").ok()?, "RssAnon:")
    }

    fn kilobytes(text: &str, name: &str) -> Option<u64> {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
    }

    /// The kernel's bound on a process's open files, if the hard limit may exceed it.
    pub fn open_files_bound() -> Option<u64> {
        None
    }

    /// Has SIGTERM sent to this process when its parent exits.
    pub fn terminate_with_parent() -> io::Result<()> {
        Ok(set_parent_process_death_signal(Some(Signal::TERM))?)
    }

    /// The address of a Unix socket in the abstract namespace.
    pub fn abstract_socket(name: &[u8]) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(name)
    }
}

#[cfg(target_os = "macos")]
#[allow(missing_docs, reason = "the module for Linux has them")]
mod system {
    use rustix::process::{Signal, getpid, getppid, kill_process};
    use std::fs::File;
    use std::io;
    use std::num::NonZeroU64;
    use std::os::unix::net::SocketAddr;
    use std::time::{Duration, UNIX_EPOCH};

    pub const OPEN_FDS: &str = "/dev/fd";

    const PARENT_POLL: Duration = Duration::from_millis(200);

    // macOS has no posix_fadvise, and both only save memory or time.
    pub fn uncache(_: &File, _: Option<NonZeroU64>) {}

    pub fn disable_readahead(_: &File) {}

    pub fn boot_id() -> Option<String> {
        sysctl("kern.bootsessionuuid")
    }

    pub fn uptime_seconds() -> Option<u64> {
        // `{ sec = 1700000000, usec = 5 } Tue Nov 14 22:13:20 2023`
        let booted = sysctl("kern.boottime")?.split([' ', ',']).find_map(|word| word.parse().ok())?;
        UNIX_EPOCH.elapsed().ok()?.as_secs().checked_sub(booted)
    }

    pub fn memory_bytes() -> Option<u64> {
        sysctl("hw.memsize")?.parse().ok()
    }

    pub fn anonymous_bytes() -> Option<u64> {
        None
    }

    pub fn open_files_bound() -> Option<u64> {
        sysctl("kern.maxfilesperproc")?.parse().ok()
    }

    pub fn terminate_with_parent() -> io::Result<()> {
        let parent = getppid();
        let follow = move || {
            while getppid() == parent {
                std::thread::sleep(PARENT_POLL);
            }
            kill_process(getpid(), Signal::TERM)
        };
        std::thread::Builder::new().name("parent".into()).spawn(follow).map(drop)
    }

    pub fn abstract_socket(_: &[u8]) -> io::Result<SocketAddr> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "only Linux has abstract sockets"))
    }

    fn sysctl(name: &str) -> Option<String> {
        let output = std::process::Command::new("/usr/sbin/sysctl").args(["-n", name]).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_reports_its_memory_boot_and_uptime() {
        assert!(memory_bytes().unwrap() > 64 << 20);
        assert_eq!(boot_id().unwrap().len(), 36, "a UUID");
        assert!(uptime_seconds().unwrap() > 0);
    }
}
