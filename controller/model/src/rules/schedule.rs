//! Parses the schedule of a CronJob, and computes the times when it runs.
//!
//! A schedule is given in local time, which skips or repeats an hour when the clocks change. We therefore never convert
//! a local time to UTC. Instead, we step through UTC in quarter hours, within which a zone's offset is constant, and
//! match the local time of each step against the schedule. A skipped local time thus never matches, and a repeated one
//! matches twice. We cannot use the crate `croner`, which handles both cases differently and lacks `@every`.

use crate::limits::SCHEDULE_DAYS_MAX;
use crate::types::time::{DAY_SECONDS, Date, Time};
use mechi_text::duration;
use std::ops::RangeInclusive;

/// A quarter hour. Every zone's UTC offset is a multiple of it, and changes only on a quarter-hour boundary.
const QUARTER_SECONDS: i64 = 900;

/// When a CronJob runs.
pub enum Schedule {
    /// At the times that match five cron fields, such as `*/20 9-17 * * mon-fri`.
    Fields(Fields),
    /// At a fixed interval, in seconds.
    Every(i64),
}

/// The five fields of a schedule.
#[derive(Clone, Copy)]
pub struct Fields {
    minutes: NumberSet,
    hours: NumberSet,
    days: NumberSet,
    months: NumberSet,
    weekdays: NumberSet,
}

/// The numbers that one field matches.
#[derive(Clone, Copy, Default)]
struct NumberSet {
    /// A bit for each number.
    bits: u64,
    /// Whether the field was given as `*`, and not as a list that happens to have all numbers.
    is_wildcard: bool,
}

/// What one field of a schedule may contain.
struct FieldSyntax {
    label: &'static str,
    numbers: RangeInclusive<u32>,
    /// Names that can be used instead of the numbers, in ascending order and separated by spaces.
    names: &'static str,
}

const MINUTE: FieldSyntax = FieldSyntax { label: "minute", numbers: 0..=59, names: "" };
const HOUR: FieldSyntax = FieldSyntax { label: "hour", numbers: 0..=23, names: "" };
const DAY: FieldSyntax = FieldSyntax { label: "day of the month", numbers: 1..=31, names: "" };
const MONTH: FieldSyntax =
    FieldSyntax { label: "month", numbers: 1..=12, names: "jan feb mar apr may jun jul aug sep oct nov dec" };
const WEEKDAY: FieldSyntax =
    FieldSyntax { label: "day of the week", numbers: 0..=6, names: "sun mon tue wed thu fri sat" };

impl Schedule {
    /// Parses a schedule.
    ///
    /// # Errors
    ///
    /// Returns what is wrong, in Kubernetes' words.
    pub fn parse(text: &str) -> Result<Self, String> {
        let fields = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            _ if text.contains("TZ") => {
                return Err("cannot use TZ or CRON_TZ in schedule, use timeZone field instead".to_owned());
            }
            _ if text.starts_with('@') => {
                let nanos = text.strip_prefix("@every ").and_then(|period| duration::parse(period).ok());
                let nanos = nanos.ok_or("unrecognized descriptor, or malformed duration")?;
                return Ok(Self::Every((nanos / 1_000_000_000).max(1)));
            }
            _ => text,
        };
        Fields::parse(fields).map(Self::Fields)
    }

    /// Returns the latest scheduled time in the interval `(since, now]`, and the first scheduled time after `now`.
    pub fn around(&self, since: Time, now: Time, zone: &Zone) -> (Option<Time>, Option<Time>) {
        match self {
            Self::Every(period) => {
                let period_count = (now.0 - since.0).max(0) / period;
                let last = Time(since.0 + period_count * period);
                let next = Time(last.0.saturating_add(*period));
                ((last > since).then_some(last), Some(next))
            }
            Self::Fields(fields) => {
                let horizon = SCHEDULE_DAYS_MAX * DAY_SECONDS;
                let last = fields.times(since.max(Time(now.0 - horizon)), now, zone).next_back();
                let next = fields.times(now, Time(now.0 + horizon), zone).next();
                (last, next)
            }
        }
    }
}

