//! The calls of etcd's Lease, Cluster, Maintenance, Auth, Lock and Election services, one method each. Not every server
//! implements Lock and Election. Keeping a lease alive is in `keep_alive`.

use crate::client::{Client, calls};
use crate::error::Error;
use bytes::Bytes;
use mechi_proto::mechi::v1::{HistoryRequest, HistoryResponse, JoinTokenRequest, JoinTokenResponse};
use mechi_proto::mechi::v1::{InspectRequest, InspectResponse, inspect_request::Topic};
use mechi_proto::mechi::v1::{QuotaChangeResponse, QuotaDeleteRequest, QuotaListRequest, QuotaListResponse};
use mechi_proto::mechi::v1::{QuotaRule, QuotaSetRequest};
use mechi_proto::mechi::v1::{RevisionsRequest, RevisionsResponse};
use mechi_proto::{authpb, etcdserverpb as pb, health, v3electionpb as election, v3lockpb as lock};
use tonic::Streaming;

// Leases.
calls! {
    /// Grants a lease of `ttl` seconds. The server may raise a TTL that is too short, see the response. If `id` is 0,
    /// the server chooses the id.
    ///
    /// # Errors
    ///
    /// After [`Error::OutcomeUnknown`] the lease may exist. It then expires by itself.
    Write lease_grant(ttl: i64, id: i64) =
        lease.lease_grant(pb::LeaseGrantRequest { ttl, id }) -> pb::LeaseGrantResponse;

    /// Revokes a lease and deletes its keys.
    Write lease_revoke(id: i64) = lease.lease_revoke(pb::LeaseRevokeRequest { id }) -> pb::LeaseRevokeResponse;

    /// Reads a lease's remaining TTL, and also its keys if `keys` is true. The TTL of a lease that does not exist is
    /// −1.
    Read lease_time_to_live(id: i64, keys: bool) =
        lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys }) -> pb::LeaseTimeToLiveResponse;

    /// Lists the leases.
    Read leases() = lease.lease_leases(pb::LeaseLeasesRequest {}) -> pb::LeaseLeasesResponse;
}

// Health.
calls! {
    /// Asks gRPC's health service about `service`; the empty name stands for the server as a whole.
    ///
    /// # Errors
    ///
    /// The code `NotFound` if the server does not know the name.
    Read health_check(service: String) =
        health.check(health::HealthCheckRequest { service }) -> health::HealthCheckResponse;
}

// Members.
calls! {
    /// Lists the members. With `linearizable` a quorum confirms the list.
    Read member_list(linearizable: bool) =
        cluster.member_list(pb::MemberListRequest { linearizable }) -> pb::MemberListResponse;

    /// Adds a member with these peer URLs.
    Write member_add(peer_urls: Vec<String>, is_learner: bool) =
        cluster.member_add(pb::MemberAddRequest { peer_ur_ls: peer_urls, is_learner }) -> pb::MemberAddResponse;

    /// Removes a member.
    Write member_remove(id: u64) = cluster.member_remove(pb::MemberRemoveRequest { id }) -> pb::MemberRemoveResponse;

    /// Changes a member's peer URLs.
    Write member_update(id: u64, peer_urls: Vec<String>) =
        cluster.member_update(pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls }) -> pb::MemberUpdateResponse;

    /// Promotes a learner to a voter.
    Write member_promote(id: u64) =
        cluster.member_promote(pb::MemberPromoteRequest { id }) -> pb::MemberPromoteResponse;
}

// Calls that concern a single member. Use [`Client::at`] to choose the member.
calls! {
    /// Reads a member's status. This works even without a quorum.
    Read status() = maintenance.status(pb::StatusRequest {}) -> pb::StatusResponse;

    /// Lists the active alarms.
    Read alarms() = maintenance.alarm(pb::AlarmRequest::default()) -> pb::AlarmResponse;

    /// Activates or disarms an alarm; member 0 and alarm NONE mean all.
    Write alarm(request: pb::AlarmRequest) = maintenance.alarm(request) -> pb::AlarmResponse;

    /// Returns a member's unused space to the file system. The member may not serve requests meanwhile.
    Write defragment() = maintenance.defragment(pb::DefragmentRequest {}) -> pb::DefragmentResponse;

    /// Reads a hash of a member's whole store.
    Read hash() = maintenance.hash(pb::HashRequest {}) -> pb::HashResponse;

    /// Reads a hash of a member's keys up to `revision`, 0 for all. It is equal on all members.
    Read hash_kv(revision: i64) = maintenance.hash_kv(pb::HashKvRequest { revision }) -> pb::HashKvResponse;

    /// Transfers the leadership to the member `target_id`. Only the leader accepts the request.
    Write move_leader(target_id: u64) =
        maintenance.move_leader(pb::MoveLeaderRequest { target_id }) -> pb::MoveLeaderResponse;

    /// Validates, enables or cancels a downgrade.
    Write downgrade(request: pb::DowngradeRequest) = maintenance.downgrade(request) -> pb::DowngradeResponse;
}

