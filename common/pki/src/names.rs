//! The alternative names of a certificate, and which hosts they match.

use crate::Certificate;
use crate::der::{Reader, SEQUENCE, implicit};
use std::fmt;
use std::net::IpAddr;

// The DER tags of the four kinds of names that we support (`GeneralName` in RFC 5280).
pub(crate) const EMAIL: u8 = implicit(1);
pub(crate) const DNS: u8 = implicit(2);
pub(crate) const URI: u8 = implicit(6);
pub(crate) const ADDRESS: u8 = implicit(7);

/// An alternative name. Its text is ASCII.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Name {
    Dns(String),
    Address(IpAddr),
    Email(String),
    Uri(String),
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "the address {address}"),
            Self::Dns(name) | Self::Email(name) | Self::Uri(name) => write!(f, "the name {name:?}"),
        }
    }
}

impl Certificate {
    /// Whether the certificate is valid for this host name or address. The common name is ignored.
    pub fn is_for(&self, host: &str) -> bool {
        let without_brackets = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        match without_brackets.parse::<IpAddr>() {
            Ok(wanted) => self.addresses().any(|address| address.to_canonical() == wanted.to_canonical()),
            Err(_) => self.host_names().any(|pattern| matches(pattern, host)),
        }
    }

    /// The IP addresses among its alternative names.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.extensions.names.iter().filter_map(|name| match name {
            Name::Address(address) => Some(*address),
            _ => None,
        })
    }

    /// The DNS names among its alternative names.
    pub fn host_names(&self) -> impl Iterator<Item = &str> {
        self.extensions.names.iter().filter_map(|name| match name {
            Name::Dns(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// Its addresses and DNS names, for a message.
    pub fn hosts(&self) -> Vec<String> {
        let names = self.host_names().map(|name| match name.parse::<IpAddr>() {
            Ok(_) => format!("DNS:{name} (an address must be written IP:{name})"),
            Err(_) => name.escape_debug().to_string(),
        });
        self.addresses().map(|address| address.to_string()).chain(names).collect()
    }
}

/// Whether a DNS name of a certificate matches a host. A wildcard stands for exactly the first label.
fn matches(pattern: &str, host: &str) -> bool {
    let host_without_root = host.strip_suffix('.').unwrap_or(host);
    let wildcard_parent = pattern.strip_prefix("*.");

    // If either side is not a valid host name, compare them literally, without wildcards.
    if !is_host_name(host_without_root) || !is_host_name(wildcard_parent.unwrap_or(pattern)) {
        return !host_without_root.is_empty() && pattern.eq_ignore_ascii_case(host);
    }

    match wildcard_parent {
        Some(wanted) => parent_domain(host_without_root).is_some_and(|parent| parent.eq_ignore_ascii_case(wanted)),
        None => pattern.eq_ignore_ascii_case(host_without_root),
    }
}

fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    name.split('.').all(|label| !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed))
}

/// A name without its first label.
pub(crate) fn parent_domain(name: &str) -> Option<&str> {
    name.split_once('.').map(|(_, parent)| parent)
}

/// Reads the subject alternative names, skipping unsupported kinds. Returns `None` if the extension is invalid.
pub(crate) fn read(mut extension: Reader<'_>) -> Option<Vec<Name>> {
    let mut list = extension.enter(SEQUENCE)?;

    let mut names = Vec::new();
    while !list.is_empty() {
        match list.any()? {
            (DNS, name) => names.push(Name::Dns(ascii(name)?)),
            (EMAIL, mailbox) => names.push(Name::Email(ascii(mailbox)?)),
            (URI, uri) => names.push(Name::Uri(ascii(uri).filter(|uri| is_domain(uri_host(uri)))?)),
            (ADDRESS, bytes) => names.push(Name::Address(read_address(bytes)?)),
            _ => {}
        }
    }
    Some(names)
}

fn read_address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(ipv4) = <[u8; 4]>::try_from(bytes) {
        return Some(ipv4.into());
    }
    let ipv6 = <[u8; 16]>::try_from(bytes).ok()?;
    Some(ipv6.into())
}

/// The bytes as a text, if they are ASCII.
pub(crate) fn ascii(bytes: &[u8]) -> Option<String> {
    String::from_utf8(bytes.to_vec()).ok().filter(|text| text.is_ascii())
}

/// Whether a name is empty or consists of labels of visible ASCII characters. More lenient than `is_host_name`.
pub(crate) fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}

/// The host in `scheme://user@host:port/path`, or an empty text if the URI has none.
pub(crate) fn uri_host(uri: &str) -> &str {
    let after_scheme = uri.split_once(':').and_then(|(_, rest)| rest.strip_prefix("//")).unwrap_or_default();
    let authority = after_scheme.split(['/', '?', '#']).next().unwrap_or_default();
    let host_and_port = authority.rsplit('@').next().unwrap_or_default();
    host_and_port.rsplit_once(':').map_or(host_and_port, |(host, _)| host)
}
