//! The formats of strings that kube-apiserver checks. It ignores all others.

use super::url::Url;
use chrono::NaiveDate;
use mechi_model::rules::{FieldError, names};
use regex::Regex;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

/// Whether the whole text matches a regular expression, which is compiled on first use.
macro_rules! matches_whole {
    ($text:expr, $($pattern:tt)+) => {{
        static PATTERN: LazyLock<Regex> =
            LazyLock::new(|| Regex::new(&format!("^(?:{})$", concat!($($pattern)+))).expect("the pattern is valid"));
        PATTERN.is_match($text)
    }};
}

/// The units of a duration such as `3 days`: the nanoseconds, the abbreviations, and a prefix of the full name.
const UNITS: [(i64, &[&str], &str); 8] = [
    (1, &["ns"], "nano"),
    (1_000, &["us", "µs"], "micro"),
    (1_000_000, &["ms"], "milli"),
    (SECOND, &["s"], "sec"),
    (60 * SECOND, &["m"], "min"),
    (3_600 * SECOND, &["h", "hr"], "hour"),
    (86_400 * SECOND, &["d"], "day"),
    (604_800 * SECOND, &["w", "wk"], "week"),
];

const SECOND: i64 = 1_000_000_000;

/// Whether a text is valid in a format. Every text is valid in an unknown format.
pub(super) fn fits(format: &str, text: &str) -> bool {
    // Ignoring dashes, a UUID has its version at index 12 and its variant at index 16.
    let is_uuid = || matches_whole!(text, "(?i-u)[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}");
    let uuid_has = |position: usize, allowed: &str| {
        let mut digits = text.chars().filter(|character| *character != '-');
        digits.nth(position).is_some_and(|digit| allowed.contains(digit))
    };

    match &*format.replace('-', "") {
        "bsonobjectid" => matches_whole!(text, "[0-9a-fA-F]{24}"),
        "byte" => !text.is_empty() && text.len().is_multiple_of(4) && matches_whole!(text, "[A-Za-z0-9+/]*={0,2}"),
        "cidr" => is_cidr(text),
        "creditcard" => is_credit_card(text),
        "date" => date(text).is_some(),
        "datetime" => is_date_time(text),
        "duration" => duration(text).is_some(),
        "email" => is_email(text),
        "hexcolor" => matches_whole!(text, "#?([0-9a-fA-F]{3}){1,2}"),
        "hostname" => is_hostname(text),
        "ipv4" => text.contains('.') && parse_padded_ip(text).is_some(),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "isbn" => is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10(text),
        "isbn13" => is_isbn13(text),
        "k8slongname" => passes(names::subdomain, text),
        "k8sshortname" => passes(names::label, text),
        "mac" => is_mac(text),
        "rgbcolor" => is_rgb_color(text),
        "ssn" => matches_whole!(text, "[0-9]{3}[- ][0-9]{2}[- ][0-9]{4}"),
        "uri" => Url::of_request(text).is_some(),
        "uuid" => is_uuid(),
        "uuid3" => is_uuid() && uuid_has(12, "3"),
        "uuid4" => is_uuid() && uuid_has(12, "4") && uuid_has(16, "89abAB"),
        "uuid5" => is_uuid() && uuid_has(12, "5") && uuid_has(16, "89abAB"),
        _ => true,
    }
}

fn passes(check: fn(&str, &str, &mut Vec<FieldError>), text: &str) -> bool {
    let mut errors = Vec::new();
    check("", text, &mut errors);
    errors.is_empty()
}

/// Validates an RFC 1035 label: an RFC 1123 label that begins with a letter.
pub(super) fn dns1035_label(path: &str, text: &str, errors: &mut Vec<FieldError>) {
    const DETAIL: &str = "a DNS-1035 label must consist of at most 63 lower case alphanumeric characters or '-', start \
                          with an alphabetic character, and end with an alphanumeric character";
    let begins_with_letter = text.starts_with(|first: char| first.is_ascii_lowercase());
    if !begins_with_letter || !passes(names::label, text) {
        errors.push(FieldError::invalid(path, format!("{text:?}"), DETAIL));
    }
}

pub(super) fn date(text: &str) -> Option<NaiveDate> {
    if !matches_whole!(text, "[0-9]{4}-[0-9]{2}-[0-9]{2}") {
        return None;
    }
    text.parse().ok()
}

fn is_date_time(text: &str) -> bool {
    let mut parts = text.split(['t', 'T']);
    let is_time =
        |time| matches_whole!(time, r"([01][0-9]|2[0-3])(:[0-5][0-9]){2}(.[0-9]+)?([zZ]|[+-][0-9]{2}:[0-9]{2})");
    parts.next().and_then(date).is_some() && parts.next().is_some_and(is_time)
}

/// The nanoseconds of a duration in Go's form, or in words such as `3 days`. Other words in the text are ignored.
pub(super) fn duration(text: &str) -> Option<i64> {
    if let Ok(nanos) = mechi_text::duration::parse(text) {
        return Some(nanos);
    }

    let mut rest = text;
    let mut sum = None::<i64>;
    while let Some(start) = rest.find(|character: char| character.is_ascii_digit()) {
        let (count, after_count) = split_run(&rest[start..], |character| character.is_ascii_digit());
        let (word, after_word) =
            split_run(after_count.trim_ascii_start(), |character| character.is_ascii_alphabetic() || character == 'µ');
        rest = after_word;

        if let Some(unit_nanos) = unit_nanos(&word.to_ascii_lowercase()) {
            let nanos = unit_nanos.saturating_mul(count.parse().ok()?);
            sum = Some(sum.unwrap_or(0).saturating_add(nanos));
        }
    }
    sum
}

