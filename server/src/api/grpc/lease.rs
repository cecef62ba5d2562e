//! The Lease service. The handlers choose a lease's id and enforce its shortest TTL; the member does the rest.

use super::response_header::CURRENT_REVISION;
use crate::admission::fair_queue::Class;
use crate::api::grpc::frame::{self, Messages};
use crate::api::grpc::limits::KEEP_ALIVES_IN_FLIGHT;
use crate::api::grpc::response::{End, Pieces};
use crate::api::grpc::session::Session;
use crate::api::grpc::status::Status;
use crate::traffic::{Cost, Folders};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream;
use mechi_core::limits::LEASE_TTL_MAX;
use mechi_core::outcome::{Error, Response};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::task::{Context, Poll};

/// `Lease.LeaseGrant`. The id 0 asks for any id. A TTL below the minimum is raised to the minimum.
pub async fn grant(session: Session, mut request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse, Status> {
    if request.ttl > LEASE_TTL_MAX {
        return Err(Error::LeaseTtlTooLarge.into());
    }
    request.ttl = request.ttl.max(session.server.options.lease_ttl_min);
    if request.id == 0 {
        request.id = random_id();
    }

    match session.propose(Request::LeaseGrant(request)).await? {
        Response::LeaseGrant(mut response) => {
            session.fill_header(&mut response.header);
            Ok(response)
        }
        other => Err(Status::unexpected_response("lease grant", &other)),
    }
}

/// A random positive lease id. In the unlikely case that it is already in use, the grant fails.
///
/// Each `RandomState` is keyed by the operating system's randomness and a counter, which is random enough for an id.
fn random_id() -> i64 {
    let id = RandomState::new().hash_one(()) >> 1;
    i64::try_from(id).expect("63 bits fit").max(1)
}

/// `Lease.LeaseRevoke`.
pub async fn revoke(session: Session, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse, Status> {
    match session.propose(Request::LeaseRevoke(request)).await? {
        Response::LeaseRevoke(mut response) => {
            session.fill_header(&mut response.header);
            Ok(response)
        }
        other => Err(Status::unexpected_response("lease revoke", &other)),
    }
}

/// `Lease.LeaseTimeToLive`. The response for an unknown lease has the TTL -1.
pub async fn time_to_live(
    session: Session,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let mut response = match session.server.member.lease_time_to_live(&session.caller, request).await {
        Err(Error::LeaseNotFound) => pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() },
        other => other?,
    };
    session.fill_header(&mut response.header);
    Ok(response)
}

/// `Lease.LeaseLeases`.
pub async fn leases(session: Session, _: pb::LeaseLeasesRequest) -> Result<pb::LeaseLeasesResponse, Status> {
    let mut response = session.server.member.lease_leases(&session.caller).await?;
    session.fill_header(&mut response.header);
    Ok(response)
}

/// `Lease.LeaseKeepAlive`. Each request gets one response, in order. The response for an unknown lease has the TTL 0.
pub async fn keep_alive(session: Session, messages: Messages) -> Result<Pieces, Status> {
    let keep_alives = Box::new(KeepAlives { session, messages, responses: VecDeque::new() });
    Ok(Box::pin(stream::unfold(keep_alives, async |mut keep_alives| {
        let response = keep_alives.next_response().await?;
        Some((response, keep_alives))
    })))
}

/// A keep-alive request, or the error that took its place in the stream.
type Received = Result<pb::LeaseKeepAliveRequest, Status>;

/// One stream of keep-alives.
///
/// Requests that have arrived together form a batch, and are renewed concurrently. A batch is complete before its first
/// response is sent, so unread responses never tie up capacity in the fair queues.
struct KeepAlives {
    session: Session,
    messages: Messages,
    /// The responses of the last batch that have not been sent yet.
    responses: VecDeque<Result<Bytes, End>>,
}

impl KeepAlives {
    /// Returns the next response in wire form, or `None` after the client's last request.
    async fn next_response(&mut self) -> Option<Result<Bytes, End>> {
        if let Some(response) = self.responses.pop_front() {
            return Some(response);
        }

        // Wait for one request, and then add any further requests that have already arrived.
        let first: Received = self.messages.decode().await.transpose()?;
        let mut further = Vec::new();
        if first.is_ok() {
            further = poll_fn(|cx| Poll::Ready(take_arrived(&mut self.messages, KEEP_ALIVES_IN_FLIGHT - 1, cx))).await;
        }
        if further.is_empty() {
            return Some(respond(&self.session, first).await);
        }
        let mut batch = further;
        batch.insert(0, first);

        let renewals = batch.into_iter().map(|request| respond(&self.session, request));
        let responses = Box::pin(join_all(renewals)).await;
        self.responses = responses.into();
        self.responses.pop_front()
    }
}

/// Takes up to `count_max` requests that have already arrived. It stops at an error, which is returned as the last
/// item.
fn take_arrived(messages: &mut Messages, count_max: usize, cx: &mut Context<'_>) -> Vec<Received> {
    let mut requests = Vec::new();
    while requests.len() < count_max {
        let next = pin!(messages.decode::<pb::LeaseKeepAliveRequest>());
        match next.poll(cx) {
            Poll::Ready(Ok(Some(request))) => requests.push(Ok(request)),
            Poll::Ready(Err(status)) => {
                requests.push(Err(status));
                break;
            }
            Poll::Ready(Ok(None)) | Poll::Pending => break,
        }
    }
    requests
}

/// Renews a lease, and encodes the response.
async fn respond(session: &Session, request: Received) -> Result<Bytes, End> {
    let request = request?;
    let note = |status: &Status| session.origin.note_failure(&session.caller, &"LeaseKeepAlive", status);
    let response = renew(session, request).await.inspect_err(note)?;
    Ok(frame::encode(&response)?)
}

async fn renew(session: &Session, request: pb::LeaseKeepAliveRequest) -> Result<pb::LeaseKeepAliveResponse, Status> {
    let member = &session.server.member;
    // As in etcd, the revision is read before the renewal, so that it includes no later writes.
    let revision = member.header(CURRENT_REVISION).revision;

    let caller = session.identify().await?;
    let queues = session.origin.queues(&caller);
    let _seat = queues.take(Class::KeepAlive, 1).await;
    session.record_traffic(&caller, &Folders::default(), Cost { requests: 1, ..Cost::default() });

    let mut response = match member.lease_keep_alive(&caller, request.id).await {
        Err(Error::LeaseNotFound) => pb::LeaseKeepAliveResponse { id: request.id, ..Default::default() },
        other => other?,
    };
    // The term is read after the renewal, since a new leader may have renewed the lease.
    response.header = Some(member.header(revision));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn random_ids_are_positive_and_differ() {
        let ids: BTreeSet<i64> = (0..1000).map(|_| random_id()).collect();
        assert_eq!(ids.len(), 1000);
        assert!(ids.iter().all(|id| *id > 0));
    }
}
