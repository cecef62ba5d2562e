//! When the clients first learned that a revision exists.
//!
//! Revisions are consecutive, so a response that names one revision proves that all earlier ones exist, too. Such a
//! response is a *sighting*. It gives an upper bound for the time of each write, even for a write that got no response
//! of its own.

use crate::history::Pair;
use std::collections::BTreeMap;

/// A response that proves that a revision exists. Sightings are ordered by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sighting {
    /// When the response arrived.
    pub(crate) at_ns: u64,
    /// Its operation.
    pub(crate) op: u64,
}

/// The first sighting of each revision.
pub(crate) struct Sightings {
    /// For each revision that a response names, the first response with that revision or a later one.
    first: BTreeMap<i64, Sighting>,
}

impl Sightings {
    /// Indexes responses, each with the revision that it names.
    pub(crate) fn new(responses: impl IntoIterator<Item = (i64, Sighting)>) -> Self {
        let mut first: BTreeMap<i64, Sighting> = BTreeMap::new();
        for (revision, sighting) in responses {
            let earliest = first.entry(revision).or_insert(sighting);
            *earliest = sighting.min(*earliest);
        }

        // A sighting of a later revision also counts for all earlier ones.
        let mut of_later_revisions: Option<Sighting> = None;
        for sighting in first.values_mut().rev() {
            if let Some(later) = of_later_revisions {
                *sighting = later.min(*sighting);
            }
            of_later_revisions = Some(*sighting);
        }

        Self { first }
    }

    /// Indexes all responses of a history.
    pub(crate) fn from_pairs(pairs: &[Pair<'_>]) -> Self {
        Self::new(pairs.iter().filter_map(|pair| {
            let revision = pair.response()?.revision();
            Some((revision, Sighting { at_ns: pair.returned_ns(), op: pair.id() }))
        }))
    }

    /// The first response that names `revision` or a later one.
    pub(crate) fn first(&self, revision: i64) -> Option<Sighting> {
        self.first.range(revision..).next().map(|(_, sighting)| *sighting)
    }

    /// The time of [`Sightings::first`], or `u64::MAX` if there is no such response.
    pub(crate) fn first_ns(&self, revision: i64) -> u64 {
        self.first(revision).map_or(u64::MAX, |sighting| sighting.at_ns)
    }

    /// The newest revision that any response names.
    pub(crate) fn newest_revision(&self) -> Option<i64> {
        self.first.keys().next_back().copied()
    }
}
