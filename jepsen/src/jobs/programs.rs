//! The processes of the example, and which of them a fault hits.

use super::audit::Auditor;
use crate::plane::PlaneOptions;
use crate::plane::processes::{Plane, Process};
use crate::plane::recorder::Recorder;
use anyhow::Result;
use mechi_harness::cluster::Cluster;
use mechi_harness::oracle;
use mechi_harness::rng::Rng;

const REPLICAS: usize = 3;

// The first words of the processes' names.
const REPLICA: &str = "replica";
const STEADY: &str = "steady";
/// A worker that the users take away and bring back. No fault kills or pauses it, so neither undoes the other's work.
pub(super) const VISITOR: &str = "visitor";

/// The workers, with their CPUs.
pub(super) const WORKERS: [(&str, u32); 5] = [(STEADY, 2), (STEADY, 3), (STEADY, 4), (VISITOR, 1), (VISITOR, 3)];

pub(super) fn configure(cluster: &Cluster, options: &PlaneOptions) -> Result<Plane> {
    let mut plane = Plane::default();
    let mut add = |name: &str, args: &[&str]| -> Result<()> {
        // A replica or a worker that cannot reach the store at its start prints nothing but its error.
        plane.add(oracle::jobs(), name, args, cluster, options)?.supervise(|log| log.starts_with("error: "));
        Ok(())
    };

    for replica in 1..=REPLICAS {
        add(&format!("{REPLICA}-{replica}"), &["control"])?;
    }
    for (stem, cpus) in WORKERS {
        let name = format!("{stem}-{cpus}");
        add(&name, &["worker", &name, &cpus.to_string()])?;
    }
    Ok(plane)
}

/// Chooses the processes for a fault: mostly the leading replica, sometimes any replica or a worker, and rarely all
/// replicas.
pub(super) fn choose_victims<'a>(plane: &'a Plane, recorder: &Recorder<Auditor>, rng: &mut Rng) -> Vec<&'a Process> {
    let replicas = plane.named(REPLICA);
    let any = *rng.pick(&replicas);
    let leader = recorder.audit().state.leader.as_ref().and_then(|identity| plane.with_identity(identity));
    match rng.below(10) {
        0..6 => vec![leader.unwrap_or(any)],
        6 => vec![any],
        7..9 => vec![*rng.pick(&plane.named(STEADY))],
        _ => replicas,
    }
}
