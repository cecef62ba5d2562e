//! Parses integers and booleans as Go's `strconv` does, with its error texts.

use super::quote::quote;

/// The end of the error text for a number that does not fit.
pub const RANGE: &str = "value out of range";

const SYNTAX: &str = "invalid syntax";

/// Parses a signed integer as `strconv.ParseInt(text, base, 64)` does. Base 0 allows Go's prefixes and underscores.
pub fn parse_int(text: &str, base: u32) -> Result<i64, String> {
    let error = |reason| go_error("ParseInt", text, reason);
    let (sign, digits) = split_sign(text);
    let magnitude = parse_magnitude(digits, base).map_err(error)?;

    let value = match sign {
        Sign::Positive => i64::try_from(magnitude).ok(),
        Sign::Negative => 0_i64.checked_sub_unsigned(magnitude),
    };
    value.ok_or_else(|| error(RANGE))
}

/// Parses an unsigned integer as `strconv.ParseUint(text, base, 64)` does.
pub fn parse_uint(text: &str, base: u32) -> Result<u64, String> {
    parse_magnitude(text, base).map_err(|reason| go_error("ParseUint", text, reason))
}

/// Parses a boolean as `strconv.ParseBool` does.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(go_error("ParseBool", text, SYNTAX)),
    }
}

fn go_error(function: &str, text: &str, reason: &str) -> String {
    format!("strconv.{function}: parsing {}: {reason}", quote(text.as_bytes()))
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sign {
    Positive,
    Negative,
}

/// Splits off an optional `+` or `-`.
pub(crate) fn split_sign(text: &str) -> (Sign, &str) {
    match text.strip_prefix('-') {
        Some(rest) => (Sign::Negative, rest),
        None => (Sign::Positive, text.strip_prefix('+').unwrap_or(text)),
    }
}

/// Parses a number without a sign. The error is [`SYNTAX`] or [`RANGE`].
fn parse_magnitude(text: &str, base: u32) -> Result<u64, &'static str> {
    let text = text.to_ascii_lowercase();
    let (radix, digits) = if base == 0 { split_base_prefix(&text) } else { (base, text.as_str()) };

    let has_prefix = digits.len() < text.len();
    let digits = if base == 0 { remove_underscores(digits, has_prefix).ok_or(SYNTAX)? } else { digits.to_owned() };
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(radix)) {
        return Err(SYNTAX);
    }

    u64::from_str_radix(&digits, radix).map_err(|_| RANGE)
}

/// Splits a lower-case number into the radix that its prefix names, and its digits.
fn split_base_prefix(text: &str) -> (u32, &str) {
    match text.as_bytes() {
        [b'0', b'x', ..] => (16, &text[2..]),
        [b'0', b'b', ..] => (2, &text[2..]),
        [b'0', b'o', ..] => (8, &text[2..]),
        [b'0', _, ..] => (8, &text[1..]),
        _ => (10, text),
    }
}

/// Removes the underscores. Returns `None` unless each is between two digits, or directly after the base prefix.
fn remove_underscores(digits: &str, has_prefix: bool) -> Option<String> {
    let is_misplaced = digits.ends_with('_') || digits.contains("__") || (digits.starts_with('_') && !has_prefix);
    if is_misplaced { None } else { Some(digits.replace('_', "")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_parsed_as_in_go() {
        for (text, base, want) in [
            ("12", 10, Ok(12)),
            ("-12", 10, Ok(-12)),
            ("+12", 10, Ok(12)),
            ("ff", 16, Ok(255)),
            ("0x1F", 0, Ok(31)),
            ("010", 0, Ok(8)),
            ("1_000", 0, Ok(1000)),
            ("-9223372036854775808", 10, Ok(i64::MIN)),
            ("9223372036854775808", 10, Err(RANGE)),
            ("1_000", 10, Err(SYNTAX)),
            ("", 10, Err(SYNTAX)),
            ("-", 10, Err(SYNTAX)),
            ("x", 10, Err(SYNTAX)),
            ("08", 0, Err(SYNTAX)),
            ("0b11", 0, Ok(3)),
            ("1__0", 0, Err(SYNTAX)),
            ("_1", 0, Err(SYNTAX)),
        ] {
            let want = want.map_err(|why| format!("strconv.ParseInt: parsing {text:?}: {why}"));
            assert_eq!(parse_int(text, base), want, "{text}");
        }
        assert_eq!(parse_uint("-1", 16), Err("strconv.ParseUint: parsing \"-1\": invalid syntax".into()));
        assert_eq!(parse_uint("ffffffffffffffff", 16), Ok(u64::MAX));
    }
}
