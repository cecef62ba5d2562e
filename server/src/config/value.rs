//! Parses flag values, with the error texts of Go's `flag` package.

use super::urls;
use mechi_text::number;
pub use mechi_text::size::{parse_bytes, shown_bytes};
use std::time::Duration;

/// The kind of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Bare, or `=true`, `=false` in one of Go's spellings.
    Bool,
    /// A signed 64-bit number.
    Int,
    /// An unsigned 64-bit number.
    Uint,
    /// An unsigned 32-bit number.
    Uint32,
    /// Go's duration: `300ms`, `1h30m`.
    Duration,
    /// Anything.
    Text,
    /// Texts separated by commas.
    Strings,
    /// URLs separated by commas.
    Urls,
    /// URLs separated by commas, or `*`.
    UrlsOrStar,
    /// One of the listed words.
    Choice(&'static [&'static str]),
    /// Like `Choice`, but the error message quotes the invalid value.
    QuotedChoice(&'static [&'static str]),
    /// A number of bytes: `1024`, `512MiB`, `2GiB`; empty means the default.
    Bytes,
}

impl Kind {
    /// Checks a value's form, and returns the value. A choice is normalized to the letter case that it has in the list
    /// of choices.
    ///
    /// # Errors
    ///
    /// The value has another form. The reason is worded as by Go's `flag` or etcd's own value types.
    pub fn read(self, value: &str) -> Result<String, String> {
        let checked = match self {
            Self::Choice(values) | Self::QuotedChoice(values) => {
                let choice = values.iter().find(|choice| choice.eq_ignore_ascii_case(value));
                return choice.map(ToString::to_string).ok_or_else(|| match self {
                    Self::QuotedChoice(_) => format!("invalid value {value:?}"),
                    _ => "invalid value".into(),
                });
            }
            Self::Bool => parse_bool(value).map(drop).ok_or_else(|| "parse error".into()),
            Self::Int => parse_int(value).map(drop),
            Self::Uint => parse_uint(value).map(drop),
            Self::Uint32 => match u32::try_from(number::parse_uint(value, 0)?) {
                Ok(_) => Ok(()),
                Err(_) => Err(format!("strconv.ParseUint: parsing {value:?}: {}", number::RANGE)),
            },
            Self::Duration => parse_duration(value).map(drop).ok_or_else(|| "parse error".into()),
            Self::Text | Self::Strings => Ok(()),
            Self::UrlsOrStar if value == "*" => Ok(()),
            Self::Urls | Self::UrlsOrStar => urls::parse_list(value).map(drop),
            Self::Bytes if value.is_empty() => Ok(()),
            Self::Bytes => parse_bytes(value).map(drop),
        };
        checked.map(|()| value.to_string())
    }

    /// Describes a valid value of this kind, for error messages.
    pub fn form(self) -> String {
        match self {
            Self::Bool => "true or false".into(),
            Self::Int => "a whole number".into(),
            Self::Uint | Self::Uint32 => "a whole number of at least 0".into(),
            Self::Duration => "a duration such as 300ms, 5s or 1h30m, or a whole number of nanoseconds".into(),
            Self::Text => "a text".into(),
            Self::Strings => "a text, or a list of texts".into(),
            Self::Urls | Self::UrlsOrStar => "URLs, separated by commas".into(),
            Self::Choice(values) | Self::QuotedChoice(values) => {
                let values: Vec<_> = values.iter().filter(|value| !value.is_empty()).copied().collect();
                format!("one of {}", values.join(", "))
            }
            Self::Bytes => "a number of bytes such as 1073741824, 512MiB or 2GiB".into(),
        }
    }

    /// Like [`Kind::form`], but for the command line and for variables. There a duration needs a unit, unlike in a
    /// config file.
    pub fn command_line_form(self) -> String {
        match self {
            Self::Duration => "a duration with its unit, such as 300ms, 5s or 168h".into(),
            _ => self.form(),
        }
    }

    /// A checked value in its plain spelling: `0x10` is `16`, `T` is `true`, `60m` is `3600s`.
    pub fn plain(self, value: &str) -> String {
        let plain = match self {
            Self::Bool => parse_bool(value).map(|on| on.to_string()),
            Self::Int => parse_int(value).ok().map(|number| number.to_string()),
            Self::Uint | Self::Uint32 => parse_uint(value).ok().map(|number| number.to_string()),
            Self::Duration => {
                let nanos = parse_duration(value).and_then(|nanos| u64::try_from(nanos).ok());
                nanos.map(|nanos| format!("{:?}", Duration::from_nanos(nanos)))
            }
            Self::Bytes => parse_bytes(value).ok().map(shown_bytes),
            _ => None,
        };
        plain.unwrap_or_else(|| value.to_string())
    }

    /// Tells whether two checked values mean the same, so that a default that is spelled differently is still the
    /// default.
    pub fn same(self, a: &str, b: &str) -> bool {
        match self {
            Self::Bool => parse_bool(a) == parse_bool(b),
            Self::Int => parse_int(a) == parse_int(b),
            Self::Uint | Self::Uint32 => parse_uint(a) == parse_uint(b),
            Self::Duration => parse_duration(a) == parse_duration(b),
            Self::Urls | Self::UrlsOrStar if a != "*" && b != "*" => urls::parse_list(a) == urls::parse_list(b),
            _ => a == b,
        }
    }
}

