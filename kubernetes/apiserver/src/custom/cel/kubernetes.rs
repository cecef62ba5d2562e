//! The functions of the types that Kubernetes adds to CEL: addresses, networks, quantities, URLs, versions and named
//! formats.
//!
//! Each function that dispatches on a name returns `None` if it does not know that name with those arguments.

use super::Result;
use super::value::{Extension, Key, Value};
use crate::custom::budget::Budget;
use crate::custom::formats;
use crate::custom::url::Url;
use ipnet::IpNet;
use mechi_model::rules::names;
use mechi_model::types::quantity::Quantity;
use semver::{BuildMetadata, Version};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// The names that `format.named` knows. Each is also a function, such as `format.uuid()`.
pub(super) const FORMATS: [&str; 13] = [
    "byte",
    "date",
    "datetime",
    "dns1035Label",
    "dns1035LabelPrefix",
    "dns1123Label",
    "dns1123LabelPrefix",
    "dns1123Subdomain",
    "dns1123SubdomainPrefix",
    "labelValue",
    "qualifiedName",
    "uri",
    "uuid",
];

/// The billionths in one unit of a quantity.
const NANOS_PER_UNIT: i128 = 1_000_000_000;

/// Calls a function or method of one of Kubernetes' extension types.
pub(super) fn call(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Option<Value>> {
    match (name, arguments) {
        (_, []) => Ok(name.strip_prefix("format.").and_then(named_format)),
        ("format.named", [Value::String(name)]) => Value::optional(named_format(name)).map(Some),
        ("ip.isCanonical", [Value::String(text)]) => {
            let address = parse_ip(text).ok_or_else(|| malformed("ip"))?;
            Ok(Some(Value::Bool(address.to_string() == **text)))
        }
        (_, [Value::String(text), rest @ ..]) => call_parser(name, text, rest),
        (_, [Value::Extension(target), rest @ ..]) => call_method(name, target, rest, budget),
        _ => Ok(None),
    }
}

/// Calls a function that parses a text, such as `ip`, or one that tells whether it could be parsed, such as `isIP`.
fn call_parser(name: &str, text: &Arc<str>, options: &[Value]) -> Result<Option<Value>> {
    let parsed = match (name, options) {
        ("ip" | "isIP", []) => parse_ip(text).map(Extension::Ip),
        ("cidr" | "isCIDR", []) => parse_cidr(text).map(Extension::Cidr),
        ("quantity" | "isQuantity", []) => parse_quantity(text).map(Extension::Quantity),
        ("url", []) => Url::parse(text).map(|_| Extension::Url(text.clone())),
        ("isURL", []) => Url::of_request(text).map(|_| Extension::Url(text.clone())),
        // The optional second argument says whether to normalize the version first.
        ("semver" | "isSemver", [] | [Value::Bool(false)]) => parse_semver(text),
        ("semver" | "isSemver", [Value::Bool(true)]) => parse_semver(&normalized_semver(text)),
        _ => return Ok(None),
    };

    if name.starts_with("is") {
        return Ok(Some(Value::Bool(parsed.is_some())));
    }
    let value = parsed.ok_or_else(|| malformed(name))?;
    Ok(Some(Value::Extension(value)))
}

fn call_method(name: &str, target: &Extension, arguments: &[Value], budget: &mut Budget) -> Result<Option<Value>> {
    match (target, arguments) {
        (Extension::Ip(address), []) => Ok(ip_method(name, *address)),
        (Extension::Cidr(cidr), _) => cidr_method(name, *cidr, arguments),
        (Extension::Quantity(nanos), _) => quantity_method(name, *nanos, arguments),
        (Extension::Url(text), _) => url_method(name, &Url::parse(text).unwrap_or_default(), budget),
        (Extension::Semver(version), _) => Ok(semver_method(name, version, arguments)),
        (Extension::Format(format), [Value::String(text)]) if name == ".validate" => validate(format, text).map(Some),
        _ => Ok(None),
    }
}

fn malformed(function: &str) -> String {
    format!("{function} parse error during conversion from string")
}

/// Parses an address. An IPv4 address that is written as an IPv6 address is refused.
fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok().filter(|address: &IpAddr| address.to_canonical() == *address)
}

fn ip_method(name: &str, address: IpAddr) -> Option<Value> {
    let value = match name {
        "string" => address.to_string().into(),
        ".family" => Value::Int(if address.is_ipv4() { 4 } else { 6 }),
        ".isUnspecified" => Value::Bool(address.is_unspecified()),
        ".isLoopback" => Value::Bool(address.is_loopback()),
        ".isLinkLocalUnicast" => Value::Bool(is_link_local_unicast(address)),
        ".isLinkLocalMulticast" => Value::Bool(is_link_local_multicast(address)),
        ".isGlobalUnicast" => Value::Bool(is_global_unicast(address)),
        _ => return None,
    };
    Some(value)
}

