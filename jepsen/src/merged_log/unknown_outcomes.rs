//! Finds the operations of unknown outcome that never took effect, and marks them as failed.
//!
//! Every write to a register and every element of a set has a number of its own. If no revision stored that number, the
//! operation has failed. The checkers then no longer have to allow for its effect.

use crate::workload::{REGISTER_PREFIX, SET_KEYS};
use mechi_checker::history::value::{RegisterCall, Set, Value};
use mechi_checker::history::{History, Kind};
use mechi_checker::revision::Logged;
use std::collections::{BTreeMap, BTreeSet};

/// Marks an operation of unknown outcome as failed if it left no trace in the log. Returns how many were marked.
///
/// Operations that appear in the log stay unknown, since the log does not tell when they took effect.
pub fn settle_unknown_outcomes(history: &mut History, log: &[Logged]) -> u64 {
    let stored = StoredNumbers::new(log);

    let mut ops = history.ops().to_vec();
    let mut settled = 0;
    for op in &mut ops {
        if op.kind == Kind::Info && stored.rules_out(&op.value) {
            op.kind = Kind::Fail;
            op.error = Some(format!("{}; it is not in the members' logs", op.error.as_deref().unwrap_or("unknown")));
            settled += 1;
        }
    }

    *history = History::from_ops(ops);
    settled
}

/// All numbers that each key has ever held.
struct StoredNumbers<'a> {
    by_key: BTreeMap<&'a [u8], BTreeSet<i64>>,
}

impl<'a> StoredNumbers<'a> {
    fn new(log: &'a [Logged]) -> Self {
        let mut by_key: BTreeMap<&[u8], BTreeSet<i64>> = BTreeMap::new();
        for (key, kv) in log.iter().flat_map(|logged| &logged.changes) {
            if let Some(numbers) = kv.as_ref().and_then(|kv| crate::workload::parse_numbers(&kv.value)) {
                by_key.entry(key).or_default().extend(numbers);
            }
        }
        Self { by_key }
    }

    fn contains(&self, key: &str, number: i64) -> bool {
        self.by_key.get(key.as_bytes()).is_some_and(|numbers| numbers.contains(&number))
    }

    /// Whether an operation is a write that certainly had no effect.
    fn rules_out(&self, operation: &Value) -> bool {
        match operation {
            Value::Register(register) => match register.call {
                RegisterCall::Write(value) | RegisterCall::Cas { to: value, .. } => {
                    !self.contains(&format!("{REGISTER_PREFIX}{}", register.key), value)
                }
                RegisterCall::Read => false,
            },
            Value::Set(Set::Add(element)) => !SET_KEYS.iter().any(|key| self.contains(key, *element)),
            _ => false,
        }
    }
}
