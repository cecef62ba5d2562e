//! The rules of nodes, namespaces, storage classes, priority classes and Leases.

use super::formats;
use super::place::{Check, Place};
use crate::json::Json;
use crate::limits::{PARAMETERS_BYTES_MAX, PARAMETERS_MAX};
use crate::rules::defaults::PRIORITY_CLASSES;
use crate::rules::table::by_name;
use crate::rules::{FieldError, names};

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] =
    by_name!(node_update security_levels provisioner parameters priority_class lease_strategy);

fn node_update(spec: &Place<'_>) {
    for name in ["podCIDRs", "providerID"] {
        let field = spec.field(name);
        if !field.old.is_null() && field.is_changed() {
            field.forbidden(&format!("node updates may not change {name} except from \"\" to valid"));
        }
    }
}

/// A namespace's Pod Security labels must specify known levels.
fn security_levels(labels: &Place<'_>) {
    for (name, level) in labels.each_map_entry() {
        if let Some("enforce" | "audit" | "warn") = name.strip_prefix("pod-security.kubernetes.io/") {
            let is_known = matches!(level.str(), "privileged" | "baseline" | "restricted");
            level.must(is_known, "must be one of privileged, baseline, restricted");
        }
    }
}

fn provisioner(name: &Place<'_>) {
    name.check(&name.str().to_lowercase(), names::qualified);
}

/// The parameters of a class must have non-empty names, and stay within the limits on their number and total size.
fn parameters(parameters: &Place<'_>) {
    let has_empty_name = parameters.get("").is_some();
    // The error shows the empty name, and not the whole map.
    parameters.with_value(&"".into()).must(!has_empty_name, "field can not be empty.");

    let count = parameters.as_entries().count();
    if count > PARAMETERS_MAX {
        parameters.fail(|path| FieldError::too_many(path, count, PARAMETERS_MAX));
    }

    let bytes: usize = parameters.as_entries().map(|(name, value)| name.len() + value.as_text().len()).sum();
    if bytes > PARAMETERS_BYTES_MAX {
        parameters.fail(|path| FieldError::too_long(path, PARAMETERS_BYTES_MAX));
    }
}

/// The prefix `system-` and the highest priorities are reserved for the built-in classes.
fn priority_class(class: &Place<'_>) {
    if class.name().starts_with("system-") {
        let is_builtin = PRIORITY_CLASSES.iter().any(|(name, value)| class.name() == *name && class["value"] == *value);
        if !is_builtin || class.is("globalDefault") {
            let detail = "priority class names with 'system-' prefix are reserved for system use only";
            class.field("metadata.name").forbidden(detail);
        }
    } else if class.int("value") > 1_000_000_000 {
        class.field("value").forbidden("maximum allowed value of a user defined priority is 1000000000");
    }
}

/// A Lease's strategy must be the built-in one, or a custom name with a domain prefix.
fn lease_strategy(strategy: &Place<'_>) {
    if strategy.str().contains('/') {
        formats::qualified(strategy);
    } else {
        strategy.one_of(&["OldestEmulationVersion"]);
    }
}
