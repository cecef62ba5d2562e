//! Appends, syncs, rotates and trims. Recovery can read the WAL after every single step.

use super::record::{Record, Start};
use super::recover::Segment;
use super::segment::{self, Header, Position};
use super::{Error, Wal, clean_up, create};
use crate::disk::{self, Disk, File as _};
use crate::limits;
use crate::outcome::Fatal;
use crate::types::{Index, Term};
use std::collections::VecDeque;
use std::io;

impl<D: Disk> Wal<D> {
    /// Writes `records` as one batch, or several if they exceed [`limits::WAL_BATCH_BYTES_MAX`]. They are durable once
    /// [`Wal::sync`] returns.
    ///
    /// - Shape: the first entry is at most one above [`Wal::last_index`], and there is no gap between entries.
    /// - Errors: [`Error::Full`] leaves the WAL unchanged; the same records may be appended again. After [`Error::Fatal`] the
    ///   WAL is unusable. That includes [`Fatal::Outdated`], for a commit index above the last entry.
    pub fn append(&mut self, records: &[Record]) -> Result<(), Error> {
        self.check_usable()?;
        let mut rest = records;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = rest.iter().take_while(|record| {
                bytes += record.encoded_bytes();
                bytes <= limits::WAL_BATCH_BYTES_MAX
            });
            let (batch, later) = rest.split_at(fits.count().max(1));
            self.append_batch(batch)?;
            rest = later;
        }
        Ok(())
    }

    /// Makes all appended records durable, and records that in the file `vouched`.
    ///
    /// - Errors: after a failed sync the WAL is unusable, since the kernel may have dropped the pages, and the next sync would
    ///   succeed without them (Rebello et al., ATC '20).
    pub fn sync(&mut self) -> Result<(), Fatal> {
        self.check_usable()?;
        if !self.dirty {
            return Ok(());
        }
        if let Err(error) = self.file.sync() {
            return Err(self.poison("sync WAL", error));
        }
        self.dirty = false;
        self.durable = self.end;
        self.verified = self.snapshot.map_or(0, |(index, _)| index);
        // The next header will say the same, but one lost page could take it together with the batches before it.
        self.write_vouched()
    }

    fn write_vouched(&mut self) -> Result<(), Fatal> {
        match self.vouch.say(self.durable) {
            Err(error) if !disk::is_full(&error) => Err(self.poison("write the WAL's file `vouched`", error)),
            _ => Ok(()),
        }
    }

    /// Appends an empty batch whose header says that everything synced so far is durable, in case the file `vouched` is
    /// lost. Called when there is nothing else to write; does not wait for the disk.
    pub fn mark(&mut self) -> Result<(), Error> {
        self.check_usable()?;
        if self.reserve.is_short() {
            self.fill_reserve()?;
        }
        self.say_durable()
    }

    /// Like [`Wal::mark`]; writes only if something was synced since the last record.
    pub(super) fn say_durable(&mut self) -> Result<(), Error> {
        let speaks_for = self.durable.min(self.records_end);
        self.write_vouched()?;
        let room = self.head.length - self.end.offset;
        // A mark vouches only for batches with records, not for marks; otherwise an idle WAL would grow. It never
        // begins a new segment, whose first batch would record the same.
        if self.vouched >= speaks_for || room < segment::batch_bytes(0) {
            return Ok(());
        }
        self.write(segment::begin(0), self.last)
    }

    /// Trims all segments whose entries are below `below`, as far as a durable [`Record::Snapshot`] covers them.
    ///
    /// - Errors: [`Fatal::Io`]; the WAL is still complete. Trimming can be repeated unless [`Wal::sync`] failed.
    pub fn trim(&mut self, below: Index) -> Result<(), Fatal> {
        self.check_usable()?;
        let bound = self.trim_bound(below);
        let mut trimmed = false;
        while let Some(oldest) = self.older.front().copied().filter(|oldest| oldest.last_index < bound) {
            // Until the head's first batch is durable, older segments have the only copy of term, vote and boot counter.
            if self.durable.segment < self.head.id {
                self.sync()?;
            }
            match oldest.id < self.retired_below {
                true => clean_up(&self.disk, &self.path(&segment::name(oldest.id))),
                false => self.reserve.recycle(&self.disk, &self.dir, oldest.id, oldest.length),
            }
            self.older.pop_front();
            trimmed = true;
        }
        if trimmed {
            // Recovery does not need this sync. It makes sure that the space is still free after a crash.
            self.disk.sync_dir(&self.dir).map_err(disk::fatal("sync WAL directory"))?;
            let oldest = self.notes.partition_point(|(index, _)| *index + 1 < bound);
            self.notes.drain(..oldest.saturating_sub(1));
        }
        Ok(())
    }

    /// Opens the segments that [`Wal::trim`] would remove, at most [`limits::WAL_TRIMMED_FILES_MAX`].
    pub fn open_trimmable(&self, below: Index) -> Vec<D::File> {
        let segments = self.older.iter().take_while(|segment| segment.last_index < self.trim_bound(below));
        let open = |segment: &Segment| self.disk.open(&self.path(&segment::name(segment.id))).ok();
        segments.take(limits::WAL_TRIMMED_FILES_MAX).filter_map(open).collect()
    }

    /// Records durably, as the last record, that the store is closed and synced with everything up to `applied`.
    pub fn close_clean(&mut self, applied: Index) -> Result<(), Error> {
        self.append(&[Record::Clean { applied }])?;
        self.sync()?;
        self.mark()?;
        match self.vouch.sync() {
            Err(error) if !disk::is_full(&error) => Err(self.poison("sync the WAL's file `vouched`", error).into()),
            _ => Ok(()),
        }
    }

    fn trim_bound(&self, below: Index) -> Index {
        below.min(self.verified + 1)
    }

    pub(super) fn append_batch(&mut self, records: &[Record]) -> Result<(), Error> {
        let mut last = self.last;
        let mut terms = self.terms.clone();
        let (mut hard_state, mut snapshot) = (self.hard_state, self.snapshot);
        let mut highest = 0;
        let mut payload = segment::begin(records.iter().map(Record::encoded_bytes).sum());
        for record in records {
            match record {
                Record::Entry(entry) if entry.index == 0 || entry.index > last.0 + 1 => {
                    let bug = format!("entry {} appended to a WAL that ends at {}", entry.index, last.0);
                    return Err(Fatal::Bug(bug).into());
                }
                // A retry writes the same entry again, which replaces nothing.
                Record::Entry(entry) if entry.index <= last.0 && term_at(&terms, entry.index) == Some(entry.term) => {}
                Record::Entry(entry) => {
                    last = (entry.index, entry.term);
                    note_term(&mut terms, entry.index, entry.term);
                    highest = highest.max(entry.index);
                }
                Record::HardState(state) => hard_state = *state,
                Record::Snapshot { index, term } => {
                    snapshot = Some((*index, *term));
                    // A snapshot that covers a part of the WAL changes nothing. One whose last entry the WAL lacks replaces the
                    // WAL.
                    if *index > last.0 || term_at(&terms, *index).is_some_and(|held| held != *term) {
                        last = (*index, *term);
                        terms.clear();
                    }
                }
                Record::Boot { .. } => return Err(Fatal::Bug("a boot record outside of open".into()).into()),
                Record::Clean { .. } => {}
            }
            record.encode(&mut payload);
        }
        // Behind the last batch there must be space for a mark, or it could not be recorded as durable.
        let room = segment::batch_bytes(payload.len() - segment::HEADER_BYTES) + segment::batch_bytes(0);
        if self.end.offset + room > self.head.length {
            self.rotate(room)?;
        }
        self.write(payload, last)?;
        self.records_end = self.end;
        (self.last, self.terms, self.hard_state, self.snapshot) = (last, terms, hard_state, snapshot);
        self.head.last_index = self.head.last_index.max(highest);
        self.keep_uncommitted(records.iter().filter_map(|record| match record {
            Record::Entry(entry) => Some(entry),
            _ => None,
        }));
        // The leader's commit index shows that this log lacks entries that the member has acknowledged. The hard state stays in
        // the WAL, so that the next start is refused, too.
        if self.hard_state.commit > self.last.0 {
            self.sync()?;
            self.say_durable()?;
            return Err(Fatal::Outdated { acknowledged: self.hard_state.commit, last: self.last.0 }.into());
        }
        Ok(())
    }

    /// Writes one batch to the current segment, which has space for it.
    fn write(&mut self, mut buffer: Vec<u8>, last: (Index, Term)) -> Result<(), Error> {
        let (at, durable, previous) = (self.end, self.durable, self.chain);
        let boot = self.boot;
        let header = segment::finish(&mut buffer, Header { boot, at, last, durable, previous, ..Header::default() });
        self.dirty = true;
        if let Err(error) = self.file.write_at(&buffer, at.offset) {
            return Err(self.full_or_poison("write WAL", error));
        }
        self.end = header.end();
        self.chain = header.chain;
        self.vouched = durable;
        self.logged += header.batch_bytes();
        note_bytes(&mut self.notes, last.0, self.logged);
        Ok(())
    }

    /// Continues in a new segment with at least `room` free bytes.
    pub(super) fn rotate(&mut self, room: u64) -> Result<(), Error> {
        // Only the newest segment may contain bytes that are not durable. Otherwise a torn tail could be hidden below an intact
        // segment.
        self.sync()?;
        let base = self.end;
        let id = self.next_segment;
        let snapshot = self.snapshot.map(|(index, term)| Record::Snapshot { index, term });
        let records: Vec<_> = snapshot.into_iter().chain([Record::HardState(self.hard_state)]).collect();
        let payload = Start::ENCODED_BYTES + records.iter().map(Record::encoded_bytes).sum::<usize>();
        let path = self.path(&segment::name(id));
        let (file, length) = self.next_file(&path, segment::batch_bytes(payload) + room)?;
        // The number is not used again: the file may contain bytes of a failed attempt.
        self.next_segment += 1;
        // The name must be durable before the first byte. Otherwise the file could reappear under its old name, with bytes that
        // are valid for a reused number.
        if let Err(error) = self.disk.sync_dir(&self.dir) {
            return Err(self.poison("sync WAL directory", error).into());
        }
        let mut buffer = segment::begin(payload);
        Start { base, length }.encode(&mut buffer);
        records.iter().for_each(|record| record.encode(&mut buffer));
        let (durable, previous, boot) = (self.durable, self.chain, self.boot);
        let at = Position { segment: id, offset: 0 };
        let header =
            segment::finish(&mut buffer, Header { boot, at, last: self.last, durable, previous, ..Header::default() });
        if let Err(error) = file.write_at(&buffer, 0) {
            let error = self.full_or_poison("write a new segment", error);
            // Recovery ignores a segment without a first batch. The removal only frees the space.
            clean_up(&self.disk, &path);
            return Err(error);
        }
        self.older.push_back(Segment { end: base.offset, ..self.head });
        self.head = Segment { id, length, last_index: 0, end: u64::MAX };
        self.file = file;
        self.end = header.end();
        self.records_end = self.end;
        self.chain = header.chain;
        self.vouched = durable;
        self.dirty = true;
        self.logged += header.batch_bytes();
        self.reserve.grow();
        self.fill_reserve()?;
        Ok(())
    }

    /// Makes the next segment's file with at least `needed` bytes, from the reserve or new. On a disk without space for a whole
    /// segment, the file is just long enough.
    fn next_file(&mut self, path: &str, needed: u64) -> Result<(D::File, u64), Error> {
        match self.reserve.take(&self.disk, path, needed) {
            Err(error) => return Err(self.full_or_poison("recycle a segment", error)),
            Ok(Some(length)) => {
                let opened = self.disk.open(path);
                let file = opened.map_err(|error| self.full_or_poison("open a segment", error))?;
                // A spare file that was truncated is replaced: recovery would refuse a segment that is too short.
                if file.len().is_ok_and(|found| found >= length) {
                    return Ok((file, length));
                }
            }
            Ok(None) => {}
        }
        let mut length = needed.max(self.reserve.segment_bytes());
        let made = match create(&self.disk, path, length) {
            Err(error) if disk::is_full(&error) && needed < length => {
                length = needed;
                create(&self.disk, path, length)
            }
            made => made,
        };
        made.map(|file| (file, length)).map_err(|error| self.full_or_poison("open a new segment", error))
    }

    /// Allocates files for future segments, as far as the disk has space.
    pub(super) fn fill_reserve(&mut self) -> Result<(), Fatal> {
        self.reserve.fill(&self.disk, &self.dir).map_err(|error| self.poison("allocate a segment", error))
    }

    fn path(&self, name: &str) -> String {
        disk::join(&self.dir, name)
    }

    pub(super) fn check_usable(&self) -> Result<(), Fatal> {
        match &self.failed {
            None => Ok(()),
            Some(why) => {
                Err(Fatal::Io { context: "use a WAL that failed before".into(), source: io::Error::other(why.clone()) })
            }
        }
    }

    fn full_or_poison(&mut self, context: &str, error: io::Error) -> Error {
        if disk::is_full(&error) { Error::Full(error) } else { Error::Fatal(self.poison(context, error)) }
    }

    fn poison(&mut self, context: &str, source: io::Error) -> Fatal {
        self.failed = Some(format!("{context}: {source}"));
        Fatal::Io { context: context.into(), source }
    }
}

/// Notes the term of a new last entry.
pub(super) fn note_term(terms: &mut Vec<(Index, Term)>, index: Index, term: Term) {
    terms.truncate(terms.partition_point(|(first, _)| *first < index));
    if terms.last().is_none_or(|(_, last)| *last != term) {
        terms.push((index, term));
    }
}

/// The term of an entry at or below the last; `None` below the first one.
fn term_at(terms: &[(Index, Term)], index: Index) -> Option<Term> {
    let after = terms.partition_point(|(first, _)| *first <= index);
    after.checked_sub(1).map(|place| terms[place].1)
}

/// Notes the number of bytes up to an entry, if the last note is old enough.
pub(super) fn note_bytes(notes: &mut VecDeque<(Index, u64)>, index: Index, logged: u64) {
    // Replaced entries lose their notes, so that the indexes ascend.
    while notes.back().is_some_and(|(noted, _)| *noted > index) {
        notes.pop_back();
    }
    if notes.back().is_none_or(|(_, noted)| logged - noted >= limits::WAL_NOTE_BYTES) {
        notes.push_back((index, logged));
    }
}
