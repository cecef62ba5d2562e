//! Validates single values: names, paths, addresses, numbers and amounts.

use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::names::{self, SUBDOMAIN_MAX, passes};
use crate::rules::quantities;
use crate::rules::table::by_name;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr};

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    label subdomain subdomain_prefix qualified label_value path_segment config_key domain_path port port_name
    port_or_name id mode share percent_at_most_100 no_backsteps descending file_path absolute ip cidr amount
    positive_amount json_object
};

const NOT_NEGATIVE: &str = "must be greater than or equal to 0";

/// Whether a text is non-empty and contains only ASCII letters, digits and the characters in `others`.
pub(super) fn consists_of(text: &str, others: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

pub(super) fn label(place: &Place<'_>) {
    place.check(place.str(), names::label);
}

pub(super) fn subdomain(place: &Place<'_>) {
    place.check(place.str(), names::subdomain);
}

/// Turns a name prefix into a sample name for validation. Unlike a name, a prefix may end with a hyphen.
pub(super) fn name_from_prefix(prefix: &str) -> String {
    match prefix.strip_suffix('-') {
        Some(rest) if !rest.is_empty() => format!("{rest}a"),
        _ => prefix.to_owned(),
    }
}

fn subdomain_prefix(place: &Place<'_>) {
    place.check(&name_from_prefix(place.str()), names::subdomain);
}

pub(super) fn qualified(place: &Place<'_>) {
    place.check(place.str(), names::qualified);
}

pub(super) fn label_value(place: &Place<'_>) {
    place.check(place.str(), names::value);
}

pub(super) fn path_segment(place: &Place<'_>) {
    place.must(!matches!(place.str(), "." | ".."), "may not be '.' or '..'");
    place.must(!place.str().contains(['/', '%', '\0']), "may not contain '/' or '%'");
}

/// A key of a ConfigMap or a Secret.
pub(super) fn config_key(place: &Place<'_>) {
    const CHARACTERS: &str = "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. \
        'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')";

    let key = place.str();
    place.must(key.len() <= SUBDOMAIN_MAX, "must be no more than 253 characters");
    place.must(consists_of(key, "-_."), CHARACTERS);
    place.must(key != "." && !key.starts_with(".."), "must not be '.' or start with '..'");
}

fn domain_path(place: &Place<'_>) {
    let is_valid = place
        .str()
        .split_once('/')
        .is_some_and(|(domain, path)| passes(domain, names::subdomain) && consists_of(path, "/-._~%!$&'()*+,;=:"));
    place.must(is_valid, "must be a domain-prefixed path (such as \"acme.io/foo\")");
}

pub(super) fn range(place: &Place<'_>, min: i64, max: Option<i64>) {
    let number = place.as_int();
    match max {
        Some(max) if !(min..=max).contains(&number) => {
            place.invalid(&format!("must be between {min} and {max}, inclusive"));
        }
        None if number < min => place.invalid(&format!("must be greater than or equal to {min}")),
        _ => {}
    }
}

fn port(place: &Place<'_>) {
    range(place, 1, Some(u16::MAX.into()));
}

fn port_name(place: &Place<'_>) {
    let name = place.str();
    let is_lower_case = consists_of(name, "-") && !name.contains(char::is_uppercase);

    place.must(name.len() <= 15, "must be no more than 15 characters");
    place.must(is_lower_case, "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)");
    place.must(name.contains(|c: char| c.is_ascii_lowercase()), "must contain at least one letter (a-z)");
    place.must(!name.contains("--"), "must not contain consecutive hyphens");
    place.must(!name.starts_with('-') && !name.ends_with('-'), "must not begin or end with a hyphen");
}

fn port_or_name(place: &Place<'_>) {
    if place.is_string() { port_name(place) } else { port(place) }
}

/// A user id or a group id.
fn id(place: &Place<'_>) {
    range(place, 0, Some(i32::MAX.into()));
}

fn mode(place: &Place<'_>) {
    place.must((0..=0o777).contains(&place.as_int()), "must be a number between 0 and 0777 (octal), both inclusive");
}

/// The number in an integer or a percentage, such as 25 for `25%`; 0 if the value is malformed.
pub(super) fn int_or_percent_number(value: &serde_json::Value) -> i64 {
    value.as_text().strip_suffix('%').and_then(|digits| digits.parse().ok()).unwrap_or(value.as_int())
}

/// A number or a percentage.
fn share(place: &Place<'_>) {
    const PERCENT: &str = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or \
                           '93%', regex used for validation is '[0-9]+%')";

    if place.is_string() {
        let digits = place.str().strip_suffix('%').unwrap_or_default();
        place.must(!digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()), PERCENT);
    } else {
        range(place, 0, None);
    }
}

fn percent_at_most_100(place: &Place<'_>) {
    place.must(!place.is_string() || int_or_percent_number(place) <= 100, "must not be greater than 100%");
}

fn no_backsteps(place: &Place<'_>) {
    place.must(place.str().split('/').all(|part| part != ".."), "must not contain '..'");
}

/// A path that stays within its directory.
fn descending(place: &Place<'_>) {
    place.must(!place.str().starts_with('/'), "must be a relative path");
    no_backsteps(place);
}

/// The path of a file that the kubelet writes into a volume.
fn file_path(place: &Place<'_>) {
    descending(place);
    place.must(!place.str().starts_with("..") || place.str().starts_with("../"), "must not start with '..'");
}

pub(super) fn absolute(place: &Place<'_>) {
    place.must(place.str().starts_with('/'), "must be an absolute path");
}

/// Reads an address. Unlike Rust's parser, Kubernetes allows leading zeros in its older fields.
pub(super) fn parse_ip(text: &str) -> Option<IpAddr> {
    if let Ok(address) = text.parse() {
        return Some(address);
    }

    let mut parts = text.split('.');
    let mut next_octet = || parts.next().filter(|part| !part.starts_with('+'))?.parse::<u8>().ok();
    let address = Ipv4Addr::new(next_octet()?, next_octet()?, next_octet()?, next_octet()?);
    parts.next().is_none().then_some(address.into())
}

/// Reads a network, such as `10.9.8.0/24`, with the leading zeros that [`parse_ip`] allows.
pub(super) fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, bits) = text.split_once('/').filter(|(_, bits)| !bits.starts_with('+'))?;
    IpNet::new(parse_ip(address)?, bits.parse().ok()?).ok()
}

pub(super) fn ip(place: &Place<'_>) {
    place.must(parse_ip(place.str()).is_some(), "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)");
}

pub(super) const CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

fn cidr(place: &Place<'_>) {
    place.must(parse_cidr(place.str()).is_some(), CIDR);
}

pub(super) fn amount(place: &Place<'_>) {
    place.must(quantities::parse(place).is_some_and(|amount| !amount.is_negative()), NOT_NEGATIVE);
}

pub(super) fn positive_amount(place: &Place<'_>) {
    place.must(quantities::parse(place).is_some_and(|amount| amount.milli() > 0), "must be greater than zero");
}

/// A field whose content Kubernetes does not interpret.
fn json_object(place: &Place<'_>) {
    if !place.is_object() {
        place.required("must be a JSON object");
    }
}
