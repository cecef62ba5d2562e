//! Reads a long list chunk by chunk.
//!
//! gRPC sends a message's length before its content, so the size of the whole list must be known before any value is
//! loaded. The index provides it, because it knows the length of every record. The keys at a pinned revision never
//! change, so the chunks add up to exactly that size.

use super::resources::{Reads, blocking, list_seat};
use super::view::View;
use bytes::Bytes;
use mechi_core::apply::kv::key_record;
use mechi_core::limits::SLICE_KEYS_MAX;
use mechi_core::mvcc::{Item, Totals};
use mechi_core::outcome::Error;
use mechi_core::types::KeyRange;
use mechi_core::types::record::Record;
use std::collections::VecDeque;
use tokio::sync::OwnedSemaphorePermit;

/// The lease id in a response with keys only, from which etcd omits the lease.
const NO_LEASE: i64 = 0;

/// Reads a long list chunk by chunk at its pinned revision, under the server's byte budget.
pub struct Reader {
    reads: Reads,
    framed_bytes: u64,
    keys_only: bool,
    view: View,
    source: Source,
}

/// The part of a list that is still to be read.
enum Source {
    /// The next `left` keys of the range `rest`, which are looked up in the index.
    Index { rest: Option<KeyRange>, left: u64 },
    /// Versions already found, whose values may have to be loaded.
    Items(VecDeque<Item>),
}

/// Some key-values of a list; they count against the budget until dropped.
pub struct Chunk {
    /// Each is one `mvccpb.KeyValue` in wire form.
    pub kvs: Vec<Bytes>,
    first: Item,
    /// The range that was unread before this chunk, if the list comes from the index.
    range: Option<KeyRange>,
    _budget: OwnedSemaphorePermit,
}

impl Reader {
    /// Reads the first `count` keys of `range`, in key order.
    pub(super) fn of_range(reads: Reads, view: View, range: KeyRange, count: u64, keys_only: bool) -> Self {
        Self { reads, framed_bytes: 0, keys_only, view, source: Source::Index { rest: Some(range), left: count } }
    }

    /// Reads these `items`, in their order.
    pub(super) fn of_items(reads: Reads, view: View, items: Vec<Item>, keys_only: bool) -> Self {
        Self { reads, framed_bytes: 0, keys_only, view, source: Source::Items(items.into()) }
    }

    /// Sets the list's size in bytes. This must be done before the reader is put into a reply.
    pub(super) fn with_framed_bytes(self, framed_bytes: u64) -> Self {
        Self { framed_bytes, ..self }
    }

    /// The exact bytes of the whole list, with the tag and length that `RangeResponse.kvs` gives each key-value.
    pub fn framed_bytes(&self) -> u64 {
        self.framed_bytes
    }

    /// The mean size of a key-value. It is valid only before the first chunk is read.
    pub fn mean_bytes(&self) -> usize {
        (self.framed_bytes / self.keys_left().max(1)) as usize
    }

    pub(super) fn keys_left(&self) -> u64 {
        match &self.source {
            Source::Index { left, .. } => *left,
            Source::Items(items) => items.len() as u64,
        }
    }

    /// The next key-values in wire form (each without tag and length); `None` at the end. A chunk holds at most
    /// `target_bytes`, but at least one key-value.
    ///
    /// # Errors
    ///
    /// `Compacted` if the view has expired, and `Stopped` if the store has failed.
    pub async fn next(&mut self, target_bytes: usize) -> Result<Option<Chunk>, Error> {
        let _seat = list_seat(self.reads.queues.as_ref()).await;
        // Other tasks of this thread run between two chunks.
        tokio::task::yield_now().await;
        let budget = self.reads.reserve(target_bytes as u64).await;

        let range = match &self.source {
            Source::Index { rest, .. } => rest.clone(),
            Source::Items(_) => None,
        };
        let items = self.source.take(&self.reads, &self.view, self.keys_only, target_bytes as u64)?;
        let Some(first) = items.first().cloned() else { return Ok(None) };

        let kvs = self.load(items).await?;
        Ok(Some(Chunk { kvs, first, range, _budget: budget }))
    }

    /// Undoes the last call of [`Reader::next`], so that the next call reads the key-value of `chunk` again. The chunk
    /// must contain exactly one key-value.
    pub fn put_back(&mut self, chunk: Chunk) {
        assert_eq!(chunk.kvs.len(), 1, "a chunk remembers only its first version");

        match &mut self.source {
            Source::Items(items) => items.push_front(chunk.first),
            Source::Index { rest, left } => {
                let from = Bytes::copy_from_slice(chunk.first.key());
                *rest = chunk.range.map(|range| KeyRange { from, to: range.to });
                *left += 1;
            }
        }
    }

    /// Returns all remaining versions of a short list, without loading values or advancing.
    pub(super) fn peek(&self) -> Result<Vec<Item>, Error> {
        let mut rest = match &self.source {
            Source::Items(items) => return Ok(items.iter().cloned().collect()),
            Source::Index { rest: None, .. } => return Ok(Vec::new()),
            Source::Index { rest, .. } => rest.clone(),
        };
        self.view.touch()?;

        // A slice scans a fixed number of index entries, including keys that do not exist at this revision. So even a
        // short list may need several slices.
        let count = self.keys_left() as usize;
        let mut items = Vec::with_capacity(count);
        while items.len() < count
            && let Some(range) = rest
        {
            let next = scan_slice(&self.reads, &self.view, &range, &mut |item| {
                items.push(item);
                items.len() < count
            });
            rest = next.map(|from| KeyRange { from, to: range.to });
        }
        Ok(items)
    }

