//! The types that Kubernetes adds to CEL: addresses, networks, quantities, URLs, versions and named formats.

use super::Result;
use super::value::{Key, Value};
use crate::custom::budget::Budget;
use crate::custom::formats;
use crate::custom::url::Url;
use mechi_model::objects::names;
use mechi_model::types::quantity::Quantity;
use semver::{BuildMetadata, Version};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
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

const NANOS: i128 = 1_000_000_000;

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Extension {
    Ip(IpAddr),
    /// An address, and the bits of its prefix.
    Cidr(IpAddr, u8),
    /// Billionths; saturates.
    Quantity(i128),
    /// A valid URL.
    Url(Arc<str>),
    /// Without its build metadata.
    Semver(Arc<Version>),
    Format(&'static str),
}

impl Extension {
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Ip(_) => "net.IP",
            Self::Cidr(..) => "net.CIDR",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Url(_) => "kubernetes.URL",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
        }
    }

    /// The bytes of its text, if that may be long.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Url(text) => text.len(),
            Self::Semver(version) => version.pre.len(),
            _ => 0,
        }
    }
}

/// Calls a function of these types; `None` if it is none.
pub(super) fn call(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Option<Value>> {
    let format = |name: &str| FORMATS.iter().find(|it| **it == name).map(|it| Value::Extension(Extension::Format(it)));
    match (name, arguments) {
        (_, []) => Ok(name.strip_prefix("format.").and_then(format)),
        ("format.named", [Value::String(name)]) => Value::optional(format(name)).map(Some),
        ("ip.isCanonical", [Value::String(text)]) => {
            Ok(Some(Value::Bool(ip(text).ok_or_else(|| malformed("ip"))?.to_string() == **text)))
        }
        (_, [Value::String(text), rest @ ..]) => {
            let parsed = match (name, rest) {
                ("ip" | "isIP", []) => ip(text).map(Extension::Ip),
                ("cidr" | "isCIDR", []) => cidr(text).map(|(address, bits)| Extension::Cidr(address, bits)),
                ("quantity" | "isQuantity", []) => quantity(text).map(Extension::Quantity),
                ("url", []) => Url::parse(text).map(|_| Extension::Url(text.clone())),
                ("isURL", []) => Url::of_request(text).map(|_| Extension::Url(text.clone())),
                ("semver" | "isSemver", [] | [Value::Bool(false)]) => semver(text),
                ("semver" | "isSemver", [Value::Bool(true)]) => semver(&normalized(text)),
                _ => return Ok(None),
            };
            match name.starts_with("is") {
                true => Ok(Some(Value::Bool(parsed.is_some()))),
                false => Ok(Some(Value::Extension(parsed.ok_or_else(|| malformed(name))?))),
            }
        }
        (_, [Value::Extension(target), rest @ ..]) => match target {
            Extension::Ip(address) => Ok(of_ip(name, *address).filter(|_| rest.is_empty())),
            Extension::Cidr(address, bits) => of_cidr(name, *address, *bits, rest),
            Extension::Quantity(nanos) => of_quantity(name, *nanos, rest),
            Extension::Url(text) => of_url(name, &Url::parse(text).unwrap_or_default(), budget),
            Extension::Semver(version) => Ok(of_semver(name, version, rest)),
            Extension::Format(format) => match (name, rest) {
                (".validate", [Value::String(text)]) => validate(format, text).map(Some),
                _ => Ok(None),
            },
        },
        _ => Ok(None),
    }
}

fn malformed(function: &str) -> String {
    format!("{function} parse error during conversion from string")
}

fn ip(text: &str) -> Option<IpAddr> {
    text.parse().ok().filter(|address: &IpAddr| address.to_canonical() == *address)
}

fn of_ip(name: &str, address: IpAddr) -> Option<Value> {
    let (is_link_local, is_local_multicast) = match address {
        IpAddr::V4(address) => (address.is_link_local(), address.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(address) => (address.is_unicast_link_local(), address.segments()[0] & 0xff0f == 0xff02),
    };
    let is_special = address.is_unspecified() || address.is_loopback() || address == Ipv4Addr::BROADCAST;
    Some(match name {
        "string" => (&*address.to_string()).into(),
        ".family" => Value::Int(if address.is_ipv4() { 4 } else { 6 }),
        ".isUnspecified" => Value::Bool(address.is_unspecified()),
        ".isLoopback" => Value::Bool(address.is_loopback()),
        ".isLinkLocalUnicast" => Value::Bool(is_link_local),
        ".isLinkLocalMulticast" => Value::Bool(is_local_multicast),
        ".isGlobalUnicast" => Value::Bool(!(is_special || is_link_local || address.is_multicast())),
        _ => return None,
    })
}

fn cidr(text: &str) -> Option<(IpAddr, u8)> {
    let (address, digits) = text.split_once('/')?;
    let (address, bits) = (ip(address)?, digits.parse::<u8>().ok()?);
    (bits.to_string() == digits && bits <= if address.is_ipv4() { 32 } else { 128 }).then_some((address, bits))
}

fn masked(address: IpAddr, bits: u8) -> IpAddr {
    let mask = !u128::MAX.checked_shr(bits.into()).unwrap_or(0);
    match address {
        IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits() & (mask >> 96) as u32).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & mask).into(),
    }
}

