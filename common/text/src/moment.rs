//! Parses a point in a store's history, given as a revision, a timestamp or a relative time such as `90m ago`.

use super::span;

/// A moment in the history of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// Right after this revision was written; at least 1.
    Revision(i64),
    /// Milliseconds since 1970; changes of this very millisecond are included.
    Time(i64),
}

/// Parses a revision (`4711`), a time in RFC 3339 (`2026-03-01T14:05:00Z`), or a duration before `now_ms` (`90m`,
/// `1h30m ago`, `2d`).
///
/// # Errors
///
/// The error names the text and the accepted forms. A time without an offset is refused, since its time zone would be
/// ambiguous.
pub fn parse(text: &str, now_ms: i64) -> Result<Moment, String> {
    let text = text.trim();
    if let Ok(revision @ 1..) = text.parse() {
        return Ok(Moment::Revision(revision));
    }
    if let Ok(time) = text.parse::<jiff::Timestamp>() {
        return Ok(Moment::Time(time.as_millisecond()));
    }

    let duration = text.strip_suffix("ago").or_else(|| text.strip_prefix('-')).unwrap_or(text).trim_end();
    if let Some(ago) = span::parse(duration).filter(|ago| !ago.is_zero()) {
        return Ok(Moment::Time(now_ms - ago.as_millis() as i64));
    }

    if text.parse::<jiff::civil::DateTime>().is_ok() {
        return Err(format!(
            "{text:?} has no time zone: write a time like 2026-03-01T14:05:00Z or 2026-03-01T15:05:00+01:00"
        ));
    }
    Err(format!("{text:?} is no revision (4711), time (2026-03-01T14:05:00Z) or duration ago (10m, 1h30m, 2d)"))
}

/// Writes milliseconds since 1970 in RFC 3339, in UTC.
pub fn time(ms: i64) -> String {
    match jiff::Timestamp::from_millisecond(ms) {
        Ok(time) => format!("{time:.3}"),
        Err(_) => format!("{ms}ms after 1970"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_000_000_000;

    #[test]
    fn revisions_times_and_durations_are_told_apart() {
        for (text, moment) in [
            ("4711", Moment::Revision(4711)),
            ("1970-01-01T00:00:01.5Z", Moment::Time(1500)),
            (" 1970-01-01 01:00:02+01:00\n", Moment::Time(2000)),
            ("10s", Moment::Time(NOW - 10_000)),
            ("-1m", Moment::Time(NOW - 60_000)),
            ("1d1h ago", Moment::Time(NOW - 90_000_000)),
        ] {
            assert_eq!(parse(text, NOW), Ok(moment), "{text}");
        }
        assert_eq!(parse(&time(1500), NOW), Ok(Moment::Time(1500)));
    }

    #[test]
    fn a_time_without_a_zone_and_other_texts_are_refused() {
        for text in ["2026-03-01T14:05:00", "2026-03-01"] {
            assert!(parse(text, NOW).is_err_and(|why| why.contains("no time zone")), "{text}");
        }
        for text in ["", "0", "-5", "yesterday", "5 ago", "99999999999999999999", "9999999d"] {
            assert!(parse(text, NOW).is_err_and(|why| why.contains("is no revision")), "{text}");
        }
    }
}
