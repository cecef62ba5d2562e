//! The applied record, which says up to which entry the store is complete, and the state besides keys and values.

use super::{Batch, Store, keys};
use crate::limits::{BLOCK_BYTES_MAX, STATE_BYTES_MAX, STORE_BATCH_BYTES};
use crate::outcome::Fatal;
use crate::store::block::Entry;
use crate::types::{Index, Term};
use mechi_proto::mechipb::StateMeta;
use prost::Message;

const FORMAT: u8 = 1;
/// The format of a state with a feature level above 0, which readers without levels refuse.
const FORMAT_LEVELS: u8 = 2;
const RECORD_BYTES: usize = 80;

/// A sum over records that does not depend on their order: equal sums mean equal sets of records.
///
/// It is computed from the records in memory and compared with those that the store returns. So a block that the store has lost
/// without an error is noticed before it is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The number of records.
    pub records: u64,
    /// Bytes of their wire forms.
    pub bytes: u64,
    /// The wrapping sum of one hash per record.
    pub sum: u64,
}

impl Tally {
    /// Adds a record.
    pub fn add(&mut self, entry: &Entry) {
        self.records = self.records.wrapping_add(1);
        self.bytes = self.bytes.wrapping_add(entry.record.wire().len() as u64);
        self.sum = self.sum.wrapping_add(mixed(entry));
    }

    /// Removes a record.
    pub fn remove(&mut self, entry: &Entry) {
        self.records = self.records.wrapping_sub(1);
        self.bytes = self.bytes.wrapping_sub(entry.record.wire().len() as u64);
        self.sum = self.sum.wrapping_sub(mixed(entry));
    }

    /// Adds the records of another tally.
    pub fn merge(&mut self, other: &Tally) {
        self.records = self.records.wrapping_add(other.records);
        self.bytes = self.bytes.wrapping_add(other.bytes);
        self.sum = self.sum.wrapping_add(other.sum);
    }
}

/// A hash of revision, tombstone flag and record.
fn mixed(entry: &Entry) -> u64 {
    let crc = crc32c::crc32c(entry.record.wire());
    let mut x = (entry.revision.main as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    for part in [u64::from(entry.revision.sub) << 1 | u64::from(entry.tombstone), u64::from(crc)] {
        // The finalizer of splitmix64: each input bit affects each output bit.
        x = (x ^ part).wrapping_add(0x9e37_79b9_7f4a_7c15);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^= x >> 31;
    }
    x
}

/// The applied record: up to which entry, revision and compaction the store is complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Index of the last entry that is in the store.
    pub index: Index,
    /// Its term.
    pub term: Term,
    /// The newest revision that is in the store. Records above it are from an unfinished flush.
    pub revision: i64,
    /// The compact revision of the store's state, or -1. Only records at or below it may have been removed.
    pub compact_revision: i64,
    /// The content sum at `index`.
    pub content_sum: u64,
    /// Bytes of the encoded state, over all its parts.
    pub state_bytes: u32,
    /// CRC-32C of the encoded state.
    pub state_crc: u32,
    /// All records at or below `revision`.
    pub tally: Tally,
    /// Whether the state has a feature level above 0.
    pub has_level: bool,
}

impl Applied {
    /// Encodes the record; docs/formats.md has the byte table.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(RECORD_BYTES);
        out.extend_from_slice(&[if self.has_level { FORMAT_LEVELS } else { FORMAT }, 0, 0, 0]);
        out.extend_from_slice(&self.state_bytes.to_le_bytes());
        out.extend_from_slice(&self.state_crc.to_le_bytes());
        for number in [
            self.index,
            self.term,
            self.revision as u64,
            self.compact_revision as u64,
            self.content_sum,
            self.tally.records,
            self.tally.bytes,
            self.tally.sum,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        debug_assert_eq!(out.len(), RECORD_BYTES);
        out
    }

    /// Decodes the record; errors: [`Fatal::EngineLost`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Fatal> {
        let lost = |detail: &str| Err(Fatal::EngineLost(format!("applied record: {detail}")));
        if bytes.len() != RECORD_BYTES {
            return lost(&format!("{} bytes wanted, {} found", RECORD_BYTES, bytes.len()));
        }
        let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        let u64_at = |n: usize| u64::from_le_bytes(bytes[12 + 8 * n..20 + 8 * n].try_into().expect("eight bytes"));
        if u32_at(RECORD_BYTES - 4) != crc32c::crc32c(&bytes[..RECORD_BYTES - 4]) {
            return lost("its crc differs");
        }
        if ![FORMAT, FORMAT_LEVELS].contains(&bytes[0]) || bytes[1..4] != [0; 3] {
            return lost(&format!("format {} is not known", bytes[0]));
        }
        Ok(Self {
            state_bytes: u32_at(4),
            state_crc: u32_at(8),
            index: u64_at(0),
            term: u64_at(1),
            revision: u64_at(2) as i64,
            compact_revision: u64_at(3) as i64,
            content_sum: u64_at(4),
            tally: Tally { records: u64_at(5), bytes: u64_at(6), sum: u64_at(7) },
            has_level: bytes[0] == FORMAT_LEVELS,
        })
    }

    /// Reads the applied record of `store`; `None` if it has none yet.
    pub fn load(store: &impl Store) -> Result<Option<Self>, Fatal> {
        store.get(&keys::applied())?.map(|bytes| Self::decode(&bytes)).transpose()
    }

    /// Adds this record to `batch`.
    pub fn put(&self, batch: &mut Batch) {
        batch.puts.push((keys::applied().to_vec(), self.encode()));
    }

    /// Reads the state that belongs to this record.
    pub fn state(&self, store: &impl Store) -> Result<StateMeta, Fatal> {
        let lost = |detail: &str| Fatal::EngineLost(format!("state at index {}: {detail}", self.index));
        let mut bytes = Vec::new();
        let mut number = 0u32;
        while bytes.len() < self.state_bytes as usize {
            let part = store.get(&keys::state(self.index, number))?.filter(|part| !part.is_empty());
            bytes.extend_from_slice(&part.ok_or_else(|| lost("a part is missing"))?);
            number += 1;
        }
        if bytes.len() != self.state_bytes as usize || crc32c::crc32c(&bytes) != self.state_crc {
            return Err(lost("its length or crc differs"));
        }
        let meta = StateMeta::decode(&bytes[..]).map_err(|error| lost(&error.to_string()))?;
        if meta.applied_index != self.index || meta.revision != self.revision {
            return Err(lost("it belongs to another applied record"));
        }
        Ok(meta)
    }
}

