//! Reads the WAL's folder, and hands its content to the rest of the member. Nothing here writes to the disk.

use super::position::Position;
use super::recover::{self, Cut, Log};
use super::scanned::{Kept, Scanned, recorded_snapshot};
use super::unread_entries::{self, Unread};
use super::{retained_entries, segment, vouched_file};
use crate::disk::{self, Disk, sectors};
use crate::limits::LOG_WINDOW_BYTES_MAX;
use crate::outcome::Fatal;
use crate::types::entry::{Entry, HardState};
use crate::types::{Index, Term};

/// The files in the WAL's folder, as they were read.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// The names of all files.
    pub(super) names: Vec<String>,
    /// All segments, ascending. Some may not belong to the WAL.
    pub(super) segments: Vec<Scanned>,
    /// The position in the file `vouched`.
    vouched: Position,
}

impl Contents {
    /// Reads all files in `dir`, and keeps about `memory_bytes` of the newest entries in memory. Entries that the
    /// snapshot covers (up to `snapshot_index`) are also limited to about [`LOG_WINDOW_BYTES_MAX`].
    pub(super) fn read(disk: &impl Disk, dir: &str, snapshot_index: Index, memory_bytes: u64) -> Result<Self, Fatal> {
        let names = disk.list(dir).map_err(disk::fatal("list WAL"))?;
        let covered_bytes_max = memory_bytes.min(LOG_WINDOW_BYTES_MAX as u64);

        let mut segments = Vec::new();
        let mut bytes = Vec::new();
        for id in names.iter().filter_map(|name| segment::parse_name(name)) {
            let file = disk.open(&disk::join(dir, &segment::name(id))).map_err(disk::fatal("read WAL"))?;
            let holes = sectors::read_into(&file, &mut bytes).map_err(disk::fatal("read WAL"))?;
            let batches = segment::scan(id, &bytes);
            segments.push(Scanned { id, length: bytes.len() as u64, batches, kept: Kept::All, holes });

            // Drop old entries after each segment, so that the whole WAL is never in memory at once.
            retained_entries::drop_covered(&mut segments, snapshot_index, covered_bytes_max);
            unread_entries::drop_old_data(&mut segments, memory_bytes);
        }

        let vouched = vouched_file::read(disk, dir).map_err(disk::fatal("read the WAL's file `vouched`"))?;
        Ok(Self { names, segments, vouched })
    }

    /// Like [`Contents::read`], for a caller that does not need the data of entries.
    pub(super) fn read_without_data(disk: &impl Disk, dir: &str) -> Result<Self, Fatal> {
        let snapshot_index = 0;
        let memory_bytes = 0;
        Self::read(disk, dir, snapshot_index, memory_bytes)
    }

    /// Computes the WAL that continues `snapshot`, as [`recover::recover`] describes.
    pub(super) fn recover(&self, snapshot: Option<(Index, Term)>) -> Result<Log, Fatal> {
        recover::recover(&self.segments, self.vouched, snapshot)
    }
}

/// The content of a WAL that was opened.
///
/// The entries of `unread` and `entries` are all durable. Together they run from `first_index` to `last_index` without
/// a gap. The snapshot may already cover the oldest entries.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The first entries of a WAL that is longer than [`super::WalOptions::memory_bytes`]. Their data is on disk only.
    pub unread: Unread,
    /// The entries after the unread ones.
    pub entries: Vec<Entry>,
    /// The index of the first entry, or `last_index + 1` if there are no entries.
    pub first_index: Index,
    /// The index of the last entry, or the snapshot's if there is none.
    pub last_index: Index,
    /// The term at `last_index`.
    pub last_term: Term,
    /// The index and term at which the log ends according to the WAL's own records. Unlike `last_index`, this ignores
    /// the snapshot with which the WAL was opened.
    pub last_logged: (Index, Term),
    /// The newest hard state.
    pub hard_state: HardState,
    /// This start's boot counter. It is durable, and higher than any before.
    pub boot: u64,
    /// The applied index in the store, if the previous process closed the store cleanly.
    pub clean: Option<Index>,
    /// The torn tail that was cut.
    pub cut: Option<Cut>,
    /// Whether the log lacks the last entry of the snapshot with which it was opened, which therefore replaces it.
    pub is_replaced: bool,
    /// The last snapshot or checkpoint that the WAL has a record of.
    pub recorded_snapshot: Option<(Index, Term)>,
}

impl Recovered {
    /// Builds the result from `log`. The entries whose data is not in memory move from `log` to `unread`.
    pub(super) fn from_log(dir: &str, segments: &[Scanned], log: &mut Log) -> Self {
        let first_index = log.first_index();
        let (last_index, last_term) = log.last;
        let unread = Unread::take(dir, segments, &mut log.entries);
        Self {
            unread,
            entries: log.entries.iter().map(|placed| placed.entry.clone()).collect(),
            first_index,
            last_index,
            last_term,
            last_logged: log.last_logged,
            hard_state: log.hard_state,
            boot: log.boot,
            clean: log.clean,
            cut: log.cut.clone(),
            is_replaced: log.is_replaced,
            recorded_snapshot: recorded_snapshot(segments),
        }
    }

    /// Returns a copy for a replay. The entries move into the copy, and `self` keeps only the other fields.
    #[must_use]
    pub fn take_entries(&mut self) -> Self {
        let unread = std::mem::take(&mut self.unread);
        let entries = std::mem::take(&mut self.entries);
        Self { unread, entries, ..self.clone() }
    }

    /// The term of the entry at `index`, if there is such an entry.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if let Some(term) = self.unread.term_at(index) {
            return Some(term);
        }
        let first_index = self.entries.first()?.index;
        let place = usize::try_from(index.checked_sub(first_index)?).ok()?;
        self.entries.get(place).map(|entry| entry.term)
    }

    /// The entry at `index`, if there is one. An unread entry costs one read of its segment.
    ///
    /// # Errors
    ///
    /// Fails if [`Unread::read`] fails.
    pub fn entry(&self, disk: &impl Disk, index: Index) -> Result<Option<Entry>, Fatal> {
        match self.entries.binary_search_by_key(&index, |entry| entry.index) {
            Ok(place) => Ok(Some(self.entries[place].clone())),
            Err(_) => self.unread.read(disk, index),
        }
    }

    /// Whether `is_wanted` accepts any entry. It reads the unread entries from disk.
    ///
    /// # Errors
    ///
    /// Fails if [`Unread::read_next_segment`] fails.
    pub fn has_entry(&self, disk: &impl Disk, is_wanted: impl Fn(&Entry) -> bool) -> Result<bool, Fatal> {
        let mut unread = self.unread.clone();
        while !unread.is_empty() {
            if unread.read_next_segment(disk)?.iter().any(&is_wanted) {
                return Ok(true);
            }
        }
        Ok(self.entries.iter().any(is_wanted))
    }
}
