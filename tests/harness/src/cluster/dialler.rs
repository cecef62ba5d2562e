//! Finds out which member opened a connection.
//!
//! All members dial from 127.0.0.1, so the address does not identify the member that dialled (the *dialler*). But the
//! kernel's table of sockets gives the inode of the connection, and only the dialler's process has that inode open. The
//! members need no change for this.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// How many times a connection is looked up before we give up.
const LOOKUPS_MAX: usize = 20;

/// The time between two lookups.
const LOOKUP_PAUSE: Duration = Duration::from_millis(50);

/// The process ids of the members; 0 for one that does not run.
pub type Pids = Arc<[Arc<AtomicU32>]>;

/// The last copy of the kernel's socket table, which concurrent lookups share. With thousands of sockets on the
/// machine, reading the table once per connection would exceed the members' connect timeout.
static LAST_TABLE_COPY: Mutex<Option<TableCopy>> = Mutex::const_new(None);

/// The table of TCP sockets at one time.
struct TableCopy {
    began: Instant,
    table: Arc<str>,
}

/// The owner of a socket.
enum Dialler {
    /// The member with this number.
    Member(usize),
    /// No known process has the socket.
    Unknown,
    /// The socket is closed.
    Gone,
}

/// Finds the member that has connected from `port` to the port `to`. Returns `None` if the connection is already
/// closed, or does not belong to a member.
pub async fn identify(port: u16, to: u16, pids: Pids) -> Option<usize> {
    for _ in 0..LOOKUPS_MAX {
        let table = fresh_table().await?;
        let pids = pids.clone();
        match tokio::task::spawn_blocking(move || look_up(&table, port, to, &pids)).await.ok()? {
            Dialler::Member(member) => return Some(member),
            Dialler::Gone => return None,
            // The id of a process that has just started may not be stored yet.
            Dialler::Unknown => tokio::time::sleep(LOOKUP_PAUSE).await,
        }
    }
    None
}

/// Returns a copy of the table that is newer than this call, and so includes the connection to look up.
async fn fresh_table() -> Option<Arc<str>> {
    let called = Instant::now();
    let mut last_copy = LAST_TABLE_COPY.lock().await;
    if let Some(copy) = &*last_copy
        && copy.began > called
    {
        return Some(copy.table.clone());
    }

    let began = Instant::now();
    let text = tokio::task::spawn_blocking(|| std::fs::read_to_string("/proc/net/tcp")).await;
    let table: Arc<str> = text.ok()?.ok()?.into();
    *last_copy = Some(TableCopy { began, table: table.clone() });
    Some(table)
}

/// Looks up the owner of the socket with local port `port` that is connected to `to`.
fn look_up(table: &str, port: u16, to: u16, pids: &Pids) -> Dialler {
    // `0100007F` is 127.0.0.1. The inode is the seventh column after the two addresses.
    let addresses = format!(" 0100007F:{port:04X} 0100007F:{to:04X} ");
    let inode = table.split_once(&addresses).and_then(|(_, rest)| rest.split_ascii_whitespace().nth(6));
    let socket = match inode {
        // A closed socket has no inode any more.
        None | Some("0") => return Dialler::Gone,
        Some(inode) => format!("socket:[{inode}]"),
    };

    match pids.iter().position(|pid| has_open(pid.load(Ordering::Relaxed), &socket)) {
        Some(member) => Dialler::Member(member),
        None => Dialler::Unknown,
    }
}

/// Whether a process has a descriptor of the file with this name.
fn has_open(pid: u32, name: &str) -> bool {
    let Ok(descriptors) = std::fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    let mut targets = descriptors.flatten().filter_map(|descriptor| std::fs::read_link(descriptor.path()).ok());
    targets.any(|target| target.as_os_str() == name)
}
