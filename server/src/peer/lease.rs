//! Forwards lease requests over the urgent lane to the leader, whose *lessor* keeps the deadlines of all leases.

use super::hello::Lane;
use super::shared::Shared;
use mechi_core::lease::Remaining;
use mechi_core::outcome::Error;
use mechi_core::types::{LeaseId, MemberId};
use mechi_proto::mechipeerpb::peer_client::PeerClient;
use mechi_proto::mechipeerpb::{PeerLeaseRequest, PeerLeaseResponse};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Response, Status};

/// The errors that the leader's lessor can return. Any other status is a failure of the connection.
const ERRORS: [Error; 9] = [
    Error::NotLeader,
    Error::NoLeader,
    Error::LeaderChanged,
    Error::Timeout,
    Error::TimeoutWaitAppliedIndex,
    Error::TooManyRequests,
    Error::LeaseNotFound,
    Error::Stopped,
    Error::Corrupt,
];

/// Renews a lease at the leader; returns its new time to live in seconds, 0 or less if there is no such lease.
pub(super) async fn keep_alive(shared: &Shared, leader: MemberId, id: LeaseId, time: Duration) -> Result<i64, Error> {
    let mut client = client(shared, leader)?;
    let request = shared.dialer.request(PeerLeaseRequest { id: id.0 }, leader, Lane::Urgent);
    let response = within(time, client.keep_alive(request)).await?;
    Ok(response.ttl)
}

/// Asks the leader how long a lease has left.
pub(super) async fn time_to_live(
    shared: &Shared,
    leader: MemberId,
    id: LeaseId,
    time: Duration,
) -> Result<Option<Remaining>, Error> {
    let mut client = client(shared, leader)?;
    let request = shared.dialer.request(PeerLeaseRequest { id: id.0 }, leader, Lane::Urgent);
    let PeerLeaseResponse { ttl, granted_ttl } = within(time, client.time_to_live(request)).await?;

    // A missing lease is encoded as a `granted_ttl` of 0, which no real lease has. `ttl` cannot show this, because it
    // is also 0 for an overdue lease.
    Ok((granted_ttl > 0).then_some(Remaining { ttl, granted_ttl }))
}

/// A client on the urgent connection to `leader`; `NoLeader` while that is down.
fn client(shared: &Shared, leader: MemberId) -> Result<PeerClient<tonic::transport::Channel>, Error> {
    let member = shared.member(leader).ok_or(Error::NoLeader)?;
    let channel = member.channel.lock().as_ref().map(|(channel, _)| channel.clone());
    channel.map(PeerClient::new).ok_or(Error::NoLeader)
}

/// Waits for the response of `call`, and turns its failure into a lessor's error.
async fn within(
    time: Duration,
    call: impl Future<Output = Result<Response<PeerLeaseResponse>, Status>>,
) -> Result<PeerLeaseResponse, Error> {
    let answer = timeout(time, call).await.map_err(|_| Error::Timeout)?;
    answer.map(Response::into_inner).map_err(|status| from_status(&status))
}

/// Decodes the error that [`to_status`] has encoded.
fn from_status(status: &Status) -> Error {
    match ERRORS.iter().find(|error| error.to_string() == status.message()) {
        Some(error) => error.clone(),
        // The connection broke: it is unknown whether the lease was renewed, and the leader may have changed.
        None => Error::LeaderChanged,
    }
}

/// Encodes a lessor's error for the other member, which recognises it by its text.
pub(super) fn to_status(error: Error) -> Status {
    Status::new(Code::Unavailable, error.to_string())
}
