//! Declares what each request accesses. Authorization checks these accesses, and nothing else.
//!
//! The server reads only messages that implement [`Accesses`]. A new RPC therefore does not compile until it has a
//! declaration here. Most request types need a fixed access, and are listed in the `declare!` table. The other types
//! derive their accesses from their content, such as keys or leases, in `declare_by_content!`.

use crate::outcome::Error;
use crate::types::{KeyRange, LeaseId};
use mechi_proto::health::HealthCheckRequest;
use mechi_proto::mechi::v1::{HistoryRequest, JoinTokenRequest, RevisionsRequest};
use mechi_proto::mechi::v1::{InspectRequest, SpaceRequest, inspect_request::Topic};
use mechi_proto::mechi::v1::{QuotaDeleteRequest, QuotaListRequest, QuotaSetRequest};
use mechi_proto::mechipb::{self, command::Request};
use mechi_proto::{etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};
use pb::alarm_request::AlarmAction;
use pb::request_op::Request as Op;

/// One access. A request is permitted if all of its accesses are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access<'a> {
    /// Reads these keys.
    Read(KeyRange),
    /// Writes these keys.
    Write(KeyRange),
    /// Reads the keys that are attached to a lease.
    ReadLease(LeaseId),
    /// Writes the keys that are attached to a lease. Controlling a lease is a write, since its keys are deleted with
    /// it.
    WriteLease(LeaseId),
    /// Reads the keys that are attached to any lease.
    ReadLeases,
    /// Needs a user, but no permission.
    User,
    /// Needs to be this user, or an administrator.
    BeUser(&'a str),
    /// Needs to have this role, or to be an administrator.
    HaveRole(&'a str),
    /// Needs the role root.
    Admin,
}

/// When a request is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checked {
    /// Never: any client may send it, and its credentials are ignored.
    Never,
    /// When it arrives, on the state of the member that serves it.
    OnArrival,
    /// When it accesses its data: a write when it is applied, and a read while it holds the lock on the state.
    WithData,
}

/// A request that declares its accesses.
pub trait Accesses {
    /// When the request is checked.
    const CHECKED: Checked;

