//! The final states of the runs without faults, and the comparison with them.

use super::difference::{Difference, covers, object_of, place_of_field};
use super::field::{Field, Variation};
use super::group::{Group, compare_items};
use super::naming::Naming;
use super::random_keys::RandomKeys;
use super::relations::Relations;
use super::state::{Fields, Object, State};
use crate::limits::{SAMPLES_MAX, SAMPLES_MIN};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Expected {
    samples: Vec<State>,
    /// The patterns of `--ignore`.
    ignored: Vec<String>,
}

/// The places at which the runs without faults disagree, other than by random values.
#[derive(Default)]
pub(crate) struct Variations {
    /// The places that point to a race.
    pub(crate) unsteady: Vec<String>,
    /// The fields that look like counters.
    pub(crate) numeric: Vec<String>,
}

impl Variations {
    pub(crate) fn is_empty(&self) -> bool {
        self.unsteady.is_empty() && self.numeric.is_empty()
    }
}

impl Expected {
    pub(crate) fn ignoring(ignored: Vec<String>) -> Self {
        Self { samples: Vec::new(), ignored }
    }

    /// Adds the final state of a run without faults as a sample. The first few states are always kept, because
    /// comparing them reveals the random values. A later state is kept only if it differs from them.
    pub(crate) fn learn(&mut self, state: &State) {
        let is_informative = self.samples.len() < SAMPLES_MIN || !self.compare(state).is_empty();
        if is_informative && self.samples.len() < SAMPLES_MAX {
            self.samples.push(state.clone());
        }
    }

    pub(crate) fn is_known(&self) -> bool {
        !self.samples.is_empty()
    }

    /// Whether the objects keep changing even without faults, as with a heartbeat.
    pub(crate) fn has_unsettled_sample(&self) -> bool {
        self.samples.iter().any(|sample| sample.is_unsettled)
    }

    /// Whether some random values are not compared with each other.
    pub(crate) fn has_too_many_random_values(&self) -> bool {
        self.relations(&Vec::from_iter(&self.samples), &self.groups(None)).is_cut
    }

    /// Whether `--ignore` names all that differs between two states of one run.
    pub(crate) fn differ_only_where_ignored(&self, first: &State, second: &State) -> bool {
        let compared_fields = |object: &Object| {
            let mut fields = object.fields.clone();
            fields.retain(|path, _| !self.is_ignored(&place_of_field(&object.name, path)));
            (!fields.is_empty()).then(|| (object.name.clone(), fields))
        };
        let compared = |state: &State| state.objects.iter().filter_map(compared_fields).collect::<Vec<_>>();
        !self.ignored.is_empty() && compared(first) == compared(second)
    }

    /// The patterns of `--ignore` that name no object of a sample.
    pub(crate) fn unused_patterns(&self) -> Vec<String> {
        let objects = || self.samples.iter().flat_map(|sample| &sample.objects);
        let is_used = |pattern: &str| objects().any(|object| covers(object_of(pattern), &object.name));
        self.ignored.iter().filter(|pattern| !is_used(pattern)).cloned().collect()
    }

    /// Lists the differences, missing and left-over objects first.
    pub(crate) fn compare(&self, state: &State) -> Vec<Difference> {
        if !self.is_known() || self.samples.contains(state) {
            return Vec::new();
        }

        let objects = self.groups(Some(state));
        let states: Vec<&State> = self.samples.iter().chain([state]).collect();
        let mismatches = self.relations(&states, &objects).broken();

        let mut differences = Vec::new();
        for (object, groups) in objects {
            let (found, known) = groups.split_last().expect("the compared state has a group");
            if known.iter().all(|group| group.count != found.count) {
                differences.push(Difference::Count { object, expected: known[0].count, found: found.count });
            } else if has_steady_count(known) {
                let mut of_fields = compare_fields(&object, known, found);
                of_fields.retain(|difference| !self.is_ignored(&difference.place()));
                // The items would only repeat a difference of their fields.
                differences.extend(if of_fields.is_empty() { compare_items(&object, known, found) } else { of_fields });
            }
        }

        differences.retain(|difference| !self.is_ignored(&difference.place()));
        differences.sort_by_key(|difference| matches!(difference, Difference::Field { .. }));
        differences.extend(mismatches);
        if differences.is_empty() && state.is_unsettled && !self.has_unsettled_sample() {
            differences.push(Difference::Unsettled);
        }
        differences
    }

