//! K3: an order of operations agrees with real time. An operation that started after another one had ended does not
//! precede it, and follows it if it wrote.

use crate::verdict::Finding;

/// An operation at its place in the order.
#[derive(Clone, Copy, Debug)]
pub struct Placed {
    /// Its number in findings.
    pub id: u64,
    /// Its revision, or its index in the log.
    pub position: i64,
    /// Whether it created that position.
    pub writes: bool,
    /// When it was sent.
    pub invoked: u64,
    /// When its response arrived.
    pub returned: u64,
}

/// Compares the order with real time, in O(n log n). `unit` names a position in findings.
pub fn check(unit: &str, mut operations: Vec<Placed>) -> Vec<Finding> {
    let mut returned = operations.clone();
    returned.sort_by_key(|it| it.returned);
    let mut returned = returned.into_iter().peekable();
    operations.sort_by_key(|it| it.invoked);
    let mut newest: Option<Placed> = None;
    let mut findings = Vec::new();
    for Placed { id, position, writes, invoked, .. } in operations {
        while let Some(before) = returned.next_if(|before| before.returned < invoked) {
            if newest.is_none_or(|newest| before.position > newest.position) {
                newest = Some(before);
            }
        }
        let Some(before) = newest else { continue };
        let text = if position < before.position {
            format!(
                "operation {id} has {unit} {position}, although operation {} had ended with {} before it started",
                before.id, before.position
            )
        } else if writes && position == before.position {
            format!("operation {id} wrote {unit} {position}, although operation {} had ended with it before", before.id)
        } else {
            continue;
        };
        findings.push(Finding::new("K3", text, [before.id, id]));
    }
    findings
}
