//! One generation: which revisions it holds, in which blocks, and which of them are dead.
//!
//! The records are numbered from 0, in revision order. Each is stored twice: whole in a *value frame*, and without its
//! value (as a *head*) in a *key frame*. A starting member therefore needs to read only the key frames. The value
//! frames of a *run* share its records, which they have in the order of their keys; a record's *frame number* says
//! which of them has it. In a generation of 0.4.0, each value frame is a run.
//!
//! A [`Generation`] is the in-memory directory that maps a revision to a record's number, and that number to a frame.
//! It takes little memory. Most revisions are consecutive, so it stores only the start of each such *span*. For each
//! record it stores the frame number, and a bit that is set if the record is *dead*: removed by compaction.

use super::Store;
use super::entry::{Entry, Head, Stamps, Summary, decode_entry, decode_head};
use super::frame::{self, Buffers, Kind, Place};
use super::tally::Tally;
use crate::limits::BLOCK_BYTES_MAX;
use crate::outcome::Fatal;
use crate::types::Revision;
use std::ops::Range;
use std::sync::Arc;

/// The approximate bytes that a record takes in addition to its wire form. This keeps tiny records from seeming free.
const RECORD_OVERHEAD_BYTES: u64 = 32;

/// One frame: which records it or its run contains, and which blocks it occupies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) records: Range<u32>,
    pub(super) blocks: Range<u32>,
}

/// The content of a key frame: the head and the frame number of each record.
type Heads = (Vec<Head>, Vec<u8>);

/// The first record of a span. Each later record in the span has the next main revision, and sub-revision 0.
#[derive(Clone, Copy, Debug)]
struct Span {
    revision: Revision,
    number: u32,
}

impl Span {
    /// The revision of the record with this `number`, which lies in the span.
    fn revision_of(self, number: u32) -> Revision {
        match number - self.number {
            0 => self.revision,
            steps => Revision::new(self.revision.main + i64::from(steps), 0),
        }
    }
}

/// The directory of one generation.
///
/// Invariant: the runs, the key frames and the spans each ascend and cover the records from 0 on without a gap.
#[derive(Clone, Debug, Default)]
pub struct Generation {
    pub(super) id: u64,
    /// The value frames.
    pub(super) values: Vec<Frame>,
    /// The key frames.
    pub(super) keys: Vec<Frame>,
    /// Bytes of all blocks.
    pub(super) stored_bytes: u64,
    /// One bit for each record, which is set once compaction has removed the record.
    pub(super) dead: Vec<u64>,

    // A checkpoint does not store the fields below. They are rebuilt from the key frames when the member starts.
    /// The checkpoints in memory share them with the catalog.
    spans: Arc<Vec<Span>>,
    /// The frame number of each written record.
    frame_numbers: Arc<Vec<u8>>,
    records: u32,
    dead_records: u32,
    /// Bytes of all records, before compression.
    bytes: u64,
    /// The part of `bytes` that is in dead records.
    dead_bytes: u64,
    /// The tally of the live records.
    pub(super) tally: Tally,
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

    /// The live records' share of [`Generation::stored_bytes`].
    pub fn stored_live_bytes(&self) -> u64 {
        let product = u128::from(self.stored_bytes) * u128::from(self.live_bytes());
        (product / u128::from(self.bytes.max(1))) as u64
    }

    /// Bytes of the live records, before compression.
    pub fn live_bytes(&self) -> u64 {
        self.bytes - self.dead_bytes
    }

    /// Bytes of the dead records, before compression.
    pub fn dead_bytes(&self) -> u64 {
        self.dead_bytes
    }

    /// The revision of the first record. A generation has at least one.
    pub fn first(&self) -> Revision {
        self.revision(0)
    }

    /// The revision of the last record.
    pub fn last(&self) -> Revision {
        self.spans.last().expect("a generation has records").revision_of(self.records - 1)
    }

    /// The number of blocks.
    pub fn blocks(&self) -> u32 {
        let end_of = |frames: &[Frame]| frames.last().map_or(0, |frame| frame.blocks.end);
        end_of(&self.values).max(end_of(&self.keys))
    }

    /// Adds the next record. If the generation was loaded from a checkpoint, the record may be marked as dead already.
    pub(super) fn push(&mut self, record: Summary) {
        let Summary { revision, wire_len, .. } = record;
        let number = self.records;
        let continues_span = number > 0 && revision == Revision::new(self.last().main + 1, 0);
        if !continues_span {
            Arc::make_mut(&mut self.spans).push(Span { revision, number });
        }
        if self.dead.len() * 64 <= number as usize {
            self.dead.push(0);
        }

        self.records += 1;
        self.bytes += accounted_bytes(wire_len);
        self.tally.add(record);
        if self.is_dead(number) {
            self.count_dead(record);
        }
    }

