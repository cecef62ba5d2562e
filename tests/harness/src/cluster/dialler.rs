//! Finds out which member opened a connection, from the kernel's table of sockets: the members need no change for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Looks at the table before a connection is given up, and the time between two.
const LOOKS: usize = 20;
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// The process ids of the members; 0 for one that does not run.
pub type Pids = Arc<[Arc<AtomicU32>]>;

/// The table of TCP sockets, and when its reading began. Waiting connections share it: with thousands of sockets on the
/// machine, one reading for each would take longer than a member waits for a connection.
static TABLE: Mutex<Option<(Instant, Arc<str>)>> = Mutex::const_new(None);

/// The table as it was at some time after this call.
async fn table() -> Option<Arc<str>> {
    let called = Instant::now();
    let mut table = TABLE.lock().await;
    if let Some((_, text)) = table.as_ref().filter(|(begun, _)| *begun > called) {
        return Some(text.clone());
    }
    let begun = Instant::now();
    let read = tokio::task::spawn_blocking(|| std::fs::read_to_string("/proc/net/tcp")).await;
    let text: Arc<str> = read.ok()?.ok()?.into();
    *table = Some((begun, text.clone()));
    Some(text)
}

/// The member that connected from `port` to `to`; `None` if it has hung up. A process that has just started may not be
/// known yet.
pub async fn identify(port: u16, to: u16, pids: Pids) -> Option<usize> {
    for _ in 0..LOOKS {
        let (table, pids) = (table().await?, pids.clone());
        match tokio::task::spawn_blocking(move || look(&table, port, to, &pids)).await.ok()? {
            Dialler::Member(from) => return Some(from),
            Dialler::Gone => return None,
            Dialler::Unknown => tokio::time::sleep(LOOK_AGAIN).await,
        }
    }
    None
}

/// The owner of a socket.
enum Dialler {
    Member(usize),
    Unknown,
    Gone,
}

/// Looks up the owner of the socket with local port `port` that is connected to `to`.
fn look(table: &str, port: u16, to: u16, pids: &Pids) -> Dialler {
    let ends = format!(" 0100007F:{port:04X} 0100007F:{to:04X} ");
    let inode = table.split_once(&ends).and_then(|(_, rest)| rest.split_ascii_whitespace().nth(6));
    // A closed socket has no inode any more.
    let Some(inode) = inode.filter(|inode| *inode != "0") else { return Dialler::Gone };
    let name = format!("socket:[{inode}]");
    let holds = |pid: &Arc<AtomicU32>| {
        let files = std::fs::read_dir(format!("/proc/{}/fd", pid.load(Ordering::Relaxed)));
        let mut files = files.into_iter().flatten().flatten();
        files.any(|file| std::fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == name.as_str()))
    };
    pids.iter().position(holds).map_or(Dialler::Unknown, Dialler::Member)
}
