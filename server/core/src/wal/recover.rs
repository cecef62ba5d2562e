//! Computes the WAL, or the place of its damage, from the segments on disk. Does no I/O.
//!
//! Each header records the place up to which the WAL was durable when it was written; the file `vouched` beside the segments
//! does, too. Everything before the highest of these places is known to be durable (`vouched` in the code). Damage behind it is
//! a torn tail: nothing there was acknowledged, and it is cut. Damage before it is corruption, which is tolerated only if a
//! verified snapshot and a later, intact HardState cover everything that it may hide.
//!
//! A newest segment that is shorter than its header says is corruption, too: the lost part may have contained the record that
//! it was durable. So is an unreadable sector where the next batch would be: no crash leaves one.

use super::record::{Logged, Record, Start};
use super::segment::{self, Batch, Position};
use crate::disk::SECTOR_BYTES;
use crate::disk::sectors::Holes;
use crate::entry::{Entry, HardState};
use crate::limits::WAL_COUNTER_MAX;
use crate::outcome::Fatal;
use crate::types::{Index, Term};

/// A segment that was read.
#[derive(Debug)]
pub(super) struct Scanned {
    pub(super) id: u64,
    /// The file's length in bytes.
    pub(super) length: u64,
    pub(super) batches: Vec<Batch>,
    /// Which of its entries are in memory.
    pub(super) kept: Kept,
    /// The parts of its file that could not be read.
    pub(super) holes: Holes,
}

impl Scanned {
    /// Refuses a hole that may hide a batch at `offset`, where the WAL seems to end.
    fn check_end(&self, offset: u64) -> Result<(), Fatal> {
        let damaged = self.batches.iter().find(|batch| batch.header.at.offset == offset);
        let end = damaged.map_or(offset + SECTOR_BYTES as u64, |batch| batch.header.end().offset);
        if self.holes.overlap(offset..end) {
            let detail = "wanted the end of the WAL, found a sector that cannot be read".into();
            return Err(corrupt(Position { segment: self.id, offset }, detail));
        }
        Ok(())
    }

    /// Frees all records but the start.
    pub(super) fn drop_records(&mut self) {
        for logged in self.batches.iter_mut().filter_map(|batch| batch.logged.as_mut()) {
            logged.retain(|logged| matches!(logged, Logged::Start(_)));
            logged.shrink_to_fit();
        }
    }
}

/// Which of a segment's entries are in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kept {
    /// All of them.
    All,
    /// Index, term and kind of each, without data, which is read when the entry is applied.
    Places,
    /// None: a snapshot covers them.
    Nothing,
}

/// The torn tail that was cut, for the server's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The segment's file name.
    pub file: String,
    /// Where the WAL ends now.
    pub offset: u64,
    /// Batches with intact headers that were cut with it.
    pub batches: usize,
}

/// A segment of the WAL, as far as trimming needs it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Segment {
    pub(super) id: u64,
    /// The file's length in bytes.
    pub(super) length: u64,
    /// The highest entry index in it, 0 for none.
    pub(super) last_index: Index,
    /// The offset at which the next segment takes over; `u64::MAX` in the newest.
    pub(super) end: u64,
}

/// The WAL in the segments.
#[derive(Debug, Default)]
pub(super) struct Log {
    /// Each entry with the place of its batch.
    pub(super) entries: Vec<(Entry, Position)>,
    pub(super) last: (Index, Term),
    /// The last entry by the segments alone, without the snapshot.
    pub(super) last_logged: (Index, Term),
    pub(super) hard_state: HardState,
    /// The highest boot counter in any intact header.
    pub(super) boot: u64,
    pub(super) clean: Option<Index>,
    pub(super) cut: Option<Cut>,
    /// Everything before this place is known to be durable.
    pub(super) vouched: Position,
    /// The chain sum at `vouched`.
    pub(super) chain: u32,
    /// The newest segment that a new one must not copy, so that it stays with all before it: a snapshot covers damage in it,
    /// its entries are not in memory, or all of it was cut. 0 if there is none.
    pub(super) stays: u64,
    /// The segments that make up the WAL, ascending.
    pub(super) segments: Vec<Segment>,
}

