//! Parses the durations of Mechi's own commands and annotations. etcd's flags use [`duration`](crate::duration).

use jiff::{Span, SpanRelativeTo};
use std::time::Duration;

/// Parses `250ms`, `1.5h`, `1h30m`, `2d` and the like. A day has 24 hours. Months, years and negative durations are
/// refused.
pub fn parse(text: &str) -> Option<Duration> {
    // The library reads `14:05:00` as a duration, but a user would mean the time of day.
    if text.contains(':') {
        return None;
    }

    let span: Span = text.parse().ok()?;
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_from_milliseconds_to_days_are_combined() {
        for (text, ms) in [
            ("0s", 0),
            ("250ms", 250),
            ("90s", 90_000),
            ("1.5h", 5_400_000),
            ("1h30m", 5_400_000),
            ("2d12h", 216_000_000),
        ] {
            assert_eq!(parse(text), Some(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn a_text_without_one_clear_length_is_refused() {
        for text in ["", "5", "s", "-5s", "5s ago", "5M", "1mo", "1y", "14:05:00", "99999999999999999999s"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
