//! The write-ahead log. Until a verified snapshot covers an entry, the WAL is its only durable copy.
//!
//! The WAL is a chain of segments: files that are allocated ahead and reused. [`Wal::append`] writes a batch of records with
//! one contiguous, sector-aligned write, and [`Wal::sync`] makes it durable. Each batch records how far the WAL was durable
//! when it was written, and so does the file `vouched` after each sync. Recovery needs that to tell a torn
//! tail ([`Recovered::cut`]) from corruption ([`Fatal::Corrupt`]).
//!
//! Opening the WAL never appends to a segment of an earlier process: its tail may have been read from the page cache, and be
//! gone after the next power cut. It begins a new segment with a durable copy of all batches that are not known to be durable,
//! and of the whole newest segment if that fits.
//!
//! In reading order: `record`, `segment`, `vouch`, `recover`, `history`, `unread`, `takeover`, `reserve`, `writer`, `scrub`.

pub mod record;
pub mod inspect;
mod history;
mod recover;
mod reserve;
mod scrub;
mod segment;
mod takeover;
mod unread;
mod vouch;
mod writer;

#[cfg(test)]
mod script_tests;

pub use recover::Cut;
pub use scrub::SegmentCheck;
pub use segment::Position;
pub use unread::Unread;

use crate::disk::own::{self, Folder};
use crate::disk::{self, Disk, File as _, sectors};
use crate::entry::{Entry, HardState};
use crate::limits;
use crate::outcome::Fatal;
use crate::types::{Index, Term};
use record::Record;
use recover::{Kept, Scanned, Segment};
use reserve::Reserve;
use segment::Header;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use takeover::{First, Takeover};
use thiserror::Error as ThisError;
use vouch::Vouch;

/// How a WAL is laid out and read; it may change from one open to the next.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// The largest size of a segment, a multiple of 512 and at least 4 KiB. The first segments are smaller.
    pub segment_bytes: u64,
    /// Number of segments that are allocated ahead.
    pub reserve_segments: usize,
    /// About how many bytes of entries stay in memory after an open, besides those that are not known to be durable; see
    /// [`Recovered::unread`].
    pub memory_bytes: u64,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: limits::WAL_SEGMENT_BYTES,
            reserve_segments: limits::WAL_RESERVE_SEGMENTS,
            memory_bytes: u64::MAX,
        }
    }
}

/// Why an append failed.
#[derive(Debug, ThisError)]
pub enum Error {
    /// The disk is full. The WAL is unchanged and usable: once there is space, append the same records again.
    #[error("WAL is full: {0}")]
    Full(io::Error),
    /// The WAL can no longer be trusted; the process must end.
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

/// The content of a WAL that was opened.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The first entries of a WAL that is longer than [`WalOptions::memory_bytes`]; their data is on disk only.
    pub unread: Unread,
    /// The entries after those. Together they are durable and have no gap from `first_index` on. The first ones may be below
    /// the snapshot.
    pub entries: Vec<Entry>,
    /// Index of the first entry, or the one after `last_index` if there is none.
    pub first_index: Index,
    /// Index of the last entry, or the snapshot's if there is none.
    pub last_index: Index,
    /// Term of that entry.
    pub last_term: Term,
    /// Index and term of the last entry that the WAL itself has, or has recorded a snapshot for.
    pub last_logged: (Index, Term),
    /// The newest HardState.
    pub hard_state: HardState,
    /// This start's counter, higher than any before; durable.
    pub boot: u64,
    /// The applied index in the store, if the previous process closed the store cleanly.
    pub clean: Option<Index>,
    /// The torn tail that was cut.
    pub cut: Option<Cut>,
    /// The snapshot that the WAL recorded last. It was durable then, so it is damaged or missing if the open got an older one.
    pub recorded_snapshot: Option<(Index, Term)>,
}

