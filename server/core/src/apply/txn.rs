//! Transactions.
//!
//! A txn takes effect wholly or not at all, but the key space has no rollback. So a txn runs in three phases, and only
//! the last one writes:
//!
//! 1. The compares choose the branches, including those of nested txns. The result is a `Plan`.
//! 2. The steps of the plan are checked: their leases, keys and revisions, and then the quota rules.
//! 3. The steps run. None of them can be refused any more.

use super::evaluate::PriorState;
use super::state::State;
use super::{Answered, header, kv, quota};
use crate::lease::Leases;
use crate::mvcc::Write;
use crate::outcome::Fatal;
use crate::quota::growth::Event;
use crate::store::Values;
use mechi_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;

/// A txn whose branches are chosen.
pub(super) struct Plan<'a> {
    /// Whether all compares hold.
    succeeded: bool,
    pub(super) steps: Vec<Step<'a>>,
}

/// One operation of a chosen branch.
pub(super) enum Step<'a> {
    Range(&'a pb::RangeRequest),
    Put(&'a pb::PutRequest),
    Delete(&'a pb::DeleteRangeRequest),
    Txn(Plan<'a>),
    /// An operation without a request. `command::check_txn` refuses it; if it is applied anyway, its response is empty.
    Nothing,
}

impl<'a> Plan<'a> {
    /// Chooses the branches. Every compare, even in a nested txn, sees the state before the whole txn, as in
    /// `compareToPath` of etcd's `txn/txn.go`.
    pub(super) fn new(txn: &'a pb::TxnRequest, before: PriorState<'_>) -> Result<Self, Fatal> {
        let succeeded = before.holds(&txn.compare)?;
        let branch = if succeeded { &txn.success } else { &txn.failure };

        let mut steps = Vec::with_capacity(branch.len());
        for op in branch {
            steps.push(match &op.request {
                Some(Op::RequestRange(range)) => Step::Range(range),
                Some(Op::RequestPut(put)) => Step::Put(put),
                Some(Op::RequestDeleteRange(delete)) => Step::Delete(delete),
                Some(Op::RequestTxn(nested)) => Step::Txn(Plan::new(nested, before)?),
                None => Step::Nothing,
            });
        }
        Ok(Self { succeeded, steps })
    }
}

/// Applies a txn. All its changes share one revision. Its ranges are read only if this member responds to the client.
///
/// The response headers match etcd's. The outer header contains the revision after the txn. The header of a range, put
/// or delete contains the revision that the operation saw or created, and the header of a nested txn contains 0.
///
/// # Errors
///
/// Those of `PriorState::check_plan` and of the quota rules. Nothing is written then.
pub(super) fn txn(
    state: &mut State,
    request: &pb::TxnRequest,
    responds_to_client: bool,
    values: &dyn Values,
    events: &mut Vec<Event>,
) -> Answered<pb::TxnResponse> {
    let before = PriorState { mvcc: &state.mvcc, leases: &state.leases, values };
    let plan = Plan::new(request, before)?;

    if let Err(error) = before.check_plan(&plan).and_then(|()| quota::check_plan(state, &plan, events)) {
        return Ok(Err(error));
    }

    let mut executor = Executor { write: state.mvcc.write(), leases: &mut state.leases, responds_to_client, values };
    let mut response = executor.run_plan(&plan)?;
    response.header = header(executor.write.revision());
    Ok(Ok(response))
}

/// Runs the steps of a plan that has passed its checks.
struct Executor<'a> {
    write: Write<'a>,
    leases: &'a mut Leases,
    /// Whether this member responds to the client.
    responds_to_client: bool,
    values: &'a dyn Values,
}

impl Executor<'_> {
    fn run_plan(&mut self, plan: &Plan<'_>) -> Result<pb::TxnResponse, Fatal> {
        let mut responses = Vec::with_capacity(plan.steps.len());
        for step in &plan.steps {
            responses.push(pb::ResponseOp { response: self.run_step(step)? });
        }
        Ok(pb::TxnResponse { header: header(0), succeeded: plan.succeeded, responses })
    }

    fn run_step(&mut self, step: &Step<'_>) -> Result<Option<OpResponse>, Fatal> {
        let response = match step {
            Step::Range(range) => OpResponse::ResponseRange(self.run_range(range)?),
            Step::Put(put) => {
                let written = kv::put(&mut self.write, self.leases, put, self.responds_to_client, self.values)?;
                OpResponse::ResponsePut(written)
            }
            Step::Delete(delete) => {
                let deleted =
                    kv::delete_range(&mut self.write, self.leases, delete, self.responds_to_client, self.values)?;
                OpResponse::ResponseDeleteRange(deleted)
            }
            Step::Txn(nested) => OpResponse::ResponseTxn(self.run_plan(nested)?),
            Step::Nothing => return Ok(None),
        };
        Ok(Some(response))
    }

    /// Reads a range, which sees the txn's earlier writes. A member that does not respond to the client reads nothing.
    fn run_range(&self, range: &pb::RangeRequest) -> Result<pb::RangeResponse, Fatal> {
        let revision = self.write.revision();
        if !self.responds_to_client {
            return Ok(pb::RangeResponse { header: header(revision), ..Default::default() });
        }

        // `PriorState::check_plan` has checked the revision, so a refusal is a bug.
        let outcome = kv::range(self.write.mvcc(), range, revision, self.values)?;
        outcome.map_err(|error| Fatal::Bug(format!("a range of a checked txn cannot be read: {error}")))
    }
}
