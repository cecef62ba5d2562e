//! Reads one bounded piece of history and matches its events with watchers.

use super::encode;
use super::hub::WatchHub;
use super::interval::{Index, Slot};
use super::load::Loaded;
use crate::limits::{WATCH_LOAD_BYTES_MAX, WATCH_SLICE_BYTES_MAX, WATCH_SLICE_MATCHES_MAX};
use crate::mvcc::{Change, Mvcc};
use crate::outcome::Fatal;
use crate::record::Record;
use crate::types::Revision;
use bytes::Bytes;

/// Some whole revisions of history, matched and encoded.
#[derive(Debug, Default)]
pub(super) struct Slice {
    /// The last revision of the slice.
    pub(super) end: i64,
    /// The events that match a watcher, in the order of their revisions.
    pub(super) events: Vec<Event>,
    /// (watcher, index into `events`), ascending.
    pub(super) matches: Vec<(Slot, u32)>,
    /// If the slice ends early at a value that is not in memory: the values of the next revisions, and the last revision
    /// that needs one.
    pub(super) cold: Option<(Vec<Revision>, i64)>,
}

/// The values of the revisions from some point on that are not in memory.
#[derive(Default)]
struct Cold {
    revisions: Vec<Revision>,
    bytes: usize,
    /// The last revision that needs one of them.
    through: i64,
    /// One of them is not loaded.
    is_lacking: bool,
}

impl Cold {
    /// Encodes the event of `change`; `None` once a value is lacking.
    fn event(&mut self, change: &Change, prev_kv: bool, mvcc: &Mvcc, loaded: &Loaded) -> Result<Option<Bytes>, Fatal> {
        let known = self.revisions.len();
        let record = match change.resident || change.tombstone {
            true => Some(change.head.clone()),
            false => {
                let bytes = mvcc.get(change.key(), change.revision.main).map_or(0, |item| item.wire_len);
                self.record(change.revision, bytes, loaded)?
            }
        };
        if prev_kv {
            // The key's next event will need it.
            change.head.touch();
        }
        let previous = match prev_kv.then(|| encode::previous(change, mvcc)).flatten() {
            Some(item) if !item.resident => self.record(item.mod_revision, item.wire_len, loaded)?,
            item => item.map(|item| item.head),
        };
        if self.revisions.len() > known {
            self.through = change.revision.main;
        }
        Ok(record.filter(|_| !self.is_lacking).map(|record| encode::event(change, &record, previous.as_ref())))
    }

    fn record(&mut self, revision: Revision, bytes: u32, loaded: &Loaded) -> Result<Option<Record>, Fatal> {
        self.revisions.push(revision);
        self.bytes += bytes as usize;
        let record = loaded.get(&revision).map(|record| record.clone().ok_or_else(|| crate::store::missing(revision)));
        self.is_lacking |= record.is_none();
        record.transpose()
    }
}

/// One event, encoded in the forms that its watchers need.
#[derive(Debug, Default)]
pub(super) struct Event {
    pub(super) revision: i64,
    plain: Option<Bytes>,
    with_prev_kv: Option<Bytes>,
}

impl Event {
    /// The encoded event; `None` if no stream that needs this form had room when the slice was read.
    pub(super) fn form(&self, prev_kv: bool) -> Option<&Bytes> {
        if prev_kv { self.with_prev_kv.as_ref() } else { self.plain.as_ref() }
    }
}

impl WatchHub {
    /// Reads the revisions `from..=through` for the watchers in `index`, or the first of them, as many as fit into a
    /// slice.
    ///
    /// The previous versions of changes above `kept_from` are retained. A watcher matches from its next revision on.
    /// Changes nothing in the hub, so an error leaves no watcher with a part of a revision.
    pub(super) fn read(
        &self,
        (from, through): (i64, i64),
        kept_from: i64,
        index: &Index,
        mvcc: &Mvcc,
        loaded: &Loaded,
    ) -> Result<Slice, Fatal> {
        let mut slice = Slice { end: through, ..Slice::default() };
        let (mut changes, mut bytes, mut revision, mut hits) = (0, 0, from, Vec::new());
        // The last revision without a lacking value.
        let (mut cold, mut complete) = (Cold::default(), from - 1);
        for change in mvcc.changes(from) {
            let main = change.revision.main;
            if main > through {
                break;
            }
            let full = changes >= self.config.slice_changes_max
                || bytes >= WATCH_SLICE_BYTES_MAX
                || cold.bytes >= WATCH_LOAD_BYTES_MAX
                || slice.matches.len() >= WATCH_SLICE_MATCHES_MAX;
            if full && main != revision && changes > 0 {
                slice.end = main - 1;
                break;
            }
            if main != revision && !cold.is_lacking {
                (cold, complete) = (Cold::default(), main - 1);
            }
            revision = main;
            changes += 1;
            index.matching(change.head.key(), &mut |slot| hits.push(slot));
            let mut event = Event { revision: main, ..Event::default() };
            let place = slice.events.len() as u32;
            let (before, mut is_tried) = (slice.matches.len(), [false; 2]);
            for slot in hits.drain(..) {
                let watcher = self.watchers.get(slot);
                if main < watcher.next || !watcher.filter.wants(&change) {
                    continue;
                }
                slice.matches.push((slot, place));
                let prev_kv = watcher.filter.prev_kv;
                if !is_tried[usize::from(prev_kv)] && self.has_room(watcher.stream) {
                    is_tried[usize::from(prev_kv)] = true;
                    let encoded = cold.event(&change, prev_kv && main > kept_from, mvcc, loaded)?;
                    bytes += encoded.as_ref().map_or(0, Bytes::len);
                    *if prev_kv { &mut event.with_prev_kv } else { &mut event.plain } = encoded;
                }
            }
            if slice.matches.len() > before {
                slice.events.push(event);
            }
        }
        if cold.is_lacking {
            (slice.cold, slice.end) = (Some((cold.revisions, cold.through)), complete);
            slice.matches.retain(|(_, place)| slice.events[*place as usize].revision <= complete);
        }
        slice.matches.sort_unstable();
        Ok(slice)
    }
}
