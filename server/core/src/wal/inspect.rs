//! Reads a WAL without opening or changing it, for inspection tools, exports and the salvage of a damaged member.
//!
//! [`read`] returns the raw content of one segment, including the batches after any damage. [`judge`] and [`recovered`]
//! compute the result of opening the whole WAL, and fail whenever opening it would fail.

use super::contents::{Contents, Recovered};
use super::position::Position;
use super::record::{Logged, Record};
use super::recover::{self, Cut, OPEN_END};
use super::segment::{self, Batch, HEADER_BYTES, Header};
use super::{scanned, vouched_file};
use crate::disk::sectors::{self, Holes};
use crate::disk::{self, Disk};
use crate::outcome::Fatal;
use crate::types::entry::HardState;
use crate::types::{Index, Term};
use std::io;

pub use super::vouched_file::NAME as VOUCHED;

/// One segment's file.
#[derive(Debug)]
pub struct SeenSegment {
    /// The segment's number.
    pub id: u64,
    /// The file's name.
    pub file: String,
    /// The file's length in bytes.
    pub bytes: u64,
    /// The position in an older segment from which this one continues; `None` if the first batch is damaged.
    pub base: Option<Position>,
    /// The length that the file was made with; 0 if that is not known.
    pub allocated_bytes: u64,
    /// Every batch with an intact header, in order, including the batches after any damage.
    pub batches: Vec<SeenBatch>,
    /// The parts of the file that could not be read.
    pub holes: Holes,
}

/// A batch whose header is intact.
#[derive(Debug)]
pub struct SeenBatch {
    /// The position of the batch.
    pub at: Position,
    /// The position of the next batch.
    pub end: Position,
    /// The boot counter of the process that wrote it.
    pub boot: u64,
    /// The WAL's last entry after this batch.
    pub last: (Index, Term),
    /// Everything before this position was durable when the batch was written.
    pub durable: Position,
    /// The checksums of the previous batch and of this batch. Each checksum also covers the one before it.
    pub chain: (u32, u32),
    /// The records; `None` if they are damaged.
    pub records: Option<Vec<Record>>,
}

/// What opening the WAL would yield.
#[derive(Debug)]
pub struct Judged {
    /// Everything before this position is known to be durable. Damage before it is corruption, and damage after it is a
    /// torn tail.
    pub vouched: Position,
    /// First and last index; without an entry, the first is one above the last.
    pub entries: (Index, Index),
    /// The newest hard state.
    pub hard_state: HardState,
    /// The last boot counter.
    pub boot: u64,
    /// The applied index of the store, if it was closed cleanly.
    pub clean: Option<Index>,
    /// The torn tail that an open would cut.
    pub cut: Option<Cut>,
    /// The segments that make up the WAL, ascending, as pairs of number and end offset. The next segment continues from
    /// the end offset, which is `None` for the newest segment.
    pub segments: Vec<(u64, Option<u64>)>,
}

/// Lists the segments in `dir`, ascending.
pub fn segments<D: Disk>(disk: &D, dir: &str) -> io::Result<Vec<u64>> {
    Ok(disk.list(dir)?.iter().filter_map(|name| segment::parse_name(name)).collect())
}

/// Reads one segment.
pub fn read<D: Disk>(disk: &D, dir: &str, id: u64) -> io::Result<SeenSegment> {
    let (bytes, holes) = disk::read_around_holes(disk, &disk::join(dir, &name(id)))?;
    Ok(describe_segment(id, &bytes, holes))
}

/// Reads one segment, and corrects single flipped bits. Also returns whether there were any.
pub(crate) fn read_corrected<D: Disk>(disk: &D, dir: &str, id: u64) -> io::Result<(SeenSegment, bool)> {
    let (mut bytes, holes) = disk::read_around_holes(disk, &disk::join(dir, &name(id)))?;
    let is_corrected = segment::correct(id, &mut bytes);
    Ok((describe_segment(id, &bytes, holes), is_corrected))
}

fn describe_segment(id: u64, bytes: &[u8], holes: Holes) -> SeenSegment {
    let batches = segment::scan(id, bytes);
    let start = segment::start(&batches);
    SeenSegment {
        id,
        file: name(id),
        bytes: bytes.len() as u64,
        base: start.map(|start| start.base),
        allocated_bytes: start.map_or(0, |start| start.length),
        batches: batches.into_iter().map(describe_batch).collect(),
        holes,
    }
}

fn describe_batch(Batch { header, logged }: Batch) -> SeenBatch {
    SeenBatch {
        at: header.at,
        end: header.end(),
        boot: header.boot,
        last: header.last,
        durable: header.durable,
        chain: (header.previous, header.chain),
        records: logged.map(without_start),
    }
}

