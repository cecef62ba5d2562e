//! Everything that a reader can see of a state, in a form that can be compared.

use super::process::{FOUNDERS, NO_CLIENT};
use bytes::Bytes;
use mechi_proto::mechipb::StateMeta;
use mechi_sim::tested_core::apply::state::State;
use mechi_sim::tested_core::apply::{Outcomes, apply};
use mechi_sim::tested_core::mvcc::HashJob;
use mechi_sim::tested_core::outcome::Fatal;
use mechi_sim::tested_core::store::{AllInMemory, Values};
use mechi_sim::tested_core::types::entry::Entry;
use mechi_sim::tested_core::types::{KeyRange, LeaseId};

#[derive(Clone, Debug, PartialEq)]
pub(super) struct View {
    meta: StateMeta,
    hash: u32,
    values: Vec<Vec<u8>>,
    live_keys: u64,
    live_bytes: u64,
    content_sum: u64,
    leases: Vec<(LeaseId, Vec<Bytes>)>,
}

impl View {
    /// Reads a whole state. Fails if the database lacks a value.
    pub(super) fn read(state: &State, values: &dyn Values) -> Result<Self, Fatal> {
        let mut job = HashJob::new(&state.mvcc, 0).map_err(|error| Fatal::Bug(error.to_string()))?;
        while job.step(&state.mvcc).map_err(|error| Fatal::Bug(error.to_string()))? {}

        let mut records = Vec::new();
        state.mvcc.scan(&KeyRange::all(), state.mvcc.revision(), &mut |item| {
            records.push(item.record(values).map(|record| record.wire().to_vec()));
            true
        });

        Ok(Self {
            meta: state.to_meta(),
            hash: job.finish()?.hash,
            values: records.into_iter().collect::<Result<_, _>>()?,
            live_keys: state.mvcc.live_keys(),
            live_bytes: state.mvcc.live_bytes(),
            content_sum: state.mvcc.recompute_content_sum(),
            leases: state.leases.iter().map(|(id, lease)| (id, lease.keys().cloned().collect())).collect(),
        })
    }
}

/// The view at each index of a log, from 0 on, in a state that never leaves memory.
pub(super) fn expected_views(entries: &[Entry]) -> Vec<View> {
    let read = |state: &State| View::read(state, &AllInMemory).expect("everything is in memory");
    let mut state = State::empty();
    state.init_voters(FOUNDERS);

    let mut views = vec![read(&state)];
    for entry in entries {
        apply(&mut state, entry, NO_CLIENT, &AllInMemory, &mut Outcomes::default()).expect("a valid entry");
        views.push(read(&state));
    }
    views
}
