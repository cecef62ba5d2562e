//! The entries that are left in a damaged WAL.
//!
//! An ordinary start refuses a WAL with damage in its middle. A salvage continues past the damage, and takes every
//! intact batch in the order of writing. The result is a log with gaps.
//!
//! A lost batch may have replaced earlier, uncommitted entries, but only with entries from a new leader. So the
//! uncommitted entries before the damage are kept only if the term after the damage is still the same.

use crate::disk::sectors::Holes;
use crate::disk::{self, Disk};
use crate::outcome::Fatal;
use crate::types::entry::Entry;
use crate::types::{Index, Term};
use crate::wal::inspect::{SeenBatch, SeenSegment};
use crate::wal::record::Record;
use crate::wal::{Position, inspect};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

/// An index of the intact entries. Their data stays on disk.
pub(super) struct Log<'a, D> {
    disk: &'a D,
    dir: &'a str,
    places: BTreeMap<Index, Place>,
    /// The highest commit index in an intact batch.
    pub(super) commit: Index,
    /// The index of the last entry, according to the last intact header.
    pub(super) last: Index,
    /// Whether batches after the last intact header are missing, or may be.
    pub(super) is_end_lost: bool,
    /// The segments in which a flipped bit was corrected.
    pub(super) corrected: Vec<u64>,
}

/// Where to find one entry.
#[derive(Clone, Copy)]
struct Place {
    index: Index,
    term: Term,
    segment: u64,
}

/// What a scan does with a batch in which a single bit has flipped.
#[derive(Clone, Copy)]
pub(super) enum BitFlips {
    /// The batch is lost.
    CountAsDamage,
    /// The bit is flipped back. In rare cases, other damage is mistaken for a flipped bit.
    Correct,
}

impl<'a, D: Disk> Log<'a, D> {
    /// Reads all segments in `dir`. What cannot be read counts as lost.
    pub(super) fn scan(disk: &'a D, dir: &'a str, bit_flips: BitFlips) -> Self {
        let segments = inspect::segments(disk, dir).unwrap_or_default();
        let mut log =
            Self { disk, dir, places: BTreeMap::new(), commit: 0, last: 0, is_end_lost: false, corrected: Vec::new() };

        let mut tail = Tail::default();
        for id in segments {
            let Ok((segment, is_corrected)) = log.read_segment(id, bit_flips) else { continue };
            if is_corrected {
                log.corrected.push(id);
            }

            for batch in &segment.batches {
                if batch.records.is_none() || tail.has_gap_before(batch) {
                    log.forget_possibly_replaced(batch);
                }
                log.add_batch(batch);
                tail.advance(batch);
            }
            tail.unreadable.insert(id, segment.holes);
        }

        log.is_end_lost = log.commit > log.last || tail.may_continue(disk, dir);
        log
    }

    /// Forgets the uncommitted entries if the term in the header of `batch` differs from the newest entry's. `batch` is
    /// damaged or follows damage, so the lost records may have replaced these entries with a new leader's.
    fn forget_possibly_replaced(&mut self, batch: &SeenBatch) {
        let (_, batch_term) = batch.last;
        if self.places.last_key_value().is_some_and(|(_, newest)| newest.term != batch_term) {
            self.forget_from(self.commit + 1);
        }
    }

    fn add_batch(&mut self, batch: &SeenBatch) {
        for record in batch.records.iter().flatten() {
            match record {
                Record::Entry(Entry { index, term, .. }) => {
                    if self.places.get(index).is_some_and(|old| old.term != *term) {
                        self.forget_from(*index);
                    }
                    self.places.insert(*index, Place { index: *index, term: *term, segment: batch.at.segment });
                }
                Record::HardState(state) => self.commit = self.commit.max(state.commit),
                _ => {}
            }
        }

        // The header tells where the log ends, even if the records are damaged.
        let (last_index, _) = batch.last;
        self.last = last_index;
        self.forget_from(last_index.saturating_add(1));
    }

    fn forget_from(&mut self, index: Index) {
        self.places.split_off(&index);
    }

