//! The values that election keys and zone brakes had before a revision overwrote them. The revision must be judged
//! against these values, but the cache no longer contains them by the time it is checked.

use crate::controllers::node::Brake;
use mechi_model::cache::Cache;
use mechi_model::keys::{self, Coord};
use mechi_model::kv::{Batch, Revision};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Overwritten {
    /// The fencing tokens of elections, by component.
    pub(super) tokens: BTreeMap<String, Revision>,
    /// The brakes, which limit evictions, by zone.
    pub(super) brakes: BTreeMap<String, Brake>,
}

impl Overwritten {
    /// Reads the values from a cache to which the revision has not been applied yet.
    pub(super) fn by(revision: &Batch, cache: &Cache) -> Self {
        let mut overwritten = Self::default();
        for event in &revision.events {
            match Coord::parse(event.key()) {
                Some(Coord::Election(component)) => {
                    if let Some(election) = cache.coord(&keys::election(&component)) {
                        overwritten.tokens.insert(component, election.created);
                    }
                }
                Some(Coord::Brake(zone)) => {
                    if let Some(brake) = cache.coord(&keys::brake(&zone)) {
                        overwritten.brakes.insert(zone, Brake::read(&brake.value));
                    }
                }
                _ => {}
            }
        }
        overwritten
    }
}
