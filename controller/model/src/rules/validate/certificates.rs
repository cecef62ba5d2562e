//! The rules of certificate requests and trust bundles, apart from their X.509, which the API server parses.

use super::formats::passes;
use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::names;
use crate::rules::table::by_name;
use serde_json::Value;

pub(super) const CHECKS: &[(&str, Check)] =
    by_name!(signer_name not_legacy_signer key_usage one_verdict kept_verdicts bundle_name);

const USAGES: &str = "any,cert sign,client auth,code signing,content commitment,crl sign,data encipherment,\
    decipher only,digital signature,email protection,encipher only,ipsec end system,ipsec tunnel,ipsec user,\
    key agreement,key encipherment,microsoft sgc,netscape sgc,ocsp signing,s/mime,server auth,signing,timestamping";

fn signer_name(at: &Place<'_>) {
    const BYTES_MAX: usize = 571;
    let is_valid = |(domain, path): (&str, &str)| {
        passes(domain, names::subdomain)
            && domain.contains('.')
            && domain.split('.').all(|part| passes(part, names::label))
            && path.split('.').all(|part| passes(part, names::subdomain))
    };
    at.must(
        at.str().len() <= BYTES_MAX && at.str().split_once('/').is_some_and(is_valid),
        "must be a fully qualified domain and path of the form 'example.com/signer-name'",
    );
}

fn not_legacy_signer(at: &Place<'_>) {
    at.must(at.str() != "kubernetes.io/legacy-unknown", "the legacy signerName is not allowed via this API version");
}

fn key_usage(at: &Place<'_>) {
    at.one_of(&USAGES.split(',').collect::<Vec<_>>());
}

fn has_type(conditions: &Value, name: &str) -> bool {
    conditions.items("").iter().any(|condition| condition["type"] == name)
}

fn one_verdict(conditions: &Place<'_>) {
    let has_both = has_type(conditions, "Approved") && has_type(conditions, "Denied");
    conditions.must(!has_both, "Approved and Denied conditions are mutually exclusive");
}

/// An update takes back neither a verdict nor a certificate.
fn kept_verdicts(status: &Place<'_>) {
    let (conditions, certificate) = (status.field("conditions"), status.field("certificate"));
    for name in ["Approved", "Denied", "Failed"] {
        if has_type(conditions.old, name) && !has_type(&conditions, name) {
            conditions.forbidden(&format!("updates may not remove a condition of type {name:?}"));
        }
    }
    if !certificate.old.is_null() && certificate.is_changed() {
        certificate.forbidden("updates may not modify existing certificate content");
    }
}

/// The name of a signer's bundle begins with that signer.
fn bundle_name(bundle: &Place<'_>) {
    let name = bundle.field("metadata.name");
    let prefix = bundle.at("spec.signerName").as_str().map(|signer| signer.replace('/', ":") + ":").unwrap_or_default();
    match name.str().strip_prefix(&prefix) {
        Some(rest) => name.check(rest, names::subdomain),
        None => name.invalid(&format!("must begin with {prefix}")),
    }
}
