//! Reads and adds the quantities in objects.

use crate::json::{Json, shown};
use crate::types::quantity::Quantity;
use serde_json::Value;

/// Reads a quantity from a string or a number.
pub fn parse(amount: &Value) -> Option<Quantity> {
    match amount {
        Value::String(text) => text.parse().ok(),
        other => shown(other).parse().ok(),
    }
}

/// The peak amount of a resource that a pod's containers request simultaneously. `None` if no container requests it.
///
/// Containers start in their order. An init container ends before the next one starts, unless it is a sidecar.
pub(super) fn requested_by_containers(spec: &Value, resource: &str) -> Option<Quantity> {
    /// 1Ki in thousandths.
    const KIBI_MILLI: i64 = 1_024_000;

    let mut running_milli = 0_i64;
    let mut peak_milli = None;
    let mut has_binary_suffix = false;
    for list in ["initContainers", "containers"] {
        for container in spec.items(list) {
            let Some(request) = parse(&container.at("resources.requests")[resource]) else { continue };
            has_binary_suffix |= request.to_string().ends_with('i');

            let total_milli = running_milli.saturating_add(request.milli());
            peak_milli = peak_milli.max(Some(total_milli));
            let keeps_running = list == "containers" || container["restartPolicy"] == "Always";
            if keeps_running {
                running_milli = total_milli;
            }
        }
    }

    let peak_milli = peak_milli?;
    if has_binary_suffix && peak_milli % KIBI_MILLI == 0 {
        return format!("{}Ki", peak_milli / KIBI_MILLI).parse().ok();
    }
    Some(Quantity::thousandths(peak_milli))
}