fn is_link_local_unicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// Whether an address is in 224.0.0.0/24, or in ff02::/16 with any flags.
fn is_link_local_multicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.octets()[..3] == [224, 0, 0],
        IpAddr::V6(address) => address.segments()[0] & 0xff0f == 0xff02,
    }
}

fn is_global_unicast(address: IpAddr) -> bool {
    let is_local = address.is_loopback() || is_link_local_unicast(address);
    let has_many_receivers = address.is_multicast() || address == Ipv4Addr::BROADCAST;
    !address.is_unspecified() && !is_local && !has_many_receivers
}

/// Parses a network, whose address may have bits set after the prefix. Unlike `ipnet`, Kubernetes' CEL refuses leading
/// zeros.
fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, digits) = text.split_once('/')?;
    let network = IpNet::new(parse_ip(address)?, digits.parse().ok()?).ok()?;
    (network.prefix_len().to_string() == digits).then_some(network)
}

fn cidr_method(name: &str, cidr: IpNet, arguments: &[Value]) -> Result<Option<Value>> {
    let value = match (name, arguments) {
        ("string", []) => cidr.to_string().into(),
        (".ip", []) => Value::Extension(Extension::Ip(cidr.addr())),
        (".prefixLength", []) => Value::Int(cidr.prefix_len().into()),
        (".masked", []) => Value::Extension(Extension::Cidr(cidr.trunc())),
        (".containsIP", [Value::Extension(Extension::Ip(other))]) => Value::Bool(cidr.contains(other)),
        (".containsIP", [Value::String(text)]) => {
            Value::Bool(cidr.contains(&parse_ip(text).ok_or_else(|| malformed("ip"))?))
        }
        (".containsCIDR", [Value::Extension(Extension::Cidr(other))]) => Value::Bool(cidr.contains(other)),
        (".containsCIDR", [Value::String(text)]) => {
            Value::Bool(cidr.contains(&parse_cidr(text).ok_or_else(|| malformed("cidr"))?))
        }
        _ => return Ok(None),
    };
    Ok(Some(value))
}

