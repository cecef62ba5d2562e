//! Sends events: new changes to the synced watchers, and history to the lagging ones.
//!
//! Both paths read one [`Slice`], and hand each watcher its part of it. [`WatchHub::dispatch`] serves all synced
//! watchers, and reads above the *cursor*, the last revision that they have been sent. [`WatchHub::catch_up`] reads up
//! to the cursor, for a small group of lagging watchers. A watcher whose stream runs out of room lags from the first
//! revision that it has missed.

use super::encode::WatchMessage;
use super::filter::Filter;
use super::fragments::Fragments;
use super::history_slice::{Match, MissingValues, Slice, SliceQuery};
use super::hub::{Out, WatchHub};
use super::interval_index::Index;
use super::load_values::HistoryLoad;
use super::watcher::{Slot, Watcher};
use crate::limits::{WATCH_GROUP_MAX, WATCH_GROUP_PER_STREAM_MAX};
use crate::mvcc::Mvcc;
use crate::outcome::Fatal;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;

/// Lagging watchers that catch up with the same slice.
#[derive(Debug, Default)]
struct Group {
    /// The revision at which the slice begins; `None` without watchers. No watcher's next revision is below it.
    from: Option<i64>,
    slots: Vec<Slot>,
    /// The watchers that must be canceled instead of served, because their next revision is compacted.
    compacted: Vec<Slot>,
}

impl Group {
    fn len(&self) -> usize {
        self.slots.len() + self.compacted.len()
    }
}

impl WatchHub {
    /// Sends one slice of the changes between the cursor and `through` to the synced watchers, and moves the cursor.
    pub(super) fn dispatch(&mut self, through: i64, mvcc: &Mvcc, out: &mut Out) -> Result<(), Fatal> {
        let loaded = std::mem::take(&mut self.loads.for_dispatch);
        if self.cursor >= through || self.loads.is_dispatch_waiting {
            return Ok(());
        }

        // Changes that were not sent yet are no longer in the history. The sweep never passes the cursor, so an
        // installed snapshot must have removed them. Mark all watchers as lagging: `catch_up` then cancels those that
        // need the removed changes.
        if self.cursor + 1 < mvcc.history_from() {
            self.mark_all_lagging();
            self.cursor = through;
            return Ok(());
        }
        if self.index.is_empty() {
            self.cursor = through;
            return Ok(());
        }

        // Synced watchers get an event even if a compaction has covered it in the meantime. etcd sends such events
        // before it responds to the compaction.
        let query = SliceQuery {
            from: self.cursor + 1,
            through,
            prev_kv_after: mvcc.history_from(),
            watchers: &self.index,
            loaded: &loaded,
        };
        let mut slice = self.read_slice(&query, mvcc)?;
        if let Some(missing) = slice.missing.take() {
            self.loads.request_for_dispatch(missing.revisions);
        }

        assert!(slice.end >= self.cursor, "the cursor never goes back");
        self.cursor = slice.end;
        for matches in slice.matches.chunk_by(|a, b| a.slot == b.slot) {
            let slot = matches[0].slot;
            if let Some(missed) = self.deliver(slot, matches, &slice, None, out) {
                self.mark_lagging(slot, missed);
            }
        }
        Ok(())
    }

    /// Lets one group of lagging watchers catch up by one slice.
    ///
    /// The watchers whose values have just been loaded go first, before another load replaces them. Otherwise the
    /// streams take turns in the order of the ring (see `catch_up_order`), so that each watcher makes progress.
    pub(super) fn catch_up(&mut self, mvcc: &Mvcc, out: &mut Out) -> Result<(), Fatal> {
        if let Some(load) = self.loads.take_completed_history() {
            return self.catch_up_after_load(load, mvcc, out);
        }

        let group = self.next_group(mvcc.compact_revision());
        let mut slice = self.read_history(&group, self.cursor, mvcc)?;
        self.cancel_compacted(&group.compacted, mvcc, out);
        self.advance_group(&group, &slice, out);
        self.loads.is_history_stalled = group.len() == 0;

        if let Some(missing) = slice.missing.take() {
            self.await_values(group.slots, slice.end, missing);
        }
        Ok(())
    }

    fn catch_up_after_load(&mut self, load: HistoryLoad, mvcc: &Mvcc, out: &mut Out) -> Result<(), Fatal> {
        let HistoryLoad { mut slots, through, .. } = load;

        // During the load, a watcher may have been removed, or a compaction may have removed its next revision.
        slots.retain(|&slot| {
            self.watchers.get_lagging(slot).is_some_and(|watcher| watcher.next_revision >= mvcc.compact_revision())
        });
        let from = slots.iter().map(|&slot| self.watchers.get(slot).next_revision).min();
        let group = Group { from, slots, compacted: Vec::new() };

        let slice = self.read_history(&group, through, mvcc)?;
        self.advance_group(&group, &slice, out);
        Ok(())
    }

