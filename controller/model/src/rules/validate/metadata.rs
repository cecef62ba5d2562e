//! Validates metadata.

use super::formats;
use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::names;
use crate::rules::table::by_name;
use std::collections::HashSet;

pub(super) const CHECKS: &[(&str, Check)] = by_name!(labels annotations finalizer);

/// The form of an object's name.
#[derive(Clone, Copy)]
pub enum Name {
    Label,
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
    let (name, prefix) = (meta.field("name"), meta.field("generateName"));
    if !prefix.str().is_empty() && !meta.report.is_update && !matches!(form, Name::PathSegment) {
        check_name(&prefix.showing(&formats::completed(prefix.str()).into()));
    }
    if name.str().is_empty() {
        name.required("name or generateName is required")
    } else {
        check_name(&name)
    }
    labels(&meta.field("labels"));
    annotations(&meta.field("annotations"));
    owners(&meta.field("ownerReferences"));
    finalizers(&meta.field("finalizers"), meta.old.has("deletionTimestamp"));
}

pub(super) fn labels(labels: &Place<'_>) {
    for (name, value) in labels.entries("") {
        labels.check(name, names::qualified);
        labels.check(value.text(""), names::value);
    }
}

fn annotations(annotations: &Place<'_>) {
    let pairs = annotations.entries("").map(|(name, value)| (&**name, value.text("")));
    annotations.check("", |path, _, errors| names::annotation_pairs(path, pairs, errors));
}

fn owners(owners: &Place<'_>) {
    for owner in owners.each("") {
        for field in ["apiVersion", "kind", "name", "uid"].into_iter().filter(|field| owner.text(field).is_empty()) {
            owner.field(field).required("must not be empty");
        }
        let version = owner.text("apiVersion");
        let is_valid = !version.ends_with('/') && version.matches('/').count() <= 1;
        owner.field("apiVersion").must(is_valid, "must be <group>/<version> or <version>");
        owner.must(
            (version, owner.text("kind")) != ("v1", "Event"),
            "/v1, Kind=Event is disallowed from being an owner",
        );
    }
    let controllers = owners.items("").iter().filter(|owner| owner.is("controller")).count();
    owners.must(controllers <= 1, "Only one reference can have Controller set to true");
}

fn finalizers(finalizers: &Place<'_>, was_terminating: bool) {
    let all = finalizers.texts("");
    all.iter().for_each(|name| finalizers.check(name, names::qualified));
    if all.contains(&"orphan") && all.contains(&"foregroundDeletion") {
        finalizers.showing(&"orphan".into()).invalid("finalizer orphan and foregroundDeletion cannot be both set");
    }
    if was_terminating {
        let before: HashSet<&str> = finalizers.old.texts("").into_iter().collect();
        if let Some(new) = all.iter().find(|name| !before.contains(*name)) {
            finalizers
                .forbidden(&format!("no new finalizers can be added if the object is being deleted, found {new:?}"));
        }
    }
}

/// Most built-in kinds want a domain in the names of other programs' finalizers.
fn finalizer(at: &Place<'_>) {
    let is_valid = at.str().contains('/') || matches!(at.str(), "kubernetes" | "orphan" | "foregroundDeletion");
    at.must(is_valid, "name is neither a standard finalizer name nor is it fully qualified");
}
