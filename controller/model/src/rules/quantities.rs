//! Reads and adds the quantities in objects.

use crate::json::{Json, shown};
use crate::types::quantity::Quantity;
use serde_json::Value;

pub fn parse(amount: &Value) -> Option<Quantity> {
    amount.as_str().map_or_else(|| shown(amount).parse(), str::parse).ok()
}

/// The most that a pod's containers request of a resource at one time; `None` if none requests it.
pub(super) fn requested_by_containers(spec: &Value, resource: &str) -> Option<Quantity> {
    let (mut running, mut peak, mut is_binary) = (0_i64, None, false);
    for (list, stays) in [("initContainers", false), ("containers", true)] {
        for container in spec.items(list) {
            let Some(amount) = parse(&container.at("resources.requests")[resource]) else { continue };
            is_binary |= amount.to_string().ends_with('i');
            let sum = running.saturating_add(amount.milli());
            peak = peak.max(Some(sum));
            if stays || container["restartPolicy"] == "Always" {
                running = sum;
            }
        }
    }
    match peak? {
        milli if is_binary && milli % 1_024_000 == 0 => format!("{}Ki", milli / 1_024_000).parse().ok(),
        milli => Some(Quantity::thousandths(milli)),
    }
}
