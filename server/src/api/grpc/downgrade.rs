//! `Maintenance.Downgrade`. Its versions are feature levels.

use super::Session;
use super::status::{Code, Status};
use crate::member::handle::MemberHandle;
use mechi_core::feature;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb::{self as pb, downgrade_request::DowngradeAction};
use mechi_proto::mechipb::{Downgrade, FeatureLevel, command::Request};

/// Validates, enables or cancels a downgrade. The answer has the level before the call.
pub async fn downgrade(session: Session, request: pb::DowngradeRequest) -> Result<pb::DowngradeResponse, Status> {
    let action = DowngradeAction::try_from(request.action)
        .map_err(|_| Status::unknown_choice("downgrade action", request.action))?;
    let member = &session.server.member;
    member.linearize().await?;
    let current = member.level().number;
    let command = match action {
        DowngradeAction::Validate => target(member, &request.version).map(|_| None)?,
        DowngradeAction::Enable => Some(Request::Downgrade(Downgrade { level: target(member, &request.version)? })),
        DowngradeAction::Cancel if current == feature::LEVEL => return Err(refused("no inflight downgrade job")),
        DowngradeAction::Cancel => Some(Request::FeatureLevel(FeatureLevel { level: feature::LEVEL })),
    };
    if let Some(command) = command {
        session.propose(command).await?;
    }
    Ok(pb::DowngradeResponse { header: Some(member.header(0)), version: current.to_string() })
}

/// Reads the target level, and checks that the cluster can go there.
fn target(member: &MemberHandle, version: &str) -> Result<u32, Status> {
    let current = member.level();
    if current.is_lowered {
        return Err(refused("cluster has a downgrade job in progress"));
    }
    if current.number < feature::DOWNGRADE {
        return Err(Error::NotCapable.into());
    }
    let Some(level) = version.parse().ok().filter(|level| *level < current.number) else {
        // clientv3 knows an error by its exact text.
        let is_version = !version.is_empty() && version.split('.').all(|part| part.parse::<u64>().is_ok());
        let text =
            if is_version { "invalid downgrade target version" } else { "wrong downgrade target version format" };
        return Err(Status::new(Code::InvalidArgument, format!("etcdserver: {text}")));
    };
    match member.downgrade_obstacle(level) {
        Some(obstacle) => Err(refused(&format!("the cluster cannot go to feature level {level}: {obstacle}"))),
        None => Ok(level),
    }
}

fn refused(why: &str) -> Status {
    Status::new(Code::FailedPrecondition, format!("etcdserver: {why}"))
}
