//! Reports the member's state to the service manager: systemd waits for it under a unit with `Type=notify`.

use crate::limits::NOTIFY_MAX;
use std::env::var_os;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Set for a member of `mechi local`: it shuts down gracefully when its parent exits.
pub const FOLLOWS_PARENT: &str = "MECHI_LOCAL_MEMBER";

/// Where the service manager listens: a path, or `@` and the name of an abstract socket.
const SOCKET: &str = "NOTIFY_SOCKET";

/// The member serves clients.
pub(super) const READY: &str = "READY=1";

/// The member has begun to stop.
pub(super) const STOPPING: &str = "STOPPING=1";

/// Whether a service manager has started this process, and wants to hear its state.
pub fn is_service() -> bool {
    socket().is_some()
}

fn socket() -> Option<OsString> {
    // The service is the process that started the local cluster, not one of its members.
    var_os(SOCKET).filter(|socket| !socket.is_empty() && var_os(FOLLOWS_PARENT).is_none())
}

/// Sends a state, if a service manager has started this process and wants to hear it.
pub(super) async fn tell(state: &'static str) {
    let Some(socket) = socket() else { return };
    // The socket may block, and a thread that serves must not.
    let told = tokio::task::spawn_blocking(move || send(&socket, state));
    match tokio::time::timeout(NOTIFY_MAX, told).await {
        Ok(Ok(Ok(()))) => tracing::info!(state, "notified the service manager"),
        Ok(Ok(Err(error))) => tracing::warn!(state, %error, "the service manager cannot be notified"),
        Ok(Err(error)) => tracing::warn!(state, %error, "the service manager cannot be notified"),
        Err(_) => tracing::warn!(state, "the service manager does not listen"),
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => crate::platform::abstract_socket(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address).map(drop)
}
