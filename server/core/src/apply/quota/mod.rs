//! Checks puts and txns against the quota rules: in apply, and as a prediction before they are proposed.
//!
//! Some limits, such as write rates, are enforced only before a request is proposed, by the member's *meter*. Apply
//! does not check them again, so the prediction must not miss a put. But which branch of a txn runs, and whether a
//! write is valid, can change until it is applied. The prediction therefore covers every put that may run.
//!
//! A txn must not be refused because of a branch that will probably not run. Otherwise, a client whose compare fails
//! would see a quota error instead of the conflict. Such a branch is emptied instead, and the client gets the refusal
//! only if the txn chooses it after all.

use super::evaluate::PriorState;
use super::state::State;
use super::txn::{Plan, Step};
use crate::outcome::{Error, Response};
use crate::quota::growth::{Change, Event};
use crate::quota::write_rate::Refusal;
use crate::store::AllInMemory;
use crate::types::KeyRange;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use pb::request_op::Request as Op;

/// Checks a put that is otherwise valid.
#[inline]
pub(super) fn check_put(state: &State, put: &pb::PutRequest, events: &mut Vec<Event>) -> Result<(), Error> {
    if state.quotas.is_empty() { Ok(()) } else { check(state, &[Change::Put(put)], events) }
}

/// Checks the chosen branches of a txn that is otherwise valid. The other branches are ignored, so a failed compare is
/// still reported as a conflict, and not as a quota error.
#[inline]
pub(super) fn check_plan(state: &State, plan: &Plan<'_>, events: &mut Vec<Event>) -> Result<(), Error> {
    if state.quotas.is_empty() {
        return Ok(());
    }
    let mut changes = Vec::new();
    flatten(plan, &mut changes);
    check(state, &changes, events)
}

fn check(state: &State, changes: &[Change<'_>], events: &mut Vec<Event>) -> Result<(), Error> {
    let checked = state.quotas.check((&state.mvcc, &state.leases), changes, events);
    checked.map_err(|excess| Error::QuotaExceeded(Box::new(excess)))
}

/// Appends the puts and deletes of a plan and of its nested txns, in order.
fn flatten<'a>(plan: &Plan<'a>, changes: &mut Vec<Change<'a>>) {
    for step in &plan.steps {
        match step {
            Step::Put(put) => changes.push(Change::Put(put)),
            Step::Delete(delete) => changes.push(Change::Delete(KeyRange::new(&delete.key, &delete.range_end))),
            Step::Txn(nested) => flatten(nested, changes),
            Step::Range(_) | Step::Nothing => {}
        }
    }
}

/// Predicts the quota events of a request, for the meter. The result contains the events that applying the request now
/// would emit, and the events of every put in any of its branches.
pub fn predict(state: &State, request: &Request) -> Vec<Event> {
    let before = PriorState { mvcc: &state.mvcc, leases: &state.leases, values: &AllInMemory };
    let mut events = Vec::new();
    // The results of the checks can be ignored: a quota refusal is also recorded in `events`, and apply deals with all
    // other errors, such as a value that is not in memory.
    match request {
        Request::Put(put) => {
            let _ = before.check_put(put).and_then(|()| check_put(state, put, &mut events));
            state.quotas.predict_put((&state.mvcc, &state.leases), put, &mut events);
        }
        Request::Txn(txn) => {
            if let Ok(plan) = Plan::new(txn, before) {
                let _ = before.check_plan(&plan).and_then(|()| check_plan(state, &plan, &mut events));
            }
            predict_branch(state, &txn.success, &mut events);
            predict_branch(state, &txn.failure, &mut events);
        }
        _ => {}
    }
    events
}

/// Appends the events of every put in `branch`, including both branches of its nested txns.
fn predict_branch(state: &State, branch: &[pb::RequestOp], events: &mut Vec<Event>) {
    for op in branch {
        match &op.request {
            Some(Op::RequestPut(put)) => state.quotas.predict_put((&state.mvcc, &state.leases), put, events),
            Some(Op::RequestTxn(nested)) => {
                predict_branch(state, &nested.success, events);
                predict_branch(state, &nested.failure, events);
            }
            _ => {}
        }
    }
}

/// A branch of a txn that was emptied before the txn was proposed.
#[derive(Debug)]
pub struct RemovedBranch {
    is_success: bool,
    /// Why it was removed.
    pub refusal: Refusal,
}

impl RemovedBranch {
    /// Whether the txn has chosen this branch. If so, the txn has had no effect, and its client must get the refusal.
    pub fn was_chosen(&self, response: &Response) -> bool {
        matches!(response, Response::Txn(done) if done.succeeded == self.is_success)
    }
}

/// Empties the branch of a txn that is not expected to run, if its puts would be refused. `find_refusal` decides that
/// from their quota events.
///
/// The branch that is expected to run is covered by [`predict`]: if it breaks a rule, the whole request is refused.
pub fn remove_refused_branch(
    state: &State,
    request: &mut Request,
    mut find_refusal: impl FnMut(Vec<Event>) -> Option<Refusal>,
) -> Option<RemovedBranch> {
    let Request::Txn(txn) = request else { return None };
    // Whether the compares hold now. This is `None` if a compared value is not in memory.
    let expects_success =
        PriorState { mvcc: &state.mvcc, leases: &state.leases, values: &AllInMemory }.holds(&txn.compare).ok();

    for (is_success, branch) in [(true, &mut txn.success), (false, &mut txn.failure)] {
        if expects_success == Some(is_success) {
            continue;
        }
        let mut events = Vec::new();
        predict_branch(state, branch, &mut events);
        if let Some(refusal) = find_refusal(events) {
            branch.clear();
            return Some(RemovedBranch { is_success, refusal });
        }
    }
    None
}

#[cfg(test)]
mod tests;
