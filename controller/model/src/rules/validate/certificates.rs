//! Validates certificate requests and trust bundles. Their X.509 content is checked separately by the API server.

use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::names::{self, passes};
use crate::rules::table::by_name;
use serde_json::Value;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] =
    by_name!(signer_name not_legacy_signer key_usage one_verdict kept_verdicts bundle_name);

const USAGES: &str = "any,cert sign,client auth,code signing,content commitment,crl sign,data encipherment,\
    decipher only,digital signature,email protection,encipher only,ipsec end system,ipsec tunnel,ipsec user,\
    key agreement,key encipherment,microsoft sgc,netscape sgc,ocsp signing,s/mime,server auth,signing,timestamping";

fn signer_name(place: &Place<'_>) {
    let detail = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
    place.must(is_signer_name(place.str()), detail);
}

fn is_signer_name(name: &str) -> bool {
    const BYTES_MAX: usize = 571;

    let Some((domain, path)) = name.split_once('/') else { return false };
    let is_domain = passes(domain, names::subdomain)
        && domain.contains('.')
        && domain.split('.').all(|part| passes(part, names::label));
    let is_path = path.split('.').all(|part| passes(part, names::subdomain));
    name.len() <= BYTES_MAX && is_domain && is_path
}

fn not_legacy_signer(place: &Place<'_>) {
    place.must(
        place.str() != "kubernetes.io/legacy-unknown",
        "the legacy signerName is not allowed via this API version",
    );
}

fn key_usage(place: &Place<'_>) {
    place.one_of(&USAGES.split(',').collect::<Vec<_>>());
}

fn has_type(conditions: &Value, name: &str) -> bool {
    conditions.as_items().iter().any(|condition| condition["type"] == name)
}

/// A request cannot be both approved and denied.
fn one_verdict(conditions: &Place<'_>) {
    let has_both = has_type(conditions, "Approved") && has_type(conditions, "Denied");
    conditions.must(!has_both, "Approved and Denied conditions are mutually exclusive");
}

/// An update may not remove an Approved, Denied or Failed condition, nor change an issued certificate.
fn kept_verdicts(status: &Place<'_>) {
    let conditions = status.field("conditions");
    for name in ["Approved", "Denied", "Failed"] {
        if has_type(conditions.old, name) && !has_type(&conditions, name) {
            conditions.forbidden(&format!("updates may not remove a condition of type {name:?}"));
        }
    }

    let certificate = status.field("certificate");
    if !certificate.old.is_null() && certificate.is_changed() {
        certificate.forbidden("updates may not modify existing certificate content");
    }
}

/// If a bundle has a signer, its name must begin with the signer's name, with slashes replaced by colons.
fn bundle_name(bundle: &Place<'_>) {
    let prefix = match bundle.at("spec.signerName").as_str() {
        Some(signer) => format!("{}:", signer.replace('/', ":")),
        None => String::new(),
    };

    let name = bundle.field("metadata.name");
    match name.str().strip_prefix(&prefix) {
        Some(rest) => name.check(rest, names::subdomain),
        None => name.invalid(&format!("must begin with {prefix}")),
    }
}
