//! The hosts that a certificate is valid for.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// A host for which a certificate is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Host {
    /// An IP address.
    Address(IpAddr),
    /// A DNS name, whose first label may be `*`.
    Name(String),
}

impl Host {
    /// These hosts and loopback, which clients and probes use on a member's own machine; each once.
    pub(crate) fn with_loopback(hosts: &[Self]) -> Vec<Self> {
        let addresses = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)].map(Self::Address);
        let mut all = Vec::new();
        for host in hosts.iter().cloned().chain([Self::Name("localhost".to_owned())]).chain(addresses) {
            if !all.contains(&host) {
                all.push(host);
            }
        }
        all
    }
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
        if let Ok(address) = bare.parse() {
            return Ok(Self::Address(address));
        }
        let is_label = |label: &str| {
            let is_letter = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
            (1..=63).contains(&label.len()) && label.chars().all(is_letter)
        };
        // A certificate has no final dot.
        let text = text.strip_suffix('.').unwrap_or(text);
        let labels = text.strip_prefix("*.").unwrap_or(text);
        if text.len() > 253 || !labels.split('.').all(is_label) {
            return Err("it must be a host name or an IP address, without scheme and port".to_owned());
        }
        Ok(Self::Name(text.to_owned()))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}
