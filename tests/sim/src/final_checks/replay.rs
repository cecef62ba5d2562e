//! Decides whether every answer equals the answer of a model that executes the committed log in order.
//!
//! | rule | property |
//! | --- | --- |
//! | K1 | The client of an applied write got the model's result, or no result. |
//! | K7 | A read returned the model's data at the index that its member had applied. |
//! | A2 | A read saw only committed entries. |
//! | A3 | No operation is applied twice. |
//!
//! The replay also collects the facts that the other final checks need.

use crate::clients::operation::{ClientRequest, Operation, Outcome};
use crate::invariants::raft::Committed;
use crate::model::{Model, without_details};
use crate::tested_core::command::decode;
use crate::tested_core::membership::{ConfChange, Configuration};
use crate::tested_core::outcome::{Error, Response};
use crate::tested_core::raft::decode_change;
use crate::tested_core::types::Index;
use crate::tested_core::types::entry::EntryKind;
use crate::violation::Checked;
use crate::world::World;
use mechi_proto::mechipb::command::Request;
use std::collections::{BTreeMap, BTreeSet};

/// The state after the replayed entries.
pub(super) struct Replay {
    pub(super) model: Model,
    pub(super) conf: Configuration,
    /// The index at which each operation was applied.
    pub(super) applied: BTreeMap<u64, Index>,
    /// The revisions of the successful compactions.
    pub(super) compactions: Vec<i64>,
    pub(super) lease_ends: BTreeMap<i64, LeaseEnd>,
    /// The index at which each lease was granted.
    lease_grants: BTreeMap<i64, Index>,
    /// The batches that were applied, by proposing member.
    batches: BTreeMap<u64, AppliedBatches>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseEnd {
    /// A client has revoked the lease.
    Revoked { committed_at: u64, applied_at: u64 },
    /// The leader has expired the lease.
    Expired { committed_at: u64 },
}

/// The applied batches of a member's newest process. A member resends its batches, so the log may contain a batch
/// twice.
#[derive(Default)]
struct AppliedBatches {
    boot: u64,
    numbers: BTreeSet<u64>,
}

impl AppliedBatches {
    /// Records a batch. Returns false if it is a duplicate, or comes from an earlier process.
    fn admit(&mut self, boot: u64, number: u64) -> bool {
        if boot > self.boot {
            self.boot = boot;
            self.numbers.clear();
        }
        boot == self.boot && self.numbers.insert(number)
    }
}

impl Replay {
    /// Replays the whole log, and checks each write and each read at its index.
    pub(super) fn run(world: &World) -> Checked<Self> {
        let mut replay = Self {
            model: Model::default(),
            conf: world.raft.configuration_at(0).clone(),
            applied: BTreeMap::new(),
            compactions: Vec::new(),
            lease_ends: BTreeMap::new(),
            lease_grants: BTreeMap::new(),
            batches: BTreeMap::new(),
        };

        let mut reads = reads_by_index(world);
        for index in 0..=world.raft.commit_index() {
            if index > 0 {
                replay.apply_entry(world, index)?;
            }
            for op in reads.remove(&index).unwrap_or_default() {
                replay.check_read(op, world.operation(op))?;
            }
        }

        if let Some((index, ops)) = reads.first_key_value() {
            return Err(format!("A2: operation {} read index {index}, which was never committed", ops[0]));
        }
        Ok(replay)
    }

    fn apply_entry(&mut self, world: &World, index: Index) -> Checked {
        let committed = world.raft.committed_entry(index);
        let entry = &committed.entry;
        if let Some(change) = decode_change(entry).map_err(|error| format!("A5: entry {index}: {error}"))? {
            return self.apply_membership_change(world, index, &change);
        }
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return Ok(());
        }

        let batch = decode(&entry.data).map_err(|error| format!("A5: entry {index}: {error}"))?;
        if !self.batches.entry(batch.member).or_default().admit(batch.boot, batch.number) {
            return Ok(());
        }

        for command in &batch.commands {
            let request = command.request.as_ref().ok_or("a command without a request")?;
            let result = self.execute(committed, request);

            // The commands that the core proposes itself have no operation.
            let op = command.id;
            let Some(operation) = world.find_operation(op) else { continue };
            self.mark_applied(op, index)?;
            if operation.member != batch.member {
                return Err(format!("operation {op} of {} is in a batch of {}", operation.member, batch.member));
            }
            check_write(op, operation, index, &result)?;
        }
        Ok(())
    }

