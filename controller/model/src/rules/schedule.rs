//! The schedule of a CronJob, and the times that it names.

use crate::limits::SCHEDULE_DAYS_MAX;
use crate::types::time::{Time, date_of};

/// The fields of a schedule: what they are, their least and greatest numbers, and the names of those.
const FIELDS: [(&str, u32, u32, &str); 5] = [
    ("minute", 0, 59, ""),
    ("hour", 0, 23, ""),
    ("day of the month", 1, 31, ""),
    ("month", 1, 12, "jan feb mar apr may jun jul aug sep oct nov dec"),
    ("day of the week", 0, 6, "sun mon tue wed thu fri sat"),
];

/// The bit of a field that was given as `*`.
const ANY: u64 = 1 << 63;

const DAY: i64 = 86_400;

/// Every zone's offset from UTC is a multiple of so many seconds, and changes only at such a multiple.
const QUARTER: i64 = 900;

pub enum Schedule {
    /// For each of `FIELDS`, a bit for each of its numbers.
    Fields([u64; 5]),
    /// Seconds between two runs.
    Every(i64),
}

impl Schedule {
    /// - Errors: what is wrong, in Kubernetes' words.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            _ if text.contains("TZ") => {
                return Err("cannot use TZ or CRON_TZ in schedule, use timeZone field instead".to_owned());
            }
            _ if text.starts_with('@') => {
                let seconds = text.strip_prefix("@every ").and_then(seconds);
                let every = seconds.map(|seconds| Self::Every((seconds as i64).max(1)));
                return every.ok_or_else(|| "unrecognized descriptor, or malformed duration".to_owned());
            }
            _ => text,
        };
        let (count, mut fields) = (text.split_whitespace().count(), [0; 5]);
        if count != FIELDS.len() {
            return Err(format!("expected exactly 5 fields, found {count}"));
        }
        for ((field, (what, least, most, names)), bits) in text.split_whitespace().zip(FIELDS).zip(&mut fields) {
            for part in field.split(',').filter(|part| !part.is_empty()) {
                let wrong = || format!("the {what} must be '*', or numbers and ranges from {least} to {most}");
                *bits |= range(part, least, most, names).ok_or_else(wrong)?;
            }
        }
        Ok(Self::Fields(fields))
    }

    /// The last time after `since` and up to `now`, and the first one after `now`.
    pub fn around(&self, since: Time, now: Time, zone: &Zone) -> (Option<Time>, Option<Time>) {
        let horizon = SCHEDULE_DAYS_MAX * DAY;
        match self {
            Self::Every(seconds) => {
                let last = since.0 + (now.0 - since.0).max(0) / seconds * seconds;
                (Some(Time(last)).filter(|last| *last > since), Some(Time(last.saturating_add(*seconds))))
            }
            Self::Fields(fields) => {
                let times = |after: i64, until: i64| {
                    let quarters = (after.div_euclid(QUARTER)..=until.div_euclid(QUARTER)).map(|n| n * QUARTER);
                    let within = quarters.flat_map(|quarter| minutes(fields, quarter, zone));
                    within.filter(move |time| after < time.0 && time.0 <= until)
                };
                (times(since.0.max(now.0 - horizon), now.0).next_back(), times(now.0, now.0 + horizon).next())
            }
        }
    }
}

/// The times that the fields name in the quarter of an hour from `begin` on.
fn minutes(fields: &[u64; 5], begin: i64, zone: &Zone) -> impl DoubleEndedIterator<Item = Time> + use<> {
    let [minutes, hours, days, months, weekdays] = *fields;
    let has = |bits: u64, number: i64| bits >> number & 1 == 1;
    let local = begin + zone.offset(begin);
    let (_, month, day) = date_of(local.div_euclid(DAY));
    // 1970 began on a Thursday.
    let (by_date, by_weekday) = (has(days, day), has(weekdays, (local.div_euclid(DAY) + 4).rem_euclid(7)));
    // If both kinds of days are restricted, one match suffices.
    let is_day = if (days | weekdays) & ANY == 0 { by_date || by_weekday } else { by_date && by_weekday };
    let count =
        if is_day && has(months, month) && has(hours, local.rem_euclid(DAY) / 3_600) { QUARTER / 60 } else { 0 };
    (0..count).filter(move |n| has(minutes, (local / 60 + n).rem_euclid(60))).map(move |n| Time(begin + 60 * n))
}

