//! Sends progress notifications before their client asks, to speed up Kubernetes' consistent reads.
//!
//! For a consistent read, kube-apiserver reads the key `/registry/pods`. It then waits until its watch of
//! `/registry/pods/` has reached the revision of that response. It requests a progress notification only every 100 ms,
//! and the read may wait that long. Two rules shorten the wait:
//!
//! - A linearizable read of a key *prompts* a notification to the watchers of the folder with that name.
//! - With several endpoints, the read and the watch may go to different members. So a stream that requests
//!   notifications in quick succession is *eager* for a while: its watchers are notified whenever the hub has
//!   dispatched new revisions. A single request does not make a stream eager, since kube-apiserver delays only a
//!   request that closely follows another one.
//!
//! An early notification is sent only if its revision is higher than any that the watcher has seen. A notification that
//! repeats the revision of an event is even harmful: clientv3 up to 3.5.7 resumes *at* the revision of a notification,
//! and would deliver that event again.
//!
//! Both rules apply only to watchers with `progress_notify`, whose clients expect notifications at any time. Both are
//! best effort: a client whose watcher is left out still requests a notification itself.

use super::hub::{Out, WatchHub};
use super::progress::ProgressRequests;
use super::stream::StreamId;
use super::watcher::{Slot, Watcher};
use crate::limits::{
    WATCH_EAGER_GAP_MS_MIN, WATCH_EAGER_MS_MAX, WATCH_EAGER_MS_MIN, WATCH_EAGER_REPEAT_MS, WATCH_PROMPTED_WATCHERS_MAX,
};
use crate::types::MonoMillis;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The watchers and streams that may get a notification early.
#[derive(Debug, Default)]
pub(super) struct Prompts {
    /// The watchers of folders, by the key that prompts them: the folder's name without its trailing slash.
    folders: BTreeSet<(Bytes, Slot)>,
    /// The watchers that are due a notification because of a read, with the revisions that the reads returned.
    prompted: BTreeMap<Slot, ProgressRequests>,

    /// The eager streams, each with the time at which it stops being eager.
    eager_until: BTreeMap<StreamId, MonoMillis>,
    /// The cursor at which the eager streams were last notified.
    eager_cursor: i64,
    /// The earliest time of their next notifications.
    eager_due: MonoMillis,
}

/// The period during which a stream is eager. It begins with a progress request.
#[derive(Clone, Copy, Debug)]
pub(super) struct EagerPeriod {
    begin: MonoMillis,
    length_ms: u64,
}

impl EagerPeriod {
    /// Computes the period for a progress request at `now`, given the stream's `last` period.
    ///
    /// The length doubles each time a request arrives shortly after the last period has ended. So a client gets early
    /// notifications for about as long as it has already needed them.
    pub(super) fn after(last: Option<Self>, now: MonoMillis) -> Self {
        let length_ms = match last {
            // The stream is still eager: the client sent this request before an early notification reached it.
            Some(last) if now < last.end() => return last,
            Some(last) if now.0 < last.end().0 + WATCH_EAGER_REPEAT_MS => {
                if last.length_ms == 0 {
                    WATCH_EAGER_MS_MIN
                } else {
                    (2 * last.length_ms).min(WATCH_EAGER_MS_MAX)
                }
            }
            // A single request does not make the stream eager. The empty period only records its time.
            _ => 0,
        };
        Self { begin: now, length_ms }
    }

    fn end(&self) -> MonoMillis {
        MonoMillis(self.begin.0 + self.length_ms)
    }
}

/// Strips the trailing slash from a watched folder. A read of the resulting key prompts a progress notification to the
/// folder's watchers. Returns `None` if `key` is not a folder.
pub fn prompting_key(key: &[u8]) -> Option<&[u8]> {
    key.strip_suffix(b"/")
}

/// The [`prompting_key`] of `watcher`, if it watches a folder and wants progress notifications.
fn prompting_key_of(watcher: &Watcher) -> Option<Bytes> {
    if !watcher.progress_notify {
        return None;
    }

    let folder = &watcher.filter.range.from;
    prompting_key(folder).map(|key| folder.slice(..key.len()))
}

