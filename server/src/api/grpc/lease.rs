//! The Lease service: ids and the shortest TTL are chosen here, everything else through the log or by the lessor.

use crate::api::grpc::answer::{End, Pieces};
use crate::api::grpc::frame::Messages;
use crate::api::grpc::kv::unexpected;
use crate::api::grpc::limits::KEEP_ALIVES_IN_FLIGHT;
use crate::api::grpc::status::Status;
use crate::api::grpc::{Session, frame};
use crate::fairness::Class;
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
use std::task::Poll;

/// `Lease.LeaseGrant`: ID 0 asks for any id, and a TTL below the floor is raised to it.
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
            session.fill(&mut response.header);
            Ok(response)
        }
        other => Err(unexpected("lease grant", &other)),
    }
}

/// `Lease.LeaseRevoke`.
pub async fn revoke(session: Session, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse, Status> {
    match session.propose(Request::LeaseRevoke(request)).await? {
        Response::LeaseRevoke(mut response) => {
            session.fill(&mut response.header);
            Ok(response)
        }
        other => Err(unexpected("lease revoke", &other)),
    }
}

/// `Lease.LeaseKeepAlive`: one answer per request, in order; an unknown lease is answered with TTL 0.
pub async fn keep_alive(session: Session, messages: Messages) -> Result<Pieces, Status> {
    let renewals = Box::new(Renewals { session, messages, responses: VecDeque::new() });
    Ok(Box::pin(stream::unfold(renewals, async |mut renewals| Some((renewals.next().await?, renewals)))))
}

/// One stream of keep-alives.
struct Renewals {
    session: Session,
    messages: Messages,
    /// The rest of the last batch. A batch ends before its first response is sent, so a client that does not read holds
    /// no seats.
    responses: VecDeque<Result<Bytes, End>>,
}

impl Renewals {
    /// Renews the leases of all requests that have arrived, together; returns the next response.
    async fn next(&mut self) -> Option<Result<Bytes, End>> {
        if let Some(response) = self.responses.pop_front() {
            return Some(response);
        }
        let first = self.messages.decode().await.transpose()?;
        let respond = async |request: Result<_, Status>| Ok(frame::encode(&renew(&self.session, request?).await?)?);
        let (mut further, mut has_failed) = (Vec::new(), first.is_err());
        while !has_failed
            && further.len() + 1 < KEEP_ALIVES_IN_FLIGHT
            && let Poll::Ready(Some(request)) =
                poll_fn(|cx| Poll::Ready(pin!(self.messages.decode()).poll(cx).map(Result::transpose))).await
        {
            has_failed = request.is_err();
            further.push(request);
        }
        if further.is_empty() {
            return Some(respond(first).await);
        }
        self.responses = Box::pin(join_all([first].into_iter().chain(further).map(respond))).await.into();
        self.responses.pop_front()
    }
}

async fn renew(session: &Session, request: pb::LeaseKeepAliveRequest) -> Result<pb::LeaseKeepAliveResponse, Status> {
    // As in etcd, the revision is taken before the renewal: it must not include later writes. The term is taken after
    // it, since a new leader may have renewed the lease.
    let member = &session.server.member;
    let revision = member.header(0).revision;
    let caller = session.identify().await?;
    let queues = session.origin.queues(&caller);
    let _seat = queues.take(Class::KeepAlive, 1).await;
    session.account(&caller, &Folders::default(), Cost { requests: 1, ..Cost::default() });
    let mut response = match member.lease_keep_alive(&caller, request.id).await {
        Err(Error::LeaseNotFound) => pb::LeaseKeepAliveResponse { id: request.id, ..Default::default() },
        other => other?,
    };
    response.header = Some(member.header(revision));
    Ok(response)
}

/// `Lease.LeaseTimeToLive`: an unknown lease is answered with TTL -1.
pub async fn time_to_live(
    session: Session,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let mut response = match session.server.member.lease_time_to_live(&session.caller, request).await {
        Err(Error::LeaseNotFound) => pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() },
        other => other?,
    };
    session.fill(&mut response.header);
    Ok(response)
}

/// `Lease.LeaseLeases`.
pub async fn leases(session: Session, _: pb::LeaseLeasesRequest) -> Result<pb::LeaseLeasesResponse, Status> {
    let mut response = session.server.member.lease_leases(&session.caller).await?;
    session.fill(&mut response.header);
    Ok(response)
}

/// A positive id that is unlikely to be in use: the lessor refuses it if it is.
///
/// Each `RandomState` is keyed by the operating system's randomness and a counter, which is random enough for a name.
fn random_id() -> i64 {
    let id = RandomState::new().hash_one(()) >> 1;
    i64::try_from(id).expect("63 bits fit").max(1)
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
