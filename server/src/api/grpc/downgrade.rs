//! `Maintenance.Downgrade`. The `version` fields of its request and response contain a feature level instead of an etcd
//! version.

use super::response_header::CURRENT_REVISION;
use super::session::Session;
use super::status::{Code, Status};
use crate::member::handle::MemberHandle;
use mechi_core::feature_level;
use mechi_proto::etcdserverpb::{self as pb, downgrade_request::DowngradeAction};
use mechi_proto::mechipb::{Downgrade, FeatureLevel, command::Request};

/// Validates, enables or cancels a downgrade. The response contains the cluster's level from before the call.
pub async fn downgrade(session: Session, request: pb::DowngradeRequest) -> Result<pb::DowngradeResponse, Status> {
    let action = DowngradeAction::try_from(request.action)
        .map_err(|_| Status::unknown_enum_value("downgrade action", request.action))?;

    let member = &session.server.member;
    member.linearize().await?;
    let level_before = member.level().number;

    match action {
        DowngradeAction::Validate => {
            check_target(member, &request.version)?;
        }
        DowngradeAction::Enable => {
            let level = check_target(member, &request.version)?;
            session.propose(Request::Downgrade(Downgrade { level })).await?;
        }
        DowngradeAction::Cancel => {
            if level_before == feature_level::LEVEL {
                return Err(failed_precondition("no inflight downgrade job"));
            }
            session.propose(Request::FeatureLevel(FeatureLevel { level: feature_level::LEVEL })).await?;
        }
    }

    Ok(pb::DowngradeResponse { header: Some(member.header(CURRENT_REVISION)), version: level_before.to_string() })
}

/// Parses `version` as a feature level, and checks that the cluster can go down to it.
fn check_target(member: &MemberHandle, version: &str) -> Result<u32, Status> {
    let current = member.level();
    if current.is_lowered {
        return Err(failed_precondition("cluster has a downgrade job in progress"));
    }

    match version.parse::<u32>() {
        Ok(level) if level >= feature_level::DOWNGRADE_TARGET_MIN && level < current.number => Ok(level),
        _ => Err(invalid_target(version)),
    }
}

/// The error for a `version` that is no valid target. The texts are etcd's, because clientv3 matches on them.
fn invalid_target(version: &str) -> Status {
    let is_well_formed = version.split('.').all(|part| part.parse::<u64>().is_ok());
    let text =
        if is_well_formed { "invalid downgrade target version" } else { "wrong downgrade target version format" };
    Status::new(Code::InvalidArgument, format!("etcdserver: {text}"))
}

fn failed_precondition(why: &str) -> Status {
    Status::new(Code::FailedPrecondition, format!("etcdserver: {why}"))
}
