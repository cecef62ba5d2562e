//! Validates metadata.

use super::formats;
use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::names;
use crate::rules::table::by_name;
use std::collections::HashSet;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name!(labels annotations finalizer);

/// The form of an object's name.
#[derive(Clone, Copy)]
pub enum Name {
    /// An RFC 1123 label, which has no dots.
    Label,
    /// An RFC 1123 subdomain.
    Subdomain,
    /// Any character that a part of a URL's path allows.
    PathSegment,
}

/// Validates the metadata of an object of any kind.
pub(super) fn check(meta: &Place<'_>, form: Name) {
    let check_name: Check = match form {
        Name::Label => formats::label,
        Name::Subdomain => formats::subdomain,
        Name::PathSegment => formats::path_segment,
    };

    let prefix = meta.field("generateName");
    let checks_prefix = !meta.report.is_update && !matches!(form, Name::PathSegment);
    if checks_prefix && !prefix.str().is_empty() {
        check_name(&prefix.with_value(&formats::name_from_prefix(prefix.str()).into()));
    }

    let name = meta.field("name");
    if name.str().is_empty() {
        name.required("name or generateName is required");
    } else {
        check_name(&name);
    }

    labels(&meta.field("labels"));
    annotations(&meta.field("annotations"));
    owners(&meta.field("ownerReferences"));
    finalizers(&meta.field("finalizers"), meta.old.has("deletionTimestamp"));
}

pub(super) fn labels(labels: &Place<'_>) {
    for (name, value) in labels.as_entries() {
        labels.check(name, names::qualified);
        labels.check(value.as_text(), names::value);
    }
}

fn annotations(annotations: &Place<'_>) {
    let pairs = annotations.as_entries().map(|(name, value)| (name.as_str(), value.as_text()));
    annotations.check("", |path, _, errors| names::annotation_pairs(path, pairs, errors));
}

fn owners(owners: &Place<'_>) {
    for owner in owners.each_item() {
        for field in ["apiVersion", "kind", "name", "uid"] {
            if owner.text(field).is_empty() {
                owner.field(field).required("must not be empty");
            }
        }

        let version = owner.text("apiVersion");
        let is_valid_version = !version.ends_with('/') && version.matches('/').count() <= 1;
        owner.field("apiVersion").must(is_valid_version, "must be <group>/<version> or <version>");

        let is_event = version == "v1" && owner.text("kind") == "Event";
        owner.must(!is_event, "/v1, Kind=Event is disallowed from being an owner");
    }

    let controller_count = owners.as_items().iter().filter(|owner| owner.is("controller")).count();
    owners.must(controller_count <= 1, "Only one reference can have Controller set to true");
}

fn finalizers(list: &Place<'_>, was_terminating: bool) {
    let finalizers = list.as_texts();
    for name in &finalizers {
        list.check(name, names::qualified);
    }
    if finalizers.contains(&"orphan") && finalizers.contains(&"foregroundDeletion") {
        list.with_value(&"orphan".into()).invalid("finalizer orphan and foregroundDeletion cannot be both set");
    }

    if was_terminating {
        let old_finalizers: HashSet<&str> = list.old.as_texts().into_iter().collect();
        if let Some(new) = finalizers.iter().find(|name| !old_finalizers.contains(*name)) {
            list.forbidden(&format!("no new finalizers can be added if the object is being deleted, found {new:?}"));
        }
    }
}

/// Most built-in kinds require a domain prefix on all finalizers except the standard ones.
fn finalizer(place: &Place<'_>) {
    let is_valid = place.str().contains('/') || matches!(place.str(), "kubernetes" | "orphan" | "foregroundDeletion");
    place.must(is_valid, "name is neither a standard finalizer name nor is it fully qualified");
}
