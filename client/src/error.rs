//! Errors, grouped by what the caller has to do.

use crate::kind::Kind;
use std::fmt;
pub use tonic::Code;

/// Why a call failed.
///
/// | variant | meaning | effect of a write | what to do |
/// | --- | --- | --- | --- |
/// | [`Server`](Error::Server) | the server refused, with etcd's message | none, see [`Error::outcome`] | depends on the kind |
/// | [`OutcomeUnknown`](Error::OutcomeUnknown) | it was sent, without a response | **unknown** | read, or guard the write by a compare |
/// | [`Unavailable`](Error::Unavailable) | no server was reached; not sent | none | retry later |
/// | [`Deadline`](Error::Deadline) | a read timed out | | retry with a longer timeout |
/// | [`Broken`](Error::Broken) | the connection broke during a read | | retry |
/// | [`WatchCompacted`](Error::WatchCompacted) | the watch's next events are compacted | | list again, watch from there |
/// | [`WatchCanceled`](Error::WatchCanceled) | the server ended the watch | | depends on the reason |
/// | [`ListCompacted`](Error::ListCompacted) | a list's revision was compacted between pages | | list again |
/// | [`LeaseLost`](Error::LeaseLost) | the lease is not kept alive any more | | get a new lease |
/// | [`TooLarge`](Error::TooLarge) | the request exceeds the client's limit; not sent | none | send smaller requests |
/// | [`Config`](Error::Config) | the configuration or a request is invalid; not sent | none | correct it |
/// | [`Closed`](Error::Closed) | the client's runtime is shutting down | | |
///
/// # Examples
///
/// [`Error::kind`] says why a call failed, and [`Error::outcome`] whether a failed write may have been applied.
///
/// ```
/// use mechi_client::{Kind, Outcome, Put};
///
/// # mechi_harness::fixtures::doc_test(async |client| {
/// let unknown_lease = 42;
/// let error = client.put_with(Put::new("workers/a", "up").lease(unknown_lease)).await.unwrap_err();
///
/// assert_eq!(error.kind(), Kind::LeaseNotFound);
/// assert_eq!(error.outcome(), Outcome::NotApplied);
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The server answered with an error.
    #[error("{0}")]
    Server(ServerError),
    /// A write was sent, and got no definite response. It may have been applied, may be applied later, or may be lost.
    /// This library does not send it again.
    #[error("outcome unknown: {cause}")]
    OutcomeUnknown {
        /// The failure.
        cause: Box<Error>,
    },
    /// No server could be reached, so nothing was sent.
    #[error("no endpoint available, nothing was sent: {last}")]
    Unavailable {
        /// The last attempt's error.
        last: String,
    },
    /// The call timed out.
    #[error("{}", Deadline(.last))]
    Deadline {
        /// The error of the last failed attempt, if there was one.
        last: Option<Box<Error>>,
    },
    /// The connection broke after the request was sent.
    #[error("connection to {endpoint} broke: {detail}")]
    Broken {
        /// The endpoint's address.
        endpoint: String,
        /// What happened.
        detail: String,
    },
    /// The next revision of a watch is compacted, so its events are lost.
    #[error("etcdserver: mvcc: required revision has been compacted (compact revision {compact_revision})")]
    WatchCompacted {
        /// The oldest revision that can still be watched from.
        compact_revision: i64,
    },
    /// The server ended a watch for another reason, or refused it.
    #[error("watch canceled: {reason}")]
    WatchCanceled {
        /// The server's message; may be empty.
        reason: String,
    },
    /// The revision of a list was compacted between two pages.
    #[error("etcdserver: mvcc: required revision has been compacted (list at revision {revision})")]
    ListCompacted {
        /// The revision of the list.
        revision: i64,
    },
    /// A lease is not kept alive any more.
    #[error("{0}")]
    LeaseLost(LeaseEnd),
    /// The configuration or a request is invalid.
    #[error("{0}")]
    Config(String),
    /// A request exceeds [`Config::send_bytes_max`](crate::Config::send_bytes_max). The message is grpc-go's.
    #[error("trying to send message larger than max ({bytes} vs. {bytes_max})")]
    TooLarge {
        /// Its size.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The client's runtime is shutting down.
    #[error("the client is closed")]
    Closed,
}

