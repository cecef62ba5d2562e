//! Shows the content of the WAL's files to a person. It changes nothing, and reports damage instead of stopping at it.

use super::record::{Logged, Record};
use super::segment::{self, HEADER_BYTES, Header, Position};
use super::{Cut, Recovered, Wal, recover, vouch};
use crate::disk::sectors::{self, Holes};
use crate::disk::{self, Disk};
use crate::entry::HardState;
use crate::outcome::Fatal;
use crate::types::{Index, Term};
use std::io;

pub use super::vouch::NAME as VOUCHED;

/// One segment's file.
#[derive(Debug)]
pub struct SeenSegment {
    /// The segment's number.
    pub id: u64,
    /// The file's name.
    pub file: String,
    /// The file's length in bytes.
    pub bytes: u64,
    /// The place in an older segment from which on this segment continues the WAL; `None` if its first batch is damaged.
    pub base: Option<Position>,
    /// The length that the file was made with; 0 if that is not known.
    pub made_bytes: u64,
    /// Every batch with an intact header, in order, also behind damage.
    pub batches: Vec<SeenBatch>,
    /// The parts of the file that could not be read.
    pub holes: Holes,
}

/// A batch whose header is intact.
#[derive(Debug)]
pub struct SeenBatch {
    /// Its place.
    pub at: Position,
    /// The place of the next batch.
    pub end: Position,
    /// The boot that wrote it.
    pub boot: u64,
    /// The WAL's last entry after it.
    pub last: (Index, Term),
    /// Everything before this place was durable when the batch was written.
    pub durable: Position,
    /// The chain sums of the batch before it, and of itself.
    pub chain: (u32, u32),
    /// Its records; `None` if they are damaged.
    pub records: Option<Vec<Record>>,
}

/// The result of opening the WAL.
#[derive(Debug)]
pub struct Judged {
    /// Everything before this place is known to be durable: damage there is corruption, damage behind it a torn tail.
    pub vouched: Position,
    /// First and last index; without an entry, the first is one above the last.
    pub entries: (Index, Index),
    /// The newest hard state.
    pub hard_state: HardState,
    /// Starts of the process so far.
    pub boot: u64,
    /// The applied index of the store, if it was closed cleanly.
    pub clean: Option<Index>,
    /// The torn tail that an open would cut.
    pub cut: Option<Cut>,
    /// The segments that make up the WAL, ascending. Each has the offset at which the next one takes over; `None` for the
    /// newest.
    pub segments: Vec<(u64, Option<u64>)>,
}

/// Lists the segments in `dir`, ascending.
pub fn segments<D: Disk>(disk: &D, dir: &str) -> io::Result<Vec<u64>> {
    Ok(disk.list(dir)?.iter().filter_map(|name| segment::parse_name(name)).collect())
}

/// Reads one segment.
pub fn read<D: Disk>(disk: &D, dir: &str, id: u64) -> io::Result<SeenSegment> {
    let (bytes, holes) = disk::read_around_holes(disk, &disk::join(dir, &name(id)))?;
    Ok(seen(id, &bytes, holes))
}

/// Reads one segment, and corrects single flipped bits. Also returns whether there were any.
pub(crate) fn read_corrected<D: Disk>(disk: &D, dir: &str, id: u64) -> io::Result<(SeenSegment, bool)> {
    let (mut bytes, holes) = disk::read_around_holes(disk, &disk::join(dir, &name(id)))?;
    let is_corrected = segment::correct(id, &mut bytes);
    Ok((seen(id, &bytes, holes), is_corrected))
}

fn seen(id: u64, bytes: &[u8], holes: Holes) -> SeenSegment {
    let found = segment::scan(id, bytes);
    let first = found.first().filter(|first| first.header.at.offset == 0);
    let start = first.and_then(|first| match first.logged.as_ref()?.first() {
        Some(Logged::Start(start)) => Some(*start),
        _ => None,
    });
    let records = |logged: Vec<Logged>| {
        let record = |logged| if let Logged::Record(record) = logged { Some(record) } else { None };
        logged.into_iter().filter_map(record).collect()
    };
    let batches = found.into_iter().map(|batch| SeenBatch {
        at: batch.header.at,
        end: batch.header.end(),
        boot: batch.header.boot,
        last: batch.header.last,
        durable: batch.header.durable,
        chain: (batch.header.previous, batch.header.chain),
        records: batch.logged.map(records),
    });
    let (base, made_bytes) = (start.map(|start| start.base), start.map_or(0, |start| start.length));
    SeenSegment { id, file: name(id), bytes: bytes.len() as u64, base, made_bytes, batches: batches.collect(), holes }
}