impl Recovered {
    /// Leaves those entries in `log` whose data is in memory.
    fn of(dir: &str, found: &[Scanned], log: &mut recover::Log) -> Self {
        let (last_index, last_term) = log.last;
        let first_index = log.entries.first().map_or(last_index + 1, |(entry, _)| entry.index);
        let unread = Unread::take(dir, found, &mut log.entries);
        Self {
            unread,
            entries: log.entries.iter().map(|(entry, _)| entry.clone()).collect(),
            first_index,
            last_index,
            last_term,
            last_logged: log.last_logged,
            hard_state: log.hard_state,
            boot: log.boot,
            clean: log.clean,
            cut: log.cut.clone(),
            recorded_snapshot: recover::recorded_snapshot(found),
        }
    }

    /// Moves the entries into a copy, for a replay.
    #[must_use]
    pub fn take_entries(&mut self) -> Self {
        let unread = std::mem::take(&mut self.unread);
        let entries = std::mem::take(&mut self.entries);
        Self { unread, entries, ..self.clone() }
    }

    /// The term of the entry at `index`; `None` without such an entry.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        let in_memory = || {
            let place = usize::try_from(index.checked_sub(self.entries.first()?.index)?).ok()?;
            self.entries.get(place).map(|entry| entry.term)
        };
        self.unread.term_at(index).or_else(in_memory)
    }

    /// Whether there is an entry that `is_wanted`; errors: those of [`Unread::read_some`].
    pub fn has_entry(&self, disk: &impl Disk, is_wanted: impl Fn(&Entry) -> bool) -> Result<bool, Fatal> {
        let mut unread = self.unread.clone();
        while !unread.is_empty() {
            if unread.read_some(disk)?.iter().any(&is_wanted) {
                return Ok(true);
            }
        }
        Ok(self.entries.iter().any(is_wanted))
    }
}

/// A WAL that was read and checked, and that nothing was written to; see [`Wal::find`].
#[derive(Debug)]
pub struct Found {
    dir: String,
    options: WalOptions,
    snapshot: Option<(Index, Term)>,
    /// The names of all files in the folder.
    names: Vec<String>,
    /// The segments, without their records.
    segments: Vec<Scanned>,
    /// The WAL, with those entries whose data is in memory.
    log: recover::Log,
    /// The first index of each term, ascending.
    terms: Vec<(Index, Term)>,
}

/// An open WAL with one owner.
pub struct Wal<D: Disk> {
    disk: D,
    dir: String,
    boot: u64,
    /// The segment being written.
    file: D::File,
    head: Segment,
    /// Where the next batch goes; always in `head`.
    end: Position,
    /// Where the last batch that is not a mark ends.
    records_end: Position,
    /// The last batch's chain sum.
    chain: u32,
    /// Everything before this place is durable.
    durable: Position,
    /// The highest `durable` in a header that was written.
    vouched: Position,
    /// The file beside the segments that also records `durable`.
    vouch: Vouch<D::File>,
    /// Whether something was written since the last sync.
    dirty: bool,
    last: (Index, Term),
    /// The first index of each term in the WAL, ascending.
    terms: Vec<(Index, Term)>,
    hard_state: HardState,
    /// The newest snapshot with a record in the WAL.
    snapshot: Option<(Index, Term)>,
    /// The newest snapshot whose record is durable: only the WAL up to it may be trimmed.
    verified: Index,
    older: VecDeque<Segment>,
    /// The WAL's last entries, as far as they are not committed: no snapshot can stand for them if their segment is damaged.
    /// Raft bounds them, and shares their data.
    uncommitted: VecDeque<Entry>,
    /// Segments below this number may be damaged, so their files are not used again; see [`Wal::retire`].
    retired_below: u64,
    /// Files for future segments.
    reserve: Reserve,
    next_segment: u64,
    /// Bytes of batches written by this process and found at open.
    logged: u64,
    /// Pairs of last index and `logged`, ascending, about one for each 64 KiB; for `bytes_since`.
    notes: VecDeque<(Index, u64)>,
    /// The first failed write or sync; after it, every call fails.
    failed: Option<String>,
}