fn without_start(logged: Vec<Logged>) -> Vec<Record> {
    let records = logged.into_iter().filter_map(|logged| match logged {
        Logged::Record(record) => Some(record),
        Logged::Start(_) => None,
    });
    records.collect()
}

/// Reads the position in the file `vouched`. Everything before it is durable.
pub fn vouched_position<D: Disk>(disk: &D, dir: &str) -> io::Result<Position> {
    vouched_file::read(disk, dir)
}

/// The file name of a segment.
pub fn name(segment: u64) -> String {
    segment::name(segment)
}

/// Checks the file `vouched`.
///
/// # Errors
///
/// [`Fatal::Corrupt`] if it is damaged, and [`Fatal::Io`] if it is missing or cannot be read.
pub fn check_vouched<D: Disk>(disk: &D, dir: &str) -> Result<(), Fatal> {
    vouched_file::check(disk, dir, Position::default())
}

/// Whether the file `vouched` may have lost its newest position. The file must have been synced at least once.
pub(crate) fn may_understate<D: Disk>(disk: &D, dir: &str) -> io::Result<bool> {
    vouched_file::may_understate(disk, dir)
}

/// Checks that a previously used WAL has not been wiped. It must still have either a position in the file `vouched`, or
/// a segment that begins with an intact header.
///
/// Without this check, a WAL that was wiped together with its file `vouched` would pass for a new one.
///
/// # Errors
///
/// [`Fatal::Corrupt`] if it has neither, and [`Fatal::Io`].
pub fn check_begun<D: Disk>(disk: &D, dir: &str) -> Result<(), Fatal> {
    let vouched = vouched_file::read(disk, dir).map_err(disk::fatal("read WAL"))?;
    if vouched > Position::default() {
        return Ok(());
    }

    let ids = segments(disk, dir).map_err(disk::fatal("read WAL"))?;
    for id in &ids {
        if has_first_header(disk, dir, *id).map_err(disk::fatal("read WAL"))? {
            return Ok(());
        }
    }

    let at = Position::start_of(ids.last().copied().unwrap_or(1));
    Err(segment::corrupt(at, "wanted a batch header, found none that is intact".into()))
}

fn has_first_header<D: Disk>(disk: &D, dir: &str, id: u64) -> io::Result<bool> {
    let file = disk.open(&disk::join(dir, &name(id)))?;
    let mut bytes = [0; HEADER_BYTES];
    sectors::read_at(&file, &mut bytes, 0, &mut Holes::default())?;
    Ok(Header::decode(&bytes, Position::start_of(id)).is_some())
}

/// Reads which snapshot the WAL in `dir` has recorded last.
pub fn recorded_snapshot<D: Disk>(disk: &D, dir: &str) -> Result<Option<(Index, Term)>, Fatal> {
    let contents = Contents::read_without_data(disk, dir)?;
    Ok(scanned::recorded_snapshot(&contents.segments))
}

/// Reads what opening the WAL in `dir` would return, with the last boot counter instead of a new one.
///
/// # Errors
///
/// [`Fatal::Corrupt`] if opening the WAL would fail or if it was wiped, and [`Fatal::Io`].
pub fn recovered<D: Disk>(
    disk: &D,
    dir: &str,
    snapshot: Option<(Index, Term)>,
    memory_bytes: u64,
) -> Result<Recovered, Fatal> {
    check_begun(disk, dir)?;

    let (snapshot_index, _) = snapshot.unwrap_or_default();
    let contents = Contents::read(disk, dir, snapshot_index, memory_bytes)?;
    let mut log = contents.recover(snapshot)?;
    Ok(Recovered::from_log(dir, &contents.segments, &mut log))
}

/// Summarizes the result of opening the WAL in `dir` with the given snapshot.
///
/// # Errors
///
/// [`Fatal::Corrupt`] if opening the WAL would fail, and [`Fatal::Io`].
pub fn judge<D: Disk>(disk: &D, dir: &str, snapshot: Option<(Index, Term)>) -> Result<Judged, Fatal> {
    let contents = Contents::read_without_data(disk, dir)?;
    let log = contents.recover(snapshot)?;

    let mut segments = Vec::new();
    for link in recover::find_chain(&contents.segments, log.vouched) {
        let end = if link.end == OPEN_END { None } else { Some(link.end) };
        segments.push((link.scanned.id, end));
    }

    Ok(Judged {
        vouched: log.vouched,
        entries: (log.first_index(), log.last_index()),
        hard_state: log.hard_state,
        boot: log.boot,
        clean: log.clean,
        cut: log.cut,
        segments,
    })
}
