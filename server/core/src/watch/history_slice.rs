//! Reads one bounded piece of history, matches its changes with watchers, and encodes their events.
//!
//! An event has two forms, with and without the key's previous version. Each form is encoded once, for the first
//! watcher that needs it and whose stream has room, and then shared.
//!
//! An event may need a value that is only in the database, and the hub never waits for the database. The slice then
//! ends before the event's revision. The reader keeps scanning until it reaches a size limit, and notes all further
//! values that are not in memory, so that one load fetches them together.
//!
//! Invariant: a slice consists of whole revisions. The revision that crosses a bound is still read to its end.

use super::encode;
use super::hub::WatchHub;
use super::interval_index::Index;
use super::load_values::Loaded;
use super::watcher::Slot;
use crate::limits::{WATCH_LOAD_BYTES_MAX, WATCH_SLICE_BYTES_MAX, WATCH_SLICE_MATCHES_MAX};
use crate::mvcc::{Change, Mvcc};
use crate::outcome::Fatal;
use crate::types::Revision;
use crate::types::record::Record;
use bytes::Bytes;

/// What a slice is read from, and for which watchers.
pub(super) struct SliceQuery<'a> {
    /// The first revision.
    pub(super) from: i64,
    /// The last revision, unless the slice is full before.
    pub(super) through: i64,
    /// Only the events above this revision carry a previous version. For earlier events, the previous version is
    /// treated as compacted.
    pub(super) prev_kv_after: i64,
    /// The watchers. Each matches only from its own next revision on.
    pub(super) watchers: &'a Index,
    /// The values that were loaded for this slice.
    pub(super) loaded: &'a Loaded,
}

/// Some whole revisions of history, matched and encoded.
#[derive(Debug, Default)]
pub(super) struct Slice {
    /// The last revision of the slice.
    pub(super) end: i64,
    /// The events that match a watcher, in revision order.
    pub(super) events: Vec<Event>,
    /// Ascending, so that the matches of each watcher are adjacent and in revision order.
    pub(super) matches: Vec<Match>,
    /// The values to load, if the slice has ended early because one of them is not in memory.
    pub(super) missing: Option<MissingValues>,
    /// As in its [`SliceQuery`].
    pub(super) prev_kv_after: i64,
}

/// A watcher, and an event that it is to get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Match {
    pub(super) slot: Slot,
    /// The event's position in [`Slice::events`].
    position: u32,
}

/// One event, encoded in the forms that its watchers need.
#[derive(Debug, Default)]
pub(super) struct Event {
    pub(super) revision: i64,
    plain: Form,
    with_prev_kv: Form,
}

/// The state of one form of an event.
#[derive(Debug, Default)]
enum Form {
    /// This form was not encoded, since the watchers either did not need it or had no room in their streams.
    #[default]
    Unneeded,
    /// This form was not encoded, since this event or an earlier one needs a value that is not in memory.
    Missing,
    /// This form was not encoded, since its revision is huge, and its watchers accept [fragments](super::fragments).
    Deferred,
    Encoded(Bytes),
}

/// The values to load from the database before the next slice can be read.
#[derive(Debug, Default)]
pub(super) struct MissingValues {
    pub(super) revisions: Vec<Revision>,
    /// The last revision whose events need one of them.
    pub(super) through: i64,
}

impl Slice {
    pub(super) fn event(&self, matched: &Match) -> &Event {
        &self.events[matched.position as usize]
    }

    /// The matches of one watcher, in revision order.
    pub(super) fn matches_of(&self, slot: Slot) -> &[Match] {
        let from_slot = &self.matches[self.matches.partition_point(|matched| matched.slot < slot)..];
        &from_slot[..from_slot.partition_point(|matched| matched.slot == slot)]
    }
}

impl Event {
    /// The event in one of its forms; `None` if no stream that needs this form had room when the slice was read.
    pub(super) fn encoded(&self, prev_kv: bool) -> Option<&Bytes> {
        let form = if prev_kv { &self.with_prev_kv } else { &self.plain };
        match form {
            Form::Encoded(bytes) => Some(bytes),
            Form::Unneeded | Form::Missing | Form::Deferred => None,
        }
    }

    /// Whether one of its forms is left to [fragments](super::fragments).
    pub(super) fn is_deferred(&self, prev_kv: bool) -> bool {
        matches!(if prev_kv { &self.with_prev_kv } else { &self.plain }, Form::Deferred)
    }
}

impl WatchHub {
    /// Reads as many revisions of `query` as fit into one slice.
    ///
    /// This changes nothing in the hub, so an error leaves no watcher with a part of a revision.
    pub(super) fn read_slice(&self, query: &SliceQuery<'_>, mvcc: &Mvcc) -> Result<Slice, Fatal> {
        let mut reader = SliceReader {
            hub: self,
            mvcc,
            query,
            slice: Slice { end: query.through, prev_kv_after: query.prev_kv_after, ..Slice::default() },
            changes_read: 0,
            encoded_bytes: 0,
            revision_bytes: 0,
            complete_through: query.from - 1,
            evicted: EvictedValues::default(),
            candidates: Vec::new(),
        };

        let mut revision = query.from;
        for change in mvcc.changes(query.from) {
            if change.revision.main > query.through {
                break;
            }

            if change.revision.main != revision {
                revision = change.revision.main;
                if reader.is_full() {
                    reader.slice.end = revision - 1;
                    break;
                }
                reader.begin_revision(revision);
            }
            reader.add_change(&change)?;
        }
        Ok(reader.finish())
    }
}