const FREE_SUFFIX: &str = ".free";

impl<D: Disk> Wal<D> {
    /// Opens the WAL in `dir`, or creates it. Everything that it returns is durable.
    ///
    /// - Shape: `snapshot` is the newest one that was verified, *and whose files and directory were synced after that*: one
    ///   that was only read from the page cache may be gone after the next power cut, but the WAL relies on it at once. A WAL
    ///   that does not contain the snapshot's last entry is dropped.
    /// - Errors: [`Fatal::Corrupt`] if damage may hide acknowledged data, or if the WAL is older than what the member has
    ///   acknowledged; then nothing was changed on disk. [`Fatal::Io`] for all others; opening may be tried again.
    pub fn open(
        disk: D,
        dir: &str,
        options: WalOptions,
        snapshot: Option<(Index, Term)>,
    ) -> Result<(Self, Recovered), Fatal> {
        Self::open_after(disk, dir, options, snapshot, 0)
    }

    /// Like [`Wal::open`], with a boot counter above `boots`.
    pub(crate) fn open_after(
        disk: D,
        dir: &str,
        options: WalOptions,
        snapshot: Option<(Index, Term)>,
        boots: u64,
    ) -> Result<(Self, Recovered), Fatal> {
        let (mut found, recovered) = Self::find(&disk, dir, options, snapshot)?;
        found.log.boot = found.log.boot.max(boots);
        let wal = Self::open_found(disk, found)?;
        let boot = wal.boot;
        Ok((wal, Recovered { boot, ..recovered }))
    }

    /// Does the first half of [`Wal::open`], which only reads. The content has the last boot counter, and not a new
    /// one.
    pub fn find(
        disk: &D,
        dir: &str,
        options: WalOptions,
        snapshot: Option<(Index, Term)>,
    ) -> Result<(Found, Recovered), Fatal> {
        let whole = options.segment_bytes.is_multiple_of(disk::SECTOR_BYTES as u64) && options.segment_bytes >= 4096;
        if !whole {
            return Err(Fatal::Bug(format!("a WAL segment of {} bytes", options.segment_bytes)));
        }

        let covered = snapshot.map_or(0, |(index, _)| index);
        let (names, mut segments, said) = match disk.list(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Default::default(),
            _ => Self::read(disk, dir, covered, options.memory_bytes)?,
        };
        let mut log = recover::recover(&segments, said, snapshot)?;

        let mut terms = Vec::new();
        for (entry, _) in &log.entries {
            writer::note_term(&mut terms, entry.index, entry.term);
        }
        let recovered = Recovered::of(dir, &segments, &mut log);
        for segment in &mut segments {
            segment.drop_records();
        }
        Ok((Found { dir: dir.to_owned(), options, snapshot, names, segments, log, terms }, recovered))
    }

