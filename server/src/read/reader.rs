//! Reads a long list chunk by chunk.
//!
//! gRPC sends a message's length before its content, so the size of the whole list must be known before any value is
//! loaded. The index provides it, because it knows the length of every record. The keys at a pinned revision never
//! change, so the chunks add up to exactly that size.

use super::resources::{Reads, list_seat};
use super::view::View;
use bytes::Bytes;
use mechi_core::apply::kv::{key_fields, key_record};
use mechi_core::limits::SLICE_KEYS_MAX;
use mechi_core::mvcc::Item;
use mechi_core::outcome::Error;
use mechi_core::types::KeyRange;
use std::collections::VecDeque;
use tokio::sync::OwnedSemaphorePermit;

/// The lease id in a response with keys only, from which etcd omits the lease.
const NO_LEASE: i64 = 0;

/// Reads a long list chunk by chunk at its pinned revision, under the server's byte budget.
pub struct Reader {
    pub(super) reads: Reads,
    framed_bytes: u64,
    keys_only: bool,
    pub(super) view: View,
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
        let queues = self.reads.queues.clone();
        let _seat = list_seat(queues.as_ref()).await;
        // Other tasks of this thread run between two chunks.
        tokio::task::yield_now().await;
        let budget = self.reads.reserve(target_bytes as u64).await;

        let range = match &self.source {
            Source::Index { rest, .. } => rest.clone(),
            Source::Items(_) => None,
        };
        let items = self.take(target_bytes as u64)?;
        let Some(first) = items.first().cloned() else { return Ok(None) };

        let kvs = self.reads.load(items).await?;
        Ok(Some(Chunk { kvs, first, range, _budget: budget }))
    }

    /// Takes the next versions as the response shows them, without loading values: as many as fit into `target_bytes`
    /// and into one slice, but at least one unless none is left.
    pub(super) fn take(&mut self, target_bytes: u64) -> Result<Vec<Item>, Error> {
        let items = self.source.take(&self.reads, &self.view, self.keys_only, target_bytes)?;
        Ok(self.shown(items))
    }

    /// Strips the values, if the list has only keys.
    fn shown(&self, items: Vec<Item>) -> Vec<Item> {
        if self.keys_only { items.into_iter().map(|item| without_value(item, NO_LEASE)).collect() } else { items }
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

    /// Returns all remaining versions of a short list as the response shows them, without loading values or advancing.
    pub(super) fn peek(&self) -> Result<Vec<Item>, Error> {
        let mut rest = match &self.source {
            Source::Items(items) => return Ok(self.shown(items.iter().cloned().collect())),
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
        Ok(self.shown(items))
    }

    /// Adds up the bytes of the remaining key-values, without loading values or advancing.
    pub(super) async fn measure(&self) -> Result<u64, Error> {
        let (mut rest, mut left) = match &self.source {
            Source::Index { rest, left } => (rest.clone(), *left),
            Source::Items(items) => return Ok(items.iter().map(|item| response_bytes(item, self.keys_only)).sum()),
        };

        let mut bytes = 0;
        while left > 0
            && let Some(range) = rest
        {
            let _seat = list_seat(self.reads.queues.as_ref()).await;
            self.view.touch()?;
            let next = scan_slice(&self.reads, &self.view, &range, &mut |item| {
                bytes += response_bytes(&item, self.keys_only);
                left -= 1;
                left > 0
            });
            rest = next.map(|from| KeyRange { from, to: range.to });

            tokio::task::yield_now().await;
        }
        Ok(bytes)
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
    framed(if keys_only { key_fields(item, NO_LEASE).wire_len() as u64 } else { item.wire_len.into() })
}

/// An item whose record has no value, and this `lease`.
pub(super) fn without_value(item: Item, lease: i64) -> Item {
    let head = key_record(&item, lease);
    Item { wire_len: head.wire().len() as u32, head, resident: true, ..item }
}