    /// Adds up the bytes of the remaining key-values, without loading values or advancing.
    pub(super) async fn measure(&self) -> Result<u64, Error> {
        match &self.source {
            Source::Index { rest: Some(range), left } => {
                let totals = count_range(&self.reads, &self.view, range, *left, self.keys_only).await?;
                Ok(totals.framed_bytes)
            }
            Source::Index { rest: None, .. } => Ok(0),
            Source::Items(items) => Ok(items.iter().map(|item| self.item_bytes(item)).sum()),
        }
    }

    /// The bytes that an item takes in this list's response.
    pub(super) fn item_bytes(&self, item: &Item) -> u64 {
        response_bytes(item, self.keys_only)
    }

    /// Returns the key-values of `items` in wire form, and charges them to the client.
    pub(super) async fn load(&self, items: Vec<Item>) -> Result<Vec<Bytes>, Error> {
        if let Some(queues) = &self.reads.queues {
            let bytes = |item: &Item| if self.keys_only { item.key().len() as u64 } else { item.wire_len.into() };
            queues.charge_list(items.iter().map(bytes).sum());
        }

        if self.keys_only {
            return Ok(items.iter().map(|item| key_record(item, NO_LEASE).to_bytes()).collect());
        }
        if items.iter().all(|item| item.resident) {
            let mut kvs = Vec::with_capacity(items.len());
            for item in &items {
                item.head.touch();
                kvs.push(item.head.to_bytes());
            }
            return Ok(kvs);
        }

        let reads = self.reads.clone();
        let turn = self.reads.store_turn().await;
        blocking(move || {
            // The blocking thread holds the permit for the store until it has finished, even if the request is
            // cancelled.
            let _turn = turn;
            Ok(reads.records(&items)?.iter().map(Record::to_bytes).collect())
        })
        .await
    }
}

impl Source {
    /// Takes the versions of the next chunk: as many as fit into `target_bytes`, but at least one unless none is left.
    fn take(&mut self, reads: &Reads, view: &View, keys_only: bool, target_bytes: u64) -> Result<Vec<Item>, Error> {
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut fits = |item: &Item| {
            let is_first = bytes == 0;
            bytes += response_bytes(item, keys_only);
            is_first || bytes <= target_bytes
        };

        match self {
            Self::Items(rest) => {
                view.touch()?;
                let count = rest.iter().take_while(|item| fits(item)).count();
                items.extend(rest.drain(..count));
            }
            Self::Index { rest, left } => {
                // Repeat until a key is found, because a slice may contain only keys that do not exist at this
                // revision.
                while items.is_empty() && *left > 0 {
                    let Some(range) = rest.take() else { break };
                    view.touch()?;

                    let mut stopped_before = None;
                    let next = scan_slice(reads, view, &range, &mut |item| {
                        if !fits(&item) {
                            stopped_before = Some(Bytes::copy_from_slice(item.key()));
                            return false;
                        }
                        items.push(item);
                        *left -= 1;
                        *left > 0
                    });
                    *rest = stopped_before.or(next).map(|from| KeyRange { from, to: range.to });
                }
            }
        }
        Ok(items)
    }
}

/// Counts up to `limit` keys of a range and their bytes in the response, one slice at a time.
pub(super) async fn count_range(
    reads: &Reads,
    view: &View,
    range: &KeyRange,
    limit: u64,
    keys_only: bool,
) -> Result<Totals, Error> {
    let mut totals = Totals::default();
    let mut rest = Some(range.clone());
    while let Some(range) = rest.take() {
        let _seat = list_seat(reads.queues.as_ref()).await;
        view.touch()?;

        let next = scan_slice(reads, view, &range, &mut |item| {
            totals.keys += 1;
            totals.framed_bytes += response_bytes(&item, keys_only);
            totals.keys < limit
        });
        if totals.keys < limit {
            rest = next.map(|from| KeyRange { from, to: range.to });
        }

        tokio::task::yield_now().await;
    }
    Ok(totals)
}

/// Visits one slice of `range` under the state's lock, while `visit` returns true. Returns the key to continue from.
pub(super) fn scan_slice(
    reads: &Reads,
    view: &View,
    range: &KeyRange,
    visit: &mut dyn FnMut(Item) -> bool,
) -> Option<Bytes> {
    reads.state.read().mvcc.scan_slice(range, view.revision, SLICE_KEYS_MAX, visit)
}

/// Bytes of a record with its tag and length in `RangeResponse.kvs`.
pub(super) fn framed(wire_len: u64) -> u64 {
    1 + prost::length_delimiter_len(wire_len as usize) as u64 + wire_len
}

fn response_bytes(item: &Item, keys_only: bool) -> u64 {
    let wire_len = if keys_only { key_record(item, NO_LEASE).wire().len() as u64 } else { u64::from(item.wire_len) };
    framed(wire_len)
}
