//! What Linux's `/proc` shows of the running etcd. Nothing is known on other systems, or from another container.

use rustix::fs::{major, minor};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The state `LISTEN` in the kernel's table of TCP sockets.
const LISTENING: &str = "0A";

/// The process that has locked etcd's database.
pub(super) struct EtcdProcess {
    /// Its folder in `/proc`.
    folder: PathBuf,
}

impl EtcdProcess {
    /// Finds the process by the metadata of the `database` file.
    pub(super) fn find(database: &fs::Metadata) -> Option<Self> {
        // Each line names a process id and a `device:inode`, as in `1: FLOCK ADVISORY WRITE 4242 fd:01:1234 0 EOF`.
        let locks = fs::read_to_string("/proc/locks").ok()?;
        let device = database.dev();
        let file_id = format!("{:02x}:{:02x}:{}", major(device as _), minor(device as _), database.ino());

        let process = locks.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, "FLOCK", _, "WRITE", process, locked, ..] if locked == file_id => Some(process),
            _ => None,
        })?;
        Some(Self { folder: PathBuf::from("/proc").join(process) })
    }

    /// Its effective user.
    pub(super) fn user(&self) -> Option<u32> {
        // This line has the real user first, and then the effective one.
        let status = fs::read_to_string(self.folder.join("status")).ok()?;
        let users = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
        users.split_whitespace().nth(1)?.parse().ok()
    }

    /// The TCP ports on which it listens; `None` if none can be seen.
    pub(super) fn ports(&self) -> Option<BTreeSet<u16>> {
        let descriptors = fs::read_dir(self.folder.join("fd")).ok()?;
        let open_files: BTreeSet<PathBuf> =
            descriptors.filter_map(|descriptor| fs::read_link(descriptor.ok()?.path()).ok()).collect();

        // These tables list the sockets of all processes. A kernel without IPv6 lacks the second one.
        let ipv4 = fs::read_to_string(self.folder.join("net/tcp")).ok()?;
        let ipv6 = fs::read_to_string(self.folder.join("net/tcp6")).unwrap_or_default();

        let mut ports = BTreeSet::new();
        for (port, inode) in ipv4.lines().chain(ipv6.lines()).filter_map(parse_listener) {
            if open_files.contains(&PathBuf::from(format!("socket:[{inode}]"))) {
                ports.insert(port);
            }
        }
        if ports.is_empty() { None } else { Some(ports) }
    }
}

/// The port and the inode in a row of the table of TCP sockets, if that socket listens.
fn parse_listener(row: &str) -> Option<(u16, &str)> {
    let columns: Vec<&str> = row.split_whitespace().collect();
    let [_, local_address, _, LISTENING, _, _, _, _, _, inode, ..] = columns[..] else { return None };

    let (_, port) = local_address.split_once(':')?;
    Some((u16::from_str_radix(port, 16).ok()?, inode))
}