    /// Passes each access to `check`, and stops at the first error.
    fn accesses<'a>(&'a self, check: &mut impl FnMut(Access<'a>) -> Result<(), Error>) -> Result<(), Error>;
}

/// Declares requests that have at most one access, whatever their content. A row reads: when, access => requests.
macro_rules! declare {
    ($($when:ident, $access:expr => $($request:ty),+;)+) => {
        $($(impl Accesses for $request {
            const CHECKED: Checked = Checked::$when;

            fn accesses<'a>(&'a self, check: &mut impl FnMut(Access<'a>) -> Result<(), Error>) -> Result<(), Error> {
                let access: Option<Access<'a>> = $access;
                access.map_or(Ok(()), check)
            }
        })+)+
    };
}

declare! {
    Never, None => HealthCheckRequest, pb::AuthStatusRequest, pb::AuthenticateRequest;
    // The watch hub checks each watch of the stream.
    WithData, None => pb::WatchRequest;
    // The server implements these requests with reads and writes on behalf of the caller, which are checked instead.
    WithData, None => lock::LockRequest, lock::UnlockRequest, election::CampaignRequest, election::ProclaimRequest,
        election::LeaderRequest, election::ResignRequest;
    // Only members propose these.
    WithData, None => mechipb::TokenGrant, mechipb::LeaseExpire, mechipb::MemberPublish, mechipb::ClusterInit,
        mechipb::FeatureLevel, mechipb::ClusterReset, mechipb::Join, mechipb::JoinExpire, pb::LeaseCheckpointRequest;
    OnArrival, Some(Access::User) => pb::StatusRequest, pb::MemberListRequest;
    WithData, Some(Access::User) => pb::LeaseGrantRequest;
    // These requests scan the keys in slices, and each slice is also checked as a read of its keys.
    WithData, Some(Access::User) => SpaceRequest, QuotaListRequest;
    OnArrival, Some(Access::Admin) => pb::HashRequest, pb::HashKvRequest, pb::SnapshotRequest, pb::DefragmentRequest,
        pb::MoveLeaderRequest, pb::DowngradeRequest, pb::MemberAddRequest, pb::MemberRemoveRequest,
        pb::MemberUpdateRequest, pb::MemberPromoteRequest, JoinTokenRequest;
    WithData, Some(Access::Admin) => pb::CompactionRequest, pb::AuthEnableRequest, pb::AuthDisableRequest,
        pb::AuthUserAddRequest, pb::AuthUserChangePasswordRequest, pb::AuthUserDeleteRequest,
        pb::AuthUserGrantRoleRequest, pb::AuthUserRevokeRoleRequest, pb::AuthUserListRequest, pb::AuthRoleAddRequest,
        pb::AuthRoleDeleteRequest, pb::AuthRoleGrantPermissionRequest, pb::AuthRoleRevokePermissionRequest,
        pb::AuthRoleListRequest, mechipb::MemberAdd, mechipb::JoinToken, mechipb::Downgrade, mechipb::GuardedRemove,
        QuotaSetRequest, QuotaDeleteRequest;
}

/// Declares requests whose accesses depend on their content. All are [`Checked::WithData`].
///
/// A row looks like a closure. Its parameters name the request, and the `check` of [`Accesses::accesses`].
macro_rules! declare_by_content {
    ($($request:ty: |$message:ident, $check:ident| $body:block)+) => {
        $(impl Accesses for $request {
            const CHECKED: Checked = Checked::WithData;

            fn accesses<'a>(&'a self, $check: &mut impl FnMut(Access<'a>) -> Result<(), Error>) -> Result<(), Error> {
                let $message = self;
                $body
            }
        })+
    };
}

declare_by_content! {
    pb::RangeRequest: |range, check| { check(Access::Read(KeyRange::new(&range.key, &range.range_end))) }

    HistoryRequest: |history, check| { check(Access::Read(KeyRange::single(&history.key))) }

    RevisionsRequest: |range, check| { check(Access::Read(KeyRange::new(&range.key, &range.range_end))) }

    InspectRequest: |inspect, check| {
        match &inspect.topic {
            Some(Topic::Space(space)) => space.accesses(check),
            Some(Topic::Load(_)) | None => check(Access::Admin),
        }
    }

    // A bare range stands for a new watch on these keys, or for a slice of keys whose space is measured.
    KeyRange: |keys, check| { check(Access::Read(keys.clone())) }

    // A put may return the previous value, and may attach its key to a lease. Both need a permission, even inside a txn
    // (etcd's CVE-2026-44283).
    pb::PutRequest: |put, check| {
        let key = KeyRange::single(&put.key);
        if put.prev_kv {
            check(Access::Read(key.clone()))?;
        }
        check(Access::Write(key))?;
        if put.lease != 0 {
            check(Access::WriteLease(LeaseId(put.lease)))?;
        }
        Ok(())
    }

    pb::DeleteRangeRequest: |delete, check| {
        let keys = KeyRange::new(&delete.key, &delete.range_end);
        if delete.prev_kv {
            check(Access::Read(keys.clone()))?;
        }
        check(Access::Write(keys))
    }

    // The response shows which branch has run, so a compare is a read. Both branches are checked, whichever one runs,
    // and so are nested txns (etcd's CVE-2026-33343).
    pb::TxnRequest: |txn, check| {
        for compare in &txn.compare {
            check(Access::Read(KeyRange::new(&compare.key, &compare.range_end)))?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            op.accesses(check)?;
        }
        Ok(())
    }

    pb::RequestOp: |op, check| {
        match &op.request {
            Some(Op::RequestRange(request)) => request.accesses(check),
            Some(Op::RequestPut(request)) => request.accesses(check),
            Some(Op::RequestDeleteRange(request)) => request.accesses(check),
            Some(Op::RequestTxn(request)) => request.accesses(check),
            None => Ok(()),
        }
    }

    pb::LeaseRevokeRequest: |revoke, check| {
        check(Access::User)?;
        check(Access::WriteLease(LeaseId(revoke.id)))
    }

    pb::LeaseKeepAliveRequest: |renewal, check| {
        check(Access::User)?;
        check(Access::WriteLease(LeaseId(renewal.id)))
    }

    // The response may list the attached keys (etcd's CVE-2023-32082).
    pb::LeaseTimeToLiveRequest: |lease, check| {
        check(Access::User)?;
        if lease.keys {
            check(Access::ReadLease(LeaseId(lease.id)))?;
        }
        Ok(())
    }

    pb::LeaseLeasesRequest: |_leases, check| {
        check(Access::User)?;
        check(Access::ReadLeases)
    }

    pb::AlarmRequest: |alarm, check| {
        check(if alarm.action == AlarmAction::Get as i32 { Access::User } else { Access::Admin })
    }

    pb::AuthUserGetRequest: |user, check| { check(Access::BeUser(&user.name)) }

    pb::AuthRoleGetRequest: |role, check| { check(Access::HaveRole(&role.role)) }

    // A command of the log.
    Request: |request, check| {
        match request {
            Request::Put(request) => request.accesses(check),
            Request::DeleteRange(request) => request.accesses(check),
            Request::Txn(request) => request.accesses(check),
            Request::Compaction(request) => request.accesses(check),
            Request::LeaseGrant(request) => request.accesses(check),
            Request::LeaseRevoke(request) => request.accesses(check),
            Request::LeaseExpire(request) => request.accesses(check),
            Request::LeaseCheckpoint(request) => request.accesses(check),
            Request::Alarm(request) => request.accesses(check),
            Request::MemberPublish(request) => request.accesses(check),
            Request::ClusterInit(request) => request.accesses(check),
            Request::FeatureLevel(request) => request.accesses(check),
            Request::Downgrade(request) => request.accesses(check),
            Request::AuthEnable(request) => request.accesses(check),
            Request::AuthDisable(request) => request.accesses(check),
            Request::TokenGrant(request) => request.accesses(check),
            Request::UserAdd(request) => request.accesses(check),
            Request::UserChangePassword(request) => request.accesses(check),
            Request::UserDelete(request) => request.accesses(check),
            Request::UserGrantRole(request) => request.accesses(check),
            Request::UserRevokeRole(request) => request.accesses(check),
            Request::RoleAdd(request) => request.accesses(check),
            Request::RoleDelete(request) => request.accesses(check),
            Request::RoleGrantPermission(request) => request.accesses(check),
            Request::RoleRevokePermission(request) => request.accesses(check),
            Request::MemberAdd(request) => request.accesses(check),
            Request::MemberRemove(request) => request.accesses(check),
            Request::GuardedRemove(request) => request.accesses(check),
            Request::MemberUpdate(request) => request.accesses(check),
            Request::MemberPromote(request) => request.accesses(check),
            Request::JoinToken(request) => request.accesses(check),
            Request::Join(request) => request.accesses(check),
            Request::JoinExpire(request) => request.accesses(check),
            Request::ClusterReset(request) => request.accesses(check),
            Request::QuotaSet(request) => request.accesses(check),
            Request::QuotaDelete(request) => request.accesses(check),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The accesses of a request.
    fn all(request: &impl Accesses) -> Vec<Access<'_>> {
        let mut all = Vec::new();
        let noted = request.accesses(&mut |access| {
            all.push(access);
            Ok(())
        });
        assert_eq!(noted, Ok(()));
        all
    }

    fn key(key: &'static str) -> KeyRange {
        KeyRange::single(&key.into())
    }

    #[test]
    fn a_put_also_accesses_its_previous_value_and_its_lease() {
        let put = pb::PutRequest { key: "a".into(), lease: 7, prev_kv: true, ..Default::default() };
        let wanted = [Access::Read(key("a")), Access::Write(key("a")), Access::WriteLease(LeaseId(7))];
        assert_eq!(all(&put), wanted);
    }

    #[test]
    fn a_txn_has_the_accesses_of_both_branches_and_of_nested_txns() {
        let op = |request| pb::RequestOp { request: Some(request) };
        let get = pb::RangeRequest { key: "g".into(), range_end: "\0".into(), ..Default::default() };
        let delete = pb::DeleteRangeRequest { key: "d".into(), ..Default::default() };
        let nested = pb::TxnRequest { failure: vec![op(Op::RequestDeleteRange(delete))], ..Default::default() };
        let txn = pb::TxnRequest {
            compare: vec![pb::Compare { key: "c".into(), ..Default::default() }],
            success: vec![op(Op::RequestRange(get.clone()))],
            failure: vec![op(Op::RequestTxn(nested))],
        };
        let open = KeyRange::new(&get.key, &get.range_end);
        assert_eq!(all(&txn), [Access::Read(key("c")), Access::Read(open), Access::Write(key("d"))]);
    }

    #[test]
    fn a_lease_request_accesses_the_keys_of_the_lease() {
        let revoke = Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 });
        assert_eq!(all(&revoke), [Access::User, Access::WriteLease(LeaseId(7))]);
        let look = |keys| pb::LeaseTimeToLiveRequest { id: 7, keys };
        assert_eq!(all(&look(false)), [Access::User]);
        assert_eq!(all(&look(true)), [Access::User, Access::ReadLease(LeaseId(7))]);
        assert_eq!(all(&pb::LeaseLeasesRequest {}), [Access::User, Access::ReadLeases]);
    }
}
