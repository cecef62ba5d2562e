//! Go's durations as nanoseconds: `time.ParseDuration` and `Duration.String`.

use super::number::{Sign, split_sign};
use super::quote::quote;

const SECOND: i128 = 1_000_000_000;

/// Each unit with its nanoseconds. The two `µ` are different characters: the micro sign, and the Greek letter.
const UNITS: [(&str, i128); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000),
    ("ms", 1_000_000),
    ("s", SECOND),
    ("m", 60 * SECOND),
    ("h", 3_600 * SECOND),
];

/// Parses `1h2m3.5s` and the like into nanoseconds.
///
/// # Errors
///
/// The errors have Go's texts.
pub fn parse(text: &str) -> Result<i64, String> {
    parse_terms(text).map_err(|error| {
        let text = quote(text.as_bytes());
        match error {
            Error::Invalid => format!("time: invalid duration {text}"),
            Error::MissingUnit => format!("time: missing unit in duration {text}"),
            Error::UnknownUnit(unit) => format!("time: unknown unit {} in duration {text}", quote(unit.as_bytes())),
        }
    })
}

enum Error<'a> {
    Invalid,
    MissingUnit,
    UnknownUnit(&'a str),
}

/// Reads a sign, and then one or more terms, each a number and a unit.
fn parse_terms(text: &str) -> Result<i64, Error<'_>> {
    let (sign, mut rest) = split_sign(text);
    match rest {
        "" => return Err(Error::Invalid),
        // Zero is the only duration that may omit its unit.
        "0" => return Ok(0),
        _ => {}
    }

    let is_numeric = |letter: char| letter.is_ascii_digit() || letter == '.';
    let mut total = 0;
    while !rest.is_empty() {
        let (number, after_number) = split_where(rest, |letter| !is_numeric(letter));
        let (unit, after_unit) = split_where(after_number, is_numeric);
        total += term_nanos(number, unit)?;
        rest = after_unit;
    }

    let signed = if sign == Sign::Negative { -total } else { total };
    i64::try_from(signed).map_err(|_| Error::Invalid)
}

/// Splits a text before the first character for which `is_end` returns true.
fn split_where(text: &str, is_end: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(is_end).unwrap_or(text.len()))
}

/// The nanoseconds of one term. `number` has only digits and dots.
fn term_nanos<'a>(number: &str, unit: &'a str) -> Result<i128, Error<'a>> {
    let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
    let has_digit = !whole.is_empty() || !decimals.is_empty();
    if !has_digit || decimals.contains('.') {
        return Err(Error::Invalid);
    }

    if unit.is_empty() {
        return Err(Error::MissingUnit);
    }
    let Some(&(_, unit_nanos)) = UNITS.iter().find(|(name, _)| *name == unit) else {
        return Err(Error::UnknownUnit(unit));
    };

    let whole: i64 = if whole.is_empty() { 0 } else { whole.parse().map_err(|_| Error::Invalid)? };
    let mut nanos = i128::from(whole) * unit_nanos;
    let mut digit_nanos = unit_nanos;
    for digit in decimals.bytes() {
        digit_nanos /= 10;
        nanos += i128::from(digit - b'0') * digit_nanos;
    }
    Ok(nanos)
}

/// Writes nanoseconds as Go prints them: `5s`, `1.5ms`, `2h0m0s`.
pub fn text(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let magnitude = match nanos.unsigned_abs() {
        0 => "0s".into(),
        nanos @ 1..1_000 => format!("{nanos}ns"),
        nanos @ 1_000..1_000_000 => format!("{}µs", decimal(nanos, 1_000)),
        nanos @ 1_000_000..1_000_000_000 => format!("{}ms", decimal(nanos, 1_000_000)),
        nanos => hours_minutes_seconds(nanos),
    };
    format!("{sign}{magnitude}")
}

fn hours_minutes_seconds(nanos: u64) -> String {
    const MINUTE: u64 = 60_000_000_000;

    let hours = nanos / MINUTE / 60;
    let minutes = nanos / MINUTE % 60;
    let seconds = decimal(nanos % MINUTE, 1_000_000_000);
    match (hours, minutes) {
        (0, 0) => format!("{seconds}s"),
        (0, _) => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// Writes `nanos / unit` exactly, without trailing zeros. `unit` is a power of ten.
fn decimal(nanos: u64, unit: u64) -> String {
    let whole = nanos / unit;
    let digits = unit.ilog10() as usize;
    let decimals = format!("{:0digits$}", nanos % unit);
    match decimals.trim_end_matches('0') {
        "" => whole.to_string(),
        decimals => format!("{whole}.{decimals}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        for (given, nanos, printed) in [
            ("5s", 5_000_000_000, "5s"),
            ("1500us", 1_500_000, "1.5ms"),
            ("2h", 7_200_000_000_000, "2h0m0s"),
            ("-1m0.25s", -60_250_000_000, "-1m0.25s"),
            ("890995ns", 890_995, "890.995µs"),
            ("0", 0, "0s"),
            (".5s", 500_000_000, "500ms"),
        ] {
            assert_eq!(parse(given), Ok(nanos));
            assert_eq!(text(nanos), printed);
        }
        assert_eq!(parse("x"), Err("time: invalid duration \"x\"".into()));
        assert_eq!(parse("5"), Err("time: missing unit in duration \"5\"".into()));
        assert_eq!(parse("5x"), Err("time: unknown unit \"x\" in duration \"5x\"".into()));
        for invalid in ["", "-", "1.2.3s", "9999999999h"] {
            assert_eq!(parse(invalid), Err(format!("time: invalid duration {invalid:?}")));
        }
    }
}