// Calls that Mechi serves but etcd does not.
calls! {
    /// Reads the user and the time of each change of a key that no compaction has removed.
    Read history(key: Bytes) = audit.history(HistoryRequest { key }) -> HistoryResponse;

    /// Reads which revisions up to `revision` (0: the current one) changed these keys, by whom and when. The response
    /// contains the newest of these revisions, and says where to continue for older ones.
    Read revisions(keys: crate::Keys, revision: i64) =
        audit.revisions(RevisionsRequest { key: keys.key, range_end: keys.end, revision }) -> RevisionsResponse;

    /// Reads statistics on the space used in the store, or on the load that clients put on the answering member.
    Read inspect(topic: Topic) = usage.inspect(InspectRequest { topic: Some(topic) }) -> InspectResponse;

    /// Creates a token with which `mechi join` adds one machine within `ttl` seconds.
    Write join_token(ttl: i64) = membership.join_token(JoinTokenRequest { ttl }) -> JoinTokenResponse;

    /// Sets a quota rule. Writes above its limits fail with [`Kind::QuotaExceeded`](crate::Kind::QuotaExceeded) or
    /// [`Kind::WriteRateExceeded`](crate::Kind::WriteRateExceeded).
    Write quota_set(rule: QuotaRule) = quota.set(QuotaSetRequest { rule: Some(rule) }) -> QuotaChangeResponse;

    /// Deletes the quota rule with this prefix and depth.
    Write quota_delete(prefix: Bytes, depth: u32) =
        quota.delete(QuotaDeleteRequest { prefix, depth }) -> QuotaChangeResponse;

    /// Lists the quota rules. For each rule, reports the usage of up to `limit` of the fullest key prefixes that it
    /// governs.
    Read quota_list(limit: u32) = quota.list(QuotaListRequest { limit }) -> QuotaListResponse;
}

// Users, roles and permissions.
calls! {
    /// Enables authentication.
    Write auth_enable() = auth.auth_enable(pb::AuthEnableRequest {}) -> pb::AuthEnableResponse;

    /// Disables authentication.
    Write auth_disable() = auth.auth_disable(pb::AuthDisableRequest {}) -> pb::AuthDisableResponse;

    /// Reads whether authentication is enabled.
    Read auth_status() = auth.auth_status(pb::AuthStatusRequest {}) -> pb::AuthStatusResponse;

    /// Requests a token. The client does this by itself for its own user.
    Read authenticate(name: String, password: String) =
        auth.authenticate(pb::AuthenticateRequest { name, password }) -> pb::AuthenticateResponse;

    /// Adds a user; without a password the user must authenticate by a certificate.
    Write user_add(name: String, password: Option<String>) =
        auth.user_add(user_add_request(name, password)) -> pb::AuthUserAddResponse;

    /// Reads a user's roles.
    Read user_get(name: String) = auth.user_get(pb::AuthUserGetRequest { name }) -> pb::AuthUserGetResponse;

    /// Lists the users.
    Read user_list() = auth.user_list(pb::AuthUserListRequest {}) -> pb::AuthUserListResponse;

    /// Deletes a user.
    Write user_delete(name: String) =
        auth.user_delete(pb::AuthUserDeleteRequest { name }) -> pb::AuthUserDeleteResponse;

    /// Changes a user's password.
    Write user_change_password(name: String, password: String) =
        auth.user_change_password(pb::AuthUserChangePasswordRequest { name, password, ..Default::default() })
            -> pb::AuthUserChangePasswordResponse;

    /// Grants a role to a user.
    Write user_grant_role(user: String, role: String) =
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }) -> pb::AuthUserGrantRoleResponse;

    /// Revokes a role from a user.
    Write user_revoke_role(name: String, role: String) =
        auth.user_revoke_role(pb::AuthUserRevokeRoleRequest { name, role }) -> pb::AuthUserRevokeRoleResponse;

    /// Adds a role.
    Write role_add(name: String) = auth.role_add(pb::AuthRoleAddRequest { name }) -> pb::AuthRoleAddResponse;

    /// Reads a role's permissions.
    Read role_get(role: String) = auth.role_get(pb::AuthRoleGetRequest { role }) -> pb::AuthRoleGetResponse;

    /// Lists the roles.
    Read role_list() = auth.role_list(pb::AuthRoleListRequest {}) -> pb::AuthRoleListResponse;

    /// Deletes a role.
    Write role_delete(role: String) =
        auth.role_delete(pb::AuthRoleDeleteRequest { role }) -> pb::AuthRoleDeleteResponse;

    /// Grants a permission to a role.
    Write role_grant_permission(name: String, permission: authpb::Permission) =
        auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name, perm: Some(permission) })
            -> pb::AuthRoleGrantPermissionResponse;

    /// Revokes a role's permission for these keys.
    Write role_revoke_permission(role: String, keys: crate::Keys) =
        auth.role_revoke_permission(pb::AuthRoleRevokePermissionRequest { role, key: keys.key, range_end: keys.end })
            -> pb::AuthRoleRevokePermissionResponse;
}

