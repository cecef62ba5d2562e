//! Logs refused connections at a bounded rate, since any client can cause them.

use crate::config::limits::{ACCEPT_LOG_PAUSE, REFUSALS_LOGGED_MAX};
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::time::Instant;

/// The refused connections of one listener.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<Window>);

/// The counters of the current rate-limit window.
#[derive(Debug, Default)]
struct Window {
    began: Option<Instant>,
    logged: u32,
    /// Refusals since the last line.
    silent: u64,
}

impl Refusals {
    /// Logs why a connection to the endpoint for these `callers` was refused, or counts it for the next line.
    pub(super) fn log(&self, callers: &str, listener: &str, remote: Option<SocketAddr>, error: &io::Error) {
        let Some(silent) = self.0.lock().next(Instant::now()) else { return };
        let remote = remote.map(|remote| remote.to_string());
        let sni = "the caller's TLS server name (SNI) is no DNS name; a proxy must send it without the port";
        let error = error.to_string().replace("peer misbehaved: ServerNameMustContainOneHostName", sni);
        tracing::warn!(listener, remote, %error, not_logged_before = silent, "rejected connection on {callers} endpoint");
    }
}

impl Window {
    /// If another line may be logged, returns the number of refusals suppressed since the last line.
    fn next(&mut self, now: Instant) -> Option<u64> {
        if self.began.is_none_or(|began| now.saturating_duration_since(began) >= ACCEPT_LOG_PAUSE) {
            (self.began, self.logged) = (Some(now), 0);
        }
        if self.logged >= REFUSALS_LOGGED_MAX {
            self.silent += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.silent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_beyond_the_bound_are_counted_until_the_next_line() {
        let (mut window, now) = (Window::default(), Instant::now());
        for _ in 0..REFUSALS_LOGGED_MAX {
            assert_eq!(window.next(now), Some(0));
        }
        assert_eq!((window.next(now), window.next(now)), (None, None));
        assert_eq!(window.next(now + ACCEPT_LOG_PAUSE), Some(2));
        assert_eq!(window.next(now + ACCEPT_LOG_PAUSE), Some(0));
    }
}
