//! Reads a long list ahead of its client, so that each frame of the store is decoded less often.
//!
//! The store is in key order only within each run. So the keys of one chunk may lie in as many frames, and later
//! chunks need the same frames again. Once a list meets a value that is not in memory, it therefore loads the values of
//! many chunks at once. It takes at most half of the memory that is free for this, and goes chunk by chunk without it.

use super::reader::{Reader, framed};
use super::resources::{blocking, kvs, list_seat};
use crate::limits::READ_AHEAD_BYTES_MAX;
use bytes::Bytes;
use mechi_core::mvcc::Item;
use mechi_core::outcome::Error;
use tokio::sync::OwnedSemaphorePermit;

/// A list that is read ahead.
pub struct ReadAhead {
    reader: Reader,
    chunk_bytes: u64,
    /// The bytes of the key-values that were not returned yet.
    bytes_left: u64,
    loaded: Option<Loaded>,
}

/// Versions that were taken from the reader, with their values.
struct Loaded {
    items: std::vec::IntoIter<Item>,
    /// The records that are not in memory, from `cold_at` on. The next load reuses the buffer.
    cold: Vec<u8>,
    cold_at: usize,
    /// The memory for `items` and `cold`, in KiB.
    budget: OwnedSemaphorePermit,
}

impl ReadAhead {
    /// Reads the list of `reader` in chunks of `chunk_bytes`.
    pub fn new(reader: Reader, chunk_bytes: usize) -> Self {
        Self { bytes_left: reader.framed_bytes(), reader, chunk_bytes: chunk_bytes as u64, loaded: None }
    }

    /// The next key-values, as from [`Reader::next`].
    pub async fn next(&mut self) -> Result<Option<Vec<Bytes>>, Error> {
        let queues = self.reader.reads.queues.clone();
        let _seat = list_seat(queues.as_ref()).await;
        // Other tasks of this thread run between two chunks.
        tokio::task::yield_now().await;

        if self.loaded.as_ref().is_none_or(|loaded| loaded.items.as_slice().is_empty()) {
            let _budget = self.reader.reads.reserve(self.chunk_bytes).await;
            let items = self.reader.take(self.chunk_bytes)?;
            if items.is_empty() {
                return Ok(None);
            }

            let has_cold = items.iter().any(|item| !item.resident);
            match has_cold.then(|| self.loaded.take().or_else(|| self.reserve(&items))).flatten() {
                Some(spent) => self.loaded = Some(self.load(items, spent).await?),
                None => {
                    self.bytes_left = self.bytes_left.saturating_sub(list_bytes(&items));
                    return self.reader.reads.load(items).await.map(Some);
                }
            }
        }

        self.reader.view.touch()?;
        let (items, cold) = self.loaded.as_mut().expect("it was loaded above").take(self.chunk_bytes);
        self.bytes_left = self.bytes_left.saturating_sub(list_bytes(&items));
        self.reader.reads.charge(&items);
        Ok(Some(kvs(&items, cold)))
    }

    /// Takes memory for loading ahead of the chunk `items`; `None` if it would not hold another such chunk.
    fn reserve(&self, items: &[Item]) -> Option<Loaded> {
        let budget = &self.reader.reads.ahead_budget;
        let needed_bytes = self.bytes_left + (self.reader.keys_left() + items.len() as u64) * size_of::<Item>() as u64;
        let free_bytes = READ_AHEAD_BYTES_MAX.min(budget.available_permits() as u64 / 2 * 1024);
        if self.reader.keys_left() == 0 || free_bytes < 2 * memory_bytes(items) {
            return None;
        }

        let bytes = needed_bytes.min(free_bytes);
        let budget = budget.clone().try_acquire_many_owned(bytes.div_ceil(1024) as u32).ok()?;
        Some(Loaded { items: Vec::new().into_iter(), cold: Vec::with_capacity(bytes as usize), cold_at: 0, budget })
    }

    /// Loads `items` and as many later versions as fit into the memory of `spent`.
    async fn load(&mut self, mut items: Vec<Item>, spent: Loaded) -> Result<Loaded, Error> {
        let Loaded { mut cold, budget, .. } = spent;

        let mut room = (budget.num_permits() as u64 * 1024).saturating_sub(memory_bytes(&items));
        while room > 0 {
            tokio::task::yield_now().await;
            let more = self.reader.take(room)?;
            if more.is_empty() {
                break;
            }
            room = room.saturating_sub(memory_bytes(&more));
            items.extend(more);
        }

        // This takes no turn of the store, for which gets would have to wait. The budget bounds these threads.
        let reads = self.reader.reads.clone();
        blocking(move || {
            reads.load_cold(&items, &mut cold)?;
            Ok(Loaded { items: items.into_iter(), cold, cold_at: 0, budget })
        })
        .await
    }
}

impl Loaded {
    /// Takes the versions of the next chunk, and a copy of their cold records. A slice of the buffer would keep all of
    /// it in memory.
    fn take(&mut self, chunk_bytes: u64) -> (Vec<Item>, Bytes) {
        let mut bytes = 0;
        let fits = |item: &&Item| {
            bytes += framed(item.wire_len.into());
            bytes <= chunk_bytes
        };
        let count = self.items.as_slice().iter().take_while(fits).count().max(1);
        let items: Vec<Item> = self.items.by_ref().take(count).collect();

        let cold_bytes: usize = items.iter().filter(|item| !item.resident).map(|item| item.wire_len as usize).sum();
        let cold = Bytes::copy_from_slice(&self.cold[self.cold_at..][..cold_bytes]);
        self.cold_at += cold_bytes;
        (items, cold)
    }
}

fn memory_bytes(items: &[Item]) -> u64 {
    list_bytes(items) + size_of_val(items) as u64
}

fn list_bytes(items: &[Item]) -> u64 {
    items.iter().map(|item| framed(item.wire_len.into())).sum()
}
