//! Finds out whether a member is running on a data directory, without taking the directory's lock. Taking it even
//! briefly could make a starting member fail.

use anyhow::{Context, Result};
use rustix::fs::{fstat, fstatfs, major, minor};
use rustix::process::{FlockType, fcntl_getlk};
use std::fs;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The kernel's table of file locks.
const TABLE: &str = "/proc/locks";

/// Describes the process that holds the lock on `path`; `None` if no process does.
pub(super) fn holder(path: &Path) -> Result<Option<String>> {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("stat {}", path.display())),
    };

    if cfg!(target_os = "macos") {
        let is_locked = is_locked_by_fcntl(path)
            .with_context(|| format!("test the lock of {}, to see whether a member runs", path.display()))?;
        return Ok(is_locked.then(|| "its lock is held".to_owned()));
    }

    let table = fs::read_to_string(TABLE).with_context(|| format!("read {TABLE}, to see whether a member runs"))?;
    Ok(holder_pid(&table, device(path), metadata.ino()).map(|pid| match pid {
        // The pid is unknown, for example because the holder is outside this container.
        0 | u32::MAX => "its lock is held".to_owned(),
        pid => format!("process {pid} holds its lock"),
    }))
}

/// Tests the lock with `F_GETLK`. On macOS, unlike on Linux, this also detects a flock, although without its pid.
fn is_locked_by_fcntl(path: &Path) -> std::io::Result<bool> {
    let lock = fcntl_getlk(fs::File::open(path)?, &FlockType::WriteLock.into())?;
    Ok(lock.is_some())
}

/// A device's major and minor number.
type Device = (u32, u32);

/// Parses `MAJOR:MINOR`.
fn parse_device(text: &str, radix: u32) -> Option<Device> {
    let (major, minor) = text.split_once(':')?;
    Some((u32::from_str_radix(major, radix).ok()?, u32::from_str_radix(minor, radix).ok()?))
}

/// The device of the mount that contains `path`. The kernel's table lists locks under this device.
fn device(path: &Path) -> Option<Device> {
    let file = fs::File::open(path).ok()?;
    device_by_stat(&file).or_else(|| device_by_mount(&file))
}

/// Gets the device from `stat`, but only on file systems where `stat` is known to report the mount's device. Btrfs and
/// overlayfs report a different one.
fn device_by_stat(file: &fs::File) -> Option<Device> {
    const EXT4: i128 = 0xef53;
    const XFS: i128 = 0x5846_5342;
    const TMPFS: i128 = 0x0102_1994;

    let device = fstat(file).ok()?.st_dev;
    let file_system = i128::from(fstatfs(file).ok()?.f_type);
    matches!(file_system, EXT4 | XFS | TMPFS).then(|| (major(device), minor(device)))
}

/// Gets the device from the mount table; `None` for a mount in another namespace, such as below `/proc/PID/root`.
fn device_by_mount(file: &fs::File) -> Option<Device> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let mount = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim();

    let mounts = fs::read("/proc/self/mountinfo").ok()?;
    String::from_utf8_lossy(&mounts).lines().find_map(|line| {
        // A line has the mount id, its parent's id and the device: `36 35 8:1 / /var/lib rw - ext4 /dev/sda1 rw`.
        let mut fields = line.split(' ');
        if fields.next()? == mount { parse_device(fields.nth(1)?, 10) } else { None }
    })
}

/// The pid that holds an exclusive flock on this inode. If the device is unknown, only the inode is compared.
fn holder_pid(table: &str, device: Option<Device>, inode: u64) -> Option<u32> {
    table.lines().find_map(|line| {
        // A holder's line is `1: FLOCK ADVISORY WRITE 4711 08:01:1234 0 EOF`. A waiter's line has `->` after the first
        // field, and so does not match.
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, "FLOCK", _, "WRITE", pid, place, ..] = fields[..] else { return None };
        let (lock_device, lock_inode) = place.rsplit_once(':')?;

        let is_other_device = match (device, parse_device(lock_device, 16)) {
            (Some(wanted), Some(found)) => wanted != found,
            _ => false,
        };
        if is_other_device || lock_inode.parse::<u64>() != Ok(inode) {
            return None;
        }
        Some(pid.parse().unwrap_or(0))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_held_lock_is_found_by_its_inode() {
        let table = "1: POSIX  ADVISORY  WRITE 10 08:01:99 0 EOF\n\
                     2: FLOCK  ADVISORY  WRITE 4711 08:01:1234 0 EOF\n\
                     2: -> FLOCK  ADVISORY  WRITE 12 08:01:77 0 EOF\n";
        assert_eq!(holder_pid(table, None, 1234), Some(4711));
        assert_eq!(holder_pid(table, None, 99), None, "another kind of lock");
        assert_eq!(holder_pid(table, None, 77), None, "one that only waits");
        assert_eq!(holder_pid(table, None, 5), None);
    }

    #[test]
    fn a_lock_on_the_same_inode_of_another_file_system_is_ignored() {
        let table = "1: FLOCK  ADVISORY  WRITE 10 00:2f:3 0 EOF\n2: FLOCK  ADVISORY  WRITE 11 00:30:3 0 EOF\n";
        assert_eq!(holder_pid(table, Some((0, 48)), 3), Some(11));
        assert_eq!(holder_pid(table, Some((0, 49)), 3), None);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_kernel_lists_a_lock_under_the_device_of_its_mount() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let by_mount = device_by_mount(file.as_file());
        assert!(by_mount.is_some() && device(file.path()) == by_mount);
        assert_eq!(holder(file.path()).unwrap(), None);
        rustix::fs::flock(file.as_file(), rustix::fs::FlockOperation::LockExclusive).unwrap();
        assert_eq!(holder(file.path()).unwrap(), Some(format!("process {} holds its lock", std::process::id())));
    }
}