/// A slice while it is read.
struct SliceReader<'a> {
    hub: &'a WatchHub,
    mvcc: &'a Mvcc,
    query: &'a SliceQuery<'a>,
    slice: Slice,
    changes_read: usize,
    encoded_bytes: usize,
    /// The size of the events that the current revision has needed so far, whether or not their values are loaded.
    revision_bytes: usize,
    /// No value is missing up to this revision.
    complete_through: i64,
    /// The evicted values that the revisions after `complete_through` need.
    evicted: EvictedValues,
    /// The watchers of the current change's key. This is a field only so that its allocation is reused.
    candidates: Vec<Slot>,
}

impl SliceReader<'_> {
    fn is_full(&self) -> bool {
        let has_reached_bound = self.changes_read >= self.hub.config.slice_changes_max
            || self.encoded_bytes >= WATCH_SLICE_BYTES_MAX
            || self.evicted.bytes >= WATCH_LOAD_BYTES_MAX
            || self.slice.matches.len() >= WATCH_SLICE_MATCHES_MAX;
        has_reached_bound && self.changes_read > 0
    }

    fn begin_revision(&mut self, revision: i64) {
        self.revision_bytes = 0;
        if !self.evicted.is_any_missing {
            self.complete_through = revision - 1;
            self.evicted = EvictedValues::default();
        }
    }

    /// Matches one change with the watchers, and encodes the forms of its event that they need.
    fn add_change(&mut self, change: &Change) -> Result<(), Fatal> {
        self.changes_read += 1;
        let revision = change.revision.main;
        self.query.watchers.matching(change.key(), &mut |slot| self.candidates.push(slot));

        let mut event = Event { revision, ..Event::default() };
        let position = self.slice.events.len() as u32;
        let matches_before = self.slice.matches.len();
        for slot in self.candidates.drain(..) {
            let watcher = self.hub.watchers.get(slot);
            if revision < watcher.next_revision || !watcher.filter.wants(change) {
                continue;
            }
            self.slice.matches.push(Match { slot, position });

            let form = if watcher.filter.prev_kv { &mut event.with_prev_kv } else { &mut event.plain };
            if !matches!(form, Form::Unneeded | Form::Deferred) || !self.hub.has_room(watcher.stream_id) {
                continue;
            }
            if watcher.fragment && self.revision_bytes > self.hub.config.revision_bytes_max {
                *form = Form::Deferred;
                continue;
            }

            let with_previous = watcher.filter.prev_kv && revision > self.query.prev_kv_after;
            let evicted_before = self.evicted.bytes;
            *form = self.evicted.encode_event(change, with_previous, self.mvcc, self.query.loaded)?;
            if let Form::Encoded(bytes) = form {
                self.encoded_bytes += bytes.len();
                self.revision_bytes += bytes.len();
            } else {
                self.revision_bytes += self.evicted.bytes - evicted_before;
            }
        }

        if self.slice.matches.len() > matches_before {
            self.slice.events.push(event);
        }
        Ok(())
    }

    fn finish(self) -> Slice {
        let mut slice = self.slice;
        if self.evicted.is_any_missing {
            slice.end = self.complete_through;
            slice.matches.retain(|matched| slice.events[matched.position as usize].revision <= slice.end);
            slice.missing = Some(self.evicted.needed);
        }

        slice.matches.sort_unstable();
        slice
    }
}

/// Looks up evicted values among the values that were loaded for this slice, and records every lookup.
///
/// Successful lookups are recorded too. Each load replaces the values of the last, so if another value of the same
/// revision is missing, the next load must fetch both.
#[derive(Default)]
struct EvictedValues {
    needed: MissingValues,
    /// The size of the needed values.
    bytes: usize,
    /// Whether one of them is not among the loaded values.
    is_any_missing: bool,
}

impl EvictedValues {
    /// Encodes the event of `change`. Once any value is missing, this only notes the values that the event needs.
    fn encode_event(
        &mut self,
        change: &Change,
        with_previous: bool,
        mvcc: &Mvcc,
        loaded: &Loaded,
    ) -> Result<Form, Fatal> {
        let record = if change.resident || change.tombstone {
            Some(change.head.clone())
        } else {
            let wire_len = || mvcc.get(change.key(), change.revision.main).map_or(0, |item| item.wire_len);
            self.find(change, change.revision, wire_len, loaded)?
        };

        let mut previous = None;
        if with_previous {
            previous = match encode::previous(change, mvcc) {
                Some(item) if item.resident => Some(item.head),
                Some(item) => self.find(change, item.mod_revision, || item.wire_len, loaded)?,
                None => None,
            };
        }

        match record {
            Some(record) if !self.is_any_missing => {
                Ok(Form::Encoded(encode::event(change, &record, previous.as_ref())))
            }
            _ => Ok(Form::Missing),
        }
    }

    /// Notes that the event of `change` needs the record at `revision`, and returns that record if it is loaded.
    fn find(
        &mut self,
        change: &Change,
        revision: Revision,
        wire_len: impl FnOnce() -> u32,
        loaded: &Loaded,
    ) -> Result<Option<Record>, Fatal> {
        self.needed.revisions.push(revision);
        self.needed.through = change.revision.main;

        match loaded.get(&revision) {
            Some(Some(record)) => {
                self.bytes += record.wire().len();
                Ok(Some(record.clone()))
            }
            // The index still has this version, so the database must have it, too.
            Some(None) => Err(crate::store::missing(revision)),
            None => {
                self.bytes += wire_len() as usize;
                self.is_any_missing = true;
                Ok(None)
            }
        }
    }
}
