//! Reports the member's state to a service manager. systemd waits for these reports if a unit has `Type=notify`.

use crate::limits::NOTIFY_MAX;
use std::env::var_os;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The environment variable that marks a member of `mechi local`, which shuts down when its parent exits.
pub const FOLLOWS_PARENT: &str = "MECHI_LOCAL_MEMBER";

/// The environment variable with the service manager's socket: a path, or `@` and the name of an abstract socket.
const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// The member serves clients.
pub(super) const READY: &str = "READY=1";

/// The member has begun to stop.
pub(super) const STOPPING: &str = "STOPPING=1";

/// Whether a service manager has started this process, and wants to hear its state.
pub fn is_service() -> bool {
    socket().is_some()
}

fn socket() -> Option<OsString> {
    // A member of `mechi local` inherits the variable, but must not report: the managed service is its parent process.
    if var_os(FOLLOWS_PARENT).is_some() {
        return None;
    }
    var_os(SOCKET_VARIABLE).filter(|socket| !socket.is_empty())
}

/// Sends a state, if a service manager has started this process and wants to hear it.
pub(super) async fn tell(state: &'static str) {
    let Some(socket) = socket() else { return };

    // Sending may block, so keep it off the threads that serve requests.
    let sending = tokio::task::spawn_blocking(move || send(&socket, state));
    let Ok(joined) = tokio::time::timeout(NOTIFY_MAX, sending).await else {
        tracing::warn!(state, "the service manager does not listen");
        return;
    };

    let sent = joined.unwrap_or_else(|panic| Err(io::Error::other(panic)));
    match sent {
        Ok(()) => tracing::info!(state, "notified the service manager"),
        Err(error) => tracing::warn!(state, %error, "the service manager cannot be notified"),
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => crate::platform::abstract_socket(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };

    UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address)?;
    Ok(())
}
