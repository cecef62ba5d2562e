//! Keeps a lease alive in the background as long as its handle exists.
//!
//! A task renews the lease whenever a third of its TTL has passed. If no server responds, the lease expires without
//! the holder being told, so the task also keeps its own deadline.
//!
//! Invariant: the task measures the TTL from just before it sends a renewal, while the server measures it from the
//! renewal's arrival, which is later. So the handle reports the loss no later than the server can let the lease expire.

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
///
/// # Examples
///
/// A worker stops as soon as it cannot be sure of its lease:
///
/// ```
/// # async fn work() {}
/// # mechi_harness::fixtures::doc_test(async |client| {
/// let lease = client.lease_grant(600, 0).await?.id;
/// let mut keep_alive = client.lease_keep_alive(lease).await?;
///
/// tokio::select! {
///     () = work() => println!("done"),
///     end = keep_alive.lost() => println!("stopped: {end}"),
/// }
/// client.lease_revoke(lease).await?;
/// # Ok(()) });
/// ```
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

impl State {
    fn to_result(&self) -> Result<pb::LeaseKeepAliveResponse, LeaseEnd> {
        match self {
            Self::Kept(response) => Ok(*response),
            Self::Lost(end) => Err(*end),
        }
    }
}

impl KeepAlive {
    /// The lease's id.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// Returns the response to the newest renewal, or why the lease is lost.
    pub fn latest(&self) -> Result<pb::LeaseKeepAliveResponse, LeaseEnd> {
        self.state.borrow().to_result()
    }

    /// Waits for the response to the next renewal, or for the loss of the lease. Only the newest response is kept.
    pub async fn next(&mut self) -> Result<pb::LeaseKeepAliveResponse, LeaseEnd> {
        let task_has_ended = self.state.changed().await.is_err();
        if task_has_ended {
            return Err(self.latest().err().unwrap_or(LeaseEnd::Unconfirmed { id: self.id }));
        }

        self.state.borrow_and_update().to_result()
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
    /// # Errors
    ///
    /// [`Error::LeaseLost`] if the lease does not exist, and the errors of [`Client::lease_keep_alive_once`].
    ///
    /// # Examples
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
        let sent_at = Instant::now();
        let response = self.lease_keep_alive_once(id).await?;
        if response.ttl <= 0 {
            return Err(Error::LeaseLost(LeaseEnd::Gone { id }));
        }

        let (state_tx, state) = watch::channel(State::Kept(response));
        let client = self.with_timeout(KEEP_ALIVE_ANSWER_MAX);
        let task = tokio::spawn(renew_until_lost(client, Renewal { sent_at, response }, state_tx));
        Ok(KeepAlive { id, state, task })
    }

    /// Renews a lease once. For a lease that does not exist the response's TTL is 0. Renewing twice is harmless, so the
    /// call is retried like a read.
    pub async fn lease_keep_alive_once(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        self.open(pb::LeaseKeepAliveRequest { id }, |link, message| async move {
            let requests = futures_util::stream::iter([message.into_inner()]);
            let mut responses = link.lease().lease_keep_alive(requests).await?.into_inner();
            match responses.message().await? {
                Some(response) => Ok(Response::new(response)),
                None => Err(Status::unavailable("the server ended the stream without a response")),
            }
        })
        .await
    }
}

/// A renewal that a server has confirmed.
struct Renewal {
    sent_at: Instant,
    response: pb::LeaseKeepAliveResponse,
}

impl Renewal {
    /// When the following renewal is due.
    fn next_due_at(&self) -> Instant {
        self.sent_at + (self.ttl() / 3).max(KEEP_ALIVE_PAUSE_MIN)
    }

    /// The earliest time at which the server can let the lease expire.
    fn expires_at(&self) -> Instant {
        self.sent_at + self.ttl()
    }

    /// The lease's TTL. Servers grant at most 9,000,000,000 seconds.
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.response.ttl.clamp(0, 9_000_000_000) as u64)
    }
}

/// Renews a lease periodically until it is lost. `last` is the most recent confirmed renewal. Publishes each response
/// to `state`, and finally the reason for the loss.
async fn renew_until_lost(client: Client, mut last: Renewal, state: watch::Sender<State>) {
    let id = last.response.id;

    let end = loop {
        tokio::time::sleep_until(last.next_due_at()).await;

        match tokio::time::timeout_at(last.expires_at(), renew(&client, id)).await {
            Ok(Ok(renewal)) => {
                state.send_replace(State::Kept(renewal.response));
                last = renewal;
            }
            Ok(Err(end)) => break end,
            Err(_elapsed) => break LeaseEnd::Unconfirmed { id },
        }
    };
    state.send_replace(State::Lost(end));
}

/// Sends renewals until a server confirms one, or refuses it for good.
async fn renew(client: &Client, id: i64) -> Result<Renewal, LeaseEnd> {
    loop {
        let sent_at = Instant::now();
        let error = match client.lease_keep_alive_once(id).await {
            Ok(response) if response.ttl > 0 => return Ok(Renewal { sent_at, response }),
            Ok(_) => return Err(LeaseEnd::Gone { id }),
            Err(error) => error,
        };

        match error.kind() {
            Kind::LeaseNotFound => return Err(LeaseEnd::Gone { id }),
            Kind::PermissionDenied | Kind::AuthFailed => return Err(LeaseEnd::Refused { id }),
            _ => {}
        }

        tracing::debug!(id, %error, "a lease was not kept alive, asking again");
        tokio::time::sleep(KEEP_ALIVE_PAUSE_MIN).await;
    }
}