    /// Does the second half of [`Wal::open`]: begins the segment of this process.
    pub fn open_found(disk: D, found: Found) -> Result<Self, Fatal> {
        let Found { dir, options, snapshot, names, segments: found, log, terms } = found;
        let dir = dir.as_str();
        disk::ensure_dir(&disk, dir).map_err(disk::fatal("create WAL"))?;

        let free = names.iter().filter(|name| own::is_spare(name));
        let mut free: Vec<_> = free.map(|name| disk::join(dir, name)).collect();
        let id = found.last().map_or(0, |last| last.id) + 1;
        let path = disk::join(dir, &segment::name(id));
        let mut first = First::new(Takeover::most(&found, &log, options), options);
        let file = match create(&disk, &path, first.length) {
            // Frees the reserve. The segment gets a new file and not one of the reserve: bytes of an earlier, failed open with
            // the same boot counter must never be in it.
            Err(error) if disk::is_full(&error) => {
                Reserve::give_up(&disk, &mut free);
                disk.sync_dir(dir).map_err(disk::fatal("sync WAL directory"))?;
                first = First::new(Takeover::least(&log), options);
                create(&disk, &path, first.length)
            }
            other => other,
        }
        .map_err(disk::fatal("open a new segment"))?;
        let (buffer, header) = first.encode(id, &log, snapshot);
        file.write_at(&buffer, 0).map_err(disk::fatal("write a new segment"))?;
        file.sync().map_err(disk::fatal("sync a new segment"))?;
        let vouch = Vouch::open(&disk, dir)?;
        disk.sync_dir(dir).map_err(disk::fatal("sync WAL directory"))?;

        let takeover = first.takeover;
        let last_index = takeover.entries.last().map_or(0, |entry| entry.index);
        let mut wal = Self {
            file,
            boot: header.boot,
            head: Segment { id, length: first.length, last_index, end: u64::MAX },
            end: header.end(),
            records_end: header.end(),
            chain: header.chain,
            durable: header.end(),
            vouched: takeover.base,
            vouch,
            dirty: false,
            last: log.last,
            terms,
            hard_state: log.hard_state,
            snapshot,
            verified: snapshot.map_or(0, |(index, _)| index),
            older: log.segments.iter().filter_map(|segment| takeover.remainder(*segment)).collect(),
            uncommitted: VecDeque::new(),
            retired_below: 0,
            reserve: Reserve::new(options, header.batch_bytes()),
            next_segment: id + 1,
            logged: 0,
            notes: VecDeque::new(),
            failed: None,
            dir: dir.to_owned(),
            disk,
        };
        wal.count_found(&found, &takeover.entries, header);
        wal.reserve.adopt(&wal.disk, free);
        if wal.vouch_for_head(takeover.replaced.is_some())? {
            let kept = |id: u64| wal.older.iter().any(|segment| segment.id == id);
            for id in found.iter().map(|scanned| scanned.id).filter(|id| !kept(*id)) {
                // This open or an earlier one has copied it. If the removal is lost, the next open ignores the file again.
                clean_up(&wal.disk, &disk::join(dir, &segment::name(id)));
            }
        }
        wal.fill_reserve()?;
        wal.keep_uncommitted(log.entries.iter().map(|(entry, _)| entry));
        Ok(wal)
    }

    /// The counter of this start, higher than any before; durable.
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// Whether the WAL in `dir` has no entry, term or vote, as after an interrupted first start. Changes nothing on disk.
    ///
    /// - Errors: [`Fatal::Corrupt`] if the WAL is damaged or its beginning is missing: then it had content.
    pub fn is_blank(disk: &D, dir: &str) -> Result<bool, Fatal> {
        let (_, found, said) = Self::read(disk, dir, 0, 0)?;
        let log = recover::recover(&found, said, None)?;
        Ok(log.entries.is_empty() && log.hard_state == HardState::default())
    }

    /// Reads all segments. Returns the names of all files in `dir`, the segments, and how far the file `vouched` says that the
    /// WAL is durable. About `memory_bytes` of the newest entries stay in memory, and fewer of those up to `covered`.
    fn read(
        disk: &D,
        dir: &str,
        covered: Index,
        memory_bytes: u64,
    ) -> Result<(Vec<String>, Vec<Scanned>, Position), Fatal> {
        let names = disk.list(dir).map_err(disk::fatal("list WAL"))?;
        let (mut found, mut bytes) = (Vec::new(), Vec::new());
        for id in names.iter().filter_map(|name| segment::parse_name(name)) {
            let path = disk::join(dir, &segment::name(id));
            let read = disk.open(&path).and_then(|file| sectors::read_into(&file, &mut bytes));
            let holes = read.map_err(disk::fatal("read WAL"))?;
            let batches = segment::scan(id, &bytes);
            found.push(Scanned { id, length: bytes.len() as u64, batches, kept: Kept::All, holes });
            history::forget(&mut found, covered, memory_bytes.min(limits::LOG_MEMORY_BYTES_MAX as u64));
            unread::leave(&mut found, memory_bytes);
        }
        let said = vouch::read(disk, dir).map_err(disk::fatal("read the WAL's file `vouched`"))?;
        Ok((names, found, said))
    }

