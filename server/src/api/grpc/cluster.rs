//! The Cluster service: lists, adds, removes and changes members. It also issues the tokens of `mechi join`.
//!
//! A change gets its response only once it is in effect.

use crate::api::grpc::response_header;
use crate::api::grpc::server::Server;
use crate::api::grpc::session::Session;
use crate::api::grpc::status::{Code, Status};
use crate::limits::JOIN_TOKEN_SECONDS_MAX;
use mechi_core::apply::state::State;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechi::v1::{JoinTokenRequest, JoinTokenResponse};
use mechi_proto::mechipb::command::Request;
use std::sync::Arc;

/// `Cluster.MemberList`.
pub async fn member_list(
    server: Arc<Server>,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Status> {
    let member = &server.member;
    if request.linearizable {
        member.linearize().await?;
    }
    Ok(pb::MemberListResponse { header: response_header::without_revision(member), members: member.members() })
}

/// `Cluster.MemberAdd`. The new member counts towards the quorum only once it has started and keeps up.
pub async fn member_add(session: Session, request: pb::MemberAddRequest) -> Result<pb::MemberAddResponse, Status> {
    let member = &session.server.member;
    let addition = member.new_member(request.peer_ur_ls, request.is_learner)?;
    let added = addition.member.clone();
    session.propose(Request::MemberAdd(addition)).await?;

    // Another client may remove the new member at once, which must also end the wait.
    let added_id = added.as_ref().map_or(0, |added| added.id);
    let is_added_or_gone =
        |state: &State, id| state.conf.members().any(|configured| configured == id) || state.has_left(id);
    member.wait_until_in_effect(added_id, is_added_or_gone).await?;

    let header = response_header::without_revision(member);
    Ok(pb::MemberAddResponse { header, member: added, members: member.members() })
}

/// `Cluster.MemberRemove`.
pub async fn member_remove(
    session: Session,
    request: pb::MemberRemoveRequest,
) -> Result<pb::MemberRemoveResponse, Status> {
    let member = &session.server.member;
    member.remove_member(&session.caller, request.id).await?;
    Ok(pb::MemberRemoveResponse { header: response_header::without_revision(member), members: member.members() })
}

/// `Cluster.MemberUpdate`: replaces a member's peer URLs.
pub async fn member_update(
    session: Session,
    request: pb::MemberUpdateRequest,
) -> Result<pb::MemberUpdateResponse, Status> {
    let member = &session.server.member;

    // etcd reports an unknown id before invalid URLs. So the URLs are checked only for a known id. An unknown id is
    // refused when the entry is applied.
    let is_known = member.members().iter().any(|known| known.id == request.id);
    if is_known && !member.are_peer_urls(&request.peer_ur_ls) {
        return Err(Error::MemberUrlsInvalid.into());
    }

    session.propose(Request::MemberUpdate(request)).await?;
    Ok(pb::MemberUpdateResponse { header: response_header::without_revision(member), members: member.members() })
}

/// `Cluster.MemberPromote`: makes a learner a voter, if it has nearly caught up with the leader.
pub async fn member_promote(
    session: Session,
    request: pb::MemberPromoteRequest,
) -> Result<pb::MemberPromoteResponse, Status> {
    let member = &session.server.member;
    let metrics = &member.metrics().server;

    if let Err(status) = promote(&session, request).await {
        metrics.learner_promote_failures.with_label_values(&[status.text()]).inc();
        return Err(status);
    }
    metrics.learner_promote_successes.inc();

    Ok(pb::MemberPromoteResponse { header: response_header::without_revision(member), members: member.members() })
}

/// Proposes a promotion, and waits until the learner is a voter or has been removed.
async fn promote(session: &Session, request: pb::MemberPromoteRequest) -> Result<(), Status> {
    let member = &session.server.member;
    member.check_promotion(request.id).await?;
    session.propose(Request::MemberPromote(request)).await?;
    member.wait_until_in_effect(request.id, |state, id| state.conf.is_voter(id) || state.has_left(id)).await?;
    Ok(())
}

/// `Membership.JoinToken`.
pub async fn join_token(session: Session, request: JoinTokenRequest) -> Result<JoinTokenResponse, Status> {
    let ttl = request.ttl;
    if !(1..=JOIN_TOKEN_SECONDS_MAX).contains(&ttl) {
        let text = format!("a join token can be valid for 1 to {JOIN_TOKEN_SECONDS_MAX} seconds, not for {ttl}");
        return Err(Status::new(Code::InvalidArgument, text));
    }

    let ttl_ms = ttl * 1000;
    Ok(session.server.member.create_join_token(&session.caller, ttl_ms).await?)
}
