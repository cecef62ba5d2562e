//! Sends a call, retries it where that is safe, and chooses its error when no attempt succeeds.
//!
//! A client should hide the failure of one server. But a write that is sent again may be applied twice, and the client
//! often cannot tell whether the first attempt arrived. So the rules, which are clientv3's, depend on the call:
//!
//! - A **read** is retried while servers are unavailable, first on another endpoint, until the timeout.
//! - A **write** is retried only if it certainly had no effect: no server received it, or a server refused it because
//!   the token was invalid or because that server is a learner. Any other failure ends the call. The outcome is then
//!   unknown, unless the server's error proves that the write had no effect.
//!
//! Invariant: every attempt of a write except the last had no effect.

use crate::client::Client;
use crate::connection::{Connection, Link, SendError};
use crate::error::{Error, ServerError};
use crate::kind::Kind;
use crate::limits::{ATTEMPTS_MAX, TOKEN_RENEWALS_MAX};
use http::HeaderValue;
use std::error::Error as _;
use std::future::Future;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

/// Whether a call may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Safety {
    /// It has no effect on the server.
    Read,
    /// It may have an effect.
    Write,
}

impl Client {
    /// Sends `request` with `send`, and retries as `safety` allows. The server learns how much of the timeout is left.
    pub(crate) async fn call<Q, A, F>(
        &self,
        safety: Safety,
        request: Q,
        send: impl Fn(Link, Request<Q>) -> F,
    ) -> Result<A, Error>
    where
        Q: Clone + prost::Message,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let bytes = request.encoded_len();
        let bytes_max = self.inner.pool.config.send_bytes_max;
        if bytes > bytes_max {
            return Err(Error::TooLarge { bytes, bytes_max });
        }

        self.send_with_retries(safety, |link, time_left| {
            let mut message = Request::new(request.clone());
            if let Some(time_left) = time_left {
                message.set_timeout(time_left);
            }
            send(link, message)
        })
        .await
    }

    /// Opens a stream of responses to `request`. The timeout covers only the opening, so it is not sent to the server,
    /// which would apply it to the whole stream.
    pub(crate) async fn open<Q, A, F>(&self, request: Q, send: impl Fn(Link, Request<Q>) -> F) -> Result<A, Error>
    where
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        self.send_with_retries(Safety::Read, |link, _time_left| send(link, Request::new(request.clone()))).await
    }

    /// Returns a connection with the user's token, for a stream that the caller maintains itself.
    pub(crate) async fn link(&self) -> Result<Link, Error> {
        let pool = &self.inner.pool;
        let connection = pool.connection().await.map_err(|last| Error::Unavailable { last })?;

        let attached = self.inner.tokens.attach(self.link_without_token(connection.clone())).await;
        attached.map_err(|status| pool.report_failure(&status, &connection).into_error(&connection))
    }

    fn link_without_token(&self, connection: Connection) -> Link {
        let config = &self.inner.pool.config;
        Link {
            connection,
            token: None,
            requires_leader: config.require_leader,
            send_bytes_max: config.send_bytes_max,
            receive_bytes_max: config.receive_bytes_max,
        }
    }

    /// Makes attempts until one succeeds, one fails for good, or the time or the attempts are used up.
    async fn send_with_retries<A, F>(
        &self,
        safety: Safety,
        send: impl Fn(Link, Option<Duration>) -> F,
    ) -> Result<A, Error>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let pool = &self.inner.pool;
        let deadline = self.timeout.map(|timeout| Instant::now() + timeout);
        let mut retries = Retries { safety, last_error: None, token_renewals: 0 };

        for _ in 0..ATTEMPTS_MAX {
            let connection = match with_deadline(deadline, pool.connection()).await {
                Some(Ok(connection)) => connection,
                Some(Err(last)) => {
                    retries.last_error = Some(Error::Unavailable { last });
                    continue;
                }
                None => return Err(retries.into_timeout_error()),
            };

            // The call itself is not sent yet, so even a write may be retried after a failed login.
            let attaching = self.inner.tokens.attach(self.link_without_token(connection.clone()));
            let link = match with_deadline(deadline, attaching).await {
                Some(Ok(link)) => link,
                Some(Err(status)) => match pool.report_failure(&status, &connection) {
                    Failure::Server(error) if error.code != Code::Unavailable => return Err(Error::Server(error)),
                    failure => {
                        retries.last_error = Some(failure.into_error(&connection));
                        continue;
                    }
                },
                None => return Err(retries.into_timeout_error()),
            };

            let token = link.token.clone();
            let responses_before = connection.response_count();
            let time_left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let failure = match with_deadline(deadline, send(link, time_left)).await {
                Some(Ok(response)) => {
                    pool.report_success(&connection);
                    return Ok(response.into_inner());
                }
                Some(Err(status)) => pool.report_failure(&status, &connection),
                None => {
                    // If the server has not answered any request during this attempt, it may be frozen or unreachable.
                    // Disconnect, so that later calls try another endpoint.
                    if connection.response_count() == responses_before {
                        pool.disconnect(&connection);
                    }
                    return Err(safety.uncertain(Error::Deadline { last: retries.last_error.map(Box::new) }));
                }
            };

            let may_retry = self.prepare_retry(&failure, token.as_ref(), &mut retries);
            let is_definite = failure.is_definite();
            let error = failure.into_error(&connection);
            if !may_retry {
                return Err(if is_definite { error } else { safety.uncertain(error) });
            }
            retries.last_error = Some(error);
        }

        Err(retries.into_last_error())
    }

    /// Returns whether another attempt may follow `failure`. Discards the attempt's `token` if the server refused it.
    fn prepare_retry(&self, failure: &Failure, token: Option<&HeaderValue>, retries: &mut Retries) -> bool {
        let is_read = retries.safety == Safety::Read;
        let refusal = match failure {
            Failure::NotSent(_) => return true,
            Failure::Broken(_) => return is_read,
            Failure::Server(refusal) => refusal,
        };

        if self.inner.tokens.discard_if_refused(token, refusal.kind) {
            retries.token_renewals += 1;
            return retries.token_renewals <= TOKEN_RENEWALS_MAX;
        }
        if refusal.kind == Kind::LearnerUnsupported {
            // This endpoint is a learner, so a retry helps only if there is another endpoint to try.
            return self.inner.pool.config.endpoints.len() > 1;
        }
        is_read && refusal.code == Code::Unavailable
    }
}

