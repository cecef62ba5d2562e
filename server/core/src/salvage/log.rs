//! The entries that are left in a damaged WAL.

use crate::disk::{self, Disk, join};
use crate::entry::Entry;
use crate::outcome::Fatal;
use crate::record::read_varint;
use crate::types::{Index, Term};
use crate::wal::inspect::SeenSegment;
use crate::wal::record::Record;
use crate::wal::{Position, inspect};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

/// Where the intact entries are; their data stays on disk.
pub(super) struct Log<'a, D> {
    disk: &'a D,
    dir: &'a str,
    segments: Vec<u64>,
    /// The term and the segment of each.
    places: BTreeMap<Index, (Term, u64)>,
    /// The highest commit index in an intact batch.
    pub(super) commit: Index,
    /// The last entry that an intact header knows of.
    pub(super) last: Index,
    /// Whether later batches are missing, or may be.
    pub(super) is_end_lost: bool,
    /// The segments in which a flipped bit was corrected.
    pub(super) corrected: Vec<u64>,
}

impl<'a, D: Disk> Log<'a, D> {
    /// Reads all segments. What cannot be read counts as lost, unless it `corrects` single flipped bits.
    pub(super) fn scan(disk: &'a D, dir: &'a str, corrects: bool) -> Self {
        let (segments, mut corrected) = (inspect::segments(disk, dir).unwrap_or_default(), Vec::new());
        let read = |id: &u64| {
            let (seen, is_corrected) = read(disk, dir, *id, corrects).ok()?;
            corrected.extend(is_corrected.then_some(*id));
            Some(seen)
        };
        let (mut places, mut commit, mut last) = (BTreeMap::<Index, (Term, u64)>::new(), 0, 0);
        let mut end = None::<Position>;
        let mut is_clean = false;
        let mut holes = Vec::new();
        let batches = |seen: SeenSegment| {
            holes.push((seen.id, seen.holes));
            seen.batches
        };
        for batch in segments.iter().filter_map(read).flat_map(batches) {
            let newest = places.last_key_value().map(|(index, (term, _))| (*index, *term));
            let follows_damage = end != Some(batch.at) && batch.at.offset > 0 || batch.records.is_none();
            // A new leader may have replaced uncommitted entries in the batches that are lost.
            if follows_damage && newest.is_some_and(|(_, term)| term != batch.last.1) {
                places.split_off(&(commit + 1));
            }
            for record in batch.records.iter().flatten() {
                is_clean = matches!(record, Record::Clean { .. });
                match record {
                    Record::Entry(entry) => {
                        if places.get(&entry.index).is_some_and(|(term, _)| *term != entry.term) {
                            places.split_off(&entry.index);
                        }
                        places.insert(entry.index, (entry.term, batch.at.segment));
                    }
                    Record::HardState(state) => commit = state.commit.max(commit),
                    _ => {}
                }
            }
            (last, end) = (batch.last.0, Some(batch.end));
            places.split_off(&last.saturating_add(1));
        }

        let has_hole_at = |end: Position| {
            holes.iter().any(|(id, holes)| match id.cmp(&end.segment) {
                Ordering::Less => false,
                Ordering::Equal => !is_clean && holes.overlap(end.offset..end.offset + 1),
                Ordering::Greater => holes.overlap(0..1),
            })
        };
        let is_vouched_beyond = |end: Position| !inspect::said(disk, dir).is_ok_and(|vouched| vouched <= end);
        let is_end_lost = commit > last || end.is_none_or(|end| is_vouched_beyond(end) || has_hole_at(end));
        Self { disk, dir, segments, places, commit, last, is_end_lost, corrected }
    }

    /// The ranges of lost entries after `index`, ascending.
    pub(super) fn holes(&self, index: Index) -> Vec<RangeInclusive<Index>> {
        let present = self.places.range(index + 1..).map(|(index, _)| *index).chain([self.last.saturating_add(1)]);
        let mut next = index + 1;
        let hole = |at: Index| Some(std::mem::replace(&mut next, at + 1)..=at - 1).filter(|hole| !hole.is_empty());
        present.filter_map(hole).collect()
    }

    /// Passes the intact entries after `index` and up to `last` to `visit`, ascending, in runs without a gap.
    pub(super) fn visit(
        &self,
        index: Index,
        last: Index,
        mut visit: impl FnMut(&[Entry]) -> Result<(), Fatal>,
    ) -> Result<(), Fatal> {
        let wanted: Vec<_> = self.places.range(index + 1..).take_while(|(index, _)| **index <= last).collect();
        for group in wanted.chunk_by(|(_, one), (_, other)| one.1 == other.1) {
            let id = group[0].1.1;
            let (seen, _) =
                read(self.disk, self.dir, id, self.corrected.contains(&id)).map_err(disk::fatal("read WAL"))?;
            let mut found = BTreeMap::new();
            for record in seen.batches.into_iter().flat_map(|batch| batch.records).flatten() {
                if let Record::Entry(entry) = record {
                    found.insert((entry.index, entry.term), entry);
                }
            }
            let entries = group.iter().map(|(index, (term, _))| found.remove(&(**index, *term)));
            let entries: Vec<Entry> = entries.collect::<Option<_>>().ok_or_else(|| changed(&seen.file))?;
            entries.chunk_by(|one, next| one.index + 1 == next.index).try_for_each(&mut visit)?;
        }
        Ok(())
    }

    /// Passes key and value of everything in the segments that looks like a put to `visit`, also in damaged batches.
    pub(super) fn visit_puts(&self, mut visit: impl FnMut(&[u8], &[u8])) {
        let read = |id: &u64| disk::read_around_holes(self.disk, &join(self.dir, &inspect::name(*id)));
        for (bytes, _) in self.segments.iter().flat_map(read) {
            puts(&bytes).for_each(|(key, value)| visit(key, value));
        }
    }
}

fn read(disk: &impl Disk, dir: &str, id: u64, corrects: bool) -> io::Result<(SeenSegment, bool)> {
    if corrects { inspect::read_corrected(disk, dir, id) } else { Ok((inspect::read(disk, dir, id)?, false)) }
}

fn changed(file: &str) -> Fatal {
    Fatal::Corrupt { what: "WAL", file: file.into(), offset: 0, detail: "it has changed while it was read".into() }
}

/// Key and value of each place in `bytes` that can be read as the beginning of a `PutRequest`.
pub(super) fn puts(bytes: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    keys(bytes).map(|(_, key, end)| (key, field(bytes, 0x12, end).map_or(&[][..], |(value, _)| value)))
}

/// Each place in `bytes` that can be read as the key of a request or a record: its beginning, the key, and its end.
pub(super) fn keys(bytes: &[u8]) -> impl Iterator<Item = (usize, &[u8], usize)> {
    (0..bytes.len()).filter_map(|at| field(bytes, 0x0a, at).map(|(key, end)| (at, key, end)))
}

/// The protobuf field at `at` with its end, if it has this `tag`.
fn field(bytes: &[u8], tag: u8, at: usize) -> Option<(&[u8], usize)> {
    let (length, at) = (bytes.get(at) == Some(&tag)).then(|| read_varint(bytes, at + 1))??;
    let end = at.checked_add(usize::try_from(length).ok()?)?;
    Some((bytes.get(at..end)?, end))
}