impl Prompts {
    pub(super) fn add_watcher(&mut self, watcher: &Watcher, slot: Slot) {
        if let Some(key) = prompting_key_of(watcher) {
            self.folders.insert((key, slot));
        }
    }

    pub(super) fn remove_watcher(&mut self, watcher: &Watcher, slot: Slot) {
        if let Some(key) = prompting_key_of(watcher) {
            self.folders.remove(&(key, slot));
        }
        self.prompted.remove(&slot);
    }

    /// Notes that a linearizable read of `key` has returned `revision`.
    pub(super) fn note_read(&mut self, key: &Bytes, revision: i64) {
        let watchers = self.folders.range((key.clone(), Slot::MIN)..=(key.clone(), Slot::MAX));
        for &(_, slot) in watchers.take(WATCH_PROMPTED_WATCHERS_MAX) {
            self.prompted.entry(slot).or_insert(ProgressRequests::new(revision)).add(revision);
        }
    }

    /// Makes a stream eager until the end of `period`.
    pub(super) fn make_eager(&mut self, stream_id: StreamId, period: EagerPeriod) {
        if period.length_ms > 0 {
            self.eager_until.insert(stream_id, period.end());
        }
    }

    pub(super) fn remove_stream(&mut self, stream_id: StreamId) {
        self.eager_until.remove(&stream_id);
    }

    /// When the eager streams are to be notified of `cursor`; `None` if there are none, or if they know it already.
    pub(super) fn next_due(&self, cursor: i64) -> Option<MonoMillis> {
        let has_news = !self.eager_until.is_empty() && self.eager_cursor < cursor;
        has_news.then_some(self.eager_due)
    }

    /// Takes the watchers for which a notification at `cursor` would serve a read.
    fn take_due(&mut self, cursor: i64) -> Vec<Slot> {
        let mut due = Vec::new();
        self.prompted.retain(|&slot, reads| {
            if !reads.is_due(cursor) {
                return true;
            }

            due.push(slot);
            let Some(later_reads) = reads.left_after(cursor) else { return false };
            *reads = later_reads;
            true
        });
        due
    }
}

impl WatchHub {
    /// Sends the notifications that reads have prompted, and those of the eager streams.
    pub(super) fn send_prompted_progress(&mut self, out: &mut Out) {
        let cursor = self.cursor;
        let mut slots = self.prompts.take_due(cursor);
        if self.prompts.next_due(cursor).is_some_and(|due| due <= self.timers.now) {
            self.add_eager_watchers(&mut slots);
        }

        for slot in slots {
            let watcher = self.watchers.get(slot);
            let &Watcher { stream_id, watch_id, last_sent_revision, .. } = watcher;
            let Some(stream) = self.streams.get(&stream_id) else { continue };

            let is_news = cursor > last_sent_revision.max(stream.notified_revision);
            if watcher.takes_progress(cursor) && is_news && stream.has_room() {
                self.watchers.get_mut(slot).last_sent_revision = cursor;
                self.send_progress(stream_id, watch_id, out);
            }
        }
    }

    /// Adds the watchers of the eager streams to `slots`, and sets the time of their next notifications.
    fn add_eager_watchers(&mut self, slots: &mut Vec<Slot>) {
        let now = self.timers.now;
        self.prompts.eager_until.retain(|_, until| *until > now);

        let count_before = slots.len();
        for stream in self.prompts.eager_until.keys().filter_map(|stream_id| self.streams.get(stream_id)) {
            slots.extend(stream.watchers.values().take(WATCH_PROMPTED_WATCHERS_MAX));
        }

        // A pause of one millisecond for each watcher bounds the rate of all these notifications together.
        let pause_ms = ((slots.len() - count_before) as u64).max(WATCH_EAGER_GAP_MS_MIN);
        self.prompts.eager_cursor = self.cursor;
        self.prompts.eager_due = MonoMillis(now.0 + pause_ms);
    }
}
