//! Derives the allowed values of an object's field from the runs without faults.

use super::state::{Fields, SEPARATOR, are_equivalent};
use std::collections::BTreeSet;

/// How a field varies between the runs without faults.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Variation {
    /// It is equal in all.
    Constant,
    /// It differs in each, like a password.
    Random,
    /// Its values have digits, and some repeat, like a counter or a duration.
    Numeric,
    /// It alternates between a few values, or is sometimes absent, which suggests a race.
    Unsteady,
}

/// One path of one object, in each run without faults.
pub(super) struct Field<'a> {
    pub(super) runs: &'a [&'a Fields],
    pub(super) path: &'a str,
}

impl<'a> Field<'a> {
    /// Whether a run may end with these values. An absent field has none.
    pub(super) fn allows(&self, found: &[String]) -> bool {
        if self.samples().any(|values| are_equivalent(values, found)) || self.is_random_key() {
            return true;
        }

        match self.variation() {
            Variation::Constant | Variation::Unsteady => false,
            Variation::Random | Variation::Numeric => {
                let mut constant = self.example().iter().filter(|value| self.is_in_all(value));
                !found.is_empty() && constant.all(|value| found.contains(value))
            }
        }
    }

    pub(super) fn variation(&self) -> Variation {
        let distinct: BTreeSet<&[String]> = self.samples().collect();
        let mut varying = self.samples().flatten().filter(|value| !self.is_in_all(value));

        if self.samples().all(|values| are_equivalent(values, self.example())) {
            Variation::Constant
        } else if self.is_random_key() {
            Variation::Random
        } else if self.samples().any(<[String]>::is_empty) {
            Variation::Unsteady
        } else if distinct.len() == self.runs.len() {
            Variation::Random
        } else if varying.all(|value| value.contains(|letter: char| letter.is_ascii_digit())) {
            Variation::Numeric
        } else {
            Variation::Unsteady
        }
    }

    /// Its values in the first run.
    pub(super) fn example(&self) -> &'a [String] {
        self.samples().next().unwrap_or_default()
    }

    fn samples(&self) -> impl Iterator<Item = &'a [String]> {
        self.runs.iter().map(|fields| fields.get(self.path).map_or(&[][..], Vec::as_slice))
    }

    fn is_in_all(&self, value: &String) -> bool {
        self.samples().all(|values| values.contains(value))
    }

    /// Whether the path seems to contain a random map key. That is the case if it is missing from some run, and every
    /// run contains a similar path that is also missing from some run.
    fn is_random_key(&self) -> bool {
        let is_rare = |path: &str| self.runs.iter().any(|fields| !fields.contains_key(path));
        let has_counterpart =
            |fields: &&Fields| fields.keys().any(|path| is_rare(path) && are_similar(path, self.path));
        is_rare(self.path) && self.runs.iter().all(has_counterpart)
    }
}

/// Whether two paths have the same length, and differ in at most one key.
fn are_similar(first: &str, second: &str) -> bool {
    let first: Vec<&str> = first.split(SEPARATOR).collect();
    let second: Vec<&str> = second.split(SEPARATOR).collect();
    first.len() == second.len() && first.iter().zip(&second).filter(|(left, right)| left != right).count() <= 1
}
