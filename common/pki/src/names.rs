//! The alternative names of a certificate: which hosts they match, and whether a CA's name constraints allow them.

use crate::Certificate;
use crate::der::{Reader, SEQUENCE, explicit, implicit};
use crate::limits::NAME_COMPARISONS_MAX;
use std::fmt;
use std::net::IpAddr;

const EMAIL: u8 = implicit(1);
const DNS: u8 = implicit(2);
const URI: u8 = implicit(6);
const ADDRESS: u8 = implicit(7);

/// The alternative names of the four kinds that count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Names(Vec<Name>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Name {
    Dns(String),
    Address(IpAddr),
    Email(String),
    Uri(String),
}

/// The names that a CA may and may not sign.
#[derive(Clone, Debug, Default)]
pub(crate) struct Constraints {
    permitted: Vec<Subtree>,
    excluded: Vec<Subtree>,
}

#[derive(Clone, Debug)]
enum Subtree {
    Dns(String),
    Network { address: Vec<u8>, mask: Vec<u8> },
    Email(String),
    Uri(String),
}

impl Certificate {
    /// Whether it is for this host name or address. The common name does not count.
    pub fn is_for(&self, host: &str) -> bool {
        let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        match bare.parse::<IpAddr>() {
            Ok(wanted) => self.addresses().any(|address| address.to_canonical() == wanted.to_canonical()),
            Err(_) => self.host_names().any(|pattern| matches(pattern, host)),
        }
    }

    /// The IP addresses among its alternative names.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.extensions.names.0.iter().filter_map(|name| if let Name::Address(one) = name { Some(*one) } else { None })
    }

    /// The DNS names among them.
    pub fn host_names(&self) -> impl Iterator<Item = &str> {
        self.extensions.names.0.iter().filter_map(|name| if let Name::Dns(one) = name { Some(&**one) } else { None })
    }

    /// Both, for a message.
    pub fn hosts(&self) -> Vec<String> {
        let names = self.host_names().map(|name| match name.parse::<IpAddr>() {
            Ok(_) => format!("DNS:{name} (an address must be written IP:{name})"),
            Err(_) => name.escape_debug().to_string(),
        });
        self.addresses().map(|address| address.to_string()).chain(names).collect()
    }
}

/// A wildcard stands for the whole first label. A name that is no host name matches only itself.
fn matches(pattern: &str, host: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let relative = host.strip_suffix('.').unwrap_or(host);
    let (domain, wildcard) = (pattern.strip_prefix("*.").unwrap_or(pattern), pattern.starts_with("*."));
    if !relative.split('.').chain(domain.split('.')).all(is_label) {
        return !relative.is_empty() && pattern.eq_ignore_ascii_case(host);
    }
    let compared = if wildcard { relative.split_once('.').map_or("", |(_, rest)| rest) } else { relative };
    domain.eq_ignore_ascii_case(compared)
}

