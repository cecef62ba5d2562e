//! Timestamps in Kubernetes' format: RFC 3339 in UTC, with a resolution of a second.

use serde::de::{self, Deserializer};
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;
use std::ops::RangeInclusive;

/// Seconds since 1970, UTC.
///
/// Times are for users and for timeouts. No safety property depends on them.
///
/// # Examples
///
/// ```
/// # use mechi_model as mechi_controller;
/// use mechi_controller::types::time::Time;
///
/// let time: Time = "1970-01-01T02:00:30+02:00".parse()?;
/// assert_eq!(time, Time(30));
/// assert_eq!(time.to_string(), "1970-01-01T00:00:30Z");
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub i64);

/// An invalid timestamp.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parsing time \"{0}\" as \"2006-01-02T15:04:05Z07:00\": cannot parse it")]
pub struct Malformed(String);

/// The times that RFC 3339 can represent: the years 0 to 9999.
const REPRESENTABLE_SECONDS: RangeInclusive<i64> = -62_167_219_200..=253_402_300_799;

pub(crate) const DAY_SECONDS: i64 = 86_400;

/// The Gregorian calendar repeats after an era of 400 years.
const ERA_DAYS: i64 = 146_097;

/// The days from 1 March of the year 0 to 1970.
const DAYS_BEFORE_1970: i64 = 719_468;

/// A date of the Gregorian calendar. Months and days count from 1.
///
/// The conversions follow Hinnant's `days_from_civil` and `civil_from_days`. They let each year begin in March, so that
/// a leap day is the last day of its year.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Date {
    pub(crate) year: i64,
    pub(crate) month: i64,
    pub(crate) day: i64,
}

impl Date {
    /// The date that is `days` days after 1 January 1970.
    pub(crate) fn from_days(days: i64) -> Self {
        let days = days + DAYS_BEFORE_1970;
        let era = days.div_euclid(ERA_DAYS);
        let day_of_era = days.rem_euclid(ERA_DAYS);
        let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
        let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);

        let months_since_march = (5 * day_of_year + 2) / 153;
        let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;
        let month = if months_since_march < 10 { months_since_march + 3 } else { months_since_march - 9 };
        let year = era * 400 + year_of_era + i64::from(month <= 2);
        Self { year, month, day }
    }

    /// The days since 1 January 1970.
    fn to_days(self) -> i64 {
        let year = if self.month <= 2 { self.year - 1 } else { self.year };
        let era = year.div_euclid(400);
        let year_of_era = year.rem_euclid(400);

        let months_since_march = (self.month + 9) % 12;
        let day_of_year = (153 * months_since_march + 2) / 5 + self.day - 1;
        let day_of_era = 365 * year_of_era + year_of_era / 4 - year_of_era / 100 + day_of_year;
        era * ERA_DAYS + day_of_era - DAYS_BEFORE_1970
    }
}

impl std::str::FromStr for Time {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Self, Malformed> {
        match parse_timestamp(text) {
            Some(seconds) if REPRESENTABLE_SECONDS.contains(&seconds) => Ok(Self(seconds)),
            _ => Err(Malformed(text.to_owned())),
        }
    }
}

/// Parses `2000-02-29T14:34:56.789+02:00` into seconds since 1970.
fn parse_timestamp(text: &str) -> Option<i64> {
    let (date, rest) = text.split_once('T')?;
    let (clock, zone) = rest.split_at(rest.find(['Z', '+', '-'])?);
    Some(parse_date(date)?.to_days() * DAY_SECONDS + parse_clock(clock)? - parse_zone(zone)?)
}

/// Parses `2000-02-29`.
fn parse_date(text: &str) -> Option<Date> {
    let mut parts = text.splitn(3, '-');
    let year = parse_number(parts.next()?, 4, 0..=9_999)?;
    let month = parse_number(parts.next()?, 2, 1..=12)?;
    let day = parse_number(parts.next()?, 2, 1..=31)?;
    let date = Date { year, month, day };

    // A nonexistent date, such as 30 February, rolls over into the next month when converted to days and back.
    let exists = Date::from_days(date.to_days()) == date;
    exists.then_some(date)
}

/// Parses `14:34:56.789` into seconds since midnight. The fraction is checked, and dropped.
fn parse_clock(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    if !(1..=9).contains(&fraction.len()) || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let mut parts = whole.splitn(3, ':');
    let hour = parse_number(parts.next()?, 2, 0..=23)?;
    let minute = parse_number(parts.next()?, 2, 0..=59)?;
    let second = parse_number(parts.next()?, 2, 0..=59)?;
    Some(hour * 3_600 + minute * 60 + second)
}

/// Parses `Z` or `+02:00` into the seconds by which the zone is ahead of UTC.
fn parse_zone(text: &str) -> Option<i64> {
    if text == "Z" {
        return Some(0);
    }
    let (hours, minutes) = text[1..].split_once(':')?;
    let seconds = parse_number(hours, 2, 0..=23)? * 3_600 + parse_number(minutes, 2, 0..=59)? * 60;
    Some(if text.starts_with('+') { seconds } else { -seconds })
}

/// Parses a number of exactly `digit_count` digits, which must be within `range`.
fn parse_number(text: &str, digit_count: usize, range: RangeInclusive<i64>) -> Option<i64> {
    if text.len() != digit_count || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok().filter(|number| range.contains(number))
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.clamp(*REPRESENTABLE_SECONDS.start(), *REPRESENTABLE_SECONDS.end());
        let Date { year, month, day } = Date::from_days(seconds.div_euclid(DAY_SECONDS));

        let second_of_day = seconds.rem_euclid(DAY_SECONDS);
        let hour = second_of_day / 3_600;
        let minute = second_of_day / 60 % 60;
        let second = second_of_day % 60;
        write!(f, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<'de, str>::deserialize(deserializer)?;
        text.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_parsed_and_formatted() {
        let cases = [
            ("1970-01-01T00:00:00Z", 0),
            ("2026-11-22T21:00:00Z", 1_795_381_200),
            ("2000-02-29T12:34:56Z", 951_827_696),
            ("1969-12-31T23:59:59Z", -1),
            ("0001-01-01T00:00:00Z", -62_135_596_800),
        ];
        for (text, seconds) in cases {
            assert_eq!(text.parse(), Ok(Time(seconds)), "{text}");
            assert_eq!(Time(seconds).to_string(), text);
        }
        assert_eq!("2000-02-29T14:34:56.789+02:00".parse(), Ok(Time(951_827_696)));
        for text in
            ["2001-02-29T00:00:00Z", "2026-13-01T00:00:00Z", "2026-11-22 21:00:00Z", "2026-11-22T24:00:00Z", "now", ""]
        {
            assert!(text.parse::<Time>().is_err(), "{text}");
        }
    }

    #[test]
    fn every_date_survives_conversion() {
        for days in -800_000..800_000 {
            assert_eq!(Date::from_days(days).to_days(), days);
        }
    }
}
