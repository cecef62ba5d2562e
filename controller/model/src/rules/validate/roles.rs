//! The rules of roles and their bindings that concern several fields.

use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::table::by_name;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name!(resources_or_urls same_role subject_namespace);

fn resources_or_urls(rule: &Place<'_>) {
    let urls = rule.field("nonResourceURLs");
    if urls.is_null() {
        return;
    }

    let names_resources = rule.has("apiGroups") || rule.has("resources") || rule.has("resourceNames");
    urls.must(rule.report.kind != "Role", "namespaced rules cannot apply to non-resource URLs");
    urls.must(!names_resources, "rules cannot apply to both regular resources and non-resource URLs");
}

fn same_role(reference: &Place<'_>) {
    reference.must(!reference.is_changed(), "cannot change roleRef");
}

fn subject_namespace(subject: &Place<'_>) {
    if subject["kind"] == "ServiceAccount" && !subject.has("namespace") {
        subject.field("namespace").report_missing();
    }
}