impl Names {
    pub(crate) fn read(mut value: Reader<'_>) -> Option<Self> {
        let (mut list, mut names) = (value.enter(SEQUENCE)?, Vec::new());
        while !list.0.is_empty() {
            names.push(match list.any()? {
                (DNS, name) => Name::Dns(ascii(name)?),
                (EMAIL, name) => Name::Email(ascii(name)?),
                (URI, name) => Name::Uri(ascii(name).filter(|uri| is_domain(uri_host(uri)))?),
                (ADDRESS, bytes) => {
                    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                    Name::Address(v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?)
                }
                _ => continue,
            });
        }
        Some(Self(names))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Constraints {
    /// Returns whether all kinds of constraint are understood; `None` if one is invalid.
    pub(crate) fn read(&mut self, mut value: Reader<'_>) -> Option<bool> {
        let (mut lists, mut is_understood) = (value.enter(SEQUENCE)?, true);
        for (field, subtrees) in [(0, &mut self.permitted), (1, &mut self.excluded)] {
            let mut list = lists.enter(explicit(field)).unwrap_or(Reader(&[]));
            let domain = |name| ascii(name).filter(|name| is_domain(name.strip_prefix('.').unwrap_or(name)));
            while !list.0.is_empty() {
                subtrees.push(match list.enter(SEQUENCE)?.any()? {
                    (DNS, name) => Subtree::Dns(domain(name)?),
                    (EMAIL, name) if name.contains(&b'@') => Subtree::Email(ascii(name)?),
                    (EMAIL, name) => Subtree::Email(domain(name)?),
                    (URI, name) => Subtree::Uri(domain(name).filter(|name| name.parse::<IpAddr>().is_err())?),
                    (ADDRESS, bytes) => network(bytes)?,
                    _ => {
                        is_understood = false;
                        continue;
                    }
                });
            }
        }
        (lists.0.is_empty() && !(is_understood && self.is_empty())).then_some(is_understood)
    }

    fn is_empty(&self) -> bool {
        self.permitted.is_empty() && self.excluded.is_empty()
    }

    /// Checks the names of a certificate below this CA.
    ///
    /// - Errors: the first name that is not allowed.
    pub(crate) fn check(&self, names: &Names) -> Result<(), String> {
        if self.is_empty() {
            return Ok(());
        }
        if names.0.len().saturating_mul(self.permitted.len() + self.excluded.len()) > NAME_COMPARISONS_MAX {
            return Err("so many names".into());
        }
        let is_allowed = |name: &Name| {
            let mut permitted = self.permitted.iter().filter_map(|subtree| subtree.has(name, false)).peekable();
            name.is_comparable()
                && (permitted.peek().is_none() || permitted.any(|has| has))
                && !self.excluded.iter().any(|subtree| subtree.has(name, true) == Some(true))
        };
        names.0.iter().find(|name| !is_allowed(name)).map_or(Ok(()), |name| Err(name.to_string()))
    }
}

impl Subtree {
    /// Whether the name is in it; `None` for a name of another kind. With `partly`, a wildcard is in it if one of its
    /// hosts is.
    fn has(&self, name: &Name, partly: bool) -> Option<bool> {
        Some(match (self, name) {
            (Self::Dns(domain), Name::Dns(name)) => {
                let parent = |name: &str| name.split_once('.').map(|(_, parent)| parent.to_ascii_lowercase());
                let overlaps = || name.starts_with('*') && parent(name).is_some_and(|own| Some(own) == parent(domain));
                is_within(name, domain) || (partly && overlaps())
            }
            (Self::Uri(domain), Name::Uri(uri)) => is_within(uri_host(uri), domain),
            (Self::Email(wanted), Name::Email(mailbox)) => match (wanted.rsplit_once('@'), mailbox.rsplit_once('@')?) {
                (Some((user, domain)), own) => user == own.0 && domain.eq_ignore_ascii_case(own.1),
                (None, (_, domain)) => is_within(domain, wanted),
            },
            (Self::Network { address, mask }, Name::Address(own)) => {
                let own = match own {
                    IpAddr::V4(own) => own.octets().to_vec(),
                    IpAddr::V6(own) => own.octets().to_vec(),
                };
                own.len() == mask.len() && (0..mask.len()).all(|at| (own[at] ^ address[at]) & mask[at] == 0)
            }
            _ => return None,
        })
    }
}

impl Name {
    /// Whether it is well-formed enough to be compared with constraints.
    fn is_comparable(&self) -> bool {
        match self {
            Self::Address(_) => true,
            Self::Dns(name) => is_domain(name),
            Self::Email(name) => name.rsplit_once('@').is_some_and(|(user, host)| !user.is_empty() && is_domain(host)),
            Self::Uri(uri) => {
                let host = uri_host(uri);
                !host.is_empty() && !host.starts_with('[') && host.parse::<IpAddr>().is_err()
            }
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "the address {address}"),
            Self::Dns(name) | Self::Email(name) | Self::Uri(name) => write!(f, "the name {name:?}"),
        }
    }
}

/// Reads an address with its mask.
fn network(bytes: &[u8]) -> Option<Subtree> {
    let (address, mask) = matches!(bytes.len(), 8 | 32).then(|| bytes.split_at(bytes.len() / 2))?;
    let bits = mask.iter().fold(0, |bits, byte| bits << 8 | u128::from(*byte)) << (128 - 8 * mask.len());
    (bits.leading_ones() == bits.count_ones()).then(|| Subtree::Network { address: address.into(), mask: mask.into() })
}

/// Whether a name is the domain or below it. A domain with a leading dot has only the names below it.
fn is_within(name: &str, domain: &str) -> bool {
    let Some((head, tail)) = name.len().checked_sub(domain.len()).map(|at| name.split_at(at)) else { return false };
    let is_at_label = domain.is_empty() || domain.starts_with('.') || head.is_empty() || head.ends_with('.');
    is_at_label && tail.eq_ignore_ascii_case(domain)
}

/// Whether a name is empty, or has only labels of visible characters.
fn is_domain(name: &str) -> bool {
    name.is_empty() || name.split('.').all(|label| !label.is_empty() && label.bytes().all(|one| one.is_ascii_graphic()))
}

/// The host of a URI; empty without one.
fn uri_host(uri: &str) -> &str {
    let rest = uri.split_once(':').and_then(|(_, rest)| rest.strip_prefix("//")).unwrap_or_default();
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    host.rsplit_once(':').map_or(host, |(host, _)| host)
}

fn ascii(bytes: &[u8]) -> Option<String> {
    bytes.is_ascii().then(|| String::from_utf8_lossy(bytes).into_owned())
}
