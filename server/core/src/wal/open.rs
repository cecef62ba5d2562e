//! Opens the WAL, in two halves: [`Wal::find`] only reads, and [`Wal::open_found`] begins this process's segment.
//!
//! A process never appends to a segment of an earlier process. The tail of that segment may have been read from the
//! page cache, and be gone after the next power cut. So the new segment begins with a durable copy of all entries that
//! are not vouched for; see [`super::carry_over`].

use super::carry_over::{CarryOver, FirstSegment};
use super::contents::{Contents, Recovered};
use super::log_state::{LogState, Terms};
use super::logged_bytes::LoggedBytes;
use super::preallocate::Reserve;
use super::record::Record;
use super::recover::{Log, OPEN_END, Segment};
use super::scanned::Scanned;
use super::segment::{self, Header};
use super::vouched_file::VouchedFile;
use super::{Error, Wal, WalOptions, files, tag};
use crate::disk::{self, Disk, File as _, own_files};
use crate::outcome::Fatal;
use crate::types::entry::{Entry, HardState};
use crate::types::{Index, Term};
use std::collections::VecDeque;
use std::io::ErrorKind;

/// A WAL that was read and checked, but not yet written to; see [`Wal::find`].
#[derive(Debug)]
pub struct Found {
    dir: String,
    options: WalOptions,
    snapshot: Option<(Index, Term)>,
    /// The paths of the spare files that an earlier process has allocated.
    spares: Vec<String>,
    /// All segments, without their records.
    segments: Vec<Scanned>,
    /// The recovered log. It contains only the entries whose data is in memory.
    log: Log,
    /// The terms of all entries.
    terms: Terms,
}

impl<D: Disk> Wal<D> {
    /// Opens the WAL in `dir`, or creates it. Everything that it returns is durable.
    ///
    /// `snapshot` is the newest verified snapshot. Its files and its folder must have been synced since they were read,
    /// because the WAL relies on the snapshot at once. Entries that do not continue the snapshot are dropped.
    ///
    /// # Errors
    ///
    /// - [`Fatal::Corrupt`] if damage may hide acknowledged data, or if the WAL is older than what the member has
    ///   acknowledged. Nothing was changed on disk then.
    /// - [`Fatal::Io`] for errors of the disk. Opening may be tried again.
    pub fn open(
        disk: D,
        dir: &str,
        options: WalOptions,
        snapshot: Option<(Index, Term)>,
    ) -> Result<(Self, Recovered), Fatal> {
        Self::open_with_boot_above(disk, dir, options, snapshot, 0)
    }

    /// Like [`Wal::open`], with a boot counter above `earlier_boot`.
    pub(crate) fn open_with_boot_above(
        disk: D,
        dir: &str,
        options: WalOptions,
        snapshot: Option<(Index, Term)>,
        earlier_boot: u64,
    ) -> Result<(Self, Recovered), Fatal> {
        let (mut found, mut recovered) = Self::find(&disk, dir, options, snapshot)?;
        found.log.boot = found.log.boot.max(earlier_boot);

        let wal = Self::open_found(disk, found)?;
        recovered.boot = wal.boot;
        Ok((wal, recovered))
    }

