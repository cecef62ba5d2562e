//! Keeps a failure that repeats at every attempt from filling the log.

use crate::limits::{PEER_LOG_PAUSE, PEER_LOG_TEXTS_MAX};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Instant;

/// Limits how often the same text is logged.
#[derive(Debug, Default)]
pub(super) struct LogLimit {
    /// The texts that were logged recently, newest first.
    recent: Mutex<VecDeque<Logged>>,
}

#[derive(Debug)]
struct Logged {
    at: Instant,
    text: String,
}

impl LogLimit {
    /// Whether `text` may be logged now, because it is new or was logged long ago. If so, it counts as logged.
    pub(super) fn may_log(&self, text: &str) -> bool {
        let mut recent = self.recent.lock();
        let now = Instant::now();

        recent.retain(|logged| now.saturating_duration_since(logged.at) < PEER_LOG_PAUSE);
        if recent.iter().any(|logged| logged.text == text) {
            return false;
        }

        recent.truncate(PEER_LOG_TEXTS_MAX - 1);
        recent.push_front(Logged { at: now, text: text.to_owned() });
        true
    }
}