// Locks and elections.
calls! {
    /// Waits until the caller holds the lock `name` under `lease`, at most for the call's timeout. The response's key
    /// identifies the lock.
    ///
    /// # Errors
    ///
    /// After [`Error::OutcomeUnknown`] the lock may be held. Revoke the lease to release it.
    ///
    /// # Examples
    ///
    /// ```
    /// use mechi_client::{Compare, Put, Txn};
    ///
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// let lease = client.lease_grant(600, 0).await?.id;
    /// let key = client.lock("deploy".into(), lease).await?.key;
    ///
    /// // The lease can expire at any time, so each write checks that the lock is still held.
    /// let write = || Txn::new().when(Compare::version(key.clone()).greater(0)).and_then(Put::new("release", "2"));
    /// assert!(client.txn(write()).await?.succeeded);
    /// client.unlock(key.clone()).await?;
    /// assert!(!client.txn(write()).await?.succeeded);
    /// # Ok(()) });
    /// ```
    Write lock(name: Bytes, lease: i64) = lock.lock(lock::LockRequest { name, lease }) -> lock::LockResponse;

    /// Releases a lock.
    Write unlock(key: Bytes) = lock.unlock(lock::UnlockRequest { key }) -> lock::UnlockResponse;

    /// Waits until the caller wins the election `name`, at most for the call's timeout. Others can read `value`.
    Write campaign(name: Bytes, lease: i64, value: Bytes) =
        election.campaign(election::CampaignRequest { name, lease, value }) -> election::CampaignResponse;

    /// Changes the leader's value.
    Write proclaim(leader: election::LeaderKey, value: Bytes) =
        election.proclaim(election::ProclaimRequest { leader: Some(leader), value }) -> election::ProclaimResponse;

    /// Reads the current leader.
    Read leader(name: Bytes) = election.leader(election::LeaderRequest { name }) -> election::LeaderResponse;

    /// Gives up the leadership.
    Write resign(leader: election::LeaderKey) =
        election.resign(election::ResignRequest { leader: Some(leader) }) -> election::ResignResponse;
}

impl Client {
    /// Streams a snapshot of a member's store.
    pub async fn snapshot(&self) -> Result<Streaming<pb::SnapshotResponse>, Error> {
        self.open(pb::SnapshotRequest {}, |link, message| async move { link.maintenance().snapshot(message).await })
            .await
    }

    /// Streams an election's leaders.
    pub async fn observe(&self, name: impl Into<Bytes>) -> Result<Streaming<election::LeaderResponse>, Error> {
        let request = election::LeaderRequest { name: name.into() };
        self.open(request, |link, message| async move { link.election().observe(message).await }).await
    }
}

fn user_add_request(name: String, password: Option<String>) -> pb::AuthUserAddRequest {
    let options = Some(authpb::UserAddOptions { no_password: password.is_none() });
    pb::AuthUserAddRequest { name, password: password.unwrap_or_default(), options, ..Default::default() }
}