    /// Whether the WAL in `dir` contains no entry, term or vote, as after an interrupted first start. Changes nothing.
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] if the WAL is damaged or its beginning is missing. Such a WAL once had content.
    pub fn is_blank(disk: &D, dir: &str) -> Result<bool, Fatal> {
        let log = Contents::read_without_data(disk, dir)?.recover(None)?;
        Ok(log.entries.is_empty() && log.hard_state == HardState::default())
    }

    /// Does the first half of [`Wal::open`], which only reads. The returned boot counter is still the previous start's.
    pub fn find(
        disk: &D,
        dir: &str,
        options: WalOptions,
        snapshot: Option<(Index, Term)>,
    ) -> Result<(Found, Recovered), Fatal> {
        if !options.segment_bytes.is_multiple_of(disk::SECTOR_BYTES as u64) || options.segment_bytes < 4096 {
            return Err(Fatal::Bug(format!("a WAL segment of {} bytes", options.segment_bytes)));
        }

        let (snapshot_index, _) = snapshot.unwrap_or_default();
        let contents = match disk.list(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Contents::default(),
            _ => Contents::read(disk, dir, snapshot_index, options.memory_bytes)?,
        };
        let mut log = contents.recover(snapshot)?;
        let Contents { names, mut segments, .. } = contents;

        let mut terms = Terms::default();
        for placed in &log.entries {
            terms.push(&placed.entry);
        }

        let recovered = Recovered::from_log(dir, &segments, &mut log);
        for scanned in &mut segments {
            scanned.drop_records();
        }

        let spares = names.iter().filter(|name| own_files::is_spare(name)).map(|name| disk::join(dir, name)).collect();
        Ok((Found { dir: dir.to_owned(), options, snapshot, spares, segments, log, terms }, recovered))
    }

    /// Does the second half of [`Wal::open`]: begins the segment of this process.
    pub fn open_found(disk: D, mut found: Found) -> Result<Self, Fatal> {
        disk::ensure_dir(&disk, &found.dir).map_err(disk::fatal("create WAL"))?;
        let id = tag::next_segment(found.segments.last().map_or(0, |newest| newest.id), found.options.new_tag);
        let (first, file) = found.create_first_segment(&disk, id)?;
        let Found { dir, options, snapshot, spares, segments, log, terms } = found;

        // Make the first batch durable, with its copy of the entries and the new boot counter.
        let (buffer, header) = first.encode(id, &log, snapshot);
        assert!(header.batch_bytes() + segment::MARK_BYTES <= first.length, "the first batch leaves room for a mark");
        file.write_at(&buffer, 0).map_err(disk::fatal("write a new segment"))?;
        file.sync().map_err(disk::fatal("sync a new segment"))?;
        let vouched_file = VouchedFile::open(&disk, &dir)?;
        disk.sync_dir(&dir).map_err(disk::fatal("sync WAL directory"))?;

        let carry_over = first.carry_over;
        let last_index = carry_over.entries.last().map_or(0, |entry| entry.index);
        let (snapshot_index, _) = snapshot.unwrap_or_default();
        let mut wal = Self {
            disk,
            dir,
            boot: header.boot,
            head: Segment { id, length: first.length, last_index, end: OPEN_END },
            file,
            older: log.segments.iter().filter_map(|segment| carry_over.remainder(*segment)).collect(),
            next_segment: id + 1,
            retired_below: 0,
            reserve: Reserve::new(options, header.batch_bytes()),
            end: header.end(),
            records_end: header.end(),
            chain: header.chain,
            durable: header.end(),
            vouched: carry_over.base,
            vouched_file,
            is_dirty: false,
            log: LogState { last: log.last, terms, hard_state: log.hard_state, snapshot },
            durable_snapshot_index: snapshot_index,
            uncommitted: VecDeque::new(),
            logged_bytes: LoggedBytes::default(),
            failure: None,
        };
        wal.count_logged_bytes(&segments, &carry_over.entries, &header);
        wal.keep_uncommitted(log.entries.iter().map(|placed| &placed.entry));

        wal.reserve.adopt(&wal.disk, spares);
        // Recovery ignores a segment with a damaged first batch, unless the batch is vouched for. So if the first batch
        // replaces older segments, they must stay until both the mark and the file `vouched` are durable. Otherwise one
        // damaged page could make the WAL vanish unnoticed.
        let is_vouched = wal.vouch_for_head()?;
        let replaces_segments = carry_over.first_replaced.is_some();
        let may_remove = !replaces_segments || (is_vouched && wal.sync_mark_and_vouched_file()?);
        if may_remove {
            wal.remove_unused(&segments);
        }
        wal.fill_reserve()?;
        Ok(wal)
    }

    /// Vouches for the first batch of this process. Returns `false` if the disk was too full for that.
    fn vouch_for_head(&mut self) -> Result<bool, Fatal> {
        match self.vouch() {
            Ok(()) => Ok(true),
            Err(Error::Full(_)) => Ok(false),
            Err(Error::Fatal(fatal)) => Err(fatal),
        }
    }

    /// Makes the writes of [`Wal::vouch_for_head`] durable. Returns `false` if the disk was too full for that.
    fn sync_mark_and_vouched_file(&self) -> Result<bool, Fatal> {
        match self.file.sync().and_then(|()| self.vouched_file.sync()) {
            Ok(()) => Ok(true),
            Err(error) if disk::is_full(&error) => Ok(false),
            Err(error) => Err(disk::fatal("sync a new segment")(error)),
        }
    }

    /// Removes each of `segments` that is no longer part of the WAL because a copy has replaced it. If a crash undoes
    /// the removal, the next open ignores the file.
    fn remove_unused(&self, segments: &[Scanned]) {
        for scanned in segments {
            if !self.has_segment(scanned.id) {
                files::remove(&self.disk, &self.segment_path(scanned.id));
            }
        }
    }

    /// Initializes `logged_bytes` from the `segments` that remain in the WAL, and from the first batch of the head.
    fn count_logged_bytes(&mut self, segments: &[Scanned], copied: &[Entry], first_header: &Header) {
        for scanned in segments {
            if self.has_segment(scanned.id) {
                for header in scanned.headers() {
                    self.logged_bytes.add(header.batch_bytes(), header.last_index(), header.end());
                }
            }
        }

        // The first batch may be as large as a segment, so its entries are counted one by one.
        let mut overhead_bytes = first_header.batch_bytes();
        for entry in copied {
            let bytes = Record::entry_bytes(entry) as u64;
            self.logged_bytes.add(bytes, entry.index, first_header.at);
            overhead_bytes -= bytes;
        }
        self.logged_bytes.add_overhead(overhead_bytes);
    }
}

impl Found {
    /// Creates the file of segment `id`. If the disk is full, it removes the spare files and tries again with a segment
    /// that copies as few entries as possible.
    ///
    /// The segment never reuses a spare file, which may contain bytes of a failed open with the same boot counter.
    fn create_first_segment<D: Disk>(&mut self, disk: &D, id: u64) -> Result<(FirstSegment, D::File), Fatal> {
        let path = disk::join(&self.dir, &segment::name(id));
        let mut first = FirstSegment::new(CarryOver::largest(&self.segments, &self.log, self.options), self.options);
        let mut created = files::create(disk, &path, first.length);

        if created.as_ref().is_err_and(disk::is_full) {
            for spare in self.spares.drain(..) {
                files::remove(disk, &spare);
            }
            disk.sync_dir(&self.dir).map_err(disk::fatal("sync WAL directory"))?;

            first = FirstSegment::new(CarryOver::smallest(&self.log), self.options);
            created = files::create(disk, &path, first.length);
        }

        let file = created.map_err(disk::fatal("open a new segment"))?;
        Ok((first, file))
    }
}
