//! Tells when a connection is idle.

use super::limits::WATCH_SECONDS_MAX;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Counts the requests of a connection whose responses have not ended.
#[derive(Clone, Default)]
pub(super) struct Activity(watch::Sender<usize>);

/// Counts as one request until it is dropped.
pub(super) struct Busy(Activity);

impl Activity {
    pub(super) fn begin(&self) -> Busy {
        self.0.send_modify(|count| *count += 1);
        Busy(self.clone())
    }

    /// Waits until there was no request for so long, or until a client has not read a watch that is long over.
    pub(super) async fn idle(&self, wait: Duration) {
        let mut count = self.0.subscribe();
        loop {
            let busy_seconds = if *count.borrow_and_update() == 0 { 0 } else { WATCH_SECONDS_MAX };
            if timeout(wait.saturating_add(Duration::from_secs(busy_seconds)), count.changed()).await.is_err() {
                return;
            }
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}