    pub(crate) fn variations(&self) -> Variations {
        let mut variations = Variations::default();
        for (object, groups) in self.groups(None) {
            if !has_steady_count(&groups) {
                variations.unsteady.push(object);
                continue;
            }

            let runs: Vec<&Fields> = groups.iter().map(|group| &group.fields).collect();
            for path in paths(&groups) {
                match (Field { runs: &runs, path }).variation() {
                    Variation::Unsteady => variations.unsteady.push(place_of_field(&object, path)),
                    Variation::Numeric => variations.numeric.push(place_of_field(&object, path)),
                    Variation::Constant | Variation::Random => {}
                }
            }
        }

        variations.unsteady.retain(|place| !self.is_ignored(place));
        variations.numeric.retain(|place| !self.is_ignored(place));
        variations
    }

    fn relations<'a>(&self, states: &'a [&State], objects: &'a BTreeMap<String, Vec<Group<'_>>>) -> Relations<'a> {
        Relations::new(states, self.samples.len(), objects, |place| self.is_ignored(&place.name()))
    }

    /// Returns a group for each name and each state: first the samples, and then `compared`.
    fn groups<'a>(&'a self, compared: Option<&'a State>) -> BTreeMap<String, Vec<Group<'a>>> {
        let naming = Naming::learn(&self.samples);
        let states: Vec<&State> = self.samples.iter().chain(compared).collect();

        let mut groups = BTreeMap::<String, Vec<Group<'a>>>::new();
        for (position, state) in states.iter().enumerate() {
            for object in &state.objects {
                let name = naming.group_of(&object.name);
                groups.entry(name).or_insert_with(|| vec![Group::default(); states.len()])[position].add(object);
            }
        }

        for (object, of_states) in &mut groups {
            self.normalize_paths(object, of_states);
        }
        groups
    }

    /// Removes an object's ignored fields, and then replaces its random keys, which `--ignore` may name by a prefix.
    fn normalize_paths(&self, object: &str, groups: &mut [Group<'_>]) {
        if !self.ignored.is_empty() {
            for group in &mut *groups {
                group.fields.retain(|path, _| !self.is_ignored(&place_of_field(object, path)));
            }
        }

        let runs: Vec<&Fields> = groups[..self.samples.len()].iter().map(|group| &group.fields).collect();
        let Some(random_keys) = RandomKeys::learn(&runs) else { return };
        for group in groups {
            group.fields = random_keys.generalize(&group.fields);
        }
    }

    fn is_ignored(&self, place: &str) -> bool {
        self.ignored.iter().any(|pattern| covers(pattern, place))
    }
}

fn has_steady_count(groups: &[Group<'_>]) -> bool {
    groups.windows(2).all(|pair| pair[0].count == pair[1].count)
}

fn paths<'a, 'state: 'a>(groups: impl IntoIterator<Item = &'a Group<'state>>) -> BTreeSet<&'a String> {
    groups.into_iter().flat_map(|group| group.fields.keys()).collect()
}

fn compare_fields<'a>(object: &str, known: &[Group<'a>], found: &Group<'a>) -> Vec<Difference> {
    let runs: Vec<&Fields> = known.iter().map(|group| &group.fields).collect();

    let mut differences = Vec::new();
    for path in paths(known.iter().chain([found])) {
        let field = Field { runs: &runs, path };
        let values = found.fields.get(path).map_or(&[][..], Vec::as_slice);
        if !field.allows(values) {
            differences.push(Difference::Field {
                object: object.to_owned(),
                path: path.clone(),
                expected: field.example().to_vec(),
                found: values.to_vec(),
            });
        }
    }
    differences
}