/// The bits of a part of a field, such as `1-9/2`.
fn range(text: &str, least: u32, most: u32, names: &str) -> Option<u64> {
    let (range, step) = text.split_once('/').map_or((text, None), |(range, step)| (range, Some(step)));
    let number = |text: &str| {
        let named = names.split_whitespace().zip(least..).find(|(name, _)| name.eq_ignore_ascii_case(text));
        named.map(|(_, number)| number).or(text.parse().ok()).filter(|number| (least..=most).contains(number))
    };
    let is_any = matches!(range.split('-').next(), Some("*" | "?"));
    let (first, last) = match range.split_once('-') {
        _ if is_any => (least, most),
        Some((first, last)) => (number(first)?, number(last)?),
        None => (number(range)?, if step.is_some() { most } else { number(range)? }),
    };
    let step = usize::try_from(step.unwrap_or("1").parse::<i64>().ok()?).ok().filter(|step| *step > 0)?;
    let any = if is_any && step == 1 { ANY } else { 0 };
    (first <= last).then(|| (first..=last).step_by(step).fold(any, |bits, number| bits | 1 << number))
}

/// Parses a duration in Go's form, such as `1h30m`.
fn seconds(text: &str) -> Option<f64> {
    const UNITS: [(&str, f64); 8] =
        [("ns", 1e-9), ("us", 1e-6), ("µs", 1e-6), ("μs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3_600.0)];
    let (mut rest, mut sum) = (text.strip_prefix(['+', '-']).unwrap_or(text), 0.0);
    if rest == "0" {
        return Some(0.0);
    }
    loop {
        let (number, behind) = rest.split_at(rest.find(|at: char| !at.is_ascii_digit() && at != '.')?);
        let (unit, size) = UNITS.iter().find(|(unit, _)| behind.starts_with(unit))?;
        (rest, sum) = (&behind[unit.len()..], sum + number.parse::<f64>().ok()? * size);
        if rest.is_empty() {
            return Some(if text.starts_with('-') { -sum } else { sum });
        }
    }
}

/// A time zone. Only the feature `time-zones` carries the tz database; without it there is only UTC.
pub struct Zone(#[cfg(feature = "time-zones")] chrono_tz::Tz);

impl Zone {
    #[cfg(feature = "time-zones")]
    pub fn named(name: &str) -> Option<Self> {
        name.parse().ok().map(Self)
    }

    #[cfg(not(feature = "time-zones"))]
    pub fn named(name: &str) -> Option<Self> {
        (name == "UTC").then_some(Self())
    }

    /// Seconds by which the local time is ahead of UTC.
    #[cfg(feature = "time-zones")]
    fn offset(&self, time: i64) -> i64 {
        use chrono::{DateTime, Offset as _};
        let local = DateTime::from_timestamp(time, 0).map(|time| time.with_timezone(&self.0));
        local.map_or(0, |local| local.offset().fix().local_minus_utc().into())
    }

    #[cfg(not(feature = "time-zones"))]
    fn offset(&self, _: i64) -> i64 {
        0
    }
}

#[cfg(all(test, feature = "time-zones"))]
mod tests {
    use super::*;

    #[test]
    fn the_last_and_the_next_time_follow_fields_zones_and_clock_changes() {
        let time = |text: &str| format!("{text}:00Z").parse::<Time>().ok();
        for (schedule, zone, now, last, next) in [
            ("*/20 9-17 * * mon-fri", "UTC", "2027-03-27T12:00", "2027-03-26T17:40", "2027-03-29T09:00"),
            ("0 0 13 * fri", "UTC", "2027-03-13T00:00", "2027-03-13T00:00", "2027-03-19T00:00"),
            ("5/25 * * * *", "Asia/Kathmandu", "2027-03-27T12:00", "2027-03-27T11:45", "2027-03-27T12:10"),
            // On 28 March the clock skips half past two.
            ("30 2 * * *", "Europe/Berlin", "2027-03-28T12:00", "2027-03-27T01:30", "2027-03-29T00:30"),
            ("0 0 29 2 *", "UTC", "2027-03-27T12:00", "none", "2028-02-29T00:00"),
            ("0 0 30 2 *", "UTC", "2027-03-27T12:00", "none", "none"),
            ("@every 1h30m", "UTC", "2027-03-01T04:00", "2027-03-01T03:00", "2027-03-01T04:30"),
        ] {
            let (since, zone) = (time("2027-03-01T00:00").unwrap(), Zone::named(zone).unwrap());
            let found = Schedule::parse(schedule).unwrap().around(since, time(now).unwrap(), &zone);
            assert_eq!(found, (time(last), time(next)), "{schedule}");
        }
    }
}
