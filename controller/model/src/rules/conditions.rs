//! Writes the conditions in an object's status.

use crate::json::Json;
use crate::types::time::Time;
use serde_json::{Value, json};

/// Adds a condition, or replaces the one of its type. Its `lastTransitionTime` changes only with its status.
pub fn set(object: &mut Value, mut new: Value, now: Time) {
    let old = object.condition(new.text("type"));
    let keeps_time = old["status"] == new["status"] && old.has("lastTransitionTime");
    let since = if keeps_time { old["lastTransitionTime"].clone() } else { now.to_string().into() };
    new.set("lastTransitionTime", since);

    match object.items_mut("status.conditions").iter_mut().find(|old| old["type"] == new["type"]) {
        Some(old) => *old = new,
        None => object.push("status.conditions", new),
    }
}

/// Sets the number of evictions that a PodDisruptionBudget allows, and its `DisruptionAllowed` condition. `failure` is
/// the error message if the number could not be computed.
pub fn allow_disruptions(budget: &mut Value, allowed: i64, failure: Option<&str>, now: Time) {
    let (status, reason) = match failure {
        Some(_) => ("False", "SyncFailed"),
        None if allowed > 0 => ("True", "SufficientPods"),
        None => ("False", "InsufficientPods"),
    };
    let message = failure.unwrap_or_default();
    let mut new = json!({"type": "DisruptionAllowed", "status": status, "reason": reason, "message": message});
    new.copy("observedGeneration", &budget["status"]);

    budget.set("status.disruptionsAllowed", allowed);
    set(budget, new, now);
}
