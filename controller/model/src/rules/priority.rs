//! Gives a new pod the priority of its class.

use super::defaults::PRIORITY_CLASSES;
use crate::json::Json;
use serde_json::Value;

/// Sets a pod's priority and preemption policy from the class that it names, or else from the global default class.
///
/// # Errors
///
/// Fails if there is no class of that name.
pub fn admit<'a>(pod: &mut Value, mut classes: impl Iterator<Item = &'a Value>) -> Result<(), String> {
    let name = pod.text("spec.priorityClassName");
    let class = classes.find(|class| class.name() == name || (name.is_empty() && class.is("globalDefault")));
    let Some(class) = class else {
        // The API server creates the built-in classes, so they are missing until it has run once. Accept their names
        // anyway.
        let is_builtin = PRIORITY_CLASSES.iter().any(|(builtin, _)| *builtin == name);
        if name.is_empty() || is_builtin {
            return Ok(());
        }
        return Err(format!("no PriorityClass with name {name} was found"));
    };

    pod.set("spec.priorityClassName", class.name());
    pod.set("spec.priority", class.int("value"));
    pod.set("spec.preemptionPolicy", class.text("preemptionPolicy"));
    Ok(())
}
