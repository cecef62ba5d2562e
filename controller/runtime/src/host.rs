//! What a replica needs from the machine besides the store: a clock, and a place where effects run.
//!
//! With these behind a trait, a replica is one future that spawns nothing. A simulation can then run the same code on a
//! clock of its own.

use crate::kv::Error;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::task::JoinSet;

/// The current time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// Milliseconds of a monotonic clock, for waits.
    pub ms: u64,
    /// The wall clock's time since 1970, for timestamps.
    pub unix: Duration,
}

/// Work in the outside world, which ends with a result or with the text of an error.
pub type Effect = BoxFuture<'static, Result<Bytes, String>>;

/// A machine, real or simulated.
pub trait Host: Clone + Send + Sync + 'static {
    /// Reads the clocks.
    fn now(&self) -> Moment;

    /// Waits until [`Moment::ms`] has reached `ms`.
    fn sleep_until(&self, ms: u64) -> impl Future<Output = ()> + Send;

    /// Runs an effect. Dropping the result stops it.
    fn perform(&self, effect: Effect) -> Effect;

    /// Waits for a time.
    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send {
        self.sleep_until(self.now().ms + time.as_millis() as u64)
    }

    /// Waits for the response to a request. After `limit`, the outcome is unknown.
    fn timeout<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, Error>> + Send,
    ) -> impl Future<Output = Result<T, Error>> + Send {
        async move {
            tokio::select! {
                biased;
                response = request => response,
                () = self.sleep(limit) => Err(Error::Unknown("timed out".to_owned())),
            }
        }
    }
}

/// This machine, under Tokio.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    begun: Instant,
    ahead_ms: fn() -> u64,
}

impl Default for Machine {
    fn default() -> Self {
        Self::ahead_by(|| 0)
    }
}

impl Machine {
    /// A machine whose clocks a test can move forward. A sleep that has begun does not notice the move.
    pub fn ahead_by(ahead_ms: fn() -> u64) -> Self {
        Self { begun: Instant::now(), ahead_ms }
    }
}

impl Host for Machine {
    fn now(&self) -> Moment {
        let ahead_ms = (self.ahead_ms)();
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Moment { ms: self.begun.elapsed().as_millis() as u64 + ahead_ms, unix: unix + Duration::from_millis(ahead_ms) }
    }

    async fn sleep_until(&self, ms: u64) {
        let deadline = self.begun + Duration::from_millis(ms.saturating_sub((self.ahead_ms)()));
        // Tokio would round a deadline in the past up to its next tick.
        if deadline > Instant::now() {
            tokio::time::sleep_until(deadline.into()).await;
        }
    }

    fn perform(&self, effect: Effect) -> Effect {
        // In a task of its own, an effect that computes or panics does not hold up the renewal of the lease.
        let mut task = JoinSet::new();
        task.spawn(effect);
        Box::pin(async move {
            let joined = task.join_next().await.expect("the set has a task");
            joined.unwrap_or_else(|error| Err(error.to_string()))
        })
    }
}
