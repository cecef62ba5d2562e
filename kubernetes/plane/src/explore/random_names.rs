//! Learns which parts of names are random, so that the same object can be recognized in every run.
//!
//! Programs name objects after uids, hashes or times. We recognize such a random word by its absence from some runs,
//! and replace it with a wildcard to get a pattern. A pattern is kept only if it matches different names in two runs,
//! so a fixed name that appears in only some runs is left unchanged. The exception is a name that begins with a known
//! `generateName`: a trace has such a name in full if the object was already deleted.

use mechi_apiserver::faults::pattern::{self, RANDOM};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct RandomNames {
    /// The names that every run has.
    stable: BTreeSet<String>,
    /// Sorted by the number of wildcards, fewest first.
    patterns: Vec<String>,
}

impl RandomNames {
    /// Learns from the names of each run, which have the form `RESOURCE/NAMESPACE/NAME`.
    pub(crate) fn learn(runs: &[BTreeSet<&str>]) -> Self {
        let stable = in_all(runs);
        let words: Vec<BTreeSet<&str>> =
            runs.iter().map(|names| names.iter().flat_map(|name| pattern::tokens(name)).collect()).collect();
        let stable_words = in_all(&words);

        // The different sets of names that runs have for each pattern.
        let mut instances = BTreeMap::<String, BTreeSet<Vec<&str>>>::new();
        for names in runs {
            let mut of_run = BTreeMap::<String, Vec<&str>>::new();
            for name in names.difference(&stable) {
                of_run.entry(with_wildcards(name, &stable_words)).or_default().push(name);
            }
            for (pattern, names) in of_run {
                instances.entry(pattern).or_default().insert(names);
            }
        }

        let prefixes: BTreeSet<&str> = runs.iter().flatten().filter_map(|name| name.strip_suffix('*')).collect();
        let is_generated = |pattern: &str| pattern.strip_suffix(RANDOM).is_some_and(|prefix| prefixes.contains(prefix));
        instances.retain(|pattern, sets| sets.len() > 1 || is_generated(pattern));
        let mut patterns: Vec<String> = instances.into_keys().collect();
        patterns.sort_by_key(|pattern| pattern.matches(RANDOM).count());
        Self { stable: stable.into_iter().map(str::to_owned).collect(), patterns }
    }

    /// Returns the pattern of a random name, and any other name as it is.
    pub(crate) fn generalize<'a>(&'a self, name: &'a str) -> &'a str {
        if self.stable.contains(name) {
            return name;
        }
        self.matching(name).next().unwrap_or(name)
    }

    /// The patterns that match a name, even if it is stable.
    pub(crate) fn matching<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.patterns.iter().map(String::as_str).filter(move |pattern| pattern::matches(pattern, name))
    }
}

/// The items that all sets have.
pub(crate) fn in_all<'a>(sets: &[BTreeSet<&'a str>]) -> BTreeSet<&'a str> {
    let Some((first, others)) = sets.split_first() else { return BTreeSet::new() };
    first.iter().copied().filter(|item| others.iter().all(|set| set.contains(item))).collect()
}

fn with_wildcards(name: &str, stable_words: &BTreeSet<&str>) -> String {
    let (resource, rest) = name.split_once('/').unwrap_or_default();

    let mut pattern = format!("{resource}/");
    for token in pattern::tokens(rest) {
        let is_random = pattern::is_word(token) && !stable_words.contains(token);
        pattern += if is_random { RANDOM } else { token };
    }
    pattern
}
