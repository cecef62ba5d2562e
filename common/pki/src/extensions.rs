//! Reads the extensions of a certificate that decide whether its chain is valid.

use crate::Usage;
use crate::der::{Reader, SEQUENCE};
use crate::name_constraints::Constraints;
use crate::names::{self, Name};
use crate::policy::Policies;
use std::collections::BTreeSet;
use x509_parser::extensions::{ExtendedKeyUsage, ParsedExtension, X509Extension};

// The OIDs of the extensions in DER (RFC 5280, section 4.2).
const SUBJECT_KEY_IDENTIFIER: &[u8] = &[0x55, 0x1d, 14];
const KEY_USAGE: &[u8] = &[0x55, 0x1d, 15];
const SUBJECT_ALTERNATIVE_NAME: &[u8] = &[0x55, 0x1d, 17];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 19];
const NAME_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 30];
const CRL_DISTRIBUTION_POINTS: &[u8] = &[0x55, 0x1d, 31];
const CERTIFICATE_POLICIES: &[u8] = &[0x55, 0x1d, 32];
const POLICY_MAPPINGS: &[u8] = &[0x55, 0x1d, 33];
const AUTHORITY_KEY_IDENTIFIER: &[u8] = &[0x55, 0x1d, 35];
const POLICY_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 36];
const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1d, 37];
const INHIBIT_ANY_POLICY: &[u8] = &[0x55, 0x1d, 54];
const AUTHORITY_INFORMATION_ACCESS: &[u8] = b"\x2b\x06\x01\x05\x05\x07\x01\x01";

#[derive(Clone, Debug, Default)]
pub(crate) struct Extensions {
    pub(crate) is_ca: bool,
    /// How many intermediate CAs may follow this one.
    pub(crate) path_length: Option<u32>,
    /// Whether the certificate lists key usages, but not `keyCertSign`.
    pub(crate) lacks_cert_sign: bool,
    /// The TLS roles that the certificate's extended key usage does not allow.
    pub(crate) excluded_usages: Vec<Usage>,
    /// Its alternative names.
    pub(crate) names: Vec<Name>,
    pub(crate) constraints: Constraints,
    pub(crate) policies: Policies,
    /// The OID of a critical extension that is not understood. No chain may contain such a certificate.
    pub(crate) unknown_critical: Option<String>,
}

/// Whether our verification handles the whole content of an extension.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Support {
    Understood,
    NotUnderstood,
}

impl Extensions {
    pub(crate) fn read(all: &[X509Extension<'_>]) -> Result<Self, String> {
        let mut extensions = Self::default();
        let mut seen = BTreeSet::new();
        for extension in all {
            let oid = &extension.oid;
            if !seen.insert(oid.as_bytes()) {
                return Err(format!("it has the extension {oid} twice"));
            }

            let support = extensions.add(extension).ok_or_else(|| format!("its extension {oid} is invalid"))?;
            if extension.critical && support == Support::NotUnderstood {
                extensions.unknown_critical = Some(oid.to_string());
            }
        }
        Ok(extensions)
    }

    /// Reads one extension. Returns `None` if it is invalid.
    fn add(&mut self, extension: &X509Extension<'_>) -> Option<Support> {
        let value = Reader::new(extension.value);
        match extension.oid.as_bytes() {
            BASIC_CONSTRAINTS => {
                let ParsedExtension::BasicConstraints(basic) = extension.parsed_extension() else { return None };
                self.is_ca = basic.ca;
                self.path_length = basic.path_len_constraint;
            }
            KEY_USAGE => {
                let ParsedExtension::KeyUsage(usage) = extension.parsed_extension() else { return None };
                self.lacks_cert_sign = usage.flags != 0 && !usage.key_cert_sign();
            }
            EXTENDED_KEY_USAGE => {
                let ParsedExtension::ExtendedKeyUsage(usages) = extension.parsed_extension() else { return None };
                let is_empty = extension.value == [SEQUENCE, 0];
                if !is_empty {
                    self.excluded_usages = excluded_usages(usages);
                }
            }

            SUBJECT_ALTERNATIVE_NAME => {
                self.names = names::read(value)?;
                // The extension contains only name types that we do not support, such as directory names.
                if self.names.is_empty() {
                    return Some(Support::NotUnderstood);
                }
            }
            NAME_CONSTRAINTS => {
                self.constraints = Constraints::read(value)?;
                if self.constraints.has_unknown_kind {
                    return Some(Support::NotUnderstood);
                }
            }

            CERTIFICATE_POLICIES => self.policies.read_policies(value)?,
            POLICY_MAPPINGS => self.policies.read_mappings(value)?,
            POLICY_CONSTRAINTS => self.policies.read_constraints(value)?,
            INHIBIT_ANY_POLICY => self.policies.read_inhibit_any(value)?,

            // Safe to ignore: this extension only says where revocation lists are published.
            CRL_DISTRIBUTION_POINTS => {}
            // RFC 5280 forbids marking these extensions as critical.
            SUBJECT_KEY_IDENTIFIER | AUTHORITY_KEY_IDENTIFIER | AUTHORITY_INFORMATION_ACCESS if extension.critical => {
                return None;
            }
            _ => return Some(Support::NotUnderstood),
        }
        Some(Support::Understood)
    }
}

fn excluded_usages(listed: &ExtendedKeyUsage<'_>) -> Vec<Usage> {
    let mut excluded = Vec::new();
    if !listed.any && !listed.server_auth {
        excluded.push(Usage::Server);
    }
    if !listed.any && !listed.client_auth {
        excluded.push(Usage::Client);
    }
    excluded
}
