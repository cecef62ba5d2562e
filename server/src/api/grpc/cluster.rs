//! The Cluster service: lists, adds, removes and changes members. A response says that the change is in effect.

use crate::api::grpc::status::{Code, Status};
use crate::api::grpc::{Server, Session, header};
use crate::limits::JOIN_TOKEN_SECONDS_MAX;
use mechi_core::apply::state::State;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechi::v1::{JoinTokenRequest, JoinTokenResponse};
use mechi_proto::mechipb::command::Request;
use std::sync::Arc;

/// `Cluster.MemberList`; a linearizable one waits for a read point first.
pub async fn member_list(
    server: Arc<Server>,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Status> {
    if request.linearizable {
        server.member.linearize().await?;
    }
    Ok(pb::MemberListResponse { header: header::without_revision(&server.member), members: server.member.members() })
}

/// `Cluster.MemberAdd`: the member counts towards the quorum only once it has started and keeps up.
pub async fn member_add(session: Session, request: pb::MemberAddRequest) -> Result<pb::MemberAddResponse, Status> {
    let added = session.server.member.new_member(request.peer_ur_ls, request.is_learner)?;
    let member = added.member.clone();
    session.propose(Request::MemberAdd(added)).await?;
    let is_added = |state: &State, id| state.conf.members().any(|member| member == id) || state.left(id);
    session.server.member.in_effect(member.as_ref().map_or(0, |member| member.id), is_added).await?;
    let (header, members) = answer(&session);
    Ok(pb::MemberAddResponse { header, member, members })
}

/// `Cluster.MemberRemove`.
pub async fn member_remove(
    session: Session,
    request: pb::MemberRemoveRequest,
) -> Result<pb::MemberRemoveResponse, Status> {
    session.server.member.remove_member(&session.caller, request.id).await?;
    let (header, members) = answer(&session);
    Ok(pb::MemberRemoveResponse { header, members })
}

/// `Cluster.MemberUpdate`: replaces the peer URLs.
pub async fn member_update(
    session: Session,
    request: pb::MemberUpdateRequest,
) -> Result<pb::MemberUpdateResponse, Status> {
    let member = &session.server.member;
    // As in etcd, an unknown id is reported before invalid URLs; apply reports it.
    let is_known = member.members().iter().any(|known| known.id == request.id);
    if is_known && !member.are_peer_urls(&request.peer_ur_ls) {
        return Err(Error::MemberUrlsInvalid.into());
    }
    session.propose(Request::MemberUpdate(request)).await?;
    let (header, members) = answer(&session);
    Ok(pb::MemberUpdateResponse { header, members })
}

/// `Cluster.MemberPromote`: for a learner that has nearly caught up with the leader.
pub async fn member_promote(
    session: Session,
    request: pb::MemberPromoteRequest,
) -> Result<pb::MemberPromoteResponse, Status> {
    let member = &session.server.member;
    let promotion = async {
        member.check_promotion(request.id).await?;
        session.propose(Request::MemberPromote(request)).await?;
        Ok::<_, Status>(member.in_effect(request.id, |state, id| state.conf.is_voter(id) || state.left(id)).await?)
    };
    let metrics = &member.metrics().server;
    promotion.await.inspect_err(|why| metrics.learner_promote_failures.with_label_values(&[why.text()]).inc())?;
    metrics.learner_promote_successes.inc();
    let (header, members) = answer(&session);
    Ok(pb::MemberPromoteResponse { header, members })
}

/// `Membership.JoinToken`.
pub async fn join_token(
    session: Session,
    JoinTokenRequest { ttl }: JoinTokenRequest,
) -> Result<JoinTokenResponse, Status> {
    if !(1..=JOIN_TOKEN_SECONDS_MAX).contains(&ttl) {
        let text = format!("a join token can be valid for 1 to {JOIN_TOKEN_SECONDS_MAX} seconds, not for {ttl}");
        return Err(Status::new(Code::InvalidArgument, text));
    }
    Ok(session.server.member.create_join_token(&session.caller, ttl * 1000).await?)
}

/// The fields common to all responses: a header without a revision, and the members after the change.
fn answer(session: &Session) -> (Option<pb::ResponseHeader>, Vec<pb::Member>) {
    let member = &session.server.member;
    (header::without_revision(member), member.members())
}
