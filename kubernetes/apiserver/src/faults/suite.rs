//! Decides whether a write comes from an envtest suite's controller or from its test code, although both share one
//! client.
//!
//! The server holds back the write and all later writes, and observes the reads. If the write is the controller's, the
//! test code keeps polling for the result. If it is the test code's, that code is blocked and sends nothing. The
//! controller may also read, but only until it blocks on its next write.

use crate::limits::{FAULT_DELAY, FAULT_OBJECTS_MAX, SUITE_POLL_MAX};
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use tokio::sync::{Notify, RwLock};
use tokio::time::{sleep, timeout};

#[derive(Default)]
pub(super) struct WriteHold {
    /// Locked while a write is held.
    gate: RwLock<()>,
    /// The keys that were read during the hold; `None` if no write is held.
    read_keys: Mutex<Option<BTreeSet<String>>>,
    /// Wakes when one of these keys is read again.
    polled: Notify,
}

impl WriteHold {
    /// Holds the calling write, and returns whether the suite has polled meanwhile.
    pub(super) async fn is_write_of_controller(&self) -> bool {
        let _others_wait = self.gate.write().await;
        // The controller's other workers need time to reach their next write.
        sleep(FAULT_DELAY).await;

        let polled = self.polled.notified();
        *self.read_keys() = Some(BTreeSet::new());
        let has_polled = timeout(SUITE_POLL_MAX, polled).await.is_ok();
        *self.read_keys() = None;
        has_polled
    }

    /// Waits until no write is held.
    pub(super) async fn released(&self) {
        drop(self.gate.read().await);
    }

    pub(super) fn note_read(&self, key: String) {
        let mut read_keys = self.read_keys();
        let Some(keys) = read_keys.as_mut().filter(|keys| keys.len() < FAULT_OBJECTS_MAX) else { return };

        let is_new = keys.insert(key);
        if !is_new {
            self.polled.notify_waiters();
        }
    }

    fn read_keys(&self) -> MutexGuard<'_, Option<BTreeSet<String>>> {
        self.read_keys.lock().expect("no thread panics while it has the lock")
    }
}