    /// Chooses the next group from the front of the ring.
    ///
    /// The first watcher decides where the slice begins. A watcher that is further behind cannot use that slice. It
    /// keeps its place, so it eventually reaches the front, and gets a slice of its own.
    fn next_group(&self, compact_revision: i64) -> Group {
        let is_ready = |&slot: &Slot| self.watchers.get(slot).awaited_round != Some(self.loads.round);

        let mut group = Group::default();
        let mut streams_visited = 0;
        for stream_id in self.ring.values() {
            let mut ready = self.streams[stream_id].lagging.values().copied().filter(is_ready).peekable();
            if ready.peek().is_some() {
                streams_visited += 1;
            }

            for slot in ready.take(WATCH_GROUP_PER_STREAM_MAX) {
                let next_revision = self.watchers.get(slot).next_revision;
                if next_revision < compact_revision {
                    group.compacted.push(slot);
                    continue;
                }

                let from = *group.from.get_or_insert(next_revision);
                if next_revision >= from {
                    group.slots.push(slot);
                }
            }

            if streams_visited >= WATCH_GROUP_MAX || group.len() >= WATCH_GROUP_MAX {
                break;
            }
        }
        group
    }

    /// Reads one slice for a group, at most up to revision `through`.
    fn read_history(&self, group: &Group, through: i64, mvcc: &Mvcc) -> Result<Slice, Fatal> {
        let from = match group.from {
            Some(from) if from <= through => from,
            // The group is empty, or has nothing to read.
            _ => return Ok(Slice { end: through, ..Slice::default() }),
        };

        let mut watchers = Index::default();
        for &slot in &group.slots {
            watchers.insert(&self.watchers.get(slot).filter, slot);
        }

        // Compacted revisions may still exist until they are swept. Clients must not see them, so start the history at
        // the compact revision.
        let loaded = &self.loads.for_history;
        let query = SliceQuery { from, through, prev_kv_after: mvcc.compact_revision(), watchers: &watchers, loaded };
        self.read_slice(&query, mvcc)
    }

    /// Cancels watchers whose next revision is compacted. A watcher whose stream has no room waits for a later turn.
    fn cancel_compacted(&mut self, slots: &[Slot], mvcc: &Mvcc, out: &mut Out) {
        for &slot in slots {
            if self.has_room(self.watchers.get(slot).stream_id) {
                let Watcher { stream_id, watch_id, .. } = self.remove_watcher(slot);
                self.respond_compacted(stream_id, watch_id, mvcc, out);
            }
        }
    }

    /// Sends the slice to the watchers of a group, and ends their turns.
    fn advance_group(&mut self, group: &Group, slice: &Slice, out: &mut Out) {
        let mut served_streams = Vec::new();
        for &slot in &group.slots {
            let &Watcher { stream_id, next_revision, .. } = self.watchers.get(slot);

            // A watcher that the slice has not reached keeps its place.
            let is_beyond_slice = next_revision > slice.end + 1;
            if is_beyond_slice && next_revision <= self.cursor {
                continue;
            }

            // As in etcd, a response from history has the store's revision, even if more events follow.
            let missed = self.deliver(slot, slice.matches_of(slot), slice, Some(self.cursor), out);
            let next_revision = missed.unwrap_or(slice.end + 1).max(next_revision);
            if next_revision > self.cursor {
                self.mark_synced(slot, next_revision);
            } else {
                self.mark_lagging(slot, next_revision);
            }
            served_streams.push(stream_id);
        }

        served_streams.dedup();
        for stream_id in served_streams {
            self.end_turn(stream_id);
        }
    }

    /// Requests the `missing` values, which the revisions after `slice_end` need. The watchers in `slots` that cannot
    /// proceed without them wait for the load.
    ///
    /// Only one load for history runs at a time. If one is already running, these watchers wait until it completes, and
    /// ask again in their next turn.
    fn await_values(&mut self, mut slots: Vec<Slot>, slice_end: i64, missing: MissingValues) {
        let blocked_revisions = slice_end + 1..=missing.through;
        slots.retain(|&slot| {
            self.watchers.get_lagging(slot).is_some_and(|watcher| blocked_revisions.contains(&watcher.next_revision))
        });

        for &slot in &slots {
            self.watchers.get_mut(slot).awaited_round = Some(self.loads.round);
        }
        self.request_for_history(slots, missing.through, missing.revisions);
    }