/// Computes the WAL from all segments, ascending by id. `said` is the place in the file `vouched`.
///
/// - Errors: [`Fatal::Corrupt`] with the file and offset of the first damage or gap, or if the WAL records that it lacks
///   acknowledged entries.
pub(super) fn recover(found: &[Scanned], said: Position, snapshot: Option<(Index, Term)>) -> Result<Log, Fatal> {
    let headers = || found.iter().flat_map(|segment| segment.batches.iter().map(|batch| &batch.header));
    let vouched = headers().map(|header| header.durable).max().unwrap_or_default().max(said);
    let boot = headers().map(|header| header.boot).max().unwrap_or_default();

    for header in headers() {
        check_counter("a boot counter", header.boot, header.at)?;
        check_counter("an entry index", header.last.0, header.at)?;
    }
    if let Some(newest) = found.last() {
        check_counter("a segment number", newest.id, Position { segment: newest.id, offset: 0 })?;
        is_whole(newest)?;
    }
    // The name of a segment is durable before any of its batches is.
    if found.last().map_or(0, |newest| newest.id) < vouched.segment {
        return Err(missing(vouched));
    }
    let (chain, base_missing) = chain_of(found, vouched);
    let head_id = chain.last().map_or(0, |(head, _)| head.id);
    for ignored in found.iter().filter(|scanned| scanned.id > head_id) {
        ignored.check_end(0)?;
    }
    let Some(&(head, _)) = chain.last() else {
        if let Some((index, _)) = snapshot {
            let detail = format!("wanted a WAL that goes on from the snapshot at entry {index}, found none");
            return Err(corrupt(Position { segment: found.last().map_or(1, |last| last.id), offset: 0 }, detail));
        }
        return Ok(Log { boot, ..Log::default() });
    };

    // The newest segment replaces everything behind its base in older segments, even if that was durable: a version that did
    // not read the file `vouched` has begun it.
    let vouched = match start(head) {
        Some(start) if vouched.segment < head.id => vouched.min(start.base),
        _ => vouched,
    };
    let mut replay = Replay { log: Log { boot, vouched, ..Log::default() }, ..Replay::default() };
    for &(scanned, limit) in &chain {
        replay.segment(scanned, limit, scanned.id == head.id)?;
    }
    // With the snapshot that the WAL was trimmed for, a gap is no result of trimming.
    if recorded_snapshot(found) <= snapshot {
        replay.lost = start(chain[0].0).map(|start| start.base).filter(|base| base.segment > 0);
    }
    replay.finish(snapshot, base_missing)
}

/// The snapshot that was recorded last in any intact batch.
pub(super) fn recorded_snapshot(found: &[Scanned]) -> Option<(Index, Term)> {
    let batches = found.iter().flat_map(|scanned| &scanned.batches);
    batches.filter_map(|batch| batch.logged.as_ref()).flatten().rev().find_map(|logged| match logged {
        Logged::Record(Record::Snapshot { index, term }) => Some((*index, *term)),
        _ => None,
    })
}

fn check_counter(name: &str, value: u64, at: Position) -> Result<(), Fatal> {
    if value > WAL_COUNTER_MAX {
        return Err(corrupt(at, format!("wanted {name} up to {WAL_COUNTER_MAX}, found {value}")));
    }
    Ok(())
}

/// The error for a missing segment that had batches up to `end`.
fn missing(end: Position) -> Fatal {
    corrupt(Position { offset: 0, ..end }, format!("wanted a file with batches up to byte {}, found none", end.offset))
}

/// Refuses a newest segment that was truncated. A file has its full length durably before the first byte is written, so a crash
/// does not truncate it. The lost part may have contained the record that it was durable.
fn is_whole(newest: &Scanned) -> Result<(), Fatal> {
    let first = newest.batches.first().filter(|first| first.header.at.offset == 0);
    let made = match (start(newest), first) {
        (Some(start), _) => start.length,
        (None, Some(first)) => first.header.end().offset,
        (None, None) => newest.length.next_multiple_of(SECTOR_BYTES as u64),
    };
    if newest.length < made {
        let at = Position { segment: newest.id, offset: newest.length };
        return Err(corrupt(at, format!("wanted a file of {made} bytes or more, found one that ends here")));
    }
    Ok(())
}

/// Finds the segments that make up the WAL, ascending, each with the offset at which the next one takes over. The flag tells
/// whether the segment before the oldest one is missing.
pub(super) fn chain_of(found: &[Scanned], vouched: Position) -> (Vec<(&Scanned, u64)>, bool) {
    // A segment with a damaged first batch contains nothing acknowledged, unless it is known to be durable.
    let counts = |scanned: &&Scanned| start(scanned).is_some() || vouched > Position { segment: scanned.id, offset: 0 };
    let mut chain = Vec::new();
    let mut next = found.iter().rev().find(counts).map(|scanned| (scanned, u64::MAX));
    let mut base_missing = false;
    while let Some((scanned, limit)) = next {
        chain.push((scanned, limit));
        next = None;
        match start(scanned) {
            Some(Start { base, .. }) if base.segment == 0 => base_missing = false,
            Some(Start { base, .. }) => {
                base_missing = true;
                // No writer makes a base in the same or a later segment; following it could loop for ever.
                if base.segment < scanned.id {
                    next = found.iter().find(|older| older.id == base.segment).map(|older| (older, base.offset));
                }
            }
            None => base_missing = true,
        }
    }
    chain.reverse();
    (chain, base_missing)
}

