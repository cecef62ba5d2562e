//! Decides whether every watch stream has delivered the changes of its range exactly once, and in order.
//!
//! The rules (W) are those of `mechi-checker`. The replayed model supplies the true changes.

use super::fail_on_first;
use super::replay::Replay;
use crate::violation::Checked;
use crate::world::World;
use mechi_checker::watch::{self, Ending, Stream, Truth};
use std::collections::BTreeMap;

pub(super) fn check(world: &World, replay: &Replay) -> Checked {
    // Revision 1 is the empty store.
    let changes = (2..=replay.model.revision()).flat_map(|revision| replay.model.changes(revision));
    // Watchers record no times, so treat every compaction as if it had started at time 0.
    let compactions = replay.compactions.iter().map(|revision| (*revision, 0));
    let truth = Truth::new(changes, BTreeMap::new(), compactions);

    // Set no deadline: an earlier phase has already checked that all watchers catch up.
    let ending = Ending { healed_ns: None, catch_up_ns: 0 };
    let streams: Vec<Stream> = world.watchers.iter().flat_map(|watcher| watcher.streams.clone()).collect();
    fail_on_first(watch::check(&streams, &truth, &ending).findings())
}
