//! Validates single values: names, paths, addresses, numbers and amounts.

use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::names::{self, SUBDOMAIN_MAX};
use crate::rules::table::by_name;
use crate::rules::{FieldError, quantities};
use std::net::{IpAddr, Ipv4Addr};

pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    label subdomain subdomain_prefix qualified label_value path_segment config_key domain_path port port_name
    port_or_name id mode share percent_at_most_100 no_backsteps descending file_path absolute ip cidr amount
    positive_amount
};

const NOT_NEGATIVE: &str = "must be greater than or equal to 0";

/// Whether a function of `names` accepts a text.
pub(super) fn passes(text: &str, check: fn(&str, &str, &mut Vec<FieldError>)) -> bool {
    let mut errors = Vec::new();
    check("", text, &mut errors);
    errors.is_empty()
}

/// Whether a text is not empty, and has only letters, digits and these characters.
pub(super) fn consists_of(text: &str, others: &str) -> bool {
    !text.is_empty() && text.chars().all(|at| at.is_ascii_alphanumeric() || others.contains(at))
}

pub(super) fn label(at: &Place<'_>) {
    at.check(at.str(), names::label);
}

pub(super) fn subdomain(at: &Place<'_>) {
    at.check(at.str(), names::subdomain);
}

/// The shortest name that begins with a prefix.
pub(super) fn completed(prefix: &str) -> String {
    prefix.strip_suffix('-').filter(|rest| !rest.is_empty()).map_or(prefix.to_owned(), |rest| format!("{rest}a"))
}

fn subdomain_prefix(at: &Place<'_>) {
    at.check(&completed(at.str()), names::subdomain);
}

pub(super) fn qualified(at: &Place<'_>) {
    at.check(at.str(), names::qualified);
}

pub(super) fn label_value(at: &Place<'_>) {
    at.check(at.str(), names::value);
}

pub(super) fn path_segment(at: &Place<'_>) {
    at.must(!matches!(at.str(), "." | ".."), "may not be '.' or '..'");
    at.must(!at.str().contains(['/', '%', '\0']), "may not contain '/' or '%'");
}

/// A key of a ConfigMap or a Secret.
pub(super) fn config_key(at: &Place<'_>) {
    const KEY: &str = "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. \
        'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')";
    at.must(at.str().len() <= SUBDOMAIN_MAX, "must be no more than 253 characters");
    at.must(consists_of(at.str(), "-_."), KEY);
    at.must(at.str() != "." && !at.str().starts_with(".."), "must not be '.' or start with '..'");
}

fn domain_path(at: &Place<'_>) {
    let is_valid = |(host, path)| passes(host, names::subdomain) && consists_of(path, "/-._~%!$&'()*+,;=:");
    at.must(at.str().split_once('/').is_some_and(is_valid), "must be a domain-prefixed path (such as \"acme.io/foo\")");
}

pub(super) fn range(at: &Place<'_>, least: i64, most: Option<i64>) {
    match (at.int(""), most) {
        (number, Some(most)) if !(least..=most).contains(&number) => {
            at.invalid(&format!("must be between {least} and {most}, inclusive"));
        }
        (number, None) if number < least => at.invalid(&format!("must be greater than or equal to {least}")),
        _ => {}
    }
}

fn port(at: &Place<'_>) {
    range(at, 1, Some(u16::MAX.into()));
}

fn port_name(at: &Place<'_>) {
    let name = at.str();
    at.must(name.len() <= 15, "must be no more than 15 characters");
    let is_plain = consists_of(name, "-") && !name.contains(char::is_uppercase);
    at.must(is_plain, "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)");
    at.must(name.contains(|at: char| at.is_ascii_lowercase()), "must contain at least one letter (a-z)");
    at.must(!name.contains("--"), "must not contain consecutive hyphens");
    at.must(!name.starts_with('-') && !name.ends_with('-'), "must not begin or end with a hyphen");
}

fn port_or_name(at: &Place<'_>) {
    if at.is_string() { port_name(at) } else { port(at) }
}

/// The number of a user or a group.
fn id(at: &Place<'_>) {
    range(at, 0, Some(i32::MAX.into()));
}

fn mode(at: &Place<'_>) {
    at.must((0..=0o777).contains(&at.int("")), "must be a number between 0 and 0777 (octal), both inclusive");
}

/// The number of a share or of a percentage; 0 if it is malformed.
pub(super) fn share_of(value: &serde_json::Value) -> i64 {
    value.text("").strip_suffix('%').and_then(|digits| digits.parse().ok()).unwrap_or(value.int(""))
}

/// A number or a percentage.
fn share(at: &Place<'_>) {
    const PERCENT: &str = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or \
                           '93%', regex used for validation is '[0-9]+%')";
    let is_number = |digits: &str| !digits.is_empty() && digits.bytes().all(|at| at.is_ascii_digit());
    at.must(!at.is_string() || at.str().strip_suffix('%').is_some_and(is_number), PERCENT);
    range(at, 0, None);
}

fn percent_at_most_100(at: &Place<'_>) {
    at.must(!at.is_string() || share_of(at) <= 100, "must not be greater than 100%");
}

fn no_backsteps(at: &Place<'_>) {
    at.must(at.str().split('/').all(|part| part != ".."), "must not contain '..'");
}

fn descending(at: &Place<'_>) {
    at.must(!at.str().starts_with('/'), "must be a relative path");
    no_backsteps(at);
}

/// The path of a file that the kubelet writes into a volume.
fn file_path(at: &Place<'_>) {
    descending(at);
    at.must(!at.str().starts_with("..") || at.str().starts_with("../"), "must not start with '..'");
}

pub(super) fn absolute(at: &Place<'_>) {
    at.must(at.str().starts_with('/'), "must be an absolute path");
}

/// Reads an address. Kubernetes allows leading zeros in older fields.
pub(super) fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| {
        let parts = text.split('.').map(|part| part.parse::<u8>().ok().filter(|_| !part.starts_with('+')));
        Some(Ipv4Addr::from(<[u8; 4]>::try_from(parts.take(5).collect::<Option<Vec<_>>>()?).ok()?).into())
    })
}

/// Reads a network: its address, and the length of its prefix.
pub(super) fn parse_cidr(text: &str) -> Option<(IpAddr, u32)> {
    let (address, bits) = text.split_once('/').filter(|(_, bits)| !bits.starts_with('+'))?;
    let (address, bits) = (parse_ip(address)?, bits.parse().ok()?);
    (bits <= if address.is_ipv4() { 32 } else { 128 }).then_some((address, bits))
}

pub(super) fn ip(at: &Place<'_>) {
    at.must(parse_ip(at.str()).is_some(), "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)");
}

pub(super) const CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

fn cidr(at: &Place<'_>) {
    at.must(parse_cidr(at.str()).is_some(), CIDR);
}

pub(super) fn amount(at: &Place<'_>) {
    at.must(quantities::parse(at).is_some_and(|amount| !amount.is_negative()), NOT_NEGATIVE);
}

pub(super) fn positive_amount(at: &Place<'_>) {
    at.must(quantities::parse(at).is_some_and(|amount| amount.milli() > 0), "must be greater than zero");
}