impl Fields {
    fn parse(text: &str) -> Result<Self, String> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = words[..] else {
            return Err(format!("expected exactly 5 fields, found {}", words.len()));
        };
        Ok(Self {
            minutes: MINUTE.parse(minutes)?,
            hours: HOUR.parse(hours)?,
            days: DAY.parse(days)?,
            months: MONTH.parse(months)?,
            weekdays: WEEKDAY.parse(weekdays)?,
        })
    }

    /// The scheduled times in the interval `(after, until]`, in order.
    fn times(self, after: Time, until: Time, zone: &Zone) -> impl DoubleEndedIterator<Item = Time> {
        let quarters = after.0.div_euclid(QUARTER_SECONDS)..=until.0.div_euclid(QUARTER_SECONDS);
        quarters
            .flat_map(move |quarter| self.times_in_quarter(quarter * QUARTER_SECONDS, zone))
            .filter(move |time| after < *time && *time <= until)
    }

    /// The scheduled times in the quarter hour that starts at the Unix time `begin`.
    fn times_in_quarter(self, begin: i64, zone: &Zone) -> impl DoubleEndedIterator<Item = Time> + use<> {
        let local = begin + zone.offset(begin);
        let local_hour = local.rem_euclid(DAY_SECONDS) / 3_600;
        let hour_matches = self.hours.contains(local_hour) && self.matches_day(local.div_euclid(DAY_SECONDS));

        let minutes = if hour_matches { 0..QUARTER_SECONDS / 60 } else { 0..0 };
        minutes
            .filter(move |minute| self.minutes.contains((local / 60 + minute).rem_euclid(60)))
            .map(move |minute| Time(begin + 60 * minute))
    }

    fn matches_day(self, days_since_1970: i64) -> bool {
        let date = Date::from_days(days_since_1970);
        // 1970 began on a Thursday.
        let weekday = (days_since_1970 + 4).rem_euclid(7);

        // By cron's rule, one match suffices if both the day of the month and the day of the week are restricted.
        let day_matches = if self.days.is_wildcard || self.weekdays.is_wildcard {
            self.days.contains(date.day) && self.weekdays.contains(weekday)
        } else {
            self.days.contains(date.day) || self.weekdays.contains(weekday)
        };
        day_matches && self.months.contains(date.month)
    }
}

impl NumberSet {
    fn contains(self, number: i64) -> bool {
        (self.bits >> number) & 1 == 1
    }
}

impl FieldSyntax {
    /// Parses a field: ranges with commas between them.
    fn parse(&self, field: &str) -> Result<NumberSet, String> {
        let mut set = NumberSet::default();
        for range in field.split(',').filter(|range| !range.is_empty()) {
            let part = self.parse_range(range).ok_or_else(|| self.error())?;
            set.bits |= part.bits;
            set.is_wildcard |= part.is_wildcard;
        }
        Ok(set)
    }

    /// Parses `*`, `5` or `1-9`, each perhaps with a step such as `/2`.
    fn parse_range(&self, text: &str) -> Option<NumberSet> {
        let has_step = text.contains('/');
        let (range, step) = text.split_once('/').unwrap_or((text, "1"));
        let step = usize::try_from(step.parse::<i64>().ok()?).ok().filter(|step| *step > 0)?;

        let is_star = matches!(range.split('-').next(), Some("*" | "?"));
        let numbers = match range.split_once('-') {
            _ if is_star => self.numbers.clone(),
            Some((first, last)) => self.parse_number(first)?..=self.parse_number(last)?,
            None if has_step => self.parse_number(range)?..=*self.numbers.end(),
            None => self.parse_number(range)?..=self.parse_number(range)?,
        };
        if numbers.is_empty() {
            return None;
        }

        let bits = numbers.step_by(step).fold(0, |bits, number| bits | (1 << number));
        Some(NumberSet { bits, is_wildcard: is_star && step == 1 })
    }

    /// Parses a number, or its name.
    fn parse_number(&self, text: &str) -> Option<u32> {
        for (name, number) in self.names.split_whitespace().zip(self.numbers.clone()) {
            if name.eq_ignore_ascii_case(text) {
                return Some(number);
            }
        }
        text.parse().ok().filter(|number| self.numbers.contains(number))
    }

    fn error(&self) -> String {
        let Self { label, numbers, .. } = self;
        format!("the {label} must be '*', or numbers and ranges from {} to {}", numbers.start(), numbers.end())
    }
}

/// A time zone. Only the feature `time-zones` carries the tz database; without it there is only UTC.
pub struct Zone(#[cfg(feature = "time-zones")] chrono_tz::Tz);

#[cfg(feature = "time-zones")]
impl Zone {
    /// The zone with this name in the tz database, such as `Europe/Berlin`.
    pub fn named(name: &str) -> Option<Self> {
        name.parse().ok().map(Self)
    }

    /// Seconds by which the local time is ahead of UTC.
    fn offset(&self, time: i64) -> i64 {
        use chrono::{DateTime, Offset as _};
        let local = DateTime::from_timestamp(time, 0).map(|time| time.with_timezone(&self.0));
        local.map_or(0, |local| local.offset().fix().local_minus_utc().into())
    }
}

#[cfg(not(feature = "time-zones"))]
impl Zone {
    pub fn named(name: &str) -> Option<Self> {
        (name == "UTC").then_some(Self())
    }

    fn offset(&self, _: i64) -> i64 {
        0
    }
}

#[cfg(all(test, feature = "time-zones"))]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_exact_and_within_the_range_of_a_go_duration() {
        for (text, seconds) in [("@every 4.1m", 246), ("@every 1500ms", 1), ("@every 0", 1), ("@every -1h", 1)] {
            assert!(matches!(Schedule::parse(text), Ok(Schedule::Every(period)) if period == seconds), "{text}");
        }
        for text in ["@every ", "@every 5", "@every 1d", "@every 9999999h"] {
            assert!(Schedule::parse(text).is_err(), "{text}");
        }
    }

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
