//! Log messages on standard error. When run as `etcdctl`, the program imitates etcdctl's JSON log lines. When run as
//! `mechictl`, it writes plain text.

use crate::go::json::{Object, string};
use crate::output::complain;
use crate::program::Program;
use crate::style;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The severity of a log message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Level {
    Warning,
    /// The caller ends the program after this message.
    Fatal,
}

/// Logs a message about an environment variable.
pub(crate) fn about_environment(program: &Program, level: Level, message: &str, variable: &str) {
    let is_fatal = level == Level::Fatal;
    if !program.imitates_etcdctl() {
        let label = if is_fatal { style::error_label() } else { style::warning_label() };
        complain(&format!("{label} {message}: {variable}"));
        return;
    }

    let now = since_epoch();
    let line = Object::new()
        .text("level", if is_fatal { "fatal" } else { "warn" })
        .raw("ts", format!("{}.{:06}", now.as_secs(), now.subsec_micros()))
        .text("caller", if is_fatal { "flags/flag.go:85" } else { "flags/flag.go:93" })
        .text("msg", message)
        .raw("environment-variable", string(variable));
    complain(&line.end());
}

/// Logs a failed call when run as `etcdctl`, because etcdctl logs such a line in addition to its error message.
pub(crate) fn about_call(program: &Program, endpoint: &str, error: &str) {
    if !program.imitates_etcdctl() {
        return;
    }

    let line = Object::new()
        .text("level", "warn")
        .text("ts", &timestamp(since_epoch()))
        .text("logger", "etcd-client")
        .text("caller", "v3/retry_interceptor.go:62")
        .text("msg", "retrying of unary invoker failed")
        .text("target", &format!("etcd-endpoints://{endpoint}"))
        .raw("attempt", 0)
        .text("error", error);
    complain(&line.end());
}

fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// RFC 3339 with milliseconds, in UTC.
pub(crate) fn timestamp(now: Duration) -> String {
    // Use a civil time: this also formats the expiry of certificates, which may be the last day of 9999, beyond the
    // range of `jiff::Timestamp`.
    let time = jiff::civil::date(1970, 1, 1).at(0, 0, 0, 0).saturating_add(now);
    format!("{time:.3}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_in_utc_with_milliseconds() {
        for (seconds, want) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400, "2000-02-29T00:00:00.000Z"),
            (1_795_327_199, "2026-11-22T05:59:59.000Z"),
        ] {
            assert_eq!(timestamp(Duration::from_secs(seconds)), want);
        }
    }
}