    /// Adds the frame numbers of the next records.
    pub(super) fn add_frame_numbers(&mut self, frame_numbers: &[u8]) {
        Arc::make_mut(&mut self.frame_numbers).extend_from_slice(frame_numbers);
    }

    /// Marks a record as dead, if this generation contains it.
    pub(super) fn remove(&mut self, record: &Summary) {
        let Some(number) = self.find(record.revision) else { return };
        if !self.is_dead(number) {
            self.dead[number as usize / 64] |= 1 << (number % 64);
            self.count_dead(*record);
        }
    }

    fn count_dead(&mut self, record: Summary) {
        self.dead_records += 1;
        self.dead_bytes += accounted_bytes(record.wire_len);
        self.tally.remove(record);
        debug_assert!(self.dead_records <= self.records, "a record dies only once");
    }

    pub(super) fn is_dead(&self, number: u32) -> bool {
        let word = self.dead[number as usize / 64];
        (word >> (number % 64)) & 1 == 1
    }

    /// The revision of the record with this `number`.
    pub(super) fn revision(&self, number: u32) -> Revision {
        let span = self.spans[self.spans.partition_point(|span| span.number <= number) - 1];
        span.revision_of(number)
    }

    /// The record number for `revision`, if this generation contains it.
    pub(super) fn find(&self, revision: Revision) -> Option<u32> {
        let number = self.count_below(revision);
        (number < self.records && self.revision(number) == revision).then_some(number)
    }

    /// The records of the run that contains record `number`, and the index of its first value frame; `None` if that run
    /// is not written.
    pub(super) fn run_of(&self, number: u32) -> Option<(Range<u32>, usize)> {
        let first_frame = self.values.partition_point(|frame| frame.records.end <= number);
        Some((self.values.get(first_frame)?.records.clone(), first_frame))
    }

    /// How many value frames of its run precede that of the written record `number`.
    pub(super) fn frame_number(&self, number: u32) -> usize {
        self.frame_numbers[number as usize].into()
    }

    /// The number of records below `revision`.
    pub(super) fn count_below(&self, revision: Revision) -> u32 {
        // Find the last span that begins below `revision`. All records before that span are below it, too.
        let span_count = self.spans.partition_point(|span| span.revision < revision);
        let Some(span) = self.spans[..span_count].last() else { return 0 };
        let span_end = self.spans.get(span_count).map_or(self.records, |next| next.number);

        // The span contains one record for each main revision. Its record at `revision.main` is below `revision` only
        // if `revision.sub` is above 0.
        let lower_mains = revision.main - span.revision.main;
        let count = if revision.sub > 0 { lower_mains.saturating_add(1) } else { lower_mains };
        span.number + u32::try_from(count).unwrap_or(u32::MAX).min(span_end - span.number)
    }

    /// Reads the raw bytes of a frame; `None` if it is damaged, and the store cannot heal it.
    pub(super) fn read<'a>(
        &self,
        store: &impl Store,
        kind: Kind,
        frame: &Frame,
        buffers: &'a mut Buffers,
    ) -> Result<Option<&'a [u8]>, Fatal> {
        Ok(if self.load(store, kind, frame, buffers)? { buffers.raw() } else { None })
    }

    /// Reads a frame into `buffers`. Returns false if it is damaged, and the store cannot heal it.
    pub(super) fn load(
        &self,
        store: &impl Store,
        kind: Kind,
        frame: &Frame,
        buffers: &mut Buffers,
    ) -> Result<bool, Fatal> {
        if buffers.load(store, kind, self.id, frame.blocks.clone())? {
            return Ok(true);
        }

        store.note_damage(self.id);
        // The store may heal this frame although it cannot heal all.
        store.heal(self.id, self.blocks());
        buffers.load(store, kind, self.id, frame.blocks.clone())
    }

    /// Reads all heads of a key frame with their frame numbers, also those of dead records; `None` if the frame is
    /// damaged.
    pub(super) fn read_keys(&self, store: &impl Store, frame: &Frame) -> Result<Option<Heads>, Fatal> {
        let mut buffers = Buffers::default();
        let Some(raw) = self.read(store, Kind::Keys, frame, &mut buffers)? else { return Ok(None) };

        let (mut heads, mut frame_numbers) = (Vec::new(), Vec::new());
        let mut at = 0;
        while let Some((head, frame_number, next)) = decode_head(raw, at) {
            heads.push(head);
            frame_numbers.push(frame_number);
            at = next;
        }

        let is_complete = at == raw.len() && heads.len() == frame.records.len();
        Ok(is_complete.then_some((heads, frame_numbers)))
    }

    /// Makes the generation durable, and proves that by reading it back.
    pub(super) fn seal(&self, store: &impl Store) -> Result<(), Fatal> {
        store.seal(self.id)?;
        self.check_all(store)
    }

    /// Checks the CRC of every frame.
    ///
    /// # Errors
    ///
    /// A frame is damaged, or the store fails.
    pub fn check_all(&self, store: &impl Store) -> Result<(), Fatal> {
        for number in 0..self.values.len() + self.keys.len() {
            self.check(store, number)?.transpose()?;
        }
        Ok(())
    }

    /// Checks the CRC of frame `number`. The value frames are numbered first, and the key frames after them.
    ///
    /// Returns `None` after the last frame. Otherwise it returns the verdict: the length of an intact frame, or the
    /// error that names a damaged one.
    ///
    /// # Errors
    ///
    /// The outer error is a failure of the store itself.
    pub fn check(&self, store: &impl Store, number: usize) -> Result<Option<Result<u64, Fatal>>, Fatal> {
        let (kind, frame) = if number < self.values.len() {
            (Kind::Values, self.values.get(number))
        } else {
            (Kind::Keys, self.keys.get(number - self.values.len()))
        };
        let Some(frame) = frame else { return Ok(None) };

        let place = Place { generation: self.id, block: frame.blocks.start };
        let verdict = match store.read(self.id, frame.blocks.clone())? {
            Some(bytes) if frame::is_intact(kind, place, &bytes) => Ok(bytes.len() as u64),
            _ => Err(self.damaged(frame)),
        };
        Ok(Some(verdict))
    }

    /// The error for a damaged frame.
    pub(super) fn damaged(&self, frame: &Frame) -> Fatal {
        Fatal::EngineLost(format!("block {} of generation {} is damaged", frame.blocks.start, self.id))
    }
}