    /// Sends a watcher its `matches` of `slice`. Returns the first revision that its stream had no room for.
    ///
    /// The header of each response contains `header_revision` or, if that is `None`, the revision of the response's
    /// last event. The header of a response with events promises nothing: a client resumes after the last event that it
    /// received. Only a progress notification says that all events up to its revision were sent.
    fn deliver(
        &mut self,
        slot: Slot,
        matches: &[Match],
        slice: &Slice,
        header_revision: Option<i64>,
        out: &mut Out,
    ) -> Option<i64> {
        let watcher = self.watchers.get(slot);
        let stream_id = watcher.stream_id;
        let (prev_kv, accepts_fragments) = (watcher.filter.prev_kv, watcher.fragment);
        let event = |matched: &Match| slice.event(matched);

        // The events of the next response. It grows by whole revisions.
        let mut batch: Vec<Bytes> = Vec::new();
        let mut batch_bytes = 0;
        let mut batch_revision = 0;

        let mut missed = None;
        for transaction in matches.chunk_by(|a, b| event(a).revision == event(b).revision) {
            let revision = event(&transaction[0]).revision;
            let encoded = transaction.iter().filter_map(|matched| event(matched).encoded(prev_kv));
            let bytes: usize = encoded.clone().map(Bytes::len).sum();
            let is_deferred =
                accepts_fragments && transaction.iter().any(|matched| event(matched).is_deferred(prev_kv));

            let is_batch_full = batch_bytes + bytes > self.effective_bound(self.config.response_bytes_target);
            if !batch.is_empty() && (is_batch_full || is_deferred) {
                self.send_events(slot, header_revision.unwrap_or(batch_revision), &batch, out);
                batch.clear();
                batch_bytes = 0;
            }

            // An event is not encoded if the stream had no room when the slice was read.
            let is_encoded = encoded.clone().count() == transaction.len();
            if !self.has_room(stream_id) || !(is_encoded || is_deferred) {
                missed = Some(revision);
                break;
            }

            batch_revision = revision;
            if is_deferred {
                let header_revision = header_revision.unwrap_or(revision);
                let with_previous = revision > slice.prev_kv_after;
                let message = self.fragments_of(slot, revision, header_revision, with_previous);
                self.send_message(stream_id, message, transaction.len(), out);
            } else {
                batch.extend(encoded.cloned());
                batch_bytes += bytes;
            }
        }

        if !batch.is_empty() {
            self.send_events(slot, header_revision.unwrap_or(batch_revision), &batch, out);
        }

        let watcher = self.watchers.get_mut(slot);
        watcher.last_sent_revision = watcher.last_sent_revision.max(batch_revision);
        missed
    }

    /// The message that stands for all of a watcher's events at `revision`.
    fn fragments_of(&mut self, slot: Slot, revision: i64, header_revision: i64, with_previous: bool) -> WatchMessage {
        let watcher = self.watchers.get_mut(slot);
        watcher.is_quiet = false;

        let header = Some(self.header.at(header_revision.max(watcher.gate)));
        let response = pb::WatchResponse { header, watch_id: watcher.watch_id, ..Default::default() };
        let filter = Filter { prev_kv: watcher.filter.prev_kv && with_previous, ..watcher.filter.clone() };
        let fragments = Fragments::new(response, filter, revision, self.config.fragment_bytes);
        WatchMessage { fragments: Some(Box::new(fragments)), ..WatchMessage::default() }
    }

    /// Sends events as one response, or as fragments if the response is too large and the watcher accepts fragments.
    fn send_events(&mut self, slot: Slot, revision: i64, events: &[Bytes], out: &mut Out) {
        let watcher = self.watchers.get_mut(slot);
        watcher.is_quiet = false;
        let Watcher { stream_id, watch_id, fragment: accepts_fragments, gate, .. } = *watcher;

        // The watch's `created` response reported the store's revision, which the hub may not have reached yet. Header
        // revisions must not go backwards, so `gate` is their lower bound.
        let revision = revision.max(gate);

        let mut rest = events;
        while accepts_fragments && rest.len() > 1 {
            let fragment = pb::WatchResponse { watch_id, fragment: true, ..Default::default() };
            let prefix_bytes = self.header.prefix_len(revision, &fragment);
            let count = fragment_len(rest, prefix_bytes, self.config.fragment_bytes);
            if count == rest.len() {
                break;
            }

            self.send(stream_id, revision, fragment, &rest[..count], out);
            rest = &rest[count..];
        }

        // The last piece is not marked as a fragment, which tells the client that the response is complete.
        self.send(stream_id, revision, pb::WatchResponse { watch_id, ..Default::default() }, rest, out);
    }
}

/// The number of `events` in the next fragment: as many as keep it below `bytes_max`, but at least one.
fn fragment_len(events: &[Bytes], prefix_bytes: usize, bytes_max: usize) -> usize {
    let mut bytes = prefix_bytes;
    for (count, event) in events.iter().enumerate() {
        bytes += event.len();
        if bytes >= bytes_max {
            return count.max(1);
        }
    }
    events.len()
}
