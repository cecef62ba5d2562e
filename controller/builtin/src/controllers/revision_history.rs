//! The ControllerRevisions of a StatefulSet or a DaemonSet: one for each template, in the form that `kubectl rollout`
//! reads.
//!
//! A pod's label names the revision that it was made from, which tells outdated pods from current ones. The revision of
//! the owner's present template always has the highest number.

use super::fields;
use super::step::Step;
use mechi_model::cache::View;
use mechi_model::digest::{fnv, letters};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::rules::defaults;
use mechi_model::rules::resources::REVISIONS;
use mechi_model::rules::schema::{builtin, decode};
use serde_json::{Value, json};

/// The label that names the revision of a pod.
pub(super) const REVISION_LABEL: &str = "controller-revision-hash";

/// The most bytes of an owner's name that are used in the names of its revisions.
const PREFIX_BYTES_MAX: usize = 223;

/// The revisions of an owner.
pub(super) struct History<'a> {
    /// The revision of the owner's present template.
    pub(super) newest: View<'a>,
    /// The others, oldest first.
    older: Vec<View<'a>>,
}

impl<'a> History<'a> {
    /// Returns the owner's history if it is up to date. If not, it adds the next write that is needed to the step, and
    /// returns `None`. It also returns `None` if the step has other writes already, such as the adoption of pods.
    ///
    /// `hash_label` names the label in which a new revision stores its hash.
    pub(super) fn sync(step: &mut Step<'a>, hash_label: &str) -> Option<Self> {
        let owner = step.owner;
        adopt_orphans(step);
        if step.has_writes() {
            return None;
        }

        let mut revisions = step.dependents(REVISIONS);
        revisions.sort_by_key(|revision| revision.int("revision"));
        let matching = revisions.iter().rposition(|revision| template(revision) == *owner.at("spec.template"));
        if let Some(position) = matching
            && position + 1 == revisions.len()
        {
            let newest = revisions.remove(position);
            return Some(Self { newest, older: revisions });
        }
        if owner.is_terminating() {
            return None;
        }

        let next_number = revisions.last().map_or(0, |last| last.int("revision")).saturating_add(1);
        if let Some(position) = matching {
            // The template was rolled back, so its revision becomes the newest again.
            step.edit(revisions[position].key, |revision| revision.set("revision", next_number));
        } else {
            create(step, hash_label, next_number);
        }
        None
    }

    pub(super) fn find(&self, name: &str) -> Option<View<'a>> {
        self.older.iter().copied().chain([self.newest]).find(|revision| revision.name() == name)
    }

    /// Deletes the oldest revisions that are not in use, until at most `revisionHistoryLimit` unused revisions remain.
    pub(super) fn trim(&self, step: &mut Step<'_>, is_used: impl Fn(&Value) -> bool) {
        let limit = usize::try_from(step.owner.int("spec.revisionHistoryLimit")).unwrap_or(usize::MAX);
        let unused = self.older.iter().rev().filter(|revision| !is_used(revision) && !revision.is_terminating());

        for revision in unused.skip(limit) {
            if !step.delete(revision.key) {
                return;
            }
        }
    }
}

/// A revision's pod template, with the current defaults filled in so that it can be compared with the owner's.
pub(super) fn template(revision: &Value) -> Value {
    let mut template = revision.at("data.spec.template").clone();
    template.set("$patch", Value::Null);
    decode::complete(builtin::schema("v1.PodTemplateSpec"), &mut template);
    defaults::fill_message("v1.PodTemplateSpec", &mut template);
    template
}

/// Adopts the revisions without a controller that the owner's selector matches.
fn adopt_orphans(step: &mut Step<'_>) {
    let owner = step.owner;
    let Some(selector) = fields::selector(&owner) else { return };
    if owner.is_terminating() {
        return;
    }

    let reference = step.owner_reference();
    for revision in step.cache.orphan_views(REVISIONS, owner.key.namespace()) {
        if !revision.is_terminating() && selector.matches(&fields::labels(&revision)) {
            step.edit(revision.key, |revision| fields::set_controller(revision, &reference));
        }
    }
}

/// Creates the revision of the owner's template.
fn create(step: &mut Step<'_>, hash_label: &str, number: i64) {
    let owner = step.owner;
    let mut template = owner.at("spec.template").clone();

    let collision_count = owner.int("status.collisionCount");
    let hash = letters(fnv(template.to_string().bytes().chain(collision_count.to_le_bytes())), 10);
    let prefix: String = owner.name().chars().take(PREFIX_BYTES_MAX).collect();
    let name = format!("{prefix}-{hash}");
    if step.cache.any(&ObjectKey::of_resource(REVISIONS, owner.namespace(), &name)).is_some() {
        // The name is taken. The collision count is part of the hash, so raising it gives the next step a different
        // name.
        step.updated_owner.set("status.collisionCount", collision_count + 1);
        return;
    }

    let mut revision = json!({
        "metadata": {"name": name, "ownerReferences": [step.owner_reference()]},
        "revision": number,
    });
    revision.copy("metadata.labels", &template);
    fields::set_label(&mut revision, hash_label, hash);
    // kubectl reads the cause of the change from the annotations.
    revision.copy("metadata.annotations", &owner);

    // An undo applies the data to the owner as a patch, which must replace the template and not be merged into it.
    template.set("$patch", "replace");
    revision.set("data.spec.template", template);
    step.create(REVISIONS, revision);
}