    /// Records that the first segment of this process is durable; returns whether older segments may be removed.
    ///
    /// Recovery ignores a segment with a damaged first batch unless it is known to be durable. So before the segments that this
    /// one `replaces` are removed, that must be recorded durably, and in two places: one damaged page must not destroy both the
    /// WAL and this record.
    fn vouch_for_head(&mut self, replaces: bool) -> Result<bool, Fatal> {
        match self.say_durable() {
            Err(Error::Fatal(fatal)) => return Err(fatal),
            Err(Error::Full(_)) => return Ok(!replaces),
            Ok(()) if !replaces => return Ok(true),
            Ok(()) => {}
        }
        match self.file.sync().and_then(|()| self.vouch.sync()) {
            Err(error) if disk::is_full(&error) => Ok(false),
            synced => synced.map(|()| true).map_err(disk::fatal("sync a new segment")),
        }
    }

    /// Counts the bytes of the WAL that was found, for [`Wal::bytes_since`]: those of the segments that stay, and of the
    /// entries that were copied into the new segment.
    fn count_found(&mut self, found: &[Scanned], copied: &[Entry], header: Header) {
        let kept = |id: u64| self.older.iter().any(|segment| segment.id == id);
        for header in found.iter().filter(|s| kept(s.id)).flat_map(|s| s.batches.iter().map(|batch| &batch.header)) {
            self.logged += header.batch_bytes();
            writer::note_bytes(&mut self.notes, header.last.0, self.logged);
        }
        let mut logged = self.logged;
        for entry in copied {
            logged += Record::entry_bytes(entry) as u64;
            writer::note_bytes(&mut self.notes, entry.index, logged);
        }
        self.logged += header.batch_bytes();
    }

    /// Index of the last entry written, or of the snapshot that replaced the WAL.
    pub fn last_index(&self) -> Index {
        self.last.0
    }

    /// Where the next batch goes, if it fits.
    pub fn end(&self) -> Position {
        self.end
    }

    /// Bytes of disk that the WAL's files take, the reserve included.
    pub fn bytes(&self) -> u64 {
        self.older.iter().map(|segment| segment.length).sum::<u64>() + self.head.length + self.reserve.bytes()
    }

    /// Bytes of WAL written for entries above `index`, to about 64 KiB: the bytes that a new snapshot would free.
    pub fn bytes_since(&self, index: Index) -> u64 {
        let passed = self.notes.partition_point(|(noted, _)| *noted <= index);
        let before = passed.checked_sub(1).map_or(0, |note| self.notes[note].1);
        self.logged - before
    }
}

/// Deletes a file that the WAL no longer needs. If that fails, recovery ignores the file, as after a power cut.
fn clean_up<D: Disk>(disk: &D, path: &str) {
    let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
    own::remove(disk, Folder::Wal, dir, name);
}

/// Creates a file of `length` zeros, or none if that fails. The length is durable, though the name is not yet. So a segment
/// that is shorter than its header says was truncated later, and not by a crash.
fn create<D: Disk>(disk: &D, path: &str, length: u64) -> io::Result<D::File> {
    let file = make(disk, path)?;
    lengthen(disk, path, &file, length)?;
    Ok(file)
}

/// Creates an empty file, and replaces any other of this name.
fn make<D: Disk>(disk: &D, path: &str) -> io::Result<D::File> {
    disk::remove(disk, path)?;
    disk.create(path)
}

/// Gives a new file its length durably, or removes it.
fn lengthen<D: Disk>(disk: &D, path: &str, file: &D::File, length: u64) -> io::Result<()> {
    let made = file.allocate(length).and_then(|()| file.sync());
    if made.is_err() {
        clean_up(disk, path);
    }
    made
}
