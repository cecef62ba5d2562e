//! The system calls that differ between Linux and macOS. `docs/start/install.md` lists the effects for users.
//!
//! Durable syncs need nothing here: on macOS, std's `sync_all` and `sync_data` call `fcntl(F_FULLFSYNC)`, which also
//! flushes the drive's cache.

pub use system::*;

/// The state of the kernel's send queue for a TCP socket.
#[derive(Clone, Copy, Debug, Default)]
pub struct SendQueue {
    /// The bytes that are not sent or not acknowledged.
    pub bytes: usize,
    /// All bytes that the other end has acknowledged so far.
    pub acknowledged_bytes: u64,
}

#[cfg(target_os = "linux")]
mod system {
    use super::SendQueue;
    use rustix::fs::{Advice, AtFlags, CWD, StatxAttributes, StatxFlags, fadvise, statx};
    use rustix::process::{Signal, set_parent_process_death_signal};
    use socket2::SockRef;
    use std::ffi::c_int;
    use std::fs::{self, File};
    use std::io;
    use std::num::NonZeroU64;
    use std::os::fd::{BorrowedFd, RawFd};
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::SocketAddr;
    use std::path::Path;
    use std::time::Duration;

    /// The directory with an entry for each open file descriptor.
    pub const OPEN_FDS: &str = "/proc/self/fd";

    /// Drops the synced pages of `bytes` from `offset` on, or of all the rest, from the page cache. Errors are ignored.
    pub fn uncache(file: &File, offset: u64, bytes: Option<NonZeroU64>) {
        let _ = fadvise(file, offset, bytes, Advice::DontNeed);
    }

    /// Makes reads cache only the pages that they ask for. Errors are ignored.
    pub fn disable_readahead(file: &File) {
        let _ = fadvise(file, 0, None, Advice::Random);
    }

    /// Begins to read a part of a file into the page cache, without waiting for it. Errors are ignored.
    pub fn read_ahead(file: &File, offset: u64, bytes: NonZeroU64) {
        let _ = fadvise(file, offset, Some(bytes), Advice::WillNeed);
    }

    /// Whether the file is on ext4 or XFS, whose first write to an allocated block costs more than later ones.
    pub fn overwrites_in_place(file: &File) -> bool {
        rustix::fs::fstatfs(file).is_ok_and(|reported| [0xEF53, 0x5846_5342].contains(&reported.f_type))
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
        read_size_bytes("/proc/meminfo", "MemTotal:")
    }

    /// This process's resident memory that the kernel cannot reclaim.
    pub fn anonymous_bytes() -> Option<u64> {
        read_size_bytes("/proc/self/status", "RssAnon:")
    }

    /// Reads a size from a line such as `MemTotal:  16384 kB`.
    fn read_size_bytes(path: &str, label: &str) -> Option<u64> {
        let text = fs::read_to_string(path).ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix(label))?;
        let kilobytes: u64 = value.trim().strip_suffix("kB")?.trim().parse().ok()?;
        kilobytes.checked_mul(1024)
    }

    /// Makes writes to a TCP socket wait while it holds `bytes` that are not sent yet. Bytes in flight do not count, so
    /// this costs no throughput on a long link. Errors are ignored.
    pub fn limit_unsent(socket: &SockRef<'_>, bytes: u32) {
        let _ = socket.set_tcp_notsent_lowat(bytes);
    }

    /// Configures a TCP socket so that closing it resets the connection and frees the send queue. Errors are ignored.
    #[allow(unsafe_code)]
    pub(crate) fn reset_at_close(socket: RawFd) {
        // SAFETY: the descriptor is open. `pool::Socket` calls this under a lock, which the connection takes
        // before it closes the descriptor.
        let socket = unsafe { BorrowedFd::borrow_raw(socket) };
        let _ = SockRef::from(&socket).set_linger(Some(Duration::ZERO));
    }

    /// The send queue of a TCP socket. Before Linux 4.19, the result does not include the bytes in flight.
    #[allow(unsafe_code)]
    pub fn send_queue(socket: RawFd) -> Option<SendQueue> {
        unsafe extern "C" {
            fn getsockopt(socket: c_int, level: c_int, name: c_int, value: *mut u8, bytes: *mut u32) -> c_int;
        }
        const IPPROTO_TCP: c_int = 6;
        const TCP_INFO: c_int = 11;
        // The offsets in `struct tcp_info` of `linux/tcp.h`, which only ever grows at its end.
        const BYTES_ACKED: usize = 120;
        const NOTSENT_BYTES: usize = 144;
        const BYTES_SENT: usize = 200;
        const BYTES_RETRANS: usize = 208;

        let mut info = [0_u8; BYTES_RETRANS + 8];
        let mut info_bytes = info.len() as u32;
        // SAFETY: the kernel writes at most `info_bytes` into `info`, and checks the descriptor.
        if unsafe { getsockopt(socket, IPPROTO_TCP, TCP_INFO, info.as_mut_ptr(), &raw mut info_bytes) } != 0 {
            return None;
        }

        let u64_at = |offset: usize| info[offset..].first_chunk().copied().map(u64::from_ne_bytes);
        let unsent = u32::from_ne_bytes(*info[NOTSENT_BYTES..].first_chunk()?);
        let acknowledged_bytes = u64_at(BYTES_ACKED)?;
        // The sent bytes include those that were sent again.
        let in_flight = u64_at(BYTES_SENT)?.saturating_sub(u64_at(BYTES_RETRANS)? + acknowledged_bytes);
        Some(SendQueue { bytes: unsent as usize + in_flight as usize, acknowledged_bytes })
    }

    /// The kernel's own bound on a process's open files, on systems where it can be lower than the hard resource limit.
    pub fn open_files_bound() -> Option<u64> {
        None
    }

    /// Arranges that this process gets SIGTERM when its parent exits.
    pub fn terminate_with_parent() -> io::Result<()> {
        Ok(set_parent_process_death_signal(Some(Signal::TERM))?)
    }

    /// Whether the kernel reports `path` as a mount point. Linux does so since 5.8, for bind mounts too.
    pub fn is_mount_root(path: &Path) -> bool {
        let status = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
        status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    }

    /// The address of a Unix socket in the abstract namespace.
    pub fn abstract_socket(name: &[u8]) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(name)
    }
}

