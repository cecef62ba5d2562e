//! Decides whether all members end in the right state: each has the keys, leases and configuration that follow from the
//! log (H2), and all have the same hash of their history and the same metadata (H1).

use super::replay::Replay;
use crate::process::Process;
use crate::tested_core::apply::kv;
use crate::tested_core::mvcc::HashJob;
use crate::violation::Checked;
use crate::world::World;
use bytes::Bytes;
use mechi_proto::etcdserverpb::RangeRequest;

pub(super) fn check(world: &World, replay: &Replay) -> Checked {
    let mut first_summary = None;
    for (id, node) in &world.nodes {
        let process = node.process.as_ref().ok_or("a member is down at the end")?;
        compare_with_model(*id, process, replay)?;

        let mvcc = &process.state.mvcc;
        let mut job = HashJob::new(mvcc, 0).map_err(|error| format!("H1: {id}: {error}"))?;
        while job.step(mvcc).map_err(|error| format!("H1: {id}: {error}"))? {}
        let hashed = job.finish().map_err(|error| format!("H1: {id}: {error}"))?;

        let summary = (hashed.hash, process.state.to_meta());
        match &first_summary {
            None => first_summary = Some(summary),
            Some(first) if *first == summary => {}
            Some(first) => return Err(format!("H1: {id} has {summary:?}, others {first:?}")),
        }
    }
    Ok(())
}

fn compare_with_model(id: u64, process: &Process, replay: &Replay) -> Checked {
    let state = &process.state;

    let unbounded = Bytes::from_static(&[0]);
    let all_keys = RangeRequest { key: unbounded.clone(), range_end: unbounded, ..Default::default() };
    let keys = kv::range(&state.mvcc, &all_keys, state.mvcc.revision(), &process.values())
        .map_err(|error| format!("H2: {id}: {error}"))?;
    let wanted_keys = replay.model.range(&all_keys);
    if keys != wanted_keys {
        return Err(format!("H2: {id} holds {keys:?}, the log means {wanted_keys:?}"));
    }

    if state.conf != replay.conf {
        return Err(format!("H2: {id} has {:?}, the log means {:?}", state.conf, replay.conf));
    }

    let leases: Vec<i64> = state.leases.iter().map(|(lease, _)| lease.0).collect();
    let wanted_leases: Vec<i64> = replay.model.leases().keys().copied().collect();
    if leases != wanted_leases {
        return Err(format!("H2: {id} holds the leases {leases:?}, the log means {wanted_leases:?}"));
    }

    if state.mvcc.content_sum() != state.mvcc.recompute_content_sum() {
        return Err(format!("H2: the content sum of {id} is not that of its content"));
    }
    Ok(())
}
