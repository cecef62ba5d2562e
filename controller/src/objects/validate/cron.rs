//! Validates the name, the schedule and the time zone of a CronJob.

use super::place::{Check, Place};
use crate::objects::table::by_name;

pub(super) const CHECKS: &[(&str, Check)] = by_name!(cron_job_name schedule time_zone);

/// The fields of a schedule: what they are, their least and greatest numbers, and the names of those.
const FIELDS: [(&str, u32, u32, &str); 5] = [
    ("minute", 0, 59, ""),
    ("hour", 0, 23, ""),
    ("day of the month", 1, 31, ""),
    ("month", 1, 12, "jan feb mar apr may jun jul aug sep oct nov dec"),
    ("day of the week", 0, 6, "sun mon tue wed thu fri sat"),
];

/// The names of its jobs have eleven more characters, and must be valid labels.
fn cron_job_name(name: &Place<'_>) {
    name.must(name.str().len() <= 52, "must be no more than 52 characters");
}

fn schedule(at: &Place<'_>) {
    match at.str() {
        "@yearly" | "@annually" | "@monthly" | "@weekly" | "@daily" | "@midnight" | "@hourly" => {}
        text if text.contains("TZ") => at.invalid("cannot use TZ or CRON_TZ in schedule, use timeZone field instead"),
        text if text.starts_with('@') => {
            at.must(
                text.strip_prefix("@every ").is_some_and(is_duration),
                "unrecognized descriptor, or malformed duration",
            );
        }
        text if text.split_whitespace().count() != FIELDS.len() => {
            at.invalid(&format!("expected exactly 5 fields, found {}", text.split_whitespace().count()));
        }
        text => {
            for (field, (what, least, most, names)) in text.split_whitespace().zip(FIELDS) {
                if !field.split(',').all(|range| range.is_empty() || is_range(range, least, most, names)) {
                    at.invalid(&format!("the {what} must be '*', or numbers and ranges from {least} to {most}"));
                }
            }
        }
    }
}

fn is_range(text: &str, least: u32, most: u32, names: &str) -> bool {
    let (range, step) = text.split_once('/').unwrap_or((text, "1"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let number = |text: &str| {
        let named = names.split_whitespace().zip(least..).find(|(name, _)| name.eq_ignore_ascii_case(text));
        named.map(|(_, number)| number).or(text.parse().ok()).filter(|number| (least..=most).contains(number))
    };
    let is_ordered = number(first).zip(number(last)).is_some_and(|(first, last)| first <= last);
    (matches!(first, "*" | "?") || is_ordered) && step.parse::<i64>().is_ok_and(|step| step > 0)
}

/// Whether it is a duration in Go's form, such as `1h30m`.
fn is_duration(text: &str) -> bool {
    let text = text.strip_prefix(['+', '-']).unwrap_or(text);
    let is_digit = |at: char| at.is_ascii_digit() || at == '.';
    let mut units = text.split(is_digit).filter(|unit| !unit.is_empty());
    let mut numbers = text.split(|at| !is_digit(at)).filter(|number| !number.is_empty());
    text == "0"
        || text.starts_with(is_digit)
            && !text.ends_with(is_digit)
            && units.all(|unit| matches!(unit, "ns" | "us" | "µs" | "μs" | "ms" | "s" | "m" | "h"))
            && numbers.all(|number| number.parse::<f64>().is_ok())
}

fn time_zone(at: &Place<'_>) {
    // Only the API server writes CronJobs, and only it carries the names of the zones.
    #[cfg(feature = "api-server")]
    let is_known = at.str().parse::<chrono_tz::Tz>().is_ok();
    #[cfg(not(feature = "api-server"))]
    let is_known = false;
    at.must(is_known, "unknown time zone: it must be a name from the tz database, such as Europe/Berlin");
}