/// A server's error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerError {
    /// The kind of error, from the message.
    pub kind: Kind,
    /// The gRPC code.
    pub code: Code,
    /// The message.
    pub message: String,
    /// The endpoint that answered.
    pub endpoint: String,
}

/// Why a lease is not kept alive any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseEnd {
    /// It does not exist any more, and its keys are deleted.
    #[error("lease {id:016x} expired or was revoked")]
    Gone {
        /// The lease.
        id: i64,
    },
    /// Its TTL passed without a response: it may have expired, or soon will.
    #[error("lease {id:016x} was not confirmed within its time to live")]
    Unconfirmed {
        /// The lease.
        id: i64,
    },
    /// The server refuses to renew it, for example because the user may not write its keys.
    #[error("lease {id:016x} may not be kept alive")]
    Refused {
        /// The lease.
        id: i64,
    },
}

/// The outcome of a write that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It had no effect and never will.
    NotApplied,
    /// It may have been applied, may be applied later, or may be lost.
    Unknown,
}

impl Error {
    /// The outcome of a write that failed with this error. Meaningless for reads.
    ///
    /// For [`Kind::NoSpace`] the outcome is unknown: etcd may have applied the write that it refuses.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Server(error) if error.kind == Kind::NoSpace => Outcome::Unknown,
            Self::Server(_) | Self::Unavailable { .. } | Self::Config(_) | Self::TooLarge { .. } => Outcome::NotApplied,
            _ => Outcome::Unknown,
        }
    }

    /// The server's error, if this is one or contains one.
    pub fn server(&self) -> Option<&ServerError> {
        match self {
            Self::Server(error) => Some(error),
            Self::OutcomeUnknown { cause } => cause.server(),
            Self::Deadline { last } => last.as_deref().and_then(Self::server),
            _ => None,
        }
    }

    /// The kind of the server's error; [`Kind::Other`] without one.
    pub fn kind(&self) -> Kind {
        match self {
            Self::WatchCompacted { .. } | Self::ListCompacted { .. } => Kind::Compacted,
            Self::TooLarge { .. } => Kind::RequestTooLarge,
            other => other.server().map_or(Kind::Other, |error| error.kind),
        }
    }

    /// The server's gRPC code, if a server answered.
    pub fn code(&self) -> Option<Code> {
        self.server().map(|error| error.code)
    }
}

impl ServerError {
    /// Converts a server's status.
    pub(crate) fn new(status: &tonic::Status, endpoint: &str) -> Self {
        let kind = match Kind::of(status.message()) {
            Kind::Other if status.code() == Code::Unimplemented => Kind::Unimplemented,
            kind => kind,
        };
        Self { kind, code: status.code(), message: status.message().to_owned(), endpoint: endpoint.to_owned() }
    }

    /// Whether a write that was refused with this error certainly had no effect.
    ///
    /// Errors about timeouts, leaders or a server that stops may occur after the write has entered the log, and so may
    /// errors with the code Unknown. A few errors use one of these gRPC codes although the write certainly had no
    /// effect, so we recognise them by their messages first.
    pub(crate) fn is_definite(&self) -> bool {
        if matches!(self.kind, Kind::TooManyRequests | Kind::NoLeader | Kind::UnhealthyCluster) {
            return true;
        }

        let may_be_in_log = matches!(
            self.code,
            Code::Unavailable
                | Code::DeadlineExceeded
                | Code::Cancelled
                | Code::Aborted
                | Code::Internal
                | Code::Unknown
        );
        !may_be_in_log
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ServerError {}

/// Displays etcd's message for a timeout, followed by the error of the last failed attempt.
struct Deadline<'a>(&'a Option<Box<Error>>);

impl fmt::Display for Deadline<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("context deadline exceeded")?;
        match self.0 {
            Some(last) => write!(f, " (last: {last})"),
            None => Ok(()),
        }
    }
}
