//! Reports the member's state to the service manager: systemd waits for it under a unit with `Type=notify`.

use crate::cli::local::child::FOLLOWS_PARENT;
use crate::limits::NOTIFY_MAX;
use sd_notify::NotifyState;
use std::env::var_os;

/// Where the service manager listens.
const SOCKET: &str = "NOTIFY_SOCKET";

/// Sends a state, if a service manager has started this process and wants to hear it.
pub(super) async fn tell(state: NotifyState<'static>) {
    // The service is the process that started the local cluster, not one of its members.
    if var_os(SOCKET).is_none() || var_os(FOLLOWS_PARENT).is_some() {
        return;
    }
    let text = state.to_string();
    // The socket may block, and a thread that serves must not.
    let told = tokio::task::spawn_blocking(move || sd_notify::notify(&[state]));
    match tokio::time::timeout(NOTIFY_MAX, told).await {
        Ok(Ok(Ok(()))) => tracing::info!(state = text, "told the service manager"),
        Ok(Ok(Err(error))) => tracing::warn!(state = text, %error, "the service manager cannot be told"),
        Ok(Err(error)) => tracing::warn!(state = text, %error, "the service manager cannot be told"),
        Err(_) => tracing::warn!(state = text, "the service manager does not listen"),
    }
}
