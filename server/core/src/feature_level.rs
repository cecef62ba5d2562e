//! The feature level: the set of commands and formats that every member of the cluster understands, as a number.
//!
//! Each member announces the level that it supports; one that has yet to do so counts as level 0. Once all members
//! support a higher level, the leader raises the cluster's level through the log.
//!
//! Before the level is raised, the new commands are refused, and each member can still go back to the older version.
//! Afterwards, entries and snapshots have formats that the older version refuses, until an operator lowers the level.

use mechi_proto::mechipb::command::Request;

/// The level that this version supports.
pub const LEVEL: u32 = 7;

/// The level of the last release, which is the lowest that a new downgrade can go to. Stored entries may go lower.
pub const DOWNGRADE_TARGET_MIN: u32 = 7;

/// The first level with users and roles.
pub const USERS: u32 = 1;

/// The first level at which changes are stamped with their author and time: members below it cannot read the stamps.
pub const STAMPS: u32 = 2;

/// The first level at which the members can change.
pub const MEMBERSHIP: u32 = 3;

/// The first level with join tokens.
pub const JOIN_TOKENS: u32 = 4;

/// The first level from which the cluster can be downgraded.
pub const DOWNGRADE: u32 = 5;

/// The first level at which apply checks that removing a member leaves a quorum.
pub const GUARDED_REMOVALS: u32 = 6;

/// The first level with quota rules.
pub const QUOTA_RULES: u32 = 7;

/// The pattern of all requests about users, roles and tokens.
macro_rules! auth_request {
    () => {
        Request::AuthEnable(_)
            | Request::AuthDisable(_)
            | Request::TokenGrant(_)
            | Request::UserAdd(_)
            | Request::UserChangePassword(_)
            | Request::UserDelete(_)
            | Request::UserGrantRole(_)
            | Request::UserRevokeRole(_)
            | Request::RoleAdd(_)
            | Request::RoleDelete(_)
            | Request::RoleGrantPermission(_)
            | Request::RoleRevokePermission(_)
    };
}
pub(crate) use auth_request;

/// The pattern of all requests about members, feature levels and quota rules.
macro_rules! cluster_request {
    () => {
        Request::MemberPublish(_)
            | Request::ClusterInit(_)
            | Request::MemberAdd(_)
            | Request::MemberRemove(_)
            | Request::GuardedRemove(_)
            | Request::MemberUpdate(_)
            | Request::MemberPromote(_)
            | Request::JoinToken(_)
            | Request::Join(_)
            | Request::JoinExpire(_)
            | Request::ClusterReset(_)
            | Request::QuotaSet(_)
            | Request::QuotaDelete(_)
            | Request::Downgrade(_)
            | Request::FeatureLevel(_)
    };
}
pub(crate) use cluster_request;

/// The first level at which a request may be in the log; members below it could not apply it.
pub fn needed(request: &Request) -> u32 {
    match request {
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::Compaction(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseExpire(_)
        | Request::LeaseCheckpoint(_)
        | Request::Alarm(_)
        | Request::MemberPublish(_)
        | Request::ClusterInit(_) => 0,
        auth_request!() => USERS,
        Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberUpdate(_)
        | Request::MemberPromote(_)
        | Request::ClusterReset(_) => MEMBERSHIP,
        Request::JoinToken(_) | Request::Join(_) | Request::JoinExpire(_) => JOIN_TOKENS,
        Request::Downgrade(_) => DOWNGRADE,
        Request::GuardedRemove(_) => GUARDED_REMOVALS,
        Request::QuotaSet(_) | Request::QuotaDelete(_) => QUOTA_RULES,
        Request::FeatureLevel(raise) => raise.level,
    }
}