/// Reads how far the WAL in `dir` is durable, by the file beside its segments.
pub fn said<D: Disk>(disk: &D, dir: &str) -> io::Result<Position> {
    vouch::read(disk, dir)
}

/// The file name of a segment.
pub fn name(segment: u64) -> String {
    segment::name(segment)
}

/// Checks the file `vouched` of a WAL that is not open.
///
/// - Errors: [`Fatal::Corrupt`]; [`Fatal::Io`], also if it is missing.
pub fn check_vouched<D: Disk>(disk: &D, dir: &str) -> Result<(), Fatal> {
    vouch::check(disk, dir, Position::default())
}

/// Whether the file `vouched`, which was synced once, may have lost its newest place.
pub(crate) fn may_understate<D: Disk>(disk: &D, dir: &str) -> io::Result<bool> {
    vouch::may_understate(disk, dir)
}

/// Checks that a WAL that was opened before shows any sign of that. One that was wiped, with its file `vouched`, would pass for
/// a new one.
///
/// - Errors: [`Fatal::Corrupt`]; [`Fatal::Io`].
pub fn check_begun<D: Disk>(disk: &D, dir: &str) -> Result<(), Fatal> {
    let unread = || disk::fatal("read WAL");
    if said(disk, dir).map_err(unread())? > Position::default() {
        return Ok(());
    }
    let mut at = Position { segment: 1, offset: 0 };
    for id in segments(disk, dir).map_err(unread())? {
        at.segment = id;
        let mut header = [0; HEADER_BYTES];
        let file = disk.open(&disk::join(dir, &name(id))).map_err(unread())?;
        sectors::read_at(&file, &mut header, 0, &mut Holes::default()).map_err(unread())?;
        if Header::decode(&header, at).is_some() {
            return Ok(());
        }
    }
    Err(recover::corrupt(at, "wanted a batch header, found none that is intact".into()))
}

/// Reads which snapshot the WAL in `dir` has recorded last.
pub fn recorded_snapshot<D: Disk>(disk: &D, dir: &str) -> Result<Option<(Index, Term)>, Fatal> {
    Ok(recover::recorded_snapshot(&Wal::read(disk, dir, 0, 0)?.1))
}

/// Reads what opening the WAL in `dir` would return, with the last boot counter instead of a new one.
///
/// - Errors: [`Fatal::Corrupt`] if opening it would fail, or if it was wiped; [`Fatal::Io`].
pub fn recovered<D: Disk>(
    disk: &D,
    dir: &str,
    snapshot: Option<(Index, Term)>,
    memory_bytes: u64,
) -> Result<Recovered, Fatal> {
    check_begun(disk, dir)?;
    let (_, found, said) = Wal::read(disk, dir, snapshot.map_or(0, |(index, _)| index), memory_bytes)?;
    Ok(Recovered::of(dir, &found, &mut recover::recover(&found, said, snapshot)?))
}

/// Computes the result of opening the WAL in `dir` with the given snapshot.
///
/// - Errors: [`Fatal::Corrupt`] if opening it would fail; [`Fatal::Io`].
pub fn judge<D: Disk>(disk: &D, dir: &str, snapshot: Option<(Index, Term)>) -> Result<Judged, Fatal> {
    let (_, found, said) = Wal::read(disk, dir, 0, 0)?;
    let log = recover::recover(&found, said, snapshot)?;
    let (chain, _) = recover::chain_of(&found, log.vouched);
    let first = log.entries.first().map_or(log.last.0 + 1, |(entry, _)| entry.index);
    Ok(Judged {
        vouched: log.vouched,
        entries: (first, log.last.0),
        hard_state: log.hard_state,
        boot: log.boot,
        clean: log.clean,
        cut: log.cut,
        segments: chain.iter().map(|(segment, limit)| (segment.id, (*limit != u64::MAX).then_some(*limit))).collect(),
    })
}
