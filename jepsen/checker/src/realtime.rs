//! Decides whether an order of operations agrees with real time (K3).
//!
//! Each operation has a position in the order, such as its revision. If an operation starts after another one has
//! ended, its position must not be lower than the other's. If it writes, its position must be higher.
//!
//! It is enough to compare each operation with the highest position that had been returned when it started, so the
//! check takes O(n log n).

use crate::verdict::Finding;

/// An operation at its position in the order.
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

/// Compares the order with real time. `unit` is the word for a position in findings.
pub fn check(unit: &str, mut operations: Vec<Placed>) -> Vec<Finding> {
    let high_water = HighWater::new(operations.iter().map(|op| Returned {
        id: op.id,
        position: op.position,
        returned_ns: op.returned,
    }));
    operations.sort_by_key(|op| op.invoked);

    let mut findings = Vec::new();
    for Placed { id, position, writes, invoked, .. } in operations {
        let Some(earlier) = high_water.before(invoked) else { continue };

        if position < earlier.position {
            let text = format!(
                "operation {id} has {unit} {position}, although operation {} had ended with {} before it started",
                earlier.id, earlier.position
            );
            findings.push(Finding::new("K3", text, [earlier.id, id]));
        } else if writes && position == earlier.position {
            let text = format!(
                "operation {id} wrote {unit} {position}, although operation {} had ended with it before",
                earlier.id
            );
            findings.push(Finding::new("K3", text, [earlier.id, id]));
        }
    }
    findings
}

/// An operation that returned a position: a revision, an index or a fencing token.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Returned {
    pub(crate) id: u64,
    pub(crate) position: i64,
    pub(crate) returned_ns: u64,
}

/// The highest position that any operation had returned, at each time.
///
/// Every rule of the form "this never goes back" compares an operation with the high-water mark at its start.
pub(crate) struct HighWater {
    /// The operations that raised the mark. They are sorted both by time and by position.
    rises: Vec<Returned>,
}

impl HighWater {
    pub(crate) fn new(operations: impl IntoIterator<Item = Returned>) -> Self {
        let mut operations: Vec<Returned> = operations.into_iter().collect();
        operations.sort_by_key(|op| op.returned_ns);

        let mut rises: Vec<Returned> = Vec::new();
        for op in operations {
            if rises.last().is_none_or(|highest| op.position > highest.position) {
                rises.push(op);
            }
        }
        Self { rises }
    }

    /// Of the operations that returned before `time_ns`, the first one with the highest position.
    pub(crate) fn before(&self, time_ns: u64) -> Option<Returned> {
        let count = self.rises.partition_point(|op| op.returned_ns < time_ns);
        self.rises[..count].last().copied()
    }
}
