//! The objects that share a name in one run, and the comparison of their lists' items.
//!
//! The fields of a group do not tell which item a value belongs to: two containers with swapped images have equal
//! fields. The items are therefore compared too, reduced to the values on which all runs agree.

use super::difference::Difference;
use super::state::{Fields, Item, Object, SEPARATOR, merge};
use std::collections::BTreeSet;

/// The objects of one name in one run.
#[derive(Clone, Default)]
pub(super) struct Group<'a> {
    pub(super) count: usize,
    pub(super) fields: Fields,
    items: Vec<&'a Item>,
}

impl<'a> Group<'a> {
    pub(super) fn add(&mut self, object: &'a Object) {
        self.count += 1;
        self.items.extend(&object.items);
        for (path, values) in &object.fields {
            merge(&mut self.fields, path, values);
        }
    }

    fn occurrences(&self, path: &str, value: &str) -> usize {
        self.fields.get(path).map_or(0, |values| values.iter().filter(|other| other.as_str() == value).count())
    }

    /// Describes each item of a list by its steady values, as in `image=web:1 name=web`. The result is sorted.
    fn describe_items(&self, list: &str, is_steady: impl Fn(&str, &str) -> bool) -> Vec<String> {
        let mut descriptions = Vec::new();
        for item in self.items.iter().filter(|item| item.list == list) {
            let mut pairs = Vec::new();
            for (path, values) in &item.fields {
                let key = path[list.len()..].trim_start_matches(SEPARATOR).replace(SEPARATOR, ".");
                pairs
                    .extend(values.iter().filter(|value| is_steady(path, value)).map(|value| format!("{key}={value}")));
            }
            if !pairs.is_empty() {
                descriptions.push(pairs.join(" "));
            }
        }

        descriptions.sort();
        descriptions
    }
}

/// Finds the lists whose values are spread over the items in one way in all `known` runs, and in another in `found`.
pub(super) fn compare_items(object: &str, known: &[Group<'_>], found: &Group<'_>) -> Vec<Difference> {
    if known.iter().any(|group| group.items == found.items) {
        return Vec::new();
    }

    let is_steady = |path: &str, value: &str| {
        let count = found.occurrences(path, value);
        count > 0 && known.iter().all(|group| group.occurrences(path, value) == count)
    };
    let lists: BTreeSet<&str> = found.items.iter().map(|item| item.list.as_str()).collect();

    let mut differences = Vec::new();
    for list in lists {
        let expected = known[0].describe_items(list, is_steady);
        let items = found.describe_items(list, is_steady);
        if items != expected && known.iter().all(|group| group.describe_items(list, is_steady) == expected) {
            differences.push(Difference::Field {
                object: object.to_owned(),
                path: list.to_owned(),
                expected: without(&expected, &items),
                found: without(&items, &expected),
            });
        }
    }
    differences
}

/// Removes one equal item for each of `others`.
fn without(items: &[String], others: &[String]) -> Vec<String> {
    let mut rest = items.to_vec();
    for other in others {
        if let Some(position) = rest.iter().position(|item| item == other) {
            rest.remove(position);
        }
    }
    rest
}
