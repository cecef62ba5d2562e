//! Runs committed entries in the checker's model of the store. Like a member, it skips duplicate batches and outdated
//! lease expiries.

use super::dump::{BatchId, Entry};
use anyhow::{Result, ensure};
use mechi_checker::model::Model;
use mechi_checker::revision::Logged;
use mechi_proto::mechipb::command::Request as Command;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the changes of each revision that the entries create.
pub(super) fn replay(entries: &BTreeMap<u64, &Entry>) -> Result<Vec<Logged>> {
    let mut model = Model::default();
    let mut batches = AppliedBatches::default();
    let mut grant_index_by_lease: BTreeMap<i64, u64> = BTreeMap::new();

    let mut log = Vec::new();
    for (&index, entry) in entries {
        let Some(batch) = &entry.batch else { continue };
        if !batches.admit(batch) {
            continue;
        }

        for command in &entry.commands {
            // Skip an expiry if it refers to another grant of the lease, or if it was appended in a different term than
            // it was proposed in.
            if let Command::LeaseExpire(expire) = command
                && (grant_index_by_lease.get(&expire.id) != Some(&expire.grant_index) || expire.term != entry.term)
            {
                continue;
            }

            let before = model.revision();
            let was_accepted = model.apply(command).is_ok();
            if was_accepted && let Command::LeaseGrant(grant) = command {
                grant_index_by_lease.insert(grant.id, index);
            }

            let after = model.revision();
            ensure!(after <= before + 1, "entry {index} made revisions {before} to {after}");
            if after > before {
                log.push(Logged::from_model(&model, after));
            }
        }
    }
    Ok(log)
}

/// The batches that have been applied, by the member that proposed them.
#[derive(Default)]
struct AppliedBatches<'a> {
    by_member: BTreeMap<&'a str, Boot>,
}

/// The newest boot of a member that the log has shown so far.
#[derive(Default)]
struct Boot {
    number: u64,
    applied_batches: BTreeSet<u64>,
}

impl<'a> AppliedBatches<'a> {
    /// Records a batch, and returns whether to apply it. A batch is skipped if it was applied before, or if it follows
    /// a batch from a later boot of the same member.
    fn admit(&mut self, batch: &'a BatchId) -> bool {
        let boot = self.by_member.entry(&batch.member).or_default();
        if batch.boot > boot.number {
            *boot = Boot { number: batch.boot, applied_batches: BTreeSet::new() };
        }
        batch.boot == boot.number && boot.applied_batches.insert(batch.number)
    }
}
