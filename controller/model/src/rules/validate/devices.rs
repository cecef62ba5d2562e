//! Validates resource claims for devices.

use super::formats::consists_of;
use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::names::{self, WORD_MAX, passes};
use crate::rules::table::by_name;
use std::collections::HashSet;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name!(request_names attribute_name);

/// Constraints and configurations must refer to existing requests of their claim, as `request` or `request/subrequest`.
fn request_names(claim: &Place<'_>) {
    let mut requests = HashSet::new();
    let mut subrequests = HashSet::new();
    for request in claim.items("requests") {
        requests.insert(request.text("name"));
        for subrequest in request.items("firstAvailable") {
            subrequests.insert((request.text("name"), subrequest.text("name")));
        }
    }

    for referrer in claim.each("constraints").chain(claim.each("config")) {
        for name in referrer.each("requests") {
            let exists = match name.str().split_once('/') {
                Some(request_and_subrequest) => subrequests.contains(&request_and_subrequest),
                None => requests.contains(name.str()),
            };
            name.must(exists, "must name a request of the claim, or a request and a subrequest");
        }
    }
}

fn attribute_name(place: &Place<'_>) {
    place.must(is_attribute_name(place.str()), "must be a domain and a C identifier, separated by '/'");
}

fn is_attribute_name(name: &str) -> bool {
    const IDENTIFIER_BYTES_MAX: usize = 32;

    let Some((domain, identifier)) = name.split_once('/') else { return false };
    // Kubernetes does not check a name with further slashes.
    if identifier.contains('/') {
        return true;
    }

    let is_domain = domain.len() <= WORD_MAX && passes(&domain.to_lowercase(), names::subdomain);
    let is_identifier = consists_of(identifier, "_") && !identifier.starts_with(|c: char| c.is_ascii_digit());
    is_domain && is_identifier && identifier.len() <= IDENTIFIER_BYTES_MAX
}
