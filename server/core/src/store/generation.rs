//! One generation: which revisions it holds, in which blocks, and which of them are dead.
//!
//! Its records are numbered from 0 in revision order. Each is stored twice: whole in a value frame, and without its
//! value in a key frame. A start reads only the key frames.

use super::Store;
use super::entry::{Encoded, Entry, Head, Summary, decode_entry, decode_head};
use super::frame::{self, Kind};
use crate::limits::BLOCK_BYTES_MAX;
use crate::outcome::Fatal;
use crate::types::Revision;
use std::ops::Range;

/// Bytes that a record takes beside its wire form, roughly; so records without a value count, too.
const RECORD_OVERHEAD_BYTES: u64 = 32;

/// The place of consecutive records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) records: Range<u32>,
    pub(super) blocks: Range<u32>,
}

/// From record `number` on, each record has the next main revision and sub-revision 0.
#[derive(Clone, Copy, Debug)]
struct Span {
    revision: Revision,
    number: u32,
}

/// The directory of one generation.
#[derive(Clone, Debug, Default)]
pub struct Generation {
    pub(super) id: u64,
    pub(super) values: Vec<Frame>,
    pub(super) keys: Vec<Frame>,
    /// Bytes of all blocks.
    pub(super) stored_bytes: u64,
    /// One bit for each record that compaction has removed.
    pub(super) dead: Vec<u64>,
    spans: Vec<Span>,
    records: u32,
    dead_records: u32,
    /// Bytes of all records and of the dead ones, before compression.
    bytes: u64,
    dead_bytes: u64,
}

impl Generation {
    /// Makes an empty directory.
    pub(super) fn new(id: u64) -> Self {
        Self { id, ..Self::default() }
    }

    /// The generation's number in the store.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The number of records, live or dead.
    pub fn records(&self) -> u32 {
        self.records
    }

    /// The number of records that compaction has not removed.
    pub fn live_records(&self) -> u32 {
        self.records - self.dead_records
    }

    /// Bytes of its blocks.
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// Bytes of the live records, before compression.
    pub fn live_bytes(&self) -> u64 {
        self.bytes - self.dead_bytes
    }

    /// Bytes of the dead records, before compression.
    pub fn dead_bytes(&self) -> u64 {
        self.dead_bytes
    }

    /// The revision of the first record; a generation has at least one.
    pub fn first(&self) -> Revision {
        self.revision(0)
    }

    /// The revision of the last record.
    pub fn last(&self) -> Revision {
        self.revision(self.records - 1)
    }

    /// The number of blocks.
    pub(super) fn blocks(&self) -> u32 {
        [self.values.last(), self.keys.last()].into_iter().flatten().map(|frame| frame.blocks.end).max().unwrap_or(0)
    }

    /// Adds the next record. It counts as dead if its bit is set already, as at a start.
    pub(super) fn push(&mut self, revision: Revision, wire_len: u32) {
        let continues = |last: Revision| revision == Revision::new(last.main + 1, 0);
        if self.records == 0 || !continues(self.last()) {
            self.spans.push(Span { revision, number: self.records });
        }
        if self.dead.len() * 64 <= self.records as usize {
            self.dead.push(0);
        }
        self.bytes += weight(wire_len);
        if self.is_dead(self.records) {
            self.count_dead(wire_len);
        }
        self.records += 1;
    }

    /// Marks a record as dead, if this generation has it.
    pub(super) fn remove(&mut self, record: &Summary) {
        if let Some(number) = self.find(record.revision).filter(|number| !self.is_dead(*number)) {
            self.dead[number as usize / 64] |= 1 << (number % 64);
            self.count_dead(record.wire_len);
        }
    }

    fn count_dead(&mut self, wire_len: u32) {
        self.dead_records += 1;
        self.dead_bytes += weight(wire_len);
    }

    pub(super) fn is_dead(&self, number: u32) -> bool {
        self.dead[number as usize / 64] >> (number % 64) & 1 == 1
    }

    fn revision(&self, number: u32) -> Revision {
        let span = self.spans[self.spans.partition_point(|span| span.number <= number) - 1];
        match number - span.number {
            0 => span.revision,
            steps => Revision::new(span.revision.main + i64::from(steps), 0),
        }
    }

    /// The number of records below `revision`.
    pub(super) fn count_below(&self, revision: Revision) -> u32 {
        let next = self.spans.partition_point(|span| span.revision < revision);
        let Some(span) = next.checked_sub(1).map(|at| self.spans[at]) else { return 0 };
        let end = self.spans.get(next).map_or(self.records, |span| span.number);
        let within = (revision.main - span.revision.main).saturating_add(i64::from(revision.sub > 0)).max(1);
        span.number + u32::try_from(within).unwrap_or(u32::MAX).min(end - span.number)
    }

    /// The number of live records among `revisions`.
    pub fn count_live(&self, revisions: Range<Revision>) -> u64 {
        let numbers = self.count_below(revisions.start)..self.count_below(revisions.end);
        numbers.filter(|number| !self.is_dead(*number)).count() as u64
    }

    /// The number of the record at `revision`.
    pub(super) fn find(&self, revision: Revision) -> Option<u32> {
        Some(self.count_below(revision)).filter(|number| *number < self.records && self.revision(*number) == revision)
    }