/// Splits the encoded `meta` into batches of bounded size. Returns them with an applied record that has the state's sizes and
/// sums.
///
/// - Shape: the batches must be committed before the applied record, which makes them valid.
/// - Errors: [`Fatal::Bug`] if the state is larger than [`STATE_BYTES_MAX`].
pub fn state_batches(meta: &StateMeta) -> Result<(Applied, Vec<Batch>), Fatal> {
    let bytes = meta.encode_to_vec();
    if bytes.len() > STATE_BYTES_MAX {
        return Err(Fatal::Bug(format!("the state beside keys and values has {} bytes", bytes.len())));
    }
    let applied = Applied {
        index: meta.applied_index,
        term: meta.applied_term,
        revision: meta.revision,
        compact_revision: meta.compact_revision,
        content_sum: meta.content_sum,
        state_bytes: bytes.len() as u32,
        state_crc: crc32c::crc32c(&bytes),
        tally: Tally::default(),
        has_level: meta.feature_level > 0,
    };
    let mut batches = Vec::new();
    for (slice_number, slice) in bytes.chunks(STORE_BATCH_BYTES).enumerate() {
        let mut batch = Batch::default();
        for (number, part) in slice.chunks(BLOCK_BYTES_MAX).enumerate() {
            // STORE_BATCH_BYTES is a multiple of BLOCK_BYTES_MAX, so that all slices before the last have equally many parts.
            let number = (slice_number * (STORE_BATCH_BYTES / BLOCK_BYTES_MAX) + number) as u32;
            batch.puts.push((keys::state(meta.applied_index, number), part.to_vec()));
        }
        batches.push(batch);
    }
    Ok((applied, batches))
}

/// Removes everything from the store that `applied` does not cover: records of an unfinished flush, and states of other
/// indexes. Without an applied record, that is everything.
///
/// - Errors: [`Fatal::EngineLost`] if a block has records on both sides of the applied revision: no flush writes such a block.
pub fn drop_unknown(store: &impl Store, applied: Option<&Applied>) -> Result<(), Fatal> {
    let revision = applied.map_or(-1, |applied| applied.revision);
    let first = keys::record(crate::types::Revision::new(revision + 1, 0));
    remove_range(store, &first, &keys::records_end(), None)?;
    let (from, to) = keys::states();
    remove_range(store, &from, &to, applied.map(|applied| applied.index))
}

/// Removes the keys of a range in batches of bounded size, except the state of index `keep`.
pub(crate) fn remove_range(store: &impl Store, from: &[u8], to: &[u8], keep: Option<Index>) -> Result<(), Fatal> {
    let mut from = from.to_vec();
    loop {
        let (mut batch, mut seen) = (Batch::default(), 0);
        store.scan(&from.clone(), to, &mut |key, _| {
            seen += 1;
            let kept = matches!(keys::parse(key), Some(keys::Key::State(index, _)) if Some(index) == keep);
            if !kept {
                batch.removes.push(key.to_vec());
            }
            from.clear();
            from.extend_from_slice(key);
            from.push(0);
            seen < STORE_BATCH_BYTES / BLOCK_BYTES_MAX
        })?;
        if seen == 0 {
            return Ok(());
        }
        if !batch.is_empty() {
            store.commit(batch)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::mem::MemStore;
    use mechi_proto::mechipb::Lease;

    #[test]
    fn a_state_of_many_parts_comes_back_and_damage_is_found() {
        let leases = (1..200_000).map(|id| Lease { id, ttl: 60, ..Default::default() }).collect();
        let meta = StateMeta { applied_index: 9, applied_term: 2, revision: 4, leases, ..Default::default() };
        let (applied, batches) = state_batches(&meta).unwrap();
        assert!(batches.len() > 1);
        let store = MemStore::default();
        batches.into_iter().for_each(|batch| store.commit(batch).unwrap());
        let mut batch = Batch::default();
        applied.put(&mut batch);
        store.commit(batch).unwrap();
        assert_eq!(Applied::load(&store).unwrap(), Some(applied));
        assert_eq!(applied.state(&store).unwrap(), meta);

        let stale = Applied { index: 8, ..applied };
        assert!(stale.state(&store).is_err(), "no parts under another index");
        let part = keys::state(9, 3);
        store.commit(Batch { removes: vec![part], ..Default::default() }).unwrap();
        assert!(applied.state(&store).is_err(), "a part is missing");
        drop_unknown(&store, None).unwrap();
        assert!(store.last(&keys::states().0, &keys::states().1).unwrap().is_none());
    }

    #[test]
    fn every_flipped_bit_of_the_applied_record_is_found() {
        let bytes = Applied { index: 7, compact_revision: -1, ..Default::default() }.encode();
        assert_eq!(Applied::decode(&bytes).unwrap().compact_revision, -1);
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Applied::decode(&bad).is_err(), "bit {bit}");
        }
    }
}
