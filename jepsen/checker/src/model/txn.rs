//! Transactions, in etcd's three phases.
//!
//! 1. **Plan.** All comparisons, including those of nested transactions, see the state before the transaction. They
//!    choose the operations that will run.
//! 2. **Validate.** If one of those operations would fail, the whole transaction is refused before it changes anything.
//! 3. **Execute.** The operations run in order, and each one sees the changes of those before it.

use super::keys::range_contains;
use super::write::Write;
use super::{Error, Model, needs_existing_key};
use crate::history::store::{branch, header};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as TxnOp;
use pb::response_op::Response as TxnOpResponse;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// The branch of a transaction that its comparisons have chosen.
struct Plan<'a> {
    succeeded: bool,
    steps: Vec<Step<'a>>,
}

enum Step<'a> {
    Range(&'a pb::RangeRequest),
    Put(&'a pb::PutRequest),
    Delete(&'a pb::DeleteRangeRequest),
    Txn(Plan<'a>),
    /// An operation without a request. It gets a response without content.
    Empty,
}

pub(super) fn apply(model: &mut Model, txn: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
    let plan = plan(model, txn);
    Validator { model, exists: BTreeMap::new() }.validate(&plan)?;
    let response = execute(&plan, &mut model.write());
    Ok(pb::TxnResponse { header: header(model.revision), ..response })
}

fn plan<'a>(model: &Model, txn: &'a pb::TxnRequest) -> Plan<'a> {
    let succeeded = txn.compare.iter().all(|compare| holds(model, compare, model.revision));
    let steps = branch(txn, succeeded).iter().map(|op| match &op.request {
        Some(TxnOp::RequestRange(range)) => Step::Range(range),
        Some(TxnOp::RequestPut(put)) => Step::Put(put),
        Some(TxnOp::RequestDeleteRange(delete)) => Step::Delete(delete),
        Some(TxnOp::RequestTxn(nested)) => Step::Txn(plan(model, nested)),
        None => Step::Empty,
    });
    Plan { succeeded, steps: steps.collect() }
}

/// Whether a comparison holds for every key in its range.
pub(super) fn holds(model: &Model, compare: &pb::Compare, revision: i64) -> bool {
    let mut found = model.keys.range(&compare.key, &compare.range_end, revision).peekable();
    if found.peek().is_some() {
        return found.all(|kv| holds_for(kv, compare));
    }

    // For a missing key, the revisions, version and lease count as 0, and any comparison of the value fails.
    compare.target != CompareTarget::Value as i32 && holds_for(&KeyValue::default(), compare)
}

fn holds_for(kv: &KeyValue, compare: &pb::Compare) -> bool {
    let order = compare_with_operand(kv, compare);
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Err(_) => true,
    }
}

fn compare_with_operand(kv: &KeyValue, compare: &pb::Compare) -> Ordering {
    let Ok(target) = CompareTarget::try_from(compare.target) else { return Ordering::Equal };

    match (target, &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(operand))) => kv.version.cmp(operand),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(operand))) => kv.create_revision.cmp(operand),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(operand))) => kv.mod_revision.cmp(operand),
        (CompareTarget::Value, Some(TargetUnion::Value(operand))) => kv.value.cmp(operand),
        (CompareTarget::Lease, Some(TargetUnion::Lease(operand))) => kv.lease.cmp(operand),

        // An operand that is missing, or that belongs to another target, counts as zero.
        (CompareTarget::Version, _) => kv.version.cmp(&0),
        (CompareTarget::Create, _) => kv.create_revision.cmp(&0),
        (CompareTarget::Mod, _) => kv.mod_revision.cmp(&0),
        (CompareTarget::Value, _) => kv.value.cmp(&Bytes::new()),
        (CompareTarget::Lease, _) => kv.lease.cmp(&0),
    }
}

/// Walks through a plan without changing the model.
struct Validator<'a> {
    model: &'a Model,
    /// For each key that an earlier step has put or deleted, whether it exists now.
    exists: BTreeMap<Bytes, bool>,
}

impl Validator<'_> {
    fn validate(&mut self, plan: &Plan<'_>) -> Result<(), Error> {
        for step in &plan.steps {
            match step {
                Step::Range(range) => self.validate_range(range)?,
                Step::Put(put) => self.validate_put(put)?,
                Step::Delete(delete) => self.record_delete(delete),
                Step::Txn(nested) => self.validate(nested)?,
                Step::Empty => {}
            }
        }
        Ok(())
    }

    fn validate_range(&self, range: &pb::RangeRequest) -> Result<(), Error> {
        if range.revision > self.model.revision {
            return Err(Error::FutureRevision);
        }
        // Inside a transaction, a negative revision is also compared with the compact revision. A plain range would
        // read the newest revision instead.
        if range.revision != 0 && range.revision < self.model.compact_revision {
            return Err(Error::Compacted);
        }
        Ok(())
    }

    fn validate_put(&mut self, put: &pb::PutRequest) -> Result<(), Error> {
        self.model.validate_put(put)?;

        let was_deleted = self.exists.get(&put.key) == Some(&false);
        if was_deleted && needs_existing_key(put) {
            return Err(Error::KeyNotFound);
        }

        self.exists.insert(put.key.clone(), true);
        Ok(())
    }

    fn record_delete(&mut self, delete: &pb::DeleteRangeRequest) {
        for (key, exists) in &mut self.exists {
            if range_contains(&delete.key, &delete.range_end, key) {
                *exists = false;
            }
        }
        for kv in self.model.keys.range(&delete.key, &delete.range_end, self.model.revision) {
            self.exists.insert(kv.key.clone(), false);
        }
    }
}

/// Runs a validated plan. The header of its response has revision 0, as that of a nested transaction does.
fn execute(plan: &Plan<'_>, write: &mut Write<'_>) -> pb::TxnResponse {
    let mut responses = Vec::new();
    for step in &plan.steps {
        let response = match step {
            Step::Range(range) => Some(TxnOpResponse::ResponseRange(write.range(range))),
            Step::Put(put) => Some(TxnOpResponse::ResponsePut(write.put(put))),
            Step::Delete(delete) => Some(TxnOpResponse::ResponseDeleteRange(write.delete(delete))),
            Step::Txn(nested) => Some(TxnOpResponse::ResponseTxn(execute(nested, write))),
            Step::Empty => None,
        };
        responses.push(pb::ResponseOp { response });
    }
    pb::TxnResponse { header: header(0), succeeded: plan.succeeded, responses }
}
