//! Detects idle connections, so that the listener can close them.

use super::limits::WATCH_SECONDS_MAX;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Counts the requests of a connection whose responses have not ended.
#[derive(Clone, Default)]
pub(super) struct Activity {
    open_requests: watch::Sender<usize>,
}

/// Counts as one request until it is dropped.
pub(super) struct Busy {
    activity: Activity,
}

impl Activity {
    pub(super) fn begin(&self) -> Busy {
        self.open_requests.send_modify(|count| *count += 1);
        Busy { activity: self.clone() }
    }

    /// Waits until the connection has had no request for `idle_timeout`.
    ///
    /// An open request extends the wait, but only by the maximum duration of a watch. Without that limit, a client that
    /// stops reading a response would keep its connection for ever.
    pub(super) async fn idle(&self, idle_timeout: Duration) {
        let mut open_requests = self.open_requests.subscribe();
        loop {
            let is_busy = *open_requests.borrow_and_update() > 0;
            let extension = if is_busy { Duration::from_secs(WATCH_SECONDS_MAX) } else { Duration::ZERO };

            if timeout(idle_timeout.saturating_add(extension), open_requests.changed()).await.is_err() {
                return;
            }
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.activity.open_requests.send_modify(|count| *count -= 1);
    }
}
