//! Sends slices of history to watchers: new changes to the synced ones, old changes to the lagging ones.

use super::hub::{Out, WatchHub};
use super::interval::{Index, Slot};
use super::load::{HistoryLoad, Loaded};
use super::slice::{Event, Slice};
use crate::limits::{WATCH_GROUP_MAX, WATCH_GROUP_PER_STREAM_MAX};
use crate::mvcc::Mvcc;
use crate::outcome::Fatal;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;

/// Lagging watchers that catch up together, from one revision on.
#[derive(Debug, Default)]
struct Group {
    from: Option<i64>,
    slots: Vec<Slot>,
    /// Watchers whose next revision is compacted.
    overtaken: Vec<Slot>,
}

impl WatchHub {
    /// Sends one slice of the changes above the cursor to the synced watchers, and moves the cursor.
    pub(super) fn dispatch(&mut self, through: i64, mvcc: &Mvcc, out: &mut Out) -> Result<(), Fatal> {
        let loaded = std::mem::take(&mut self.loads.for_dispatch);
        if self.cursor >= through || self.loads.is_dispatch_waiting {
            return Ok(());
        }
        if self.cursor + 1 < mvcc.history_from() {
            // Only an installed snapshot removes changes that were not sent. After a compaction the sweep waits for
            // this hub, so that synced watchers still get the compacted events. etcd sends them before it answers the
            // compaction.
            self.lag_all();
            self.cursor = through;
            return Ok(());
        }
        if self.index.is_empty() {
            self.cursor = through;
            return Ok(());
        }
        let range = (self.cursor + 1, through);
        // Synced watchers also get events that were compacted since they were applied.
        let mut slice = self.read(range, mvcc.history_from(), &self.index, mvcc, &loaded)?;
        if let Some((revisions, _)) = slice.cold.take() {
            self.loads.is_dispatch_waiting = true;
            self.loads.ask(false, revisions);
        }
        self.cursor = slice.end;
        for matches in slice.matches.chunk_by(|a, b| a.0 == b.0) {
            let slot = matches[0].0;
            if let Some(missed) = self.deliver(slot, matches, &slice, None, out) {
                self.lag(slot, missed);
            }
        }
        Ok(())
    }

    /// Lets one group of lagging watchers catch up by one slice.
    ///
    /// Watchers whose values have arrived go first. Else the first watcher in line decides where the slice begins. All
    /// take turns, so that each makes progress.
    pub(super) fn catch_up(&mut self, mvcc: &Mvcc, out: &mut Out) -> Result<(), Fatal> {
        if let Some(HistoryLoad { mut slots, through, records }) =
            self.loads.history.take_if(|load| load.records.is_some())
        {
            slots.retain(|&slot| self.watchers.lags(slot) && self.watchers.get(slot).next >= mvcc.compact_revision());
            let from = slots.iter().map(|&slot| self.watchers.get(slot).next).min();
            let group = Group { from, slots, overtaken: Vec::new() };
            let slice = self.read_history(&group, through, mvcc, &records.unwrap_or_default())?;
            self.advance_group(&group, &slice, out);
            return Ok(());
        }
        let group = self.next_group(mvcc.compact_revision());
        let mut slice = self.read_history(&group, self.cursor, mvcc, &Loaded::new())?;
        for &slot in &group.overtaken {
            let (stream, id) = (self.watchers.get(slot).stream, self.watchers.get(slot).id);
            if self.has_room(stream) {
                self.forget(slot);
                self.tell_compacted(stream, id, mvcc, out);
            }
        }
        self.advance_group(&group, &slice, out);
        self.loads.is_history_stalled = group.slots.is_empty() && group.overtaken.is_empty();
        if let Some((revisions, through)) = slice.cold.take() {
            let mut slots = group.slots;
            slots.retain(|&slot| {
                self.watchers.lags(slot) && (slice.end + 1..=through).contains(&self.watchers.get(slot).next)
            });
            slots.iter().for_each(|&slot| self.watchers.get_mut(slot).awaits = Some(self.loads.round));
            if self.loads.history.is_none() {
                self.loads.history = Some(HistoryLoad { slots, through, records: None });
                self.loads.ask(true, revisions);
            }
        }
        Ok(())
    }

    fn read_history(&self, group: &Group, through: i64, mvcc: &Mvcc, loaded: &Loaded) -> Result<Slice, Fatal> {
        // A watcher that starts right above the cursor has nothing to read.
        let Some(from) = group.from.filter(|from| *from <= through) else {
            return Ok(Slice { end: through, ..Slice::default() });
        };
        let mut index = Index::default();
        group.slots.iter().for_each(|&slot| index.insert(&self.watchers.get(slot).filter, slot));
        // Clients must not notice the progress of the sweep, so history ends at the compact revision.
        self.read((from, through), mvcc.compact_revision(), &index, mvcc, loaded)
    }

