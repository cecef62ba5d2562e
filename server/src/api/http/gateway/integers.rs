//! Reads integers that are written with a decimal point or an exponent, without rounding them.
//!
//! The JSON parser turns such a number into a float, which could then name the wrong lease or revision.

/// Parses a decimal number whose value is an integer, such as `-7`, `1.0` or `2.5e3`. No float is used, so nothing is
/// rounded.
pub(super) fn parse_integer(text: &str) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let exponent = exponent.parse::<i32>().ok()?;

    let is_negative = mantissa.starts_with('-');
    let unsigned = mantissa.strip_prefix(['-', '+']).unwrap_or(mantissa);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, "0"));
    if !is_digits(whole) || !is_digits(fraction) {
        return None;
    }

    // The value is `significant` followed by `zeros` zeros: 2.50e3 is 25 with two zeros.
    let digits = [whole, fraction].concat();
    let significant = digits.trim_end_matches('0');
    if significant.is_empty() {
        return Some(0);
    }
    let zeros = i64::from(exponent) + whole.len() as i64 - significant.len() as i64;

    // A negative number of zeros means that the value has a fraction.
    let scale = 10_i128.checked_pow(u32::try_from(zeros).ok()?)?;
    let magnitude = significant.parse::<i128>().ok()?.checked_mul(scale)?;
    Some(if is_negative { -magnitude } else { magnitude })
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Rewrites each unquoted number whose value is an integer of 64 bits in plain digits: `2.5e3` becomes `2500`. All
/// other text stays as it is, even if it is not JSON.
pub(super) fn with_plain_integers(text: &[u8]) -> Vec<u8> {
    let mut rewritten = Vec::with_capacity(text.len());
    let mut rest = text;

    while !rest.is_empty() {
        let (token, after) = rest.split_at(first_token_bytes(rest));
        match integer_of(token) {
            Some(integer) => rewritten.extend_from_slice(integer.to_string().as_bytes()),
            None => rewritten.extend_from_slice(token),
        }
        rest = after;
    }
    rewritten
}

/// The length of the string or number at the start of `text`. Any other byte is a token of its own.
fn first_token_bytes(text: &[u8]) -> usize {
    match text.first() {
        Some(b'"') => string_bytes(text),
        Some(b'-' | b'0'..=b'9') => text.iter().take_while(|byte| b"0123456789+-.eE".contains(byte)).count(),
        _ => 1,
    }
}

/// The length of the string at the start of `text`, with its quotes. An unclosed string takes the whole text.
fn string_bytes(text: &[u8]) -> usize {
    let mut position = 1;

    while let Some(byte) = text.get(position) {
        match byte {
            b'"' => return position + 1,
            b'\\' => position += 2,
            _ => position += 1,
        }
    }
    text.len()
}

/// The value of `token`, if it is a valid number of JSON, and an integer that a field can hold.
fn integer_of(token: &[u8]) -> Option<i128> {
    let integer = parse_integer(std::str::from_utf8(token).ok()?)?;
    let fits = i64::try_from(integer).is_ok() || u64::try_from(integer).is_ok();

    // JSON forbids some numbers that `parse_integer` reads, such as `01`.
    let is_json = serde_json::from_slice::<serde::de::IgnoredAny>(token).is_ok();

    (fits && is_json).then_some(integer)
}

#[cfg(test)]
mod tests {
    use super::with_plain_integers;

    #[test]
    fn only_valid_unquoted_integers_are_rewritten() {
        let rewrite = |text: &str| String::from_utf8(with_plain_integers(text.as_bytes())).unwrap();

        assert_eq!(rewrite(r#"{"a\\":2.5e3,"b":[-0,true,-1.0]}"#), r#"{"a\\":2500,"b":[0,true,-1]}"#);

        for text in [r#"{"1e1":"\"1e1"}"#, "[1.5,1e20,1e-400,01.0,1.,-,1e1e1]", r#"{"a":"1e1\"#] {
            assert_eq!(rewrite(text), text);
        }
    }
}
