//! Logs and counts *refusals*: the streams and connections that the member ends because of a protocol error.
//!
//! Any client can cause refusals, so the rate of log lines is bounded. Each line says how many were left out before it.

use crate::config::limits::{ACCEPT_LOG_PAUSE, REFUSAL_CHARS_MAX, REFUSALS_LOGGED_MAX};
use crate::telemetry::metrics::process::PROTOCOL_ERRORS;
use crate::telemetry::troubles::{self, Kind};
use crate::traffic::Address;
use parking_lot::Mutex;
use std::error::Error;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::time::Instant;

/// The error message that rustls gives for an invalid server name. The log replaces it with [`INVALID_SNI_ADVICE`].
const INVALID_SNI: &str = "peer misbehaved: ServerNameMustContainOneHostName";
const INVALID_SNI_ADVICE: &str =
    "the caller's TLS server name (SNI) is no DNS name; a proxy must send it without the port";

/// What a refusal ends.
#[derive(Clone, Copy, Debug)]
pub enum Ended {
    /// One call or request.
    Stream,
    /// A connection with all its streams.
    Connection,
}

/// Who connects to a listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Callers {
    #[default]
    Clients,
    Peers,
}

impl Callers {
    /// The name that log lines use for these callers.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Clients => "client",
            Self::Peers => "peer",
        }
    }
}

/// The refusals of one listener.
///
/// Streams and connections have separate rate limits, so that a flood of refused streams from one client does not
/// suppress the log line about another client's connection.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    callers: Callers,
    /// The listener's address.
    listener: String,
    stream_window: Mutex<Window>,
    connection_window: Mutex<Window>,
}

impl Refusals {
    pub(super) fn new(callers: Callers, listener: String) -> Self {
        Self { callers, listener, ..Self::default() }
    }

    /// Notes in the member's report that a client could not connect. A peer reports its own failures.
    pub(super) fn note_locked_out(&self, remote: Option<SocketAddr>, cause: &dyn Display) {
        if self.callers == Callers::Clients {
            troubles::note(Kind::Refused, Address::new(remote, None).host(), cause);
        }
    }

    /// Counts a refusal, and logs it unless that would exceed the rate.
    pub(super) fn log(&self, ended: Ended, remote: Option<SocketAddr>, cause: &dyn Display) {
        let (kind, window) = match ended {
            Ended::Stream => ("stream", &self.stream_window),
            Ended::Connection => ("connection", &self.connection_window),
        };
        PROTOCOL_ERRORS.with_label_values(&[kind]).inc();
        let Some(not_logged_before) = window.lock().admit_line(Instant::now()) else { return };

        let (callers, listener) = (self.callers.name(), &self.listener);
        let remote = remote.map(|remote| remote.to_string());
        let cause = cause.to_string().replace(INVALID_SNI, INVALID_SNI_ADVICE);
        let error = format!("{cause:.REFUSAL_CHARS_MAX$}");
        tracing::warn!(listener, remote, %error, not_logged_before, "rejected {kind} on {callers} endpoint");
    }
}

/// Finds the reason for which the member has ended a connection. Returns `None` if the client or the network ended it.
pub(super) fn reason<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    if let Some(h2_error) = error.downcast_ref::<h2::Error>() {
        return match h2_error.get_io() {
            Some(io_error) => reason(io_error),
            None if h2_error.is_remote() => None,
            None => Some(error),
        };
    }

    if let Some(hyper_error) = error.downcast_ref::<hyper::Error>() {
        if hyper_error.is_parse() {
            return Some(error);
        }
        // A timeout does not count as a refusal, because hyper also reports a timeout when it closes an idle
        // connection.
        if hyper_error.is_user() || hyper_error.is_timeout() {
            return None;
        }
        return reason(hyper_error.source()?);
    }

    if let Some(io_error) = error.downcast_ref::<io::Error>() {
        // The member's own checks fail with these two kinds.
        let is_refusal = matches!(io_error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::Other);
        return is_refusal.then_some(error);
    }

    Some(error)
}

/// A rate limit of [`REFUSALS_LOGGED_MAX`] lines in each [`ACCEPT_LOG_PAUSE`].
#[derive(Debug, Default)]
struct Window {
    began: Option<Instant>,
    /// Lines since `began`.
    logged: u32,
    /// Refusals since the last line.
    suppressed: u64,
}

impl Window {
    /// If another line may be logged, returns the number of refusals that were suppressed since the last line.
    fn admit_line(&mut self, now: Instant) -> Option<u64> {
        if self.began.is_none_or(|began| now.saturating_duration_since(began) >= ACCEPT_LOG_PAUSE) {
            self.began = Some(now);
            self.logged = 0;
        }

        if self.logged >= REFUSALS_LOGGED_MAX {
            self.suppressed += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_beyond_the_bound_are_counted_until_the_next_line() {
        let (mut window, now) = (Window::default(), Instant::now());
        for _ in 0..REFUSALS_LOGGED_MAX {
            assert_eq!(window.admit_line(now), Some(0));
        }
        assert_eq!((window.admit_line(now), window.admit_line(now)), (None, None));
        assert_eq!(window.admit_line(now + ACCEPT_LOG_PAUSE), Some(2));
        assert_eq!(window.admit_line(now + ACCEPT_LOG_PAUSE), Some(0));
    }
}