/// The key frame that contains record `number`, if that frame has been written.
pub(super) fn frame_of(frames: &[Frame], number: u32) -> Option<&Frame> {
    frames.get(frames.partition_point(|frame| frame.records.end <= number))
}

/// The number of records in all `frames` of one kind.
pub(super) fn records_in(frames: &[Frame]) -> u32 {
    frames.last().map_or(0, |frame| frame.records.end)
}

/// Visits the records of a generation that no checkpoint describes, up to its first unreadable frame. Only those of one
/// key come in the order of their revisions.
pub fn visit_unsealed(store: &impl Store, id: u64, visit: &mut dyn FnMut(Entry)) -> Result<(), Fatal> {
    let mut buffers = Buffers::default();
    let mut start = 0u32;
    loop {
        // Without a directory, only a frame's header tells how many blocks it has.
        let Some(first_block) = store.read(id, start..start + 1)? else { return Ok(()) };
        let Some(frame_bytes) = frame::claimed_bytes(&first_block) else { return Ok(()) };
        let end = start.saturating_add(frame_bytes.div_ceil(BLOCK_BYTES_MAX) as u32);

        let is_key_frame = buffers.load(store, Kind::Keys, id, start..end)?;
        if !is_key_frame {
            let raw = if buffers.load(store, Kind::Values, id, start..end)? { buffers.raw() } else { None };
            let Some(entries) = raw.and_then(decode_values) else { return Ok(()) };
            for entry in entries {
                visit(entry);
            }
        }
        start = end;
    }
}

/// Decodes a value frame; `None` if it is malformed.
fn decode_values(raw: &[u8]) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut at = 0;
    while at < raw.len() {
        let (encoded, next) = decode_entry(Revision::default(), raw, at, Stamps::Included)?;
        entries.push(encoded.entry());
        at = next;
    }
    Some(entries)
}

/// The size of a record for the accounting of live and dead bytes.
fn accounted_bytes(wire_len: u32) -> u64 {
    u64::from(wire_len) + RECORD_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn summary(revision: Revision) -> Summary {
        Summary { revision, tombstone: false, crc: 0, wire_len: 0 }
    }

    proptest! {
        #[test]
        fn revisions_with_gaps_and_transactions_keep_their_numbers(
            revisions in prop::collection::btree_set((1i64..40, prop_oneof![4 => Just(0u32), 1 => 0u32..3]), 1..60),
        ) {
            let revisions: Vec<_> = revisions.into_iter().map(|(main, sub)| Revision::new(main, sub)).collect();
            let mut generation = Generation::new(1);
            revisions.iter().for_each(|revision| generation.push(summary(*revision)));
            for probe in (0..42).flat_map(|main| (0..4).map(move |sub| Revision::new(main, sub))) {
                prop_assert_eq!(generation.count_below(probe) as usize, revisions.partition_point(|at| *at < probe));
                prop_assert_eq!(generation.find(probe).map(|number| number as usize), revisions.binary_search(&probe).ok());
            }
        }
    }
}
