//! The Quota service: sets, deletes and lists the rules that limit key prefixes.

use super::response_header::CURRENT_REVISION;
use crate::admission::fair_queue::Class;
use crate::api::grpc::session::Session;
use crate::api::grpc::status::Status;
use mechi_proto::mechi::v1::{QuotaChangeResponse, QuotaDeleteRequest, QuotaListRequest, QuotaListResponse};
use mechi_proto::mechi::v1::{QuotaSetRequest, QuotaStatus};
use mechi_proto::mechipb::command::Request;

/// `Quota.Set`.
pub async fn set(session: Session, request: QuotaSetRequest) -> Result<QuotaChangeResponse, Status> {
    change(session, Request::QuotaSet(request)).await
}

/// `Quota.Delete`.
pub async fn delete(session: Session, request: QuotaDeleteRequest) -> Result<QuotaChangeResponse, Status> {
    change(session, Request::QuotaDelete(request)).await
}

async fn change(session: Session, request: Request) -> Result<QuotaChangeResponse, Status> {
    session.propose(request).await?;
    Ok(QuotaChangeResponse { header: Some(session.server.member.header(CURRENT_REVISION)) })
}

/// `Quota.List`. The read is linearizable, and waits in the fair queues as a list of keys does.
pub async fn list(session: Session, request: QuotaListRequest) -> Result<QuotaListResponse, Status> {
    let member = &session.server.member;
    let queues = session.queues();
    queues.check_room(Class::List)?;

    member.linearize().await?;
    member.permit(&session.caller, &request)?;
    let mut rules = member.quota_rules(&session.caller, request.limit, Some(&queues)).await;

    let may_change_rules = member.permit(&session.caller, &QuotaSetRequest::default()).is_ok();
    if !may_change_rules {
        hide_unreadable(&mut rules);
    }
    Ok(QuotaListResponse { header: Some(member.header(CURRENT_REVISION)), rules })
}

/// Removes all information about keys that the caller may not read.
fn hide_unreadable(rules: &mut Vec<QuotaStatus>) {
    // `uses` contains only the prefixes that the caller may read.
    rules.retain(|status| !status.uses.is_empty());

    // A rule with a depth covers many folders, and counts the refusals of all of them together. The count would reveal
    // activity in folders that the caller may not read.
    for status in rules {
        let covers_folders = status.rule.as_ref().is_some_and(|rule| rule.depth > 0);
        if covers_folders {
            status.refusals = 0;
        }
    }
}
