//! Appends to the WAL, syncs it, begins new segments and trims old ones.
//!
//! The process may die after any disk operation, so the steps are ordered such that recovery can read the WAL after
//! each of them. The comments point out where the order matters.
//!
//! There are two kinds of errors. On a full disk, the WAL stays usable, and the caller tries again later. Any other
//! write error, and any sync error, *poisons* the WAL: the segment's content is unknown, so every later call fails.

use super::position::Position;
use super::record::{Record, Start};
use super::recover::{OPEN_END, Segment};
use super::segment::{self, Header, MARK_BYTES};
use super::{Error, Wal, files};
use crate::disk::{self, Disk, File as _};
use crate::limits;
use crate::outcome::Fatal;
use crate::types::{Index, Term};
use std::io;

impl<D: Disk> Wal<D> {
    /// Writes `records` as one batch, or as several if they exceed [`limits::WAL_BATCH_BYTES_MAX`]. They are durable
    /// once [`Wal::sync`] returns.
    ///
    /// The first entry must be at most one above [`Wal::last_index`], and the entries must have no gap.
    ///
    /// # Errors
    ///
    /// - [`Error::Full`] leaves the WAL unchanged. The same records may be appended again.
    /// - After [`Error::Fatal`] the WAL is unusable. That includes [`Fatal::Outdated`], for a commit index above the
    ///   last entry.
    pub fn append(&mut self, records: &[Record]) -> Result<(), Error> {
        self.check_usable()?;

        let mut rest = records;
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(count_for_one_batch(rest));
            self.append_batch(batch)?;
            rest = later;
        }
        Ok(())
    }

    /// Makes all appended records durable, and records that in the file `vouched`.
    ///
    /// # Errors
    ///
    /// After a failed sync the WAL is unusable. The kernel may have dropped the pages, and the next sync would succeed
    /// without them (Rebello et al., ATC '20).
    pub fn sync(&mut self) -> Result<(), Fatal> {
        self.check_usable()?;
        if !self.is_dirty {
            return Ok(());
        }

        if let Err(error) = self.file.sync() {
            return Err(self.poison("sync WAL", error));
        }
        self.is_dirty = false;
        self.durable = self.end;
        self.durable_snapshot_index = self.log.snapshot_index();

        // The next header will vouch for these batches too, but one lost page could destroy both the header and the
        // batches.
        self.write_vouched()
    }

    /// Writes the durable position to the file `vouched`. A full disk is not an error here.
    fn write_vouched(&mut self) -> Result<(), Fatal> {
        match self.vouched_file.record(self.durable) {
            Err(error) if !disk::is_full(&error) => Err(self.poison("write the WAL's file `vouched`", error)),
            _ => Ok(()),
        }
    }

    /// Appends a *mark*: an empty batch that vouches for everything synced so far, in case the file `vouched` is lost.
    ///
    /// The owner calls this when it has nothing else to write. The mark is not synced.
    pub fn mark(&mut self) -> Result<(), Error> {
        self.check_usable()?;
        if self.reserve.needs_fill() {
            self.fill_reserve()?;
        }
        self.vouch()
    }

    /// Vouches for everything synced so far. Updates the file `vouched`, and appends a mark unless a batch header
    /// already vouches for the synced records.
    pub(super) fn vouch(&mut self) -> Result<(), Error> {
        self.write_vouched()?;

        // Only batches with records need a mark. If marks needed one too, an idle WAL would grow.
        let is_needed = self.vouched < self.durable.min(self.records_end);
        // If the mark does not fit, skip it: the first batch of the next segment will vouch for the same batches.
        let fits = self.free_bytes() >= MARK_BYTES;
        if is_needed && fits {
            self.write_batch(&[], self.log.last)?;
        }
        Ok(())
    }

    /// Trims the segments whose entries are all below index `below` and covered by a durable [`Record::Snapshot`].
    ///
    /// # Errors
    ///
    /// [`Fatal::Io`]. The WAL is still complete, and trimming can be repeated unless [`Wal::sync`] has failed.
    pub fn trim(&mut self, below: Index) -> Result<(), Fatal> {
        self.check_usable()?;
        let bound = self.trim_bound(below);
        let count = self.trimmable(bound).count();
        if count == 0 {
            return Ok(());
        }

        // Until the head's first batch is durable, older segments have the only copy of term, vote and boot counter.
        if self.durable.segment < self.head.id {
            self.sync()?;
        }

        for _ in 0..count {
            let oldest = self.older.pop_front().expect("the segment was counted");
            if oldest.id < self.retired_below {
                files::remove(&self.disk, &self.segment_path(oldest.id));
            } else {
                self.reserve.recycle(&self.disk, &self.dir, oldest.id, oldest.length);
            }
        }

        // Recovery does not need this sync. It makes sure that the space is still free after a crash.
        self.disk.sync_dir(&self.dir).map_err(disk::fatal("sync WAL directory"))?;
        self.logged_bytes.trim(bound);
        Ok(())
    }

    /// Opens the segments that [`Wal::trim`] would remove, at most [`limits::WAL_TRIMMED_FILES_MAX`].
    ///
    /// The file system frees a removed file only when its last handle is closed. By holding these handles, the caller
    /// can move that slow work to another thread.
    pub fn open_trimmable(&self, below: Index) -> Vec<D::File> {
        let segments = self.trimmable(self.trim_bound(below)).take(limits::WAL_TRIMMED_FILES_MAX);
        segments.filter_map(|segment| self.disk.open(&self.segment_path(segment.id)).ok()).collect()
    }

    /// Lowers `below` to the first entry that no durably recorded snapshot covers.
    fn trim_bound(&self, below: Index) -> Index {
        below.min(self.durable_snapshot_index + 1)
    }

    /// The oldest segments, as long as all their entries are below `bound`.
    fn trimmable(&self, bound: Index) -> impl Iterator<Item = &Segment> {
        self.older.iter().take_while(move |segment| segment.last_index < bound)
    }

    /// Writes and syncs the final record of a clean stop. It says that the store is closed, and durably contains all
    /// entries up to `applied`.
    pub fn close_clean(&mut self, applied: Index) -> Result<(), Error> {
        self.append(&[Record::Clean { applied }])?;
        self.sync()?;
        self.mark()?;

        match self.vouched_file.sync() {
            Err(error) if !disk::is_full(&error) => Err(self.poison("sync the WAL's file `vouched`", error).into()),
            _ => Ok(()),
        }
    }

    /// Writes `records` as one batch, however large.
    pub(super) fn append_batch(&mut self, records: &[Record]) -> Result<(), Error> {
        // The records are applied to a copy, so that a full disk leaves the WAL unchanged.
        let mut log = self.log.clone();
        let highest_added = log.advance(records)?;

        // Leave room after the batch for a mark that vouches for it.
        let needed_bytes = segment::batch_bytes(segment::payload_bytes(records)) + MARK_BYTES;
        if needed_bytes > self.free_bytes() {
            self.rotate(needed_bytes)?;
        }
        self.write_batch(records, log.last)?;

        self.log = log;
        self.records_end = self.end;
        self.head.last_index = self.head.last_index.max(highest_added);
        self.keep_uncommitted(records.iter().filter_map(Record::entry));

        // A leader never sends a member a commit index above the entries that the member has acknowledged. So if the
        // commit index is above the last entry, this WAL has lost acknowledged entries. In that case, make the hard
        // state durable, so that the next start is refused too.
        let acknowledged = self.log.hard_state.commit;
        let last = self.log.last_index();
        if acknowledged > last {
            self.sync()?;
            self.vouch()?;
            return Err(Fatal::Outdated { acknowledged, last }.into());
        }
        Ok(())
    }

    /// Writes one batch to the head, which has space for it. `last` is the log's last entry after the batch.
    fn write_batch(&mut self, records: &[Record], last: (Index, Term)) -> Result<(), Error> {
        let mut buffer = segment::begin(None, records);
        let header = segment::finish(&mut buffer, self.next_header(self.end, last));
        debug_assert!(header.batch_bytes() <= self.free_bytes(), "a batch does not lengthen its file");

        // Even a failed write may have changed the file.
        self.is_dirty = true;
        if let Err(error) = self.file.write_at(&buffer, header.at.offset) {
            return Err(self.full_or_poison("write WAL", error));
        }

        self.advance_past(&header);
        self.logged_bytes.add(header.batch_bytes(), header.last_index(), header.end());
        Ok(())
    }

    /// The header of the next batch, for [`segment::finish`].
    fn next_header(&self, at: Position, last: (Index, Term)) -> Header {
        debug_assert!(self.vouched <= self.durable && self.durable <= at, "a batch vouches only for earlier ones");
        Header { boot: self.boot, at, last, durable: self.durable, previous: self.chain, ..Header::default() }
    }

    /// Moves the end of the WAL past a batch that was written.
    fn advance_past(&mut self, header: &Header) {
        self.end = header.end();
        self.chain = header.chain;
        self.vouched = header.durable;
    }

    /// Continues in a new segment that has at least `free_bytes` of space after its first batch.
    pub(super) fn rotate(&mut self, free_bytes: u64) -> Result<(), Error> {
        // Only the head may contain bytes that are not durable. Otherwise an intact segment could follow a torn tail.
        self.sync()?;

        // The first batch repeats snapshot and hard state, so that the older segments can be trimmed.
        let mut records = Vec::new();
        if let Some((index, term)) = self.log.snapshot {
            records.push(Record::Snapshot { index, term });
        }
        records.push(Record::HardState(self.log.hard_state));
        let first_batch_bytes = segment::batch_bytes(Start::ENCODED_BYTES + segment::payload_bytes(&records));

        let id = self.next_segment;
        assert!(id > self.head.id, "segment numbers ascend");
        let path = self.segment_path(id);
        let (file, length) = self.next_file(&path, first_batch_bytes + free_bytes)?;
        // The number is used up even if a later step fails, since the file may then contain bytes of this attempt.
        self.next_segment += 1;

        // The name must be durable before the first byte is written. Otherwise a crash could turn the file back into a
        // spare one that contains batches of segment `id`. If the number were then reused, they would look valid.
        if let Err(error) = self.disk.sync_dir(&self.dir) {
            return Err(self.poison("sync WAL directory", error).into());
        }

        let base = self.end;
        let mut buffer = segment::begin(Some(Start { base, length }), &records);
        let header = segment::finish(&mut buffer, self.next_header(Position::start_of(id), self.log.last));
        if let Err(error) = file.write_at(&buffer, 0) {
            let error = self.full_or_poison("write a new segment", error);
            // Recovery ignores a segment without a first batch. The removal only frees the space.
            files::remove(&self.disk, &path);
            return Err(error);
        }

        self.older.push_back(Segment { end: base.offset, ..self.head });
        self.head = Segment { id, length, last_index: 0, end: OPEN_END };
        self.file = file;
        self.advance_past(&header);
        self.records_end = self.end;
        self.is_dirty = true;
        self.logged_bytes.add_overhead(header.batch_bytes());

        self.reserve.grow();
        self.fill_reserve()?;
        Ok(())
    }

    /// Provides the next segment's file at `path`, from the reserve or new. Returns it with its length.
    fn next_file(&mut self, path: &str, length_min: u64) -> Result<(D::File, u64), Error> {
        let spare = self.reserve.take(&self.disk, path, length_min);
        if let Some(length) = spare.map_err(|error| self.full_or_poison("recycle a segment", error))? {
            let file = self.disk.open(path).map_err(|error| self.full_or_poison("open a segment", error))?;

            // A spare file that was truncated is replaced, since recovery would refuse a segment that is too short.
            if file.len().is_ok_and(|actual_length| actual_length >= length) {
                return Ok((file, length));
            }
        }

        // If the disk has no space for a segment of the usual size, fall back to `length_min`.
        let mut length = length_min.max(self.reserve.segment_bytes());
        let mut created = files::create(&self.disk, path, length);
        if created.as_ref().is_err_and(disk::is_full) && length_min < length {
            length = length_min;
            created = files::create(&self.disk, path, length);
        }

        let file = created.map_err(|error| self.full_or_poison("open a new segment", error))?;
        Ok((file, length))
    }

    /// Allocates files for future segments, as far as the disk has space.
    pub(super) fn fill_reserve(&mut self) -> Result<(), Fatal> {
        self.reserve.fill(&self.disk, &self.dir).map_err(|error| self.poison("allocate a segment", error))
    }

    /// The bytes that are left in the head.
    fn free_bytes(&self) -> u64 {
        self.head.length - self.end.offset
    }

    pub(super) fn segment_path(&self, id: u64) -> String {
        disk::join(&self.dir, &segment::name(id))
    }

    /// Fails if the WAL is poisoned.
    pub(super) fn check_usable(&self) -> Result<(), Fatal> {
        let Some(failure) = &self.failure else { return Ok(()) };
        Err(Fatal::Io { context: "use a WAL that failed before".into(), source: io::Error::other(failure.clone()) })
    }

    fn full_or_poison(&mut self, context: &str, error: io::Error) -> Error {
        if disk::is_full(&error) { Error::Full(error) } else { Error::Fatal(self.poison(context, error)) }
    }

    fn poison(&mut self, context: &str, source: io::Error) -> Fatal {
        self.failure = Some(format!("{context}: {source}"));
        Fatal::Io { context: context.into(), source }
    }
}

/// How many of the leading `records` fit into one batch. An oversized record gets a batch of its own.
fn count_for_one_batch(records: &[Record]) -> usize {
    let mut bytes = 0;
    for (count, record) in records.iter().enumerate() {
        bytes += record.encoded_bytes();
        if bytes > limits::WAL_BATCH_BYTES_MAX {
            return count.max(1);
        }
    }
    records.len()
}