    /// Applies a membership change. It must be valid, a client must have requested it, and the client must have seen
    /// either a success at this index or no result.
    fn apply_membership_change(&mut self, world: &World, index: Index, change: &ConfChange) -> Checked {
        let after = self.conf.after(&change.steps);
        self.conf = after.map_err(|error| format!("R10: {change:?} at {index} after {:?}: {error}", self.conf))?;

        // The leader itself proposes the empty change that ends a joint configuration.
        if change.steps.is_empty() {
            return Ok(());
        }
        let operation = world.find_operation(change.author.id).ok_or("a change that nobody asked for")?;
        self.mark_applied(change.author.id, index)?;

        let is_as_requested = operation.member == change.author.member
            && matches!(&operation.request, ClientRequest::Configure(steps) if *steps == change.steps);
        match &operation.outcome {
            Some(Outcome::Answer { at, result: Ok(_) }) if is_as_requested && *at == index => Ok(()),
            Some(Outcome::Unknown) | None if is_as_requested => Ok(()),
            heard => {
                Err(format!("K1: change {change:?} is applied at {index}, {:?} heard {heard:?}", operation.request))
            }
        }
    }

    fn mark_applied(&mut self, op: u64, index: Index) -> Checked {
        match self.applied.insert(op, index) {
            Some(first) => Err(format!("A3: operation {op} is applied at {first} and at {index}")),
            None => Ok(()),
        }
    }

    /// Executes a command in the model, and records its effect on leases and compactions.
    fn execute(&mut self, committed: &Committed, request: &Request) -> Result<Response, Error> {
        let Committed { ref entry, committed_at, applied_at, .. } = *committed;

        // Skip an expiry unless it names the lease's current grant, and was appended in the term in which the leader
        // decided it.
        if let Request::LeaseExpire(expiry) = request {
            let is_current = self.lease_grants.get(&expiry.id) == Some(&expiry.grant_index)
                && expiry.term == entry.term
                && self.model.leases().contains_key(&expiry.id);
            if !is_current {
                return Ok(Response::Internal);
            }
            self.lease_ends.insert(expiry.id, LeaseEnd::Expired { committed_at });
        }

        let response = self.model.apply(request)?;
        match request {
            Request::LeaseGrant(grant) => {
                self.lease_grants.insert(grant.id, entry.index);
            }
            Request::LeaseRevoke(revoke) => {
                self.lease_ends.insert(revoke.id, LeaseEnd::Revoked { committed_at, applied_at });
            }
            Request::Compaction(compaction) => self.compactions.push(compaction.revision),
            _ => {}
        }
        Ok(response)
    }

    fn check_read(&self, op: u64, operation: &Operation) -> Checked {
        let Operation {
            request: ClientRequest::Range(range),
            outcome: Some(Outcome::Read { at, revision, result }),
            ..
        } = operation
        else {
            return Err(format!("operation {op} is no read, and was answered as one"));
        };

        let wanted = self.model.range(range);
        let wanted_revision = self.model.revision();
        if *result != wanted || *revision != wanted_revision {
            return Err(format!(
                "K7: read {op} {range:?} at index {at} and revision {revision} heard {result:?}, wanted at revision \
                 {wanted_revision} was {wanted:?}"
            ));
        }
        Ok(())
    }
}

fn check_write(op: u64, operation: &Operation, index: Index, wanted: &Result<Response, Error>) -> Checked {
    match &operation.outcome {
        Some(Outcome::Answer { at, result }) if *at == index && without_details(result.clone()) == *wanted => Ok(()),
        Some(Outcome::Unknown) | None => Ok(()),
        heard => Err(format!(
            "K1: operation {op} {:?} is applied at {index} with {wanted:?}, its client heard {heard:?}",
            operation.request
        )),
    }
}

/// The numbers of the answered reads, by the index that their member had applied.
fn reads_by_index(world: &World) -> BTreeMap<Index, Vec<u64>> {
    let mut reads = BTreeMap::<Index, Vec<u64>>::new();
    for (op, operation) in world.numbered_operations() {
        if let Some(Outcome::Read { at, .. }) = operation.outcome {
            reads.entry(at).or_default().push(op);
        }
    }
    reads
}