    /// Reads the live records of a value frame that are `wanted`. If the frame is damaged, they come from a snapshot.
    ///
    /// - Errors: [`Fatal::EngineLost`] if the snapshot lacks one, too.
    pub(super) fn read_values(
        &self,
        store: &impl Store,
        frame: &Frame,
        wanted: impl Fn(u32) -> bool,
    ) -> Result<Vec<Entry>, Fatal> {
        let numbers = frame.records.clone().filter(|number| !self.is_dead(*number) && wanted(*number));
        let revisions: Vec<Revision> = numbers.map(|number| self.revision(number)).collect();
        let (Some(first), Some(last)) = (revisions.first(), revisions.last()) else { return Ok(Vec::new()) };
        let is_wanted = |revision: Revision| revisions.binary_search(&revision).is_ok();
        let is_complete =
            |entries: &Vec<Entry>| entries.iter().map(|entry| entry.revision).eq(revisions.iter().copied());
        let raw = read_frame(store, Kind::Values, self.id, frame.blocks.clone())?;
        if let Some(entries) = raw.and_then(|raw| entries(&raw, is_wanted)).filter(is_complete) {
            return Ok(entries);
        }
        let mut salvaged = store.salvage(self.id, *first..=*last);
        salvaged.retain(|entry| is_wanted(entry.revision));
        Some(salvaged).filter(is_complete).ok_or_else(|| self.damaged(frame))
    }

    /// Reads all heads of a key frame; `None` if it is damaged.
    pub(super) fn read_keys(&self, store: &impl Store, frame: &Frame) -> Result<Option<Vec<Head>>, Fatal> {
        let Some(raw) = read_frame(store, Kind::Keys, self.id, frame.blocks.clone())? else { return Ok(None) };
        let (mut heads, mut at) = (Vec::new(), 0);
        while let Some((head, next)) = decode_head(&raw, at) {
            heads.push(head);
            at = next;
        }
        Ok(Some(heads).filter(|heads| at == raw.len() && heads.len() == frame.records.len()))
    }

    /// Checks the CRC of frame `number`, counting value frames first. Returns its bytes, or `None` after the last frame.
    ///
    /// - Errors: the outer one is the store's; the inner one names a damaged frame.
    pub fn check(&self, store: &impl Store, number: usize) -> Result<Option<Result<u64, Fatal>>, Fatal> {
        let (kind, frame) = match number.checked_sub(self.values.len()) {
            None => (Kind::Values, self.values.get(number)),
            Some(number) => (Kind::Keys, self.keys.get(number)),
        };
        let Some(frame) = frame else { return Ok(None) };
        let bytes = store.read(self.id, frame.blocks.clone())?;
        let intact = bytes.filter(|bytes| frame::is_intact(kind, (self.id, frame.blocks.start), bytes));
        Ok(Some(intact.map(|bytes| bytes.len() as u64).ok_or_else(|| self.damaged(frame))))
    }

    pub(super) fn damaged(&self, frame: &Frame) -> Fatal {
        Fatal::EngineLost(format!("block {} of generation {} is damaged", frame.blocks.start, self.id))
    }
}

/// The frame that has record `number`, if it is written.
pub(super) fn frame_of(frames: &[Frame], number: u32) -> Option<&Frame> {
    frames.get(frames.partition_point(|frame| frame.records.end <= number))
}

/// Visits the records of a generation that no checkpoint describes, up to its first unreadable frame.
pub fn visit_unsealed(store: &impl Store, id: u64, visit: &mut dyn FnMut(Entry)) -> Result<(), Fatal> {
    let mut start = 0u32;
    while let Some(bytes) = store.read(id, start..start + 1)?.and_then(|block| frame::claimed_bytes(&block)) {
        let end = start.saturating_add(bytes.div_ceil(BLOCK_BYTES_MAX) as u32);
        if read_frame(store, Kind::Keys, id, start..end)?.is_none() {
            let raw = read_frame(store, Kind::Values, id, start..end)?;
            let Some(entries) = raw.and_then(|raw| entries(&raw, |_| true)) else { break };
            entries.into_iter().for_each(&mut *visit);
        }
        start = end;
    }
    Ok(())
}

fn read_frame(store: &impl Store, kind: Kind, id: u64, blocks: Range<u32>) -> Result<Option<Vec<u8>>, Fatal> {
    let place = (id, blocks.start);
    Ok(store.read(id, blocks)?.and_then(|bytes| frame::decode(kind, place, bytes)))
}

/// Decodes the `wanted` records of a value frame; `None` if it is malformed.
fn entries(raw: &[u8], wanted: impl Fn(Revision) -> bool) -> Option<Vec<Entry>> {
    let (mut entries, mut at) = (Vec::new(), 0);
    while at < raw.len() {
        let (encoded, next) = decode_entry(Revision::default(), raw, at, true)?;
        entries.extend(Some(&encoded).filter(|encoded| wanted(encoded.revision)).map(Encoded::entry));
        at = next;
    }
    Some(entries)
}

fn weight(wire_len: u32) -> u64 {
    u64::from(wire_len) + RECORD_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn revisions_with_gaps_and_transactions_keep_their_numbers(
            revisions in prop::collection::btree_set((1i64..40, prop_oneof![4 => Just(0u32), 1 => 0u32..3]), 1..60),
        ) {
            let revisions: Vec<_> = revisions.into_iter().map(|(main, sub)| Revision::new(main, sub)).collect();
            let mut generation = Generation::new(1);
            revisions.iter().for_each(|revision| generation.push(*revision, 0));
            for probe in (0..42).flat_map(|main| (0..4).map(move |sub| Revision::new(main, sub))) {
                prop_assert_eq!(generation.count_below(probe) as usize, revisions.partition_point(|at| *at < probe));
                prop_assert_eq!(generation.find(probe).map(|number| number as usize), revisions.binary_search(&probe).ok());
            }
        }
    }
}