fn of_cidr(name: &str, address: IpAddr, bits: u8, arguments: &[Value]) -> Result<Option<Value>> {
    let contains = |(other, its_bits)| Value::Bool(bits <= its_bits && masked(other, bits) == masked(address, bits));
    Ok(Some(match (name, arguments) {
        ("string", []) => (&*format!("{address}/{bits}")).into(),
        (".ip", []) => Value::Extension(Extension::Ip(address)),
        (".prefixLength", []) => Value::Int(bits.into()),
        (".masked", []) => Value::Extension(Extension::Cidr(masked(address, bits), bits)),
        (".containsIP", [Value::Extension(Extension::Ip(other))]) => contains((*other, bits)),
        (".containsIP", [Value::String(text)]) => contains((ip(text).ok_or_else(|| malformed("ip"))?, bits)),
        (".containsCIDR", [Value::Extension(Extension::Cidr(other, its_bits))]) => contains((*other, *its_bits)),
        (".containsCIDR", [Value::String(text)]) => contains(cidr(text).ok_or_else(|| malformed("cidr"))?),
        _ => return Ok(None),
    }))
}

/// A quantity in billionths, rounded away from zero. [`Quantity`] itself keeps only thousandths.
fn quantity(text: &str) -> Option<i128> {
    text.parse::<Quantity>().ok()?;
    let unsigned = text.trim_start_matches(['+', '-']);
    let (number, suffix) = unsigned.split_at(unsigned.find(char::is_alphabetic).unwrap_or(unsigned.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let (factor, power) = match (suffix.strip_suffix('i'), "num kMGTPE".find(suffix)) {
        _ if suffix.is_empty() => (1, 0),
        (Some(binary), _) => (1024_u128.pow("KMGTPE".find(binary)? as u32 + 1), 0),
        (None, Some(decimal)) => (1, 3 * (decimal as i64 - 3)),
        (None, None) => (1, suffix[1..].parse().ok()?),
    };
    let digits = format!("{whole}{fraction}").parse().unwrap_or(u128::MAX).saturating_mul(factor);
    let power = power + 9 - fraction.len() as i64;
    let scale = 10_u128.saturating_pow(u32::try_from(power.unsigned_abs()).unwrap_or(u32::MAX));
    let nanos = if power < 0 { digits.div_ceil(scale) } else { digits.saturating_mul(scale) };
    Some(i128::try_from(nanos).unwrap_or(i128::MAX) * if text.starts_with('-') { -1 } else { 1 })
}

fn of_quantity(name: &str, nanos: i128, arguments: &[Value]) -> Result<Option<Value>> {
    let whole = i64::try_from(nanos / NANOS).ok().filter(|_| nanos % NANOS == 0);
    let other = match arguments {
        [Value::Extension(Extension::Quantity(other))] => Some(*other),
        [Value::Int(other)] => Some(i128::from(*other) * NANOS),
        _ => None,
    };
    Ok(Some(match (name, other) {
        (".isInteger", _) => Value::Bool(whole.is_some()),
        (".asInteger", _) => Value::Int(whole.ok_or("cannot convert value to integer")?),
        (".asApproximateFloat", _) => Value::Double(nanos as f64 / NANOS as f64),
        ("sign" | ".sign", _) => Value::Int(nanos.signum() as i64),
        (".add", Some(other)) => Value::Extension(Extension::Quantity(nanos.saturating_add(other))),
        (".sub", Some(other)) => Value::Extension(Extension::Quantity(nanos.saturating_sub(other))),
        _ => return Ok(other.and_then(|other| compared(name, nanos.cmp(&other)))),
    }))
}

fn compared(name: &str, order: Ordering) -> Option<Value> {
    match name {
        ".compareTo" => Some(Value::Int(order as i64)),
        ".isLessThan" => Some(Value::Bool(order.is_lt())),
        ".isGreaterThan" => Some(Value::Bool(order.is_gt())),
        _ => None,
    }
}

fn of_url(name: &str, url: &Url<'_>, budget: &mut Budget) -> Result<Option<Value>> {
    Ok(Some(match name {
        ".getScheme" => (&*url.scheme).into(),
        ".getHost" => url.host.into(),
        ".getHostname" => url.hostname_and_port().0.into(),
        ".getPort" => url.hostname_and_port().1.into(),
        ".getEscapedPath" => (&*url.escaped_path()).into(),
        ".getQuery" => {
            budget.spend(url.query.len() as u64)?;
            let mut values = BTreeMap::<Key, Vec<Value>>::new();
            for (name, value) in url.parameters() {
                values.entry(Key::String(name.into())).or_default().push((&*value).into());
            }
            let entries = values.into_iter().map(|(key, values)| Ok((key, Value::list(values)?)));
            Value::map(entries.collect::<Result<_>>()?)?
        }
        _ => return Ok(None),
    }))
}

fn semver(text: &str) -> Option<Extension> {
    Some(Extension::Semver(Arc::new(Version { build: BuildMetadata::EMPTY, ..text.parse().ok()? })))
}

/// A version without a leading `v` and leading zeros, and with all three numbers.
fn normalized(text: &str) -> String {
    let number = |part: &str| match part.trim_start_matches('0') {
        rest if rest.len() < part.len() && !rest.starts_with(|at: char| at.is_ascii_digit()) => format!("0{rest}"),
        rest => rest.to_owned(),
    };
    let mut parts: Vec<String> = text.strip_prefix('v').unwrap_or(text).splitn(3, '.').map(number).collect();
    parts.resize(3, "0".to_owned());
    parts.join(".")
}

fn of_semver(name: &str, version: &Version, arguments: &[Value]) -> Option<Value> {
    match (name, arguments) {
        (".major", []) => Some(Value::Int(version.major as i64)),
        (".minor", []) => Some(Value::Int(version.minor as i64)),
        (".patch", []) => Some(Value::Int(version.patch as i64)),
        (_, [Value::Extension(Extension::Semver(other))]) => compared(name, version.cmp_precedence(other)),
        _ => None,
    }
}

/// What is wrong with a text; absent if it has the format.
fn validate(format: &str, text: &str) -> Result<Value> {
    // More letters follow a prefix, so it may end with a dash.
    let completed = text.strip_suffix('-').filter(|rest| !rest.is_empty() && format.ends_with("Prefix"));
    let (completed, mut errors) = (completed.map(|rest| format!("{rest}a")), Vec::new());
    let text = completed.as_deref().unwrap_or(text);
    match format.trim_end_matches("Prefix") {
        "dns1123Label" => names::label("", text, &mut errors),
        "dns1123Subdomain" => names::subdomain("", text, &mut errors),
        "qualifiedName" => names::qualified("", text, &mut errors),
        "labelValue" => names::value("", text, &mut errors),
        "dns1035Label" => formats::dns1035_label("", text, &mut errors),
        _ if formats::fits(format, text) => {}
        _ => return Value::optional(Some(Value::list(vec![(&*format!("invalid {format}")).into()])?)),
    }
    let before = format!(": Invalid value: {text:?}: ");
    let details: Vec<Value> = errors.iter().map(|error| error.to_string().trim_start_matches(&before).into()).collect();
    Value::optional(Some(details).filter(|details| !details.is_empty()).map(Value::list).transpose()?)
}
