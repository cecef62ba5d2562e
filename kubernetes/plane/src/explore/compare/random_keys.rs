//! Recognizes random keys of maps, so that their entries can be counted and compared like the items of a list.
//!
//! A path is rare if some run without faults lacks it. One of its keys is random if every such run has a rare path that
//! differs at most in that key.

use super::state::{Fields, SEPARATOR, merge};
use mechi_apiserver::faults::pattern::RANDOM;
use std::collections::BTreeSet;

pub(super) struct RandomKeys {
    /// The paths that every run has.
    stable: BTreeSet<String>,
    /// Paths with a wildcard in place of their random key.
    patterns: BTreeSet<String>,
}

impl RandomKeys {
    /// Learns from the fields of one object in each run without faults. Returns `None` if it has no random key.
    pub(super) fn learn(runs: &[&Fields]) -> Option<Self> {
        let is_stable = |path: &String| runs.iter().all(|fields| fields.contains_key(path));
        let patterns_of = |fields: &Fields| -> BTreeSet<String> {
            fields.keys().filter(|path| !is_stable(path)).flat_map(|path| with_wildcard(path)).collect()
        };

        let (first, others) = runs.split_first()?;
        let mut patterns = patterns_of(first);
        if patterns.is_empty() {
            return None;
        }
        for fields in others {
            let of_run = patterns_of(fields);
            patterns.retain(|pattern| of_run.contains(pattern));
        }

        let stable = first.keys().filter(|path| is_stable(path)).cloned().collect();
        (!patterns.is_empty()).then_some(Self { stable, patterns })
    }

    /// Moves the values below random keys to the paths of their patterns.
    pub(super) fn generalize(&self, fields: &Fields) -> Fields {
        let mut general = Fields::new();
        for (path, values) in fields {
            let pattern = self.pattern_of(path);
            merge(&mut general, pattern.as_ref().unwrap_or(path), values);
        }
        general
    }

    fn pattern_of(&self, path: &str) -> Option<String> {
        if self.stable.contains(path) {
            return None;
        }
        with_wildcard(path).into_iter().find(|pattern| self.patterns.contains(pattern))
    }
}

/// Returns the path once for each of its keys, with a wildcard in place of that key.
fn with_wildcard(path: &str) -> Vec<String> {
    let keys: Vec<&str> = path.split(SEPARATOR).collect();
    let separator = SEPARATOR.to_string();

    let mut patterns = Vec::new();
    for position in 0..keys.len() {
        let mut pattern = keys.clone();
        pattern[position] = RANDOM;
        patterns.push(pattern.join(&separator));
    }
    patterns
}