/// Parses a quantity into billionths, rounded away from zero.
///
/// [`Quantity`] keeps only thousandths, so it serves only to check the syntax.
fn parse_quantity(text: &str) -> Option<i128> {
    text.parse::<Quantity>().ok()?;

    let unsigned = text.trim_start_matches(['+', '-']);
    let (number, suffix) = unsigned.split_at(unsigned.find(char::is_alphabetic).unwrap_or(unsigned.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let unit = Unit::parse(suffix)?;

    // The amount in billionths is `mantissa * 10^exponent`.
    let mantissa = format!("{whole}{fraction}").parse().unwrap_or(u128::MAX).saturating_mul(unit.factor);
    let exponent = unit.exponent + 9 - fraction.len() as i64;
    let scale = 10_u128.saturating_pow(u32::try_from(exponent.unsigned_abs()).unwrap_or(u32::MAX));
    let magnitude = if exponent < 0 { mantissa.div_ceil(scale) } else { mantissa.saturating_mul(scale) };

    let nanos = i128::try_from(magnitude).unwrap_or(i128::MAX);
    Some(if text.starts_with('-') { -nanos } else { nanos })
}

/// The multiplier that a quantity's suffix stands for: `factor * 10^exponent`.
struct Unit {
    factor: u128,
    exponent: i64,
}

impl Unit {
    /// Parses the suffix of a valid quantity, which is binary (`Mi`), decimal (`m`) or an exponent (`e3`).
    fn parse(suffix: &str) -> Option<Self> {
        if let Some(letter) = suffix.strip_suffix('i') {
            let power = "KMGTPE".find(letter)? as u32 + 1;
            return Some(Self { factor: 1024_u128.pow(power), exponent: 0 });
        }

        let exponent = match suffix {
            "n" => -9,
            "u" => -6,
            "m" => -3,
            "" => 0,
            "k" => 3,
            "M" => 6,
            "G" => 9,
            "T" => 12,
            "P" => 15,
            "E" => 18,
            _ => suffix[1..].parse().ok()?,
        };
        Some(Self { factor: 1, exponent })
    }
}

fn quantity_method(name: &str, nanos: i128, arguments: &[Value]) -> Result<Option<Value>> {
    let integer = i64::try_from(nanos / NANOS_PER_UNIT).ok().filter(|_| nanos % NANOS_PER_UNIT == 0);
    let other_nanos = match arguments {
        [Value::Extension(Extension::Quantity(other))] => Some(*other),
        [Value::Int(other)] => Some(i128::from(*other) * NANOS_PER_UNIT),
        _ => None,
    };

    let value = match (name, other_nanos) {
        (".isInteger", _) => Value::Bool(integer.is_some()),
        (".asInteger", _) => Value::Int(integer.ok_or("cannot convert value to integer")?),
        (".asApproximateFloat", _) => Value::Double(nanos as f64 / NANOS_PER_UNIT as f64),
        ("sign" | ".sign", _) => Value::Int(nanos.signum() as i64),
        (".add", Some(other)) => Value::Extension(Extension::Quantity(nanos.saturating_add(other))),
        (".sub", Some(other)) => Value::Extension(Extension::Quantity(nanos.saturating_sub(other))),
        (_, Some(other)) => return Ok(comparison_method(name, nanos.cmp(&other))),
        (_, None) => return Ok(None),
    };
    Ok(Some(value))
}

/// Evaluates a comparison method of quantities or versions. `order` is how the target compares to the argument.
fn comparison_method(name: &str, order: Ordering) -> Option<Value> {
    match name {
        ".compareTo" => Some(Value::Int(order as i64)),
        ".isLessThan" => Some(Value::Bool(order.is_lt())),
        ".isGreaterThan" => Some(Value::Bool(order.is_gt())),
        _ => None,
    }
}

fn url_method(name: &str, url: &Url<'_>, budget: &mut Budget) -> Result<Option<Value>> {
    let value = match name {
        ".getScheme" => Value::from(&*url.scheme),
        ".getHost" => url.host.into(),
        ".getHostname" => {
            let (hostname, _) = url.hostname_and_port();
            hostname.into()
        }
        ".getPort" => {
            let (_, port) = url.hostname_and_port();
            port.into()
        }
        ".getEscapedPath" => Value::from(&*url.escaped_path()),
        ".getQuery" => query_parameters(url, budget)?,
        _ => return Ok(None),
    };
    Ok(Some(value))
}

/// Returns a map from the name of each parameter to the list of its values.
fn query_parameters(url: &Url<'_>, budget: &mut Budget) -> Result<Value> {
    budget.spend(url.query.len() as u64)?;

    let mut values_by_name: BTreeMap<Key, Vec<Value>> = BTreeMap::new();
    for (name, value) in url.parameters() {
        values_by_name.entry(Key::String(name.into())).or_default().push(Value::from(&*value));
    }

    let mut entries = BTreeMap::new();
    for (name, values) in values_by_name {
        entries.insert(name, Value::list(values)?);
    }
    Value::map(entries)
}

fn parse_semver(text: &str) -> Option<Extension> {
    let version: Version = text.parse().ok()?;
    Some(Extension::Semver(Arc::new(Version { build: BuildMetadata::EMPTY, ..version })))
}

/// Removes a leading `v` and leading zeros from a version, and adds the numbers that it lacks.
fn normalized_semver(text: &str) -> String {
    let text = text.strip_prefix('v').unwrap_or(text);

    let mut parts: Vec<String> = text.splitn(3, '.').map(without_leading_zeros).collect();
    parts.resize(3, "0".to_owned());
    parts.join(".")
}

/// Removes the leading zeros from a part of a version. The number zero keeps one digit: `00-beta` becomes `0-beta`.
fn without_leading_zeros(part: &str) -> String {
    let rest = part.trim_start_matches('0');
    let is_zero = part.starts_with('0') && !rest.starts_with(|character: char| character.is_ascii_digit());
    if is_zero { format!("0{rest}") } else { rest.to_owned() }
}

fn semver_method(name: &str, version: &Version, arguments: &[Value]) -> Option<Value> {
    match (name, arguments) {
        (".major", []) => Some(Value::Int(version.major as i64)),
        (".minor", []) => Some(Value::Int(version.minor as i64)),
        (".patch", []) => Some(Value::Int(version.patch as i64)),
        (_, [Value::Extension(Extension::Semver(other))]) => comparison_method(name, version.cmp_precedence(other)),
        _ => None,
    }
}

fn named_format(name: &str) -> Option<Value> {
    let format = FORMATS.into_iter().find(|format| *format == name)?;
    Some(Value::Extension(Extension::Format(format)))
}

/// Validates a text against a named format. Returns an optional list of problems, which is absent for a valid text.
fn validate(format: &str, text: &str) -> Result<Value> {
    // A name prefix may end with a dash, because more characters will be appended. Replace the dash with a letter, so
    // that the check for complete names accepts it.
    let problems = match text.strip_suffix('-') {
        Some(stem) if format.ends_with("Prefix") && !stem.is_empty() => format_problems(format, &format!("{stem}a")),
        _ => format_problems(format, text),
    };

    if problems.is_empty() {
        return Value::optional(None);
    }
    Value::optional(Some(Value::list(problems)?))
}

fn format_problems(format: &str, text: &str) -> Vec<Value> {
    let mut errors = Vec::new();
    match format.trim_end_matches("Prefix") {
        "dns1123Label" => names::label("", text, &mut errors),
        "dns1123Subdomain" => names::subdomain("", text, &mut errors),
        "qualifiedName" => names::qualified("", text, &mut errors),
        "labelValue" => names::value("", text, &mut errors),
        "dns1035Label" => formats::dns1035_label("", text, &mut errors),
        _ if formats::fits(format, text) => {}
        _ => return vec![format!("invalid {format}").into()],
    }

    // A `FieldError` prints the value before the explanation. Return only the explanation.
    let value_prefix = format!(": Invalid value: {text:?}: ");
    errors.iter().map(|error| error.to_string().trim_start_matches(&value_prefix).into()).collect()
}