#[cfg(target_os = "macos")]
#[allow(missing_docs, reason = "the module for Linux documents the same items")]
mod system {
    use super::SendQueue;
    use rustix::process::{Signal, getpid, getppid, kill_process};
    use socket2::SockRef;
    use std::fs::File;
    use std::io;
    use std::num::NonZeroU64;
    use std::os::fd::RawFd;
    use std::os::unix::net::SocketAddr;
    use std::path::Path;
    use std::time::{Duration, UNIX_EPOCH};

    pub const OPEN_FDS: &str = "/dev/fd";

    const PARENT_POLL: Duration = Duration::from_millis(200);

    // macOS has no posix_fadvise. These three functions only save memory or time, so they may do nothing.
    pub fn uncache(_: &File, _: u64, _: Option<NonZeroU64>) {}

    pub fn disable_readahead(_: &File) {}

    pub fn read_ahead(_: &File, _: u64, _: NonZeroU64) {}

    pub fn overwrites_in_place(_: &File) -> bool {
        false
    }

    pub fn boot_id() -> Option<String> {
        sysctl("kern.bootsessionuuid")
    }

    pub fn uptime_seconds() -> Option<u64> {
        // The boot time is the first number in output such as `{ sec = 1700000000, usec = 5 } Tue Nov 14 22:13:20
        // 2023`.
        let booted = sysctl("kern.boottime")?.split([' ', ',']).find_map(|word| word.parse().ok())?;
        UNIX_EPOCH.elapsed().ok()?.as_secs().checked_sub(booted)
    }

    pub fn memory_bytes() -> Option<u64> {
        sysctl("hw.memsize")?.parse().ok()
    }

    pub fn anonymous_bytes() -> Option<u64> {
        None
    }

    // The next three functions keep socket buffers from filling a cgroup's memory. macOS has no cgroups, so they do
    // nothing.
    pub fn limit_unsent(_: &SockRef<'_>, _: u32) {}

    pub(crate) fn reset_at_close(_: RawFd) {}

    pub fn send_queue(_: RawFd) -> Option<SendQueue> {
        None
    }

    pub fn open_files_bound() -> Option<u64> {
        sysctl("kern.maxfilesperproc")?.parse().ok()
    }

    pub fn terminate_with_parent() -> io::Result<()> {
        let parent = getppid();
        // A process gets a new parent when its old one exits.
        let watch_parent = move || {
            while getppid() == parent {
                std::thread::sleep(PARENT_POLL);
            }
            kill_process(getpid(), Signal::TERM)
        };
        std::thread::Builder::new().name("parent".into()).spawn(watch_parent).map(drop)
    }

    pub fn is_mount_root(_: &Path) -> bool {
        false
    }

    pub fn abstract_socket(_: &[u8]) -> io::Result<SocketAddr> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "only Linux has abstract sockets"))
    }

    fn sysctl(name: &str) -> Option<String> {
        let output = std::process::Command::new("/usr/sbin/sysctl").args(["-n", name]).output().ok()?;
        if !output.status.success() {
            return None;
        }
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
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