    /// Sends the slice to the watchers that it reaches, which then go to the end of the line. The others keep their places.
    fn advance_group(&mut self, group: &Group, slice: &Slice, out: &mut Out) {
        let mut streams = Vec::new();
        for &slot in &group.slots {
            let (stream, before) = (self.watchers.get(slot).stream, self.watchers.get(slot).next);
            if before > slice.end + 1 && before <= self.cursor {
                continue;
            }
            let begin = slice.matches.partition_point(|(other, _)| *other < slot);
            let len = slice.matches[begin..].partition_point(|(other, _)| *other == slot);
            // As in etcd, a response from history has the store's revision, even if more events follow.
            let missed = self.deliver(slot, &slice.matches[begin..begin + len], slice, Some(self.cursor), out);
            let next = missed.unwrap_or(slice.end + 1).max(before);
            if next > self.cursor {
                self.unlag(slot);
                let watcher = self.watchers.get_mut(slot);
                watcher.next = next;
                self.index.insert(&watcher.filter, slot);
            } else {
                self.lag(slot, next);
            }
            streams.push(stream);
        }
        streams.dedup();
        streams.into_iter().for_each(|stream| self.rotate(stream));
    }

    fn next_group(&self, compact_revision: i64) -> Group {
        let (mut group, mut streams) = (Group::default(), 0);
        let is_ready = |slot: &&Slot| self.watchers.get(**slot).awaits != Some(self.loads.round);
        for stream in self.ring.values() {
            let mut ready = self.streams[stream].lagging.values().filter(is_ready).peekable();
            streams += usize::from(ready.peek().is_some());
            for &slot in ready.take(WATCH_GROUP_PER_STREAM_MAX) {
                let next = self.watchers.get(slot).next;
                if next < compact_revision {
                    group.overtaken.push(slot);
                } else if next >= *group.from.get_or_insert(next) {
                    group.slots.push(slot);
                }
            }
            if streams.max(group.slots.len() + group.overtaken.len()) >= WATCH_GROUP_MAX {
                break;
            }
        }
        group
    }

    /// Sends a watcher its events of `slice`; returns the first revision that its stream had no room for.
    ///
    /// The responses have the revision `header`, or, if it is `None`, that of their last event. The header of a
    /// response with events promises nothing: a client resumes after the last event that it received. Only a progress
    /// notification says that all events up to its revision were sent.
    fn deliver(
        &mut self,
        slot: Slot,
        matches: &[(Slot, u32)],
        slice: &Slice,
        header: Option<i64>,
        out: &mut Out,
    ) -> Option<i64> {
        let prev_kv = self.watchers.get(slot).filter.prev_kv;
        let event = |at: &(Slot, u32)| -> &Event { &slice.events[at.1 as usize] };
        let (mut pieces, mut bytes, mut complete) = (Vec::<Bytes>::new(), 0, 0);
        for revision in matches.chunk_by(|a, b| event(a).revision == event(b).revision) {
            let main = event(&revision[0]).revision;
            let forms = || revision.iter().filter_map(|at| event(at).form(prev_kv));
            let size: usize = forms().map(Bytes::len).sum();
            if !pieces.is_empty() && bytes + size > self.allowed(self.config.response_bytes_target) {
                self.send_events(slot, header.unwrap_or(complete), &pieces, out);
                pieces.clear();
                bytes = 0;
            }
            // If the stream had no room when the slice was read, the event was not encoded.
            if !self.has_room(self.watchers.get(slot).stream) || forms().count() < revision.len() {
                if !pieces.is_empty() {
                    self.send_events(slot, header.unwrap_or(complete), &pieces, out);
                }
                return Some(main);
            }
            pieces.extend(forms().cloned());
            bytes += size;
            complete = main;
        }
        if !pieces.is_empty() {
            self.send_events(slot, header.unwrap_or(complete), &pieces, out);
        }
        None
    }

    /// Sends events as one response, or as fragments if the response is too large and the watcher accepts fragments.
    fn send_events(&mut self, slot: Slot, revision: i64, events: &[Bytes], out: &mut Out) {
        let limit = self.config.fragment_bytes;
        let watcher = self.watchers.get_mut(slot);
        // `created` had the store's revision, which the hub may not have reached yet. Later headers must not have a
        // lower one.
        let revision = revision.max(watcher.gate);
        watcher.quiet = false;
        let (stream, watch_id, fragment) = (watcher.stream, watcher.id, watcher.fragment);
        let mut rest = events;
        while fragment && rest.len() > 1 {
            let response = pb::WatchResponse { watch_id, fragment: true, ..Default::default() };
            let mut size = self.prefix_len(revision, &response);
            let fitting = rest.iter().take_while(|event| {
                size += event.len();
                size < limit
            });
            let count = fitting.count().max(1);
            if count == rest.len() {
                break;
            }
            self.send(stream, revision, response, &rest[..count], out);
            rest = &rest[count..];
        }
        self.send(stream, revision, pb::WatchResponse { watch_id, ..Default::default() }, rest, out);
    }
}