impl Safety {
    /// Converts the error of an attempt that a server may have executed. For a write, it becomes `OutcomeUnknown`.
    fn uncertain(self, error: Error) -> Error {
        match self {
            Self::Read => error,
            Self::Write => Error::OutcomeUnknown { cause: Box::new(error) },
        }
    }
}

/// What a call remembers of its failed attempts. None of them had an effect.
struct Retries {
    safety: Safety,
    last_error: Option<Error>,
    token_renewals: u32,
}

impl Retries {
    /// Returns the call's error when its deadline passes before the next attempt is sent.
    fn into_timeout_error(self) -> Error {
        let is_read = self.safety == Safety::Read;
        match self.into_last_error() {
            error @ Error::Unavailable { .. } => error,
            error if is_read => Error::Deadline { last: Some(Box::new(error)) },
            error => error,
        }
    }

    /// Returns the call's error when no attempt is left.
    fn into_last_error(self) -> Error {
        let Some(error) = self.last_error else {
            return Error::Unavailable { last: "no connection in time".to_owned() };
        };

        match (self.safety, error) {
            (Safety::Read, error) => error,
            (Safety::Write, error @ (Error::Unavailable { .. } | Error::Server(_))) => error,
            // The write was not applied, but `Error::outcome` would report the other variants as unknown.
            (Safety::Write, error) => Error::Unavailable { last: error.to_string() },
        }
    }
}

/// Why one attempt failed.
pub(crate) enum Failure {
    /// No server received the request.
    NotSent(String),
    /// The connection broke, and the server may have received the request.
    Broken(String),
    /// The server responded with an error.
    Server(ServerError),
}

impl Failure {
    /// Classifies a status. If the status has a source error, tonic created it from a local failure; otherwise the
    /// server sent it.
    pub(crate) fn from_status(status: &Status, connection: &Connection) -> Self {
        let Some(source) = status.source() else {
            return Self::Server(ServerError::new(status, &connection.endpoint.text));
        };

        match source.downcast_ref::<SendError>() {
            Some(SendError::NotSent(detail)) => Self::NotSent(detail.clone()),
            Some(SendError::Broken(detail)) => Self::Broken(detail.clone()),
            None => Self::Broken(status.message().to_owned()),
        }
    }

    /// Whether the attempt certainly had no effect.
    fn is_definite(&self) -> bool {
        match self {
            Self::NotSent(_) => true,
            Self::Broken(_) => false,
            Self::Server(error) => error.is_definite(),
        }
    }

    /// Converts the failure into the error that a read would return.
    pub(crate) fn into_error(self, connection: &Connection) -> Error {
        let endpoint = connection.endpoint.text.clone();
        match self {
            Self::NotSent(detail) => Error::Unavailable { last: format!("{endpoint}: {detail}") },
            Self::Broken(detail) => Error::Broken { endpoint, detail },
            Self::Server(error) if error.code == Code::DeadlineExceeded => {
                Error::Deadline { last: Some(Box::new(Error::Server(error))) }
            }
            Self::Server(error) => Error::Server(error),
        }
    }
}

/// Waits for `future`. Returns `None` if the deadline passes first.
async fn with_deadline<T>(deadline: Option<Instant>, future: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, future).await.ok(),
        None => Some(future.await),
    }
}

#[cfg(test)]
mod tests;
