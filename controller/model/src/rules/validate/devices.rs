//! The rules of claims for devices that concern several fields.

use super::formats::{consists_of, passes};
use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::names::{self, WORD_MAX};
use crate::rules::table::by_name;
use std::collections::HashSet;

pub(super) const CHECKS: &[(&str, Check)] = by_name!(request_names attribute_name);

/// Constraints and configurations name requests of their claim.
fn request_names(claim: &Place<'_>) {
    let mut known = HashSet::new();
    for request in claim.items("requests") {
        let name = request.text("name");
        known.insert((name, None));
        known.extend(request.items("firstAvailable").iter().map(|part| (name, Some(part.text("name")))));
    }
    for user in claim.each("constraints").chain(claim.each("config")) {
        for name in user.each("requests") {
            let parts = name.str().split_once('/').map_or((name.str(), None), |(name, part)| (name, Some(part)));
            name.must(known.contains(&parts), "must name a request of the claim, or a request and a subrequest");
        }
    }
}

fn attribute_name(at: &Place<'_>) {
    const NAME_BYTES_MAX: usize = 32;
    let is_valid = |(domain, name): (&str, &str)| {
        let is_identifier = consists_of(name, "_") && !name.starts_with(|at: char| at.is_ascii_digit());
        let is_domain = domain.len() <= WORD_MAX && passes(&domain.to_lowercase(), names::subdomain);
        is_domain && is_identifier && name.len() <= NAME_BYTES_MAX
    };
    // Kubernetes does not check a name with further slashes.
    let is_accepted = at.str().split_once('/').is_some_and(|parts| parts.1.contains('/') || is_valid(parts));
    at.must(is_accepted, "must be a domain and a C identifier, separated by '/'");
}
