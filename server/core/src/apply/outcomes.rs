//! What applied entries mean for the rest of the member: answers for clients, events, and counts for the metrics.

use crate::auth::TokenEvent;
use crate::lease::LeaseEvent;
use crate::membership::AppliedChange;
use crate::outcome::{Error, Response};
use crate::quota::growth::Event;
use crate::types::Index;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use pb::response_op::Response as OpResponse;
use std::ops::RangeInclusive;

/// The outcomes of one or more applied entries.
#[derive(Debug, Default, PartialEq)]
pub struct Outcomes {
    /// The id and the answer of each command that this process has proposed, in order.
    pub answers: Vec<(u64, Result<Response, Error>)>,
    /// The changes of leases, for the lessor, in order.
    pub lease_events: Vec<LeaseEvent>,
    /// The changes of simple tokens, in order.
    pub token_events: Vec<TokenEvent>,
    /// The revisions that were written.
    pub revisions: Option<RangeInclusive<i64>>,
    /// The newest compaction.
    pub compaction: Option<i64>,
    /// Whether an alarm was raised or lowered.
    pub alarms_changed: bool,
    /// Whether the cluster's id, the list of members or the configuration changed.
    pub members_changed: bool,
    /// The membership changes that took effect, in order.
    pub conf_changes: Vec<AppliedChange>,
    /// The cluster's new feature level, if it changed.
    pub feature_level: Option<u32>,
    /// Whether the change of `feature_level` was a downgrade.
    pub is_downgrade: bool,
    /// The index and the chain digest at every [`crate::limits::DIGEST_EVERY`]th entry, for members to compare.
    pub digests: Vec<(Index, u64)>,
    /// Operations, for the metrics.
    pub counts: Counts,
    /// The events that the quota checks have emitted, in order.
    pub quota_events: Vec<QuotaEvent>,
}

impl Outcomes {
    /// Notes that a command has taken the store from revision `before` to `after`.
    pub(super) fn note_revisions(&mut self, before: i64, after: i64) {
        if after > before {
            let first = self.revisions.as_ref().map_or(before + 1, |revisions| *revisions.start());
            self.revisions = Some(first..=after);
        }
    }

    /// Notes the outcome of a command that this process has proposed.
    pub(super) fn note_answer(&mut self, id: u64, request: &Request, outcome: Result<Response, Error>) {
        self.counts.commands.push((metric_name(request), outcome.is_ok()));
        self.answers.push((id, outcome));
    }
}

/// An event that the quota check of a command has emitted, with details of that command.
#[derive(Debug, PartialEq)]
pub struct QuotaEvent {
    /// The event.
    pub event: Event,
    /// The time of the command's batch, by its proposer's clock.
    pub wall_ms: i64,
    /// Whether this member answers the command.
    pub is_awaited: bool,
}

/// Operations as etcd counts them: requests, not keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Ranges in txns that went through the log.
    pub ranges: u64,
    /// Puts, alone and in txns.
    pub puts: u64,
    /// Deletions, alone and in txns, and one for each key of a lease that ended.
    pub deletes: u64,
    /// Txns of more than one operation.
    pub txns: u64,
    /// For each command that this process has proposed, in order: etcd's name for it, and whether it succeeded.
    pub commands: Vec<(&'static str, bool)>,
}

impl Counts {
    /// Counts the operations that a txn has run, including those of nested txns.
    pub fn txn(&mut self, response: &pb::TxnResponse) {
        let total_before = self.total_operations();
        self.count_operations(response);

        if self.total_operations() - total_before > 1 {
            self.txns += 1;
        }
    }

    fn count_operations(&mut self, txn: &pb::TxnResponse) {
        for op in &txn.responses {
            match &op.response {
                Some(OpResponse::ResponseRange(_)) => self.ranges += 1,
                Some(OpResponse::ResponsePut(_)) => self.puts += 1,
                Some(OpResponse::ResponseDeleteRange(_)) => self.deletes += 1,
                Some(OpResponse::ResponseTxn(nested)) => self.count_operations(nested),
                None => {}
            }
        }
    }

    fn total_operations(&self) -> u64 {
        self.ranges + self.puts + self.deletes
    }
}

/// The command's name in `etcd_server_apply_duration_seconds`.
fn metric_name(request: &Request) -> &'static str {
    match request {
        Request::Put(_) => "Put",
        Request::DeleteRange(_) => "DeleteRange",
        Request::Txn(_) => "Txn",
        Request::Compaction(_) => "Compaction",
        Request::LeaseGrant(_) => "LeaseGrant",
        Request::LeaseRevoke(_) | Request::LeaseExpire(_) => "LeaseRevoke",
        Request::LeaseCheckpoint(_) => "LeaseCheckpoint",
        Request::Alarm(_) => "Alarm",
        Request::MemberPublish(_) => "ClusterMemberAttrSet",
        Request::ClusterInit(_) | Request::FeatureLevel(_) => "ClusterVersionSet",
        Request::Downgrade(_) => "DowngradeInfoSet",
        Request::TokenGrant(_) => "Authenticate",
        Request::AuthEnable(_) => "AuthEnable",
        Request::AuthDisable(_) => "AuthDisable",
        Request::UserAdd(_) => "AuthUserAdd",
        Request::UserChangePassword(_) => "AuthUserChangePassword",
        Request::UserDelete(_) => "AuthUserDelete",
        Request::UserGrantRole(_) => "AuthUserGrantRole",
        Request::UserRevokeRole(_) => "AuthUserRevokeRole",
        Request::RoleAdd(_) => "AuthRoleAdd",
        Request::RoleDelete(_) => "AuthRoleDelete",
        Request::RoleGrantPermission(_) => "AuthRoleGrantPermission",
        Request::RoleRevokePermission(_) => "AuthRoleRevokePermission",
        Request::MemberAdd(_) => "MemberAdd",
        Request::MemberRemove(_) | Request::GuardedRemove(_) => "MemberRemove",
        Request::MemberUpdate(_) => "MemberUpdate",
        Request::MemberPromote(_) => "MemberPromote",
        Request::ClusterReset(_) => "ClusterReset",
        Request::JoinToken(_) => "JoinToken",
        Request::Join(_) => "Join",
        Request::JoinExpire(_) => "JoinExpire",
        Request::QuotaSet(_) => "QuotaSet",
        Request::QuotaDelete(_) => "QuotaDelete",
    }
}