    /// The ranges of lost entries after `index`, ascending.
    pub(super) fn lost_after(&self, index: Index) -> Vec<RangeInclusive<Index>> {
        let mut lost = Vec::new();
        let mut expected = index + 1;
        for (&present, _) in self.places.range(index + 1..) {
            if expected < present {
                lost.push(expected..=present - 1);
            }
            expected = present + 1;
        }

        if expected <= self.last {
            lost.push(expected..=self.last);
        }
        lost
    }

    /// The entry at `index`, if it is intact.
    pub(super) fn entry(&self, index: Index) -> Result<Option<Entry>, Fatal> {
        let Some(place) = self.places.get(&index) else { return Ok(None) };
        Ok(self.read_entries(&[*place])?.pop())
    }

    /// Passes the intact entries with an index in `after + 1..=last` to `visit`. Each call gets a non-empty run of
    /// consecutive entries, and the runs ascend.
    pub(super) fn visit(
        &self,
        after: Index,
        last: Index,
        mut visit: impl FnMut(&[Entry]) -> Result<(), Fatal>,
    ) -> Result<(), Fatal> {
        let later = self.places.range(after + 1..).map(|(_, place)| *place);
        let wanted: Vec<Place> = later.take_while(|place| place.index <= last).collect();

        for places in wanted.chunk_by(|one, next| one.segment == next.segment) {
            let entries = self.read_entries(places)?;
            for run in entries.chunk_by(|one, next| one.index + 1 == next.index) {
                visit(run)?;
            }
        }
        Ok(())
    }

    /// Reads the entries at `places`, which are all in one segment.
    fn read_entries(&self, places: &[Place]) -> Result<Vec<Entry>, Fatal> {
        let id = places[0].segment;
        let bit_flips = if self.corrected.contains(&id) { BitFlips::Correct } else { BitFlips::CountAsDamage };
        let (segment, _) = self.read_segment(id, bit_flips).map_err(disk::fatal("read WAL"))?;

        let mut found = BTreeMap::new();
        for record in segment.batches.into_iter().filter_map(|batch| batch.records).flatten() {
            if let Record::Entry(entry) = record {
                found.insert((entry.index, entry.term), entry);
            }
        }

        let entries: Option<Vec<Entry>> = places.iter().map(|place| found.remove(&(place.index, place.term))).collect();
        entries.ok_or_else(|| Fatal::Corrupt {
            what: "WAL",
            file: inspect::name(id),
            offset: 0,
            detail: "it has changed while it was read".into(),
        })
    }

    /// Returns the segment, and whether a bit in it was corrected.
    fn read_segment(&self, id: u64, bit_flips: BitFlips) -> io::Result<(SeenSegment, bool)> {
        match bit_flips {
            BitFlips::Correct => inspect::read_corrected(self.disk, self.dir, id),
            BitFlips::CountAsDamage => Ok((inspect::read(self.disk, self.dir, id)?, false)),
        }
    }
}

/// What a scan knows about the end of the WAL.
#[derive(Default)]
struct Tail {
    /// The end of the last batch with an intact header.
    end: Option<Position>,
    /// Whether the last intact record marks a clean stop.
    is_clean: bool,
    /// The unreadable sectors of each segment.
    unreadable: BTreeMap<u64, Holes>,
}

impl Tail {
    /// Whether batches are missing directly before `batch`, within its segment.
    fn has_gap_before(&self, batch: &SeenBatch) -> bool {
        batch.at.offset > 0 && self.end != Some(batch.at)
    }

    fn advance(&mut self, batch: &SeenBatch) {
        self.end = Some(batch.end);
        if let Some(record) = batch.records.as_ref().and_then(|records| records.last()) {
            self.is_clean = matches!(record, Record::Clean { .. });
        }
    }

    /// Whether the WAL may have contained more batches after `self.end`.
    fn may_continue(&self, disk: &impl Disk, dir: &str) -> bool {
        let Some(end) = self.end else { return true };
        let Ok(vouched) = inspect::vouched_position(disk, dir) else { return true };
        if vouched > end {
            return true;
        }

        // An unreadable sector may hide the next batch: right at the end, or at the beginning of a later segment.
        self.unreadable.iter().any(|(id, holes)| match id.cmp(&end.segment) {
            Ordering::Less => false,
            Ordering::Equal => !self.is_clean && holes.overlap(end.offset..end.offset + 1),
            Ordering::Greater => holes.overlap(0..1),
        })
    }
}
