//! Helpers for all of the auditor's checks: the list of violations, and functions that classify a change.

use mechi_model::cache::{Change, Object};
use mechi_model::types::pod::Pod;

/// The violations that the checks have found in one revision.
#[derive(Debug, Default)]
pub(super) struct Violations {
    pub(super) list: Vec<Violation>,
}

/// A [`Finding`](super::Finding) that still lacks its revision.
#[derive(Debug)]
pub(super) struct Violation {
    pub(super) rule: &'static str,
    pub(super) key: String,
    pub(super) text: String,
}

impl Violations {
    /// Reports that the object at `key` breaks a rule. `text` says how.
    pub(super) fn report(&mut self, rule: &'static str, key: &impl ToString, text: impl Into<String>) {
        self.list.push(Violation { rule, key: key.to_string(), text: text.into() });
    }
}

/// An object's state before an update. `None` if the change creates or removes the object.
pub(super) fn earlier_state(change: &Change) -> Option<&Object> {
    let new = change.new.as_ref()?;
    change.old.as_ref().filter(|old| old.created() == new.created())
}

/// The object that a change creates, if any. It may replace an object of the same name.
pub(super) fn created_object(change: &Change) -> Option<&Object> {
    if earlier_state(change).is_some() { None } else { change.new.as_ref() }
}

/// The pod that begins to terminate with a change, if its condition `DisruptionTarget` gives this reason.
pub(super) fn disrupted_pod<'a>(change: &'a Change, reason: &str) -> Option<&'a Pod> {
    let Some(Object::Pod(pod)) = &change.new else { return None };

    let was_terminating = earlier_state(change).and_then(Object::meta).is_some_and(|old| old.is_terminating());
    let has_reason = pod.status.conditions.iter().any(|condition| {
        condition.r#type == "DisruptionTarget" && condition.status == "True" && condition.reason == reason
    });
    (pod.metadata.is_terminating() && !was_terminating && has_reason).then_some(pod)
}
