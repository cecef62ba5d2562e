//! Gives a new pod the priority of its class.

use super::defaults::PRIORITY_CLASSES;
use crate::json::Json;
use serde_json::Value;

/// Takes the class that the pod names, or the default one.
///
/// - Errors: there is no class of that name.
pub fn admit<'a>(pod: &mut Value, mut classes: impl Iterator<Item = &'a Value>) -> Result<(), String> {
    let name = pod.text("spec.priorityClassName");
    match classes.find(|class| class.name() == name || name.is_empty() && class.is("globalDefault")) {
        Some(class) => {
            pod.set("spec.priorityClassName", class.name());
            pod.set("spec.priority", class.int("value"));
            pod.set("spec.preemptionPolicy", class.text("preemptionPolicy"));
        }
        // A store that no API server has used lacks even the built-in classes.
        None if name.is_empty() || PRIORITY_CLASSES.iter().any(|(known, _)| *known == name) => {}
        None => return Err(format!("no PriorityClass with name {name} was found")),
    }
    Ok(())
}
