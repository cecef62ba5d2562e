//! Name constraints (RFC 5280, section 4.2.1.10): which alternative names the certificates below a CA may have.
//!
//! A CA lists permitted and excluded *subtrees*, such as a domain or a network, each for one kind of name. A name must
//! not be in any excluded subtree. If the CA lists permitted subtrees for its kind, it must be in at least one of them.

use crate::der::{Reader, SEQUENCE, explicit};
use crate::limits::NAME_COMPARISONS_MAX;
use crate::names::{ADDRESS, DNS, EMAIL, Name, URI, ascii, is_domain, parent_domain, uri_host};
use std::net::IpAddr;

#[derive(Clone, Debug, Default)]
pub(crate) struct Constraints {
    permitted: Vec<Subtree>,
    excluded: Vec<Subtree>,
    /// Whether the CA also constrains a kind of name that is not checked here.
    pub(crate) has_unknown_kind: bool,
}

#[derive(Clone, Debug)]
enum Subtree {
    Dns(String),
    /// The address and the mask have the same length.
    Network {
        address: Vec<u8>,
        mask: Vec<u8>,
    },
    /// One mailbox, or a domain of mailboxes.
    Email(String),
    /// The domain of a URI's host.
    Uri(String),
}

impl Constraints {
    /// Reads the extension. Returns `None` if it is malformed or lists no subtrees.
    pub(crate) fn read(mut extension: Reader<'_>) -> Option<Self> {
        let mut fields = extension.enter(SEQUENCE)?;
        let permitted = fields.enter(explicit(0)).unwrap_or_default();
        let excluded = fields.enter(explicit(1)).unwrap_or_default();
        if !fields.is_empty() || (permitted.is_empty() && excluded.is_empty()) {
            return None;
        }

        let mut has_unknown_kind = false;
        let permitted = read_subtrees(permitted, &mut has_unknown_kind)?;
        let excluded = read_subtrees(excluded, &mut has_unknown_kind)?;
        Some(Self { permitted, excluded, has_unknown_kind })
    }

    /// Checks the names of a certificate below this CA.
    ///
    /// # Errors
    ///
    /// The error describes the first name that is not allowed.
    pub(crate) fn check(&self, names: &[Name]) -> Result<(), String> {
        let subtree_count = self.permitted.len() + self.excluded.len();
        if subtree_count == 0 {
            return Ok(());
        }
        if names.len().saturating_mul(subtree_count) > NAME_COMPARISONS_MAX {
            return Err("so many names".into());
        }

        match names.iter().find(|name| !self.allows(name)) {
            Some(name) => Err(name.to_string()),
            None => Ok(()),
        }
    }

    fn allows(&self, name: &Name) -> bool {
        if !is_comparable(name) || self.excluded.iter().any(|subtree| subtree.overlaps(name)) {
            return false;
        }

        let is_kind_restricted = self.permitted.iter().any(|subtree| subtree.is_for_kind_of(name));
        !is_kind_restricted || self.permitted.iter().any(|subtree| subtree.contains(name))
    }
}

impl Subtree {
    fn is_for_kind_of(&self, name: &Name) -> bool {
        matches!(
            (self, name),
            (Self::Dns(_), Name::Dns(_))
                | (Self::Network { .. }, Name::Address(_))
                | (Self::Email(_), Name::Email(_))
                | (Self::Uri(_), Name::Uri(_))
        )
    }

    /// Whether the name is in the subtree. For a wildcard, every name that it matches must be in the subtree.
    fn contains(&self, name: &Name) -> bool {
        match (self, name) {
            (Self::Dns(domain), Name::Dns(name)) => is_within(name, domain),
            (Self::Uri(domain), Name::Uri(uri)) => is_within(uri_host(uri), domain),
            (Self::Email(constraint), Name::Email(mailbox)) => is_mailbox_within(mailbox, constraint),
            (Self::Network { address, mask }, Name::Address(IpAddr::V4(own))) => {
                is_in_network(&own.octets(), address, mask)
            }
            (Self::Network { address, mask }, Name::Address(IpAddr::V6(own))) => {
                is_in_network(&own.octets(), address, mask)
            }
            _ => false,
        }
    }

