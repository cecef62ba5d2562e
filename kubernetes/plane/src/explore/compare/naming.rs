//! Decides which objects of different runs are compared with each other.

use super::state::State;
use crate::explore::random_names::{RandomNames, in_all};
use std::collections::BTreeSet;

pub(super) struct Naming {
    random_names: RandomNames,
    /// The names and patterns that occur in every sample. A sample is the final state of a run without faults.
    shared: BTreeSet<String>,
    /// The resources for which every sample contains names outside `shared`. Such names are random, but follow no
    /// single pattern.
    irregular: BTreeSet<String>,
}

impl Naming {
    pub(super) fn learn(samples: &[State]) -> Self {
        let mut names: Vec<BTreeSet<&str>> =
            samples.iter().map(|sample| sample.objects.iter().map(|object| object.name.as_str()).collect()).collect();
        let random_names = RandomNames::learn(&names);
        for of_sample in &mut names {
            *of_sample = of_sample.iter().map(|name| random_names.generalize(name)).collect();
        }

        let shared = in_all(&names);
        let with_other_names: Vec<BTreeSet<&str>> =
            names.iter().map(|of_sample| of_sample.difference(&shared).copied().map(resource_of).collect()).collect();
        Self {
            shared: shared.into_iter().map(str::to_owned).collect(),
            irregular: in_all(&with_other_names).into_iter().map(str::to_owned).collect(),
            random_names,
        }
    }

    /// Returns the most exact name under which an object has counterparts in the samples.
    pub(super) fn group_of(&self, name: &str) -> String {
        let name = self.random_names.generalize(name);
        let resource = resource_of(name);
        if self.irregular.contains(resource) && !self.shared.contains(name) {
            format!("{resource}/*/*")
        } else {
            name.to_owned()
        }
    }
}

fn resource_of(name: &str) -> &str {
    name.split('/').next().unwrap_or_default()
}
