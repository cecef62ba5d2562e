//! Retries a request to S3 after a transient failure. Each attempt is a new request, with a new signature.

use crate::backup::limits::{COMMAND_WAIT_MAX, REQUEST_PAUSE_MAX, RETRIES_MAX, SILENCE_MAX};
use crate::backup::target::User;
use http::StatusCode;
use parking_lot::Mutex;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The pause after the first attempt; it doubles from there.
const FIRST_PAUSE: Duration = Duration::from_millis(100);

/// Time between two lines in which a command says that it waits.
const NOTICE_INTERVAL: Duration = Duration::from_secs(2);

/// A failure that says nothing about the request or the bucket's content.
#[derive(Debug, thiserror::Error)]
pub(super) enum Transient {
    /// The server is overloaded or throttles.
    #[error("{0}")]
    Busy(String),
    /// No response has arrived, or one that S3 would not give, such as a proxy's page.
    #[error("{0}")]
    Unanswered(String),
    /// The response breaks the protocol. If it does so again, the server lacks a feature, and waiting does not help.
    #[error("{0}")]
    Invalid(&'static str),
    /// The credentials have expired earlier than their issuer has said, or than this machine's clock says.
    #[error("{0}")]
    Expired(String),
}

/// Whether this HTTP status and S3 error code mean that the client should retry later.
pub(super) fn is_busy(status: StatusCode, code: Option<&str>) -> bool {
    match status.as_u16() {
        // The last two are from STS.
        400 => matches!(code, Some("RequestTimeout" | "Throttling" | "IDPCommunicationError")),
        408 | 409 | 429 => true,
        // A retry cannot help if the server lacks a feature (501), the HTTP version (505), or space (507).
        501 | 505 | 507 => false,
        _ => status.is_server_error(),
    }
}

/// The retry policy of a bucket, with the state that its requests share.
pub(super) struct Retry {
    user: User,
    /// Whether a request has succeeded, which shows that the endpoint is right.
    has_succeeded: AtomicBool,
    last_notice: Mutex<Instant>,
}

impl Retry {
    pub(super) fn new(user: User) -> Self {
        Self { user, has_succeeded: AtomicBool::new(false), last_notice: Mutex::new(Instant::now()) }
    }

    /// Calls `attempt` until it succeeds, fails for good, or has failed for too long.
    pub(super) fn run<T>(&self, attempt: impl Fn() -> object_store::Result<T>) -> object_store::Result<T> {
        let began = Instant::now();
        let mut pause = FIRST_PAUSE;
        let mut retries = 0;

        loop {
            let error = match attempt() {
                Ok(result) => {
                    self.has_succeeded.store(true, Relaxed);
                    return Ok(result);
                }
                Err(error) => error,
            };
            match transient(&error) {
                Some(cause) if self.should_retry(cause, retries, began.elapsed()) => self.announce(cause),
                _ => return Err(error),
            }

            std::thread::sleep(with_jitter(pause));
            pause = REQUEST_PAUSE_MAX.min(pause * 2);
            retries += 1;
        }
    }

    /// Whether to repeat a request.
    ///
    /// A member tries again by itself later. A command would lose all that it has read, so it waits longer.
    fn should_retry(&self, cause: &Transient, retries: usize, waited: Duration) -> bool {
        match (self.user, cause) {
            (User::Command, Transient::Busy(_)) => waited < COMMAND_WAIT_MAX,
            (User::Command, Transient::Unanswered(_)) if self.has_succeeded.load(Relaxed) => waited < COMMAND_WAIT_MAX,
            (_, Transient::Expired(_)) => retries == 0,
            (User::Member, Transient::Busy(_)) => waited < SILENCE_MAX,
            (_, Transient::Unanswered(_) | Transient::Invalid(_)) => waited < SILENCE_MAX && retries < RETRIES_MAX,
        }
    }

    /// Says now and then why a request is repeated.
    fn announce(&self, cause: &Transient) {
        let mut last_notice = self.last_notice.lock();
        if last_notice.elapsed() < NOTICE_INTERVAL {
            return;
        }

        *last_notice = Instant::now();
        match self.user {
            User::Command => eprintln!("waiting for the bucket, and trying again: {cause}"),
            User::Member => tracing::debug!(%cause, "a request to the bucket is repeated"),
        }
    }
}

/// Finds the [`Transient`] among the causes of an error.
pub(super) fn transient(error: &object_store::Error) -> Option<&Transient> {
    let outermost: &(dyn Error + 'static) = error;
    std::iter::successors(Some(outermost), |&error| error.source()).find_map(|error| error.downcast_ref())
}

/// Returns a time between half of `pause` and all of it, so that requests that failed together do not retry together.
fn with_jitter(pause: Duration) -> Duration {
    let thousandths = jiff::Timestamp::now().subsec_microsecond().unsigned_abs() % 1000;
    pause / 2 + pause / 2 * thousandths / 1000
}
