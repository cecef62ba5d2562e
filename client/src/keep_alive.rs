//! Keeps a lease alive in the background as long as its handle exists.

use crate::client::Client;
use crate::error::{Error, LeaseEnd};
use crate::kind::Kind;
use crate::limits::{KEEP_ALIVE_ANSWER_MAX, KEEP_ALIVE_PAUSE_MIN};
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::{Response, Status};

/// Keeps a lease alive until it is dropped, and reports when the lease is lost. Dropping it does not revoke the lease.
#[derive(Debug)]
pub struct KeepAlive {
    id: i64,
    state: watch::Receiver<State>,
    task: JoinHandle<()>,
}

#[derive(Clone, Debug)]
enum State {
    Kept(pb::LeaseKeepAliveResponse),
    Lost(LeaseEnd),
}

impl KeepAlive {
    /// The lease.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// The newest response.
    pub fn latest(&self) -> Result<pb::LeaseKeepAliveResponse, LeaseEnd> {
        match &*self.state.borrow() {
            State::Kept(answer) => Ok(*answer),
            State::Lost(end) => Err(*end),
        }
    }

    /// Waits for the next response. Only the newest response is kept.
    pub async fn next(&mut self) -> Result<pb::LeaseKeepAliveResponse, LeaseEnd> {
        if self.state.changed().await.is_err() {
            return Err(self.latest().err().unwrap_or(LeaseEnd::Unconfirmed { id: self.id }));
        }
        match &*self.state.borrow_and_update() {
            State::Kept(answer) => Ok(*answer),
            State::Lost(end) => Err(*end),
        }
    }

    /// Waits until the lease is lost.
    pub async fn lost(&mut self) -> LeaseEnd {
        let id = self.id;
        match self.state.wait_for(|state| matches!(state, State::Lost(_))).await.as_deref() {
            Ok(State::Lost(end)) => *end,
            _ => LeaseEnd::Unconfirmed { id },
        }
    }
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Client {
    /// Keeps a lease alive. Returns after the first renewal.
    ///
    /// A task renews the lease whenever a third of its TTL has passed, on another endpoint if the current one fails.
    /// The lease counts as lost once its TTL has passed since the last successful renewal was sent.
    ///
    /// - Errors: [`Error::LeaseLost`] if the lease does not exist; otherwise as [`Client::lease_keep_alive_once`].
    ///
    /// ```
    /// use mechi_client::Put;
    ///
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// let lease = client.lease_grant(600, 0).await?.id;
    /// let keep_alive = client.lease_keep_alive(lease).await?;
    /// client.put_with(Put::new("workers/a", "up").lease(lease)).await?;
    /// // A worker runs here, and stops when `keep_alive.lost()` returns.
    /// drop(keep_alive);
    ///
    /// client.lease_revoke(lease).await?;
    /// assert_eq!(client.get("workers/a").await?, None);
    /// # Ok(()) });
    /// ```
    pub async fn lease_keep_alive(&self, id: i64) -> Result<KeepAlive, Error> {
        let asked = Instant::now();
        let first = self.lease_keep_alive_once(id).await?;
        if first.ttl <= 0 {
            return Err(Error::LeaseLost(LeaseEnd::Gone { id }));
        }
        let (tell, state) = watch::channel(State::Kept(first));
        let task = tokio::spawn(keep(self.with_timeout(KEEP_ALIVE_ANSWER_MAX), first, asked, tell));
        Ok(KeepAlive { id, state, task })
    }

    /// Renews a lease once. For a lease that does not exist the response's TTL is 0. Renewing twice is harmless, so the
    /// call is retried like a read.
    pub async fn lease_keep_alive_once(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        self.open(pb::LeaseKeepAliveRequest { id }, |link, message| async move {
            let asks = futures_util::stream::iter([message.into_inner()]);
            let mut answers = link.lease().lease_keep_alive(asks).await?.into_inner();
            match answers.message().await? {
                Some(answer) => Ok(Response::new(answer)),
                None => Err(Status::unavailable("the server ended the stream without a response")),
            }
        })
        .await
    }
}

async fn keep(client: Client, first: pb::LeaseKeepAliveResponse, asked: Instant, tell: watch::Sender<State>) {
    let (id, mut asked, mut ttl) = (first.id, asked, seconds(first.ttl));
    loop {
        tokio::time::sleep_until(asked + (ttl / 3).max(KEEP_ALIVE_PAUSE_MIN)).await;
        // The TTL is counted from before the request, so it ends here before it ends on the server.
        let answered = tokio::time::timeout_at(asked + ttl, ask(&client, id)).await;
        match answered {
            Ok(Ok((at, answer))) => {
                (asked, ttl) = (at, seconds(answer.ttl));
                tell.send_replace(State::Kept(answer));
            }
            Ok(Err(end)) => {
                tell.send_replace(State::Lost(end));
                return;
            }
            Err(_) => {
                tell.send_replace(State::Lost(LeaseEnd::Unconfirmed { id }));
                return;
            }
        }
    }
}

/// Sends renewals until one is answered. Returns when that one was sent.
async fn ask(client: &Client, id: i64) -> Result<(Instant, pb::LeaseKeepAliveResponse), LeaseEnd> {
    loop {
        let begun = Instant::now();
        match client.lease_keep_alive_once(id).await {
            Ok(answer) if answer.ttl > 0 => return Ok((begun, answer)),
            Ok(_) => return Err(LeaseEnd::Gone { id }),
            Err(error) => match error.kind() {
                Kind::LeaseNotFound => return Err(LeaseEnd::Gone { id }),
                Kind::PermissionDenied | Kind::AuthFailed => return Err(LeaseEnd::Refused { id }),
                _ => {
                    tracing::debug!(id, %error, "a lease was not kept alive, asking again");
                    tokio::time::sleep(KEEP_ALIVE_PAUSE_MIN).await;
                }
            },
        }
    }
}

/// A TTL as a duration; servers grant at most 9,000,000,000 seconds.
fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.clamp(0, 9_000_000_000) as u64)
}
