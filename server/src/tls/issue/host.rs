//! The hosts that a certificate is valid for.

use crate::limits::{DNS_LABEL_BYTES_MAX, DNS_NAME_BYTES_MAX};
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
    /// Returns `hosts` plus the loopback hosts, without duplicates. Clients and probes use loopback on a member's own
    /// machine.
    pub(crate) fn with_loopback(hosts: &[Self]) -> Vec<Self> {
        let loopback = [
            Self::Name("localhost".to_owned()),
            Self::Address(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            Self::Address(IpAddr::V6(Ipv6Addr::LOCALHOST)),
        ];

        let mut all = Vec::new();
        for host in hosts.iter().cloned().chain(loopback) {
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

        // Names in certificates have no trailing dot.
        let text = text.strip_suffix('.').unwrap_or(text);
        let labels = text.strip_prefix("*.").unwrap_or(text);
        if text.len() > DNS_NAME_BYTES_MAX || !labels.split('.').all(is_label) {
            return Err("it must be a host name or an IP address, without scheme and port".to_owned());
        }
        Ok(Self::Name(text.to_owned()))
    }
}

fn is_label(label: &str) -> bool {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || character == '-' || character == '_';
    (1..=DNS_LABEL_BYTES_MAX).contains(&label.len()) && label.chars().all(is_allowed)
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}