    /// Like `contains`, but for a wildcard a single match is enough: `*.example.com` overlaps `secret.example.com`.
    fn overlaps(&self, name: &Name) -> bool {
        if let (Self::Dns(domain), Name::Dns(wildcard)) = (self, name)
            && wildcard.starts_with('*')
            && have_same_parent(wildcard, domain)
        {
            return true;
        }
        self.contains(name)
    }
}

/// Whether a name is well-formed enough to be compared with subtrees.
fn is_comparable(name: &Name) -> bool {
    match name {
        Name::Address(_) => true,
        Name::Dns(name) => is_domain(name),
        Name::Email(mailbox) => {
            mailbox.rsplit_once('@').is_some_and(|(user, domain)| !user.is_empty() && is_domain(domain))
        }
        Name::Uri(uri) => {
            let host = uri_host(uri);
            let is_address = host.starts_with('[') || host.parse::<IpAddr>().is_ok();
            !host.is_empty() && !is_address
        }
    }
}

/// Whether `name` is `domain` or one of its subdomains. A `domain` with a leading dot matches only subdomains.
fn is_within(name: &str, domain: &str) -> bool {
    let Some(head_length) = name.len().checked_sub(domain.len()) else { return false };
    let (head, tail) = name.split_at(head_length);

    let is_split_at_label = domain.is_empty() || domain.starts_with('.') || head.is_empty() || head.ends_with('.');
    is_split_at_label && tail.eq_ignore_ascii_case(domain)
}

fn have_same_parent(left: &str, right: &str) -> bool {
    match (parent_domain(left), parent_domain(right)) {
        (Some(left), Some(right)) => left.eq_ignore_ascii_case(right),
        _ => false,
    }
}

/// Whether a mailbox matches a constraint, which is either a single mailbox or a domain.
fn is_mailbox_within(mailbox: &str, constraint: &str) -> bool {
    let Some((user, domain)) = mailbox.rsplit_once('@') else { return false };
    match constraint.rsplit_once('@') {
        Some((wanted_user, wanted_domain)) => user == wanted_user && domain.eq_ignore_ascii_case(wanted_domain),
        None => is_within(domain, constraint),
    }
}

fn is_in_network(address: &[u8], network: &[u8], mask: &[u8]) -> bool {
    address.len() == mask.len() && (0..mask.len()).all(|at| address[at] & mask[at] == network[at] & mask[at])
}

/// Reads a list of subtrees. A subtree for an unsupported kind of name is skipped, and sets `has_unknown_kind`.
fn read_subtrees(mut list: Reader<'_>, has_unknown_kind: &mut bool) -> Option<Vec<Subtree>> {
    let mut subtrees = Vec::new();
    while !list.is_empty() {
        match list.enter(SEQUENCE)?.any()? {
            (DNS, domain) => subtrees.push(Subtree::Dns(read_domain(domain)?)),
            (EMAIL, mailbox) if mailbox.contains(&b'@') => subtrees.push(Subtree::Email(ascii(mailbox)?)),
            (EMAIL, domain) => subtrees.push(Subtree::Email(read_domain(domain)?)),
            (URI, domain) => {
                let domain = read_domain(domain).filter(|domain| domain.parse::<IpAddr>().is_err())?;
                subtrees.push(Subtree::Uri(domain));
            }
            (ADDRESS, bytes) => subtrees.push(read_network(bytes)?),
            _ => *has_unknown_kind = true,
        }
    }
    Some(subtrees)
}

/// Reads a domain, which may have a leading dot.
fn read_domain(bytes: &[u8]) -> Option<String> {
    ascii(bytes).filter(|domain| is_domain(domain.strip_prefix('.').unwrap_or(domain)))
}

/// Reads an IPv4 or IPv6 address that is followed by its mask.
fn read_network(bytes: &[u8]) -> Option<Subtree> {
    if !matches!(bytes.len(), 8 | 32) {
        return None;
    }
    let (address, mask) = bytes.split_at(bytes.len() / 2);

    // A valid mask consists of one bits followed by zero bits.
    let mut padded = [0; 16];
    padded[..mask.len()].copy_from_slice(mask);
    let bits = u128::from_be_bytes(padded);
    if bits.leading_ones() != bits.count_ones() {
        return None;
    }

    Some(Subtree::Network { address: address.into(), mask: mask.into() })
}
