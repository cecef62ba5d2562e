//! Hands each kind of request to the module that applies it.

use super::evaluate::PriorState;
use super::state::State;
use super::{Answered, Outcomes, auth, compact, join_tokens, kv, lease, levels, members, quota, txn};
use crate::feature_level::{auth_request, cluster_request};
use crate::outcome::{Error, Response};
use crate::quota::growth::Event;
use crate::store::Values;
use crate::types::LeaseId;
use crate::types::entry::Entry;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;

/// Applies the requests of one batch.
pub(super) struct Dispatcher<'a> {
    pub(super) entry: &'a Entry,
    /// The wall clock of the member that has proposed the batch.
    pub(super) wall_ms: i64,
    /// Whether this process has proposed the batch, and so responds to its clients.
    pub(super) responds_to_client: bool,
    pub(super) values: &'a dyn Values,
    /// The events that the quota checks have emitted for this batch so far.
    pub(super) quota_events: Vec<Event>,
}

impl Dispatcher<'_> {
    /// Applies a request whose author is permitted to make it. `by_member` is that author, unless it is a client.
    pub(super) fn apply(
        &mut self,
        state: &mut State,
        request: &Request,
        by_member: Option<u64>,
        out: &mut Outcomes,
    ) -> Answered<Response> {
        if is_refused_while_corrupt(request) && state.alarms.is_raised(pb::AlarmType::Corrupt) {
            return Ok(Err(Error::Corrupt));
        }

        let outcome = match request {
            // Feature levels. A raise is matched before the `is_too_new` check, which would refuse it: a raise always
            // needs a higher level than the current one.
            Request::FeatureLevel(raise) => levels::raise(state, raise.level, out)?,
            _ if levels::is_too_new(state, request) => Err(Error::NotCapable),
            Request::Downgrade(downgrade) => levels::lower(state, downgrade.level, self.entry.index, out),

            // Keys.
            Request::Put(put) => self.put(state, put, out)?,
            Request::DeleteRange(delete) => self.delete_range(state, delete, out)?,
            Request::Txn(txn) => self.txn(state, txn, out)?,
            Request::Compaction(compaction) => compact::compact(state, compaction, out),

            // Leases.
            Request::LeaseGrant(grant) => lease::grant(state, grant, self.entry.index, out),
            Request::LeaseRevoke(revoke) => lease::revoke(state, LeaseId(revoke.id), out),
            Request::LeaseExpire(expiry) => lease::expire(state, expiry, self.entry.term, out),
            Request::LeaseCheckpoint(checkpoint) => lease::checkpoint(state, checkpoint, out),

            // Alarms and quota rules.
            Request::Alarm(alarm) => Ok(Response::Alarm(state.alarms.apply(alarm, by_member, out))),
            Request::QuotaSet(set) => {
                let rule = set.rule.clone().unwrap_or_default();
                state.quotas.set(&rule).map(|()| Response::Internal)
            }
            Request::QuotaDelete(rule) => state.quotas.delete(&rule.prefix, rule.depth).map(|()| Response::Internal),

            // Members.
            Request::MemberPublish(published) => members::publish(state, published, self.entry, self.wall_ms, out),
            Request::ClusterInit(init) => members::init(state, init, out),
            Request::MemberAdd(request) => members::add(state, request, out),
            Request::MemberRemove(request) => members::remove(state, request.id, out),
            Request::GuardedRemove(request) => members::remove_guarded(state, request, out),
            Request::MemberUpdate(request) => members::update(state, request, out),
            Request::MemberPromote(request) => members::promote(state, request.id, out),
            Request::ClusterReset(reset) => members::reset(state, reset, self.entry.index, out),
            Request::JoinToken(token) => join_tokens::create(state, token),
            Request::Join(request) => join_tokens::join(state, request, out),
            Request::JoinExpire(request) => join_tokens::expire(state, request, out),

            // Users, roles and tokens.
            Request::TokenGrant(grant) => auth::grant_token(state, grant, self.entry.index, out),
            Request::AuthEnable(_) => auth::apply_change(state, |auth| auth.enable()),
            Request::AuthDisable(_) => auth::disable(state, out),
            Request::UserAdd(user) => auth::apply_change(state, |auth| auth.add_user(user)),
            Request::UserChangePassword(user) => {
                auth::apply_credential_change(state, &user.name, out, |auth| auth.change_password(user))
            }
            Request::UserDelete(user) => {
                auth::apply_credential_change(state, &user.name, out, |auth| auth.delete_user(&user.name))
            }
            Request::UserGrantRole(grant) => auth::apply_change(state, |auth| auth.grant_role(grant)),
            Request::UserRevokeRole(revoke) => auth::apply_change(state, |auth| auth.revoke_role(revoke)),
            Request::RoleAdd(role) => auth::apply_change(state, |auth| auth.add_role(&role.name)),
            Request::RoleDelete(role) => auth::apply_change(state, |auth| auth.delete_role(&role.role)),
            Request::RoleGrantPermission(grant) => auth::apply_change(state, |auth| auth.grant_permission(grant)),
            Request::RoleRevokePermission(revoke) => auth::apply_change(state, |auth| auth.revoke_permission(revoke)),
        };
        Ok(outcome)
    }

    fn put(&mut self, state: &mut State, put: &pb::PutRequest, out: &mut Outcomes) -> Answered<Response> {
        let before = PriorState { mvcc: &state.mvcc, leases: &state.leases, values: self.values };
        if let Err(error) = before.check_put(put).and_then(|()| quota::check_put(state, put, &mut self.quota_events)) {
            return Ok(Err(error));
        }

        let mut write = state.mvcc.write();
        let response = kv::put(&mut write, &mut state.leases, put, self.responds_to_client, self.values)?;
        out.counts.puts += 1;
        Ok(Ok(Response::Put(response)))
    }

    fn delete_range(
        &self,
        state: &mut State,
        delete: &pb::DeleteRangeRequest,
        out: &mut Outcomes,
    ) -> Answered<Response> {
        out.counts.deletes += 1;

        let mut write = state.mvcc.write();
        let response = kv::delete_range(&mut write, &mut state.leases, delete, self.responds_to_client, self.values)?;
        Ok(Ok(Response::DeleteRange(response)))
    }

    fn txn(&mut self, state: &mut State, request: &pb::TxnRequest, out: &mut Outcomes) -> Answered<Response> {
        let outcome = txn::txn(state, request, self.responds_to_client, self.values, &mut self.quota_events)?;
        if let Ok(response) = &outcome {
            out.counts.txn(response);
        }
        Ok(outcome.map(Response::Txn))
    }
}

/// Whether a request is refused while CORRUPT is raised: all that change keys or leases, except checkpoints.
fn is_refused_while_corrupt(request: &Request) -> bool {
    match request {
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::Compaction(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseExpire(_) => true,
        Request::LeaseCheckpoint(_) | Request::Alarm(_) | auth_request!() | cluster_request!() => false,
    }
}