/// Splits a text after its longest prefix of characters that satisfy `is_in_run`.
fn split_run(text: &str, is_in_run: fn(char) -> bool) -> (&str, &str) {
    let rest = text.trim_start_matches(is_in_run);
    text.split_at(text.len() - rest.len())
}

fn unit_nanos(word: &str) -> Option<i64> {
    for (nanos, abbreviations, name_start) in UNITS {
        if abbreviations.contains(&word) || word.starts_with(name_start) {
            return Some(nanos);
        }
    }
    None
}

/// Parses an IP address, allowing leading zeros in IPv4 octets.
fn parse_padded_ip(text: &str) -> Option<IpAddr> {
    // Rust's parser rejects such zeros, so normalize the IPv4 part, which may also be the end of an IPv6 address.
    let last_start = text.rfind(':').map_or(0, |colon| colon + 1);
    let (groups, last) = text.split_at(last_start);
    if !last.contains('.') {
        return text.parse().ok();
    }

    let octets: Vec<u8> = last.split('.').map(decimal).collect::<Option<_>>()?;
    let octets: [u8; 4] = octets.try_into().ok()?;
    format!("{groups}{}", Ipv4Addr::from(octets)).parse().ok()
}

fn decimal(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn is_cidr(text: &str) -> bool {
    let parsed = text.split_once('/').and_then(|(address, bits)| parse_padded_ip(address).zip(decimal(bits)));
    parsed.is_some_and(|(address, bits)| ipnet::IpNet::new(address, bits).is_ok())
}

fn is_mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4)].into_iter().any(|(separator, digits)| {
        let is_group = |group: &str| group.len() == digits && group.bytes().all(|byte| byte.is_ascii_hexdigit());
        let byte_count = text.split(separator).count() * digits / 2;
        text.split(separator).all(is_group) && matches!(byte_count, 6 | 8 | 20)
    })
}

/// Whether a text is a host name. In a single-label name, only the second character may be a dash. In a name with
/// several labels, the last label must consist of letters.
fn is_hostname(text: &str) -> bool {
    let is_label = |label: &str| {
        let has_valid_ends = !label.starts_with('-') && !label.ends_with('-');
        label.len() <= 63 && has_valid_ends && matches_whole!(label, r"[-0-9\pL\pS]+")
    };
    if text.len() > 255 {
        return false;
    }
    match text.rsplit_once('.') {
        Some((subdomains, top)) => {
            subdomains.split('.').all(is_label) && top.len() <= 63 && matches_whole!(top, r"\pL\pL+")
        }
        None => text.len() <= 63 && matches_whole!(text, r"[0-9\pL\pS]-?[0-9\pL\pS]*"),
    }
}

/// Whether a text is an RFC 5322 address, optionally with a display name or a comment.
fn is_email(text: &str) -> bool {
    static EMAIL: LazyLock<Regex> = LazyLock::new(|| {
        let atom = r#"[^\x00-\x20\x7f()<>\[\]:;@\\,".]+"#;
        let quoted = r#""([^\x00-\x08\x0a-\x1f\x7f"\\]|\\.)+""#;
        let dotted = format!(r"{atom}(\.{atom})*");
        let comment = r"\([^()]*\)";

        let address = format!(r"[ \t]*({dotted}|{quoted})@[ \t]*({dotted}|\[[0-9a-fA-F:.]+\])");
        let name = format!(r#"({atom}|{quoted}|""|[. \t])*({comment}[ \t]*)*"#);
        Regex::new(&format!(r"^({address}|{name}<{address}>)([ \t]|{comment})*$")).expect("the pattern is valid")
    });
    EMAIL.is_match(text)
}

fn is_rgb_color(text: &str) -> bool {
    let is_byte = |part: &str| part.trim_ascii().parse::<u8>().is_ok_and(|byte| byte.to_string() == part.trim_ascii());
    let parts = text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')'));
    parts.is_some_and(|parts| parts.split(',').count() == 3 && parts.split(',').all(is_byte))
}

/// Sums `weigh(position, digit)` over all digits. An `X` has the value 10.
fn checksum(digits: impl Iterator<Item = char>, weigh: fn(u32, u32) -> u32) -> u32 {
    (0..).zip(digits).map(|(position, digit)| weigh(position, digit.to_digit(10).unwrap_or(10))).sum()
}

fn without_separators(text: &str) -> String {
    text.replace(|character: char| character == '-' || character.is_ascii_whitespace(), "")
}

fn is_isbn10(text: &str) -> bool {
    let digits = without_separators(text);
    matches_whole!(&digits, "[0-9]{9}[0-9X]")
        && checksum(digits.chars(), |position, digit| (position + 1) * digit).is_multiple_of(11)
}

fn is_isbn13(text: &str) -> bool {
    let digits = without_separators(text);
    matches_whole!(&digits, "[0-9]{13}")
        && checksum(digits.chars(), |position, digit| if position % 2 == 1 { 3 * digit } else { digit })
            .is_multiple_of(10)
}

/// Whether a text is a card number of a known issuer, with a valid Luhn checksum.
fn is_credit_card(text: &str) -> bool {
    let digits = text.replace(|character: char| !character.is_ascii_digit(), "");
    let has_issuer = match digits.len() {
        13 => digits.starts_with('4'),
        14 => matches_whole!(&digits, "3(0[0-5]|[68]).*"),
        15 => matches_whole!(&digits, "(3[47]|2131|1800).*"),
        16 => matches_whole!(&digits, "(4|5[1-5]|6011|65|35).*"),
        _ => false,
    };

    // Every second digit from the right is doubled, and the two digits of that product are added.
    let luhn = |position, digit| if position % 2 == 0 { digit } else { digit * 2 % 10 + digit / 5 };
    has_issuer && checksum(digits.chars().rev(), luhn).is_multiple_of(10)
}
