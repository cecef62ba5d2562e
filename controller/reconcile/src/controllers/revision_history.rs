//! The ControllerRevisions of a StatefulSet or a DaemonSet: one for each template, in the form that `kubectl rollout`
//! reads.

use super::step::{Step, adopt, put, selector};
use mechi_model::cache::View;
use mechi_model::digest::{fnv, letters};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::objects::defaults;
use mechi_model::objects::resources::REVISIONS;
use mechi_model::objects::schema::{builtin, decode};
use mechi_model::types::selector::Labels;
use serde::Deserialize;
use serde_json::{Value, json};

/// The label that names the revision of a pod.
pub(super) const HASH: &str = "controller-revision-hash";

/// Bytes of an owner's name in the names of its revisions.
const PREFIX_BYTES_MAX: usize = 223;

/// Returns the revision of the owner's template, and all revisions, oldest first. `None` if this step has to create,
/// adopt or renumber one first. `label` gets the hash.
pub(super) fn newest<'a>(step: &mut Step<'a>, label: &str) -> Option<(View<'a>, Vec<View<'a>>)> {
    let (owner, reference) = (step.owner, step.reference());
    let selector = selector(&owner).filter(|_| !owner.is_terminating());
    for orphan in step.cache.views(REVISIONS, owner.key.namespace()).filter(|one| one.meta.controller().is_none()) {
        let labels = Labels::deserialize(orphan.at("metadata.labels")).unwrap_or_default();
        if !orphan.is_terminating() && selector.as_ref().is_some_and(|selector| selector.matches(&labels)) {
            step.edit(orphan.key, |revision| adopt(revision, &reference));
        }
    }
    let mut all = step.dependents(REVISIONS);
    all.sort_by_key(|revision| revision.int("revision"));
    let next = all.last().map_or(0, |last| last.int("revision")).saturating_add(1);
    match all.iter().rposition(|revision| template(revision) == *owner.at("spec.template")) {
        _ if step.writes() => {}
        Some(at) if at + 1 == all.len() => return Some((all[at], all)),
        _ if owner.is_terminating() => {}
        // The template was rolled back.
        Some(at) => _ = step.edit(all[at].key, |revision| revision.set("revision", next)),
        None => create(step, label, next),
    }
    None
}

fn create(step: &mut Step<'_>, label: &str, number: i64) {
    let (owner, mut template) = (step.owner, step.owner.at("spec.template").clone());
    let collisions = owner.int("status.collisionCount");
    let hash = letters(fnv(template.to_string().bytes().chain(collisions.to_le_bytes())), 10);
    let name = format!("{}-{hash}", owner.name().chars().take(PREFIX_BYTES_MAX).collect::<String>());
    if step.cache.any(&ObjectKey::of_resource(REVISIONS, owner.namespace(), &name)).is_some() {
        return step.new.set("status.collisionCount", collisions + 1);
    }
    let mut revision = json!({"metadata": {"name": name, "ownerReferences": [step.reference()]}, "revision": number});
    revision.copy("metadata.labels", &template);
    put(&mut revision, "metadata.labels", label, hash);
    // kubectl shows the cause of the change from these, and restores them in an undo.
    revision.copy("metadata.annotations", &owner);
    template.set("$patch", "replace");
    revision.set("data.spec.template", template);
    step.create(REVISIONS, revision);
}

/// A revision's template, with this version's defaults.
pub(super) fn template(revision: &Value) -> Value {
    let mut template = revision.at("data.spec.template").clone();
    template.set("$patch", Value::Null);
    decode::complete(builtin::schema("v1.PodTemplateSpec"), &mut template);
    defaults::fill_message("v1.PodTemplateSpec", &mut template);
    template
}

/// Deletes the oldest revisions that are not in use, as far as they exceed `revisionHistoryLimit`.
pub(super) fn trim(step: &mut Step<'_>, all: &[View<'_>], is_used: impl Fn(&Value) -> bool) {
    let kept = usize::try_from(step.owner.int("spec.revisionHistoryLimit")).unwrap_or(usize::MAX);
    let unused = all.iter().rev().skip(1).filter(|revision| !is_used(revision) && !revision.is_terminating());
    unused.skip(kept).all(|revision| step.delete(revision.key));
}