/// The place at which a segment takes over, and the chain sum there; `None` if its first batch is damaged.
pub(super) fn taken_over(found: &[Scanned], id: u64) -> Option<(Position, u32)> {
    let scanned = found.iter().find(|scanned| scanned.id == id)?;
    Some((start(scanned)?.base, scanned.batches.first()?.header.previous))
}

/// Whether a segment's batches take at least half of its file.
pub(super) fn is_well_used(found: &[Scanned], id: u64) -> bool {
    let used = |scanned: &Scanned| scanned.batches.last().map_or(0, |last| last.header.end().offset);
    found.iter().any(|scanned| scanned.id == id && used(scanned) >= scanned.length / 2)
}

fn start(scanned: &Scanned) -> Option<Start> {
    let first = scanned.batches.first().filter(|first| first.header.at.offset == 0)?;
    match first.logged.as_ref()?.first() {
        Some(Logged::Start(start)) => Some(*start),
        _ => None,
    }
}

#[derive(Default)]
struct Replay {
    log: Log,
    /// The chain sum of the last batch; `None` before the first one and after damage.
    sum: Option<u32>,
    /// The first damage in durable data.
    damage: Option<(Position, String)>,
    hard_state_seen: bool,
    oldest: Option<Position>,
    /// The end of the segment before the oldest one, if its loss would explain a gap behind the snapshot.
    lost: Option<Position>,
}

impl Replay {
    /// Replays a segment up to the offset `limit`. In the newest segment (`head`), cuts a torn tail.
    fn segment(&mut self, scanned: &Scanned, limit: u64, head: bool) -> Result<(), Fatal> {
        let mut expected = Position { segment: scanned.id, offset: 0 };
        self.oldest.get_or_insert(expected);
        let mut last_index = 0;
        let mut batches = scanned.batches.iter().enumerate();
        while let Some((number, batch)) = batches.by_ref().next().filter(|(_, b)| b.header.at.offset < limit) {
            let header = &batch.header;
            let why = if header.at != expected {
                Some((expected, "wanted a batch header, found none that is intact".to_owned()))
            } else if self.sum.is_some_and(|sum| sum != header.previous) {
                let wanted = self.sum.unwrap_or_default();
                Some((expected, format!("wanted chain sum {wanted:08x}, found {:08x}", header.previous)))
            } else if batch.logged.is_none() {
                Some((expected, format!("wanted {} bytes with sum {:08x}, found others", header.length, header.chain)))
            } else {
                None
            };
            if let Some((at, detail)) = why {
                if self.may_cut(at, head) {
                    let batches = scanned.batches.len() - number;
                    self.log.cut = Some(Cut { file: segment::name(at.segment), offset: at.offset, batches });
                    if at.offset == 0 {
                        // Nothing of this segment is left, so a new one cannot take over at its base.
                        self.log.stays = scanned.id;
                    }
                    break;
                }
                self.damaged(at, detail);
            }
            expected = header.end();
            let Some(logged) = &batch.logged else { continue };
            // A base and the vouched position must be batch boundaries: a new segment needs the chain sum there.
            for end in [Position { segment: scanned.id, offset: limit }, self.log.vouched] {
                if header.at < end && end < expected {
                    let detail = format!("wanted a batch that ends at byte {}, found a longer one", end.offset);
                    return Err(corrupt(header.at, detail));
                }
            }
            for logged in logged {
                last_index = last_index.max(self.logged(logged, header.at)?);
            }
            if scanned.kept == Kept::Nothing {
                last_index = last_index.max(header.last.0);
            }
            if scanned.kept != Kept::All {
                self.log.stays = scanned.id;
            }
            self.sum = Some(header.chain);
            self.log.last = header.last;
            if expected == self.log.vouched {
                self.log.chain = header.chain;
            }
        }
        let whole = if head { self.log.vouched } else { Position { segment: scanned.id, offset: limit } };
        if expected < whole && !self.may_cut(expected, head) {
            self.damaged(expected, format!("wanted batches up to byte {}, found none", whole.offset));
        }
        // A process writes nothing but marks after it has recorded its clean stop.
        if head && self.log.clean.is_none() {
            scanned.check_end(expected.offset)?;
        }
        self.log.segments.push(Segment { id: scanned.id, length: scanned.length, last_index, end: limit });
        Ok(())
    }

    /// Whether damage at `at` is a torn tail.
    fn may_cut(&self, at: Position, head: bool) -> bool {
        head && at >= self.log.vouched
    }

    /// Notes corruption, and forgets everything before it: only a snapshot can replace that.
    fn damaged(&mut self, at: Position, detail: String) {
        self.damage.get_or_insert((at, detail));
        self.log.stays = self.log.stays.max(at.segment);
        self.log.entries.clear();
        self.log.clean = None;
        self.sum = None;
        self.hard_state_seen = false;
    }