/// Reads a boolean in one of Go's spellings.
pub fn parse_bool(value: &str) -> Option<bool> {
    number::parse_bool(value).ok()
}

/// Parses a boolean in a variable or a config file. This ignores letter case, and also accepts YAML 1.1's `yes`, `no`,
/// `on` and `off`.
pub fn parse_any_bool(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "y" | "yes" | "on" => Some(true),
        "0" | "f" | "false" | "n" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Converts an integer in YAML 1.1 syntax, such as `2e9`, `1_000`, `0x10` or `010` (octal), to decimal digits. Returns
/// `None` if the value is not an integer, or if rounding could have changed it.
pub fn yaml_number(value: &str) -> Option<String> {
    /// 2^53. Above this, an `f64` cannot represent every integer.
    const EXACT_MAX: f64 = 9_007_199_254_740_992.0;

    let bare = value.replace('_', "");
    if let Ok(number) = parse_int(&bare) {
        return Some(number.to_string());
    }
    if let Ok(number) = parse_uint(&bare) {
        return Some(number.to_string());
    }

    // The value can now only be a number with an exponent or a fraction. Check its characters first, because Rust's
    // float parser also accepts words such as `inf`.
    if !bare.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E')) {
        return None;
    }
    let number: f64 = bare.parse().ok()?;
    let is_exact = number.fract() == 0.0 && number.abs() < EXACT_MAX;
    if is_exact { Some(format!("{number:.0}")) } else { None }
}

/// Reads a number as Go does with base 0: decimal, `0x`, `0o`, `0b`, a leading 0 for octal, `_` between digits.
///
/// # Errors
///
/// `parse error` or `value out of range`.
pub fn parse_uint(value: &str) -> Result<u64, String> {
    number::parse_uint(value, 0).map_err(flag_error)
}

/// Reads a signed number; see [`parse_uint`].
pub fn parse_int(value: &str) -> Result<i64, String> {
    number::parse_int(value, 0).map_err(flag_error)
}

/// Shortens an error of `strconv` as Go's `flag` does.
fn flag_error(error: String) -> String {
    let short = if error.ends_with(number::RANGE) { number::RANGE } else { "parse error" };
    short.into()
}

/// Reads Go's duration (`300ms`, `-1.5h`, `1h30m`, `0`), in nanoseconds.
pub fn parse_duration(value: &str) -> Option<i64> {
    mechi_text::duration::parse(value).ok()
}

/// Reads a duration that cannot be negative.
///
/// # Errors
///
/// The value is negative or unreadable. The message names the flag `name`.
pub fn duration(name: &str, value: &str) -> Result<Duration, String> {
    let nanos =
        parse_duration(value).ok_or_else(|| format!("invalid value {value:?} for flag -{name}: parse error"))?;
    u64::try_from(nanos)
        .map(Duration::from_nanos)
        .map_err(|_| format!("--{name} must not be negative (set to {value})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_numbers_are_those_of_gos_flags() {
        assert_eq!(parse_uint("-1"), Err("parse error".into()));
        assert_eq!(parse_int("9223372036854775808"), Err("value out of range".into()));
    }

    #[test]
    fn sizes_read_with_binary_units() {
        assert_eq!(parse_bytes("512MiB"), Ok(512 << 20));
        assert_eq!(parse_bytes("2G"), Ok(2 << 30));
        assert_eq!(parse_bytes("4096"), Ok(4096));
        assert!(parse_bytes("much").is_err());
        assert!(parse_bytes("-1").is_err());
        assert!(parse_bytes("99999999999TiB").is_err());
    }

    #[test]
    fn yaml_numbers_become_plain_digits() {
        for (text, digits) in [
            ("2e9", Some("2000000000")),
            ("1.5e3", Some("1500")),
            ("1_000", Some("1000")),
            ("0x10", Some("16")),
            ("010", Some("8")),
            ("0o10", Some("8")),
            ("0b11", Some("3")),
            ("09", Some("9")),
            ("+5", Some("5")),
            ("-1", Some("-1")),
            ("18446744073709551615", Some("18446744073709551615")),
            ("99999999999999999999", None),
            ("1.5", None),
            ("1e99", None),
            ("inf", None),
            ("5s", None),
            ("", None),
        ] {
            assert_eq!(yaml_number(text).as_deref(), digits, "{text:?}");
        }
    }

    #[test]
    fn a_checked_value_has_one_plain_spelling() {
        for (kind, value, plain) in [
            (Kind::Bool, "T", "true"),
            (Kind::Uint, "0x10", "16"),
            (Kind::Int, "-0b1", "-1"),
            (Kind::Duration, "60m", "3600s"),
            (Kind::Duration, "500000ns", "500µs"),
            (Kind::Bytes, "2048M", "2GiB"),
            (Kind::Bytes, "1025", "1025"),
            (Kind::Text, "010", "010"),
        ] {
            assert_eq!(kind.plain(value), plain, "{value}");
        }
        assert_eq!(Kind::Choice(&["new", "existing"]).read("New").as_deref(), Ok("new"));
    }
}
