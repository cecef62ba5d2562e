//! Finds random values that are copies or hashes of each other in every run without faults, but not after a fault.
//!
//! Chance must not relate two values. So a value takes part only if it is long, and differs from the field's values in
//! all other runs in more than its digits. That leaves out times and counters, which two fields can share merely
//! because they were written in the same second.

use super::difference::{Difference, Place};
use super::forms::Forms;
use super::group::Group;
use super::state::{HIDDEN, State, has_alias};
use crate::limits::{RELATED_VALUE_BYTES_MIN, RELATED_VALUES_MAX};
use std::collections::{BTreeMap, BTreeSet, HashMap};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Relation {
    Copy,
    Hash,
}

/// The fields whose values differ between the runs without faults, and what relates them.
pub(super) struct Relations<'a> {
    states: &'a [&'a State],
    sample_count: usize,
    fields: Vec<Varying<'a>>,
    /// Whether [`RELATED_VALUES_MAX`] has left fields out.
    pub(super) is_cut: bool,
}

struct Varying<'a> {
    place: Place,
    /// Its values in each state.
    values: Vec<&'a [String]>,
}

/// Two fields, by their positions in [`Relations::fields`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    relation: Relation,
    derived: usize,
    source: usize,
}

impl<'a> Relations<'a> {
    /// Each object has a group for each of the `states`, of which the first `sample_count` are runs without faults.
    pub(super) fn new(
        states: &'a [&'a State],
        sample_count: usize,
        objects: &'a BTreeMap<String, Vec<Group<'_>>>,
        is_ignored: impl Fn(&Place) -> bool,
    ) -> Self {
        let mut relations = Self { states, sample_count, fields: Vec::new(), is_cut: false };
        let mut value_count = 0;
        for (object, groups) in objects {
            let [first, second, ..] = &groups[..sample_count] else { continue };
            for (path, example) in &first.fields {
                let other = second.fields.get(path);
                let is_short = example.iter().all(|value| value.len() < RELATED_VALUE_BYTES_MIN);
                if is_short || other.is_none_or(|other| other == example) {
                    continue;
                }
                let place = Place { object: object.clone(), path: path.clone() };
                if is_ignored(&place) {
                    continue;
                }

                value_count += example.len();
                if value_count > RELATED_VALUES_MAX {
                    relations.is_cut = true;
                    return relations;
                }
                let values = groups.iter().map(|group| group.fields.get(path).map_or(&[][..], Vec::as_slice)).collect();
                relations.fields.push(Varying { place, values });
            }
        }
        relations
    }

    /// Lists the relations that the last state lacks. It names each field once, since one wrong copy breaks the
    /// relations to all other copies.
    pub(super) fn broken(&self) -> Vec<Difference> {
        let expected = self.learn();
        if expected.is_empty() {
            return Vec::new();
        }
        let last = self.states.len() - 1;
        let found = links(&self.fields.iter().map(|field| self.forms(field, last)).collect::<Vec<_>>());

        let mut named = BTreeSet::new();
        let mut differences = Vec::new();
        for (link, count) in expected {
            let is_broken = found.get(&link).is_none_or(|found| *found < count);
            let is_news = |position: usize| !named.contains(&position) && self.fields[position].is_comparable(last);
            if is_broken && is_news(link.derived) && is_news(link.source) {
                named.extend([link.derived, link.source]);
                differences.push(Difference::Unrelated {
                    derived: self.fields[link.derived].place.clone(),
                    source: self.fields[link.source].place.clone(),
                    relation: link.relation,
                });
            }
        }
        differences
    }

    /// Returns the links that every sample has, each with its lowest count.
    fn learn(&self) -> BTreeMap<Link, usize> {
        let mut by_sample = vec![Vec::new(); self.sample_count];
        for field in &self.fields {
            for (sample, random) in by_sample.iter_mut().zip(self.random_values(field)) {
                sample.push(random);
            }
        }

        let in_both = |first: BTreeMap<Link, usize>, second: BTreeMap<Link, usize>| {
            first.into_iter().filter_map(|(link, count)| Some((link, count.min(*second.get(&link)?)))).collect()
        };
        by_sample.iter().map(|fields| links(fields)).reduce(in_both).unwrap_or_default()
    }

    /// Returns a field's values in each sample, without the short ones and those that resemble one of another sample.
    fn random_values(&self, field: &Varying<'_>) -> Vec<Vec<Forms>> {
        let mut by_sample: Vec<Vec<Forms>> = (0..self.sample_count).map(|sample| self.forms(field, sample)).collect();

        let mut sample_counts = HashMap::<u64, usize>::new();
        for values in &by_sample {
            for skeleton in values.iter().flat_map(|forms| &forms.skeletons).collect::<BTreeSet<_>>() {
                *sample_counts.entry(*skeleton).or_default() += 1;
            }
        }
        for values in &mut by_sample {
            values.retain(|forms| forms.is_long && forms.skeletons.iter().all(|skeleton| sample_counts[skeleton] == 1));
        }
        by_sample
    }

    fn forms(&self, field: &Varying<'_>, state: usize) -> Vec<Forms> {
        let forms_of = |value: &String| {
            if value.starts_with(HIDDEN) {
                self.states[state].secrets.get(value).cloned()
            } else {
                (!has_alias(value)).then(|| Forms::of(value))
            }
        };
        field.values[state].iter().take(RELATED_VALUES_MAX).filter_map(forms_of).collect()
    }
}

impl Varying<'_> {
    /// Whether a state has all values of this field, in their original text. A missing value is reported elsewhere, and
    /// a password may contain by chance what looks like an address.
    fn is_comparable(&self, state: usize) -> bool {
        let values = self.values[state];
        let is_altered = |value: &String| has_alias(value) && !self.values[0].contains(value);
        (self.values[0].len()..=RELATED_VALUES_MAX).contains(&values.len()) && !values.iter().any(is_altered)
    }
}

/// Takes the values of each field in one run. Counts for each link how many values of the derived field have a source.
fn links(fields: &[Vec<Forms>]) -> BTreeMap<Link, usize> {
    let mut sources = HashMap::<(Relation, u64), BTreeSet<usize>>::new();
    for (position, values) in fields.iter().enumerate() {
        for forms in values {
            for key in keys(&forms.readings, &forms.digests) {
                sources.entry(key).or_default().insert(position);
            }
        }
    }

    let mut counts = BTreeMap::new();
    for (derived, values) in fields.iter().enumerate() {
        for forms in values {
            let mut of_value = BTreeSet::new();
            for key @ (relation, _) in keys(&forms.readings, &forms.heads) {
                let others = sources.get(&key).into_iter().flatten().filter(|source| **source != derived);
                of_value.extend(others.map(|source| Link { relation, derived, source: *source }));
            }
            for link in of_value {
                *counts.entry(link).or_default() += 1;
            }
        }
    }
    counts
}

fn keys(copies: &BTreeSet<u64>, hashes: &BTreeSet<u64>) -> impl Iterator<Item = (Relation, u64)> {
    copies.iter().map(|key| (Relation::Copy, *key)).chain(hashes.iter().map(|key| (Relation::Hash, *key)))
}