    /// Replays one record; returns the entry's index, or 0.
    fn logged(&mut self, logged: &Logged, at: Position) -> Result<Index, Fatal> {
        let record = match logged {
            Logged::Record(record) => record,
            // A new segment that replaces this one would inherit the base, and record it as durable.
            Logged::Start(Start { base, .. }) if base.segment >= at.segment => {
                return Err(corrupt(at, format!("wanted a base in an older segment, found {base}")));
            }
            Logged::Start(_) => return Ok(0),
        };
        let log = &mut self.log;
        match record {
            Record::Entry(entry) => {
                log.clean = None;
                push(&mut log.entries, entry, at)?;
                return Ok(entry.index);
            }
            Record::HardState(state) => {
                log.clean = None;
                log.hard_state = *state;
                self.hard_state_seen = true;
            }
            Record::Snapshot { index, term } => {
                let first = log.entries.first().map_or(Index::MAX, |(entry, _)| entry.index);
                if *index >= first && term_at(&log.entries, *index) != Some(*term) {
                    log.entries.clear();
                }
            }
            Record::Boot { .. } => log.clean = None,
            Record::Clean { applied } => log.clean = Some(*applied),
        }
        Ok(0)
    }

    /// Checks that the WAL and the snapshot have no gap between them.
    fn finish(mut self, snapshot: Option<(Index, Term)>, base_missing: bool) -> Result<Log, Fatal> {
        let (covered, _) = snapshot.unwrap_or_default();
        let oldest = self.oldest.unwrap_or_default();
        let first = self.log.entries.first().map(|(entry, _)| entry.index);
        let joins = match first {
            Some(first) => first <= covered + 1,
            None => self.log.last.0 <= covered,
        };
        if let Some((at, detail)) = self.damage.take()
            && !(joins && self.hard_state_seen && snapshot.is_some())
        {
            return Err(corrupt(at, detail));
        }
        if let Some(end) = self.lost.filter(|_| !joins) {
            return Err(missing(end));
        }
        if !joins {
            let gap = if base_missing { "its beginning was trimmed" } else { "it has no beginning" };
            let starts = first.unwrap_or(self.log.last.0 + 1);
            let detail = format!("wanted entry {}, found the WAL to start at {starts}: {gap}", covered + 1);
            return Err(corrupt(oldest, detail));
        }
        self.log.last_logged = self.log.last;
        if let Some((index, term)) = snapshot {
            // If the log lacks the snapshot's last entry, the snapshot came from a leader, and replaces the log.
            let continues = first == Some(index + 1) || term_at(&self.log.entries, index) == Some(term);
            if !continues {
                self.log.entries.clear();
            }
            if self.log.entries.is_empty() {
                self.log.last = (index, term);
            }
        }
        if let Some((entry, _)) = self.log.entries.last() {
            self.log.last = (entry.index, entry.term);
        }
        // Raft has recorded that the member acknowledged entries that this WAL lacks; see `Wal::append`.
        let (acknowledged, last) = (self.log.hard_state.commit, self.log.last.0);
        if acknowledged > last {
            let at = Position { segment: self.log.segments.last().map_or(1, |head| head.id), offset: 0 };
            return Err(corrupt(at, Fatal::Outdated { acknowledged, last }.to_string()));
        }
        Ok(self.log)
    }
}

/// Adds an entry. One with the same index and term was written twice, by a copy or a retry.
fn push(entries: &mut Vec<(Entry, Position)>, entry: &Entry, at: Position) -> Result<(), Fatal> {
    check_counter("an entry index", entry.index, at)?;
    let first = entries.first().map_or(entry.index, |(first, _)| first.index);
    if entry.index < first {
        entries.clear();
    } else {
        let place = (entry.index - first) as usize;
        if place > entries.len() {
            let last = first + entries.len() as u64 - 1;
            return Err(corrupt(at, format!("wanted an entry up to {}, found {}", last + 1, entry.index)));
        }
        if entries.get(place).is_some_and(|(old, _)| old.term == entry.term) {
            return Ok(());
        }
        entries.truncate(place);
    }
    entries.push((entry.clone(), at));
    Ok(())
}

fn term_at(entries: &[(Entry, Position)], index: Index) -> Option<Term> {
    let (first, _) = entries.first()?;
    let place = usize::try_from(index.checked_sub(first.index)?).ok()?;
    entries.get(place).map(|(entry, _)| entry.term)
}

pub(super) fn corrupt(at: Position, detail: String) -> Fatal {
    Fatal::Corrupt { what: "WAL", file: segment::name(at.segment), offset: at.offset, detail }
}
