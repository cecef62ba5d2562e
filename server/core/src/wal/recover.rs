//! Computes the WAL from the segments on disk, and tells a torn write from damage. It does no I/O.
//!
//! Any part of the writes since the last sync may survive a power cut. None of these writes was acknowledged, so
//! recovery may drop them. A synced batch that the disk has damaged shows the same symptom, a wrong CRC, but dropping
//! that batch would lose acknowledged entries.
//!
//! So the WAL records how far it is durable: in each header, and in the file `vouched`. The highest of these positions
//! is the *vouched* position.
//!
//! - Damage at or after the vouched position is a *torn tail*, and is cut.
//! - Damage before it is corruption. Recovery tolerates that only if a verified snapshot and a later, intact hard state
//!   cover everything that the damage may hide.
//! - It is corruption if the newest segment has been truncated: the lost part may have vouched for more.
//! - An unreadable sector where the next batch would be is corruption, since no crash leaves one.
//!
//! Not every file belongs to the WAL. Each segment names its *base*, the position in an older segment from which it
//! continues. Recovery follows the bases back from the newest segment, the *head*, and replays that chain forwards.
//!
//! After recovery, the process begins a new segment. It may copy the entries of the newest segments into it, and then
//! remove these segments; see [`super::carry_over`].

use super::position::Position;
use super::record::{Logged, Record, Start};
use super::scanned::{Kept, Scanned, recorded_snapshot};
use super::segment::{self, Batch, Header, corrupt};
use crate::disk::SECTOR_BYTES;
use crate::limits::WAL_COUNTER_MAX;
use crate::outcome::Fatal;
use crate::types::entry::{Entry, HardState};
use crate::types::{Index, Term};

/// The placeholder for the end offset of the head, which no other segment continues yet.
pub(super) const OPEN_END: u64 = u64::MAX;

/// The content of the WAL.
#[derive(Debug, Default)]
pub(super) struct Log {
    /// The entries, without a gap. Their positions ascend, too.
    pub(super) entries: Vec<PlacedEntry>,
    /// The last entry, or the snapshot's if there is none.
    pub(super) last: (Index, Term),
    /// Whether the log lacks the snapshot's last entry, so that the snapshot replaces it.
    pub(super) is_replaced: bool,
    /// The last entry according to the segments alone, ignoring the snapshot.
    pub(super) last_logged: (Index, Term),
    pub(super) hard_state: HardState,
    /// The highest boot counter in any intact header.
    pub(super) boot: u64,
    /// The applied index, if the last record marks a clean stop.
    pub(super) clean: Option<Index>,
    pub(super) cut: Option<Cut>,
    /// Everything before this position is known to be durable.
    pub(super) vouched: Position,
    /// The running checksum of the batches up to `vouched`; 0 if the last of them is damaged or trimmed.
    pub(super) checksum_at_vouched: u32,
    /// The newest segment that cannot be carried over into a new segment, or 0. It stays on disk, with all segments
    /// before it. A segment cannot be carried over if it is damaged (even if a snapshot covers the damage), if its
    /// entries are not in memory, or if all its batches were cut.
    pub(super) newest_uncopyable: u64,
    /// The segments that make up the WAL, ascending.
    pub(super) segments: Vec<Segment>,
}

impl Log {
    /// The index of the last entry, or the snapshot's if there is none.
    pub(super) fn last_index(&self) -> Index {
        let (index, _) = self.last;
        index
    }

    /// The index of the first entry, or the one after [`Log::last_index`] if there is none.
    pub(super) fn first_index(&self) -> Index {
        self.entries.first().map_or(self.last_index() + 1, |first| first.entry.index)
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        let first_index = self.entries.first()?.entry.index;
        let place = usize::try_from(index.checked_sub(first_index)?).ok()?;
        self.entries.get(place).map(|placed| placed.entry.term)
    }
}

/// An entry with the position of its batch.
#[derive(Debug)]
pub(super) struct PlacedEntry {
    pub(super) entry: Entry,
    pub(super) at: Position,
}

/// The torn tail that was cut, for the server's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The segment's file name.
    pub file: String,
    /// The offset at which the WAL ends now.
    pub offset: u64,
    /// How many batches with intact headers were cut.
    pub batches: usize,
}

/// What trimming and scrubbing need to know of a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Segment {
    pub(super) id: u64,
    /// The file's length in bytes.
    pub(super) length: u64,
    /// The highest index of an entry in the segment, or 0.
    pub(super) last_index: Index,
    /// The offset from which the next segment continues, or [`OPEN_END`].
    pub(super) end: u64,
}

/// A segment in the chain that makes up the WAL.
#[derive(Clone, Copy)]
pub(super) struct Link<'a> {
    pub(super) scanned: &'a Scanned,
    /// The offset from which the next segment continues, or [`OPEN_END`].
    pub(super) end: u64,
}

/// Computes the WAL from all `segments`, which ascend. `vouched_by_file` is the position in the file `vouched`.
///
/// # Errors
///
/// [`Fatal::Corrupt`] with the file and offset of the first damage or gap, or if the WAL records that it lacks
/// acknowledged entries.
pub(super) fn recover(
    segments: &[Scanned],
    vouched_by_file: Position,
    snapshot: Option<(Index, Term)>,
) -> Result<Log, Fatal> {
    let headers = || segments.iter().flat_map(Scanned::headers);
    let vouched_by_headers = headers().map(|header| header.durable).max().unwrap_or_default();
    let mut vouched = vouched_by_headers.max(vouched_by_file);
    let boot = headers().map(|header| header.boot).max().unwrap_or_default();
    check_files(segments, vouched)?;

    // A segment newer than the head has no intact first batch, so it is treated as never written. That would be wrong
    // if an unreadable sector hides the batch.
    let chain = find_chain(segments, vouched);
    let head_id = chain.last().map_or(0, |head| head.scanned.id);
    for ignored in segments.iter().filter(|scanned| scanned.id > head_id) {
        check_readable_end(ignored, 0)?;
    }

    let (Some(oldest), Some(head)) = (chain.first(), chain.last()) else {
        let Some((index, _)) = snapshot else { return Ok(Log { boot, ..Log::default() }) };
        let at = Position::start_of(segments.last().map_or(1, |newest| newest.id));
        return Err(corrupt(at, format!("wanted a WAL that goes on from the snapshot at entry {index}, found none")));
    };

    // The head replaces everything after its base, even batches that are vouched for. A base before the vouched
    // position occurs only if the head was written by a version of Mechi that did not read the file `vouched`.
    if let Some(start) = head.scanned.start()
        && vouched.segment < head_id
    {
        vouched = vouched.min(start.base);
    }

    let mut replay = Replay { log: Log { boot, vouched, ..Log::default() }, head_id, ..Replay::default() };
    for link in &chain {
        replay.replay_segment(*link)?;
    }

    replay.check_damage_is_covered(snapshot)?;
    if !replay.has_no_gap_after(snapshot) {
        return Err(explain_gap(segments, oldest.scanned, &replay.log, snapshot));
    }
    replay.finish(snapshot)
}

/// Finds the segments that make up the WAL, ascending, by following the bases back from the head.
pub(super) fn find_chain(segments: &[Scanned], vouched: Position) -> Vec<Link<'_>> {
    // A segment with a damaged first batch contains nothing acknowledged, unless it is vouched for.
    let head = segments.iter().rfind(|scanned| scanned.start().is_some() || vouched > Position::start_of(scanned.id));

    let mut chain = Vec::new();
    let mut next = head.map(|scanned| Link { scanned, end: OPEN_END });
    while let Some(link) = next {
        chain.push(link);
        next = find_predecessor(segments, link.scanned);
    }
    chain.reverse();
    chain
}

/// The segment from which `successor` continues.
fn find_predecessor<'a>(segments: &'a [Scanned], successor: &Scanned) -> Option<Link<'a>> {
    let base = successor.start()?.base;

    // A valid base is always in an older segment. Following any other base could loop for ever.
    if base.segment == 0 || base.segment >= successor.id {
        return None;
    }
    let scanned = segments.iter().find(|scanned| scanned.id == base.segment)?;
    Some(Link { scanned, end: base.offset })
}

/// Checks that no counter can overflow, and that the newest file is neither truncated nor missing.
fn check_files(segments: &[Scanned], vouched: Position) -> Result<(), Fatal> {
    for header in segments.iter().flat_map(Scanned::headers) {
        check_counter("a boot counter", header.boot, header.at)?;
        check_counter("an entry index", header.last_index(), header.at)?;
    }
    if let Some(newest) = segments.last() {
        check_counter("a segment number", newest.id, Position::start_of(newest.id))?;
        check_length(newest)?;
    }

    // The name of a segment is durable before any of its batches is, so no crash removes a file that is vouched for.
    let newest_id = segments.last().map_or(0, |newest| newest.id);
    if newest_id < vouched.segment {
        return Err(missing_segment(vouched));
    }
    Ok(())
}

fn check_counter(name: &str, value: u64, at: Position) -> Result<(), Fatal> {
    if value > WAL_COUNTER_MAX {
        return Err(corrupt(at, format!("wanted {name} up to {WAL_COUNTER_MAX}, found {value}")));
    }
    Ok(())
}

/// Refuses a truncated file. No crash truncates one, since its length is durable before its first byte is written.
fn check_length(newest: &Scanned) -> Result<(), Fatal> {
    let first_header = newest.headers().next().filter(|header| header.at.offset == 0);
    let length_min = match (newest.start(), first_header) {
        (Some(start), _) => start.length,
        (None, Some(header)) => header.end().offset,
        (None, None) => newest.length.next_multiple_of(SECTOR_BYTES as u64),
    };

    if newest.length < length_min {
        let at = Position { segment: newest.id, offset: newest.length };
        return Err(corrupt(at, format!("wanted a file of {length_min} bytes or more, found one that ends here")));
    }
    Ok(())
}

/// Refuses an unreadable sector that may hide a batch at `offset`, where the WAL seems to end.
fn check_readable_end(scanned: &Scanned, offset: u64) -> Result<(), Fatal> {
    let torn_header = scanned.headers().find(|header| header.at.offset == offset);
    let end = torn_header.map_or(offset + SECTOR_BYTES as u64, |header| header.end().offset);

    if scanned.holes.overlap(offset..end) {
        let detail = "wanted the end of the WAL, found a sector that cannot be read".into();
        return Err(corrupt(Position { segment: scanned.id, offset }, detail));
    }
    Ok(())
}

/// The error for a missing segment that had batches up to `end`.
fn missing_segment(end: Position) -> Fatal {
    let detail = format!("wanted a file with batches up to byte {}, found none", end.offset);
    corrupt(Position::start_of(end.segment), detail)
}

/// The error for entries that are missing between the snapshot and `log`, whose first segment is `oldest`.
fn explain_gap(segments: &[Scanned], oldest: &Scanned, log: &Log, snapshot: Option<(Index, Term)>) -> Fatal {
    let base = oldest.start().map(|start| start.base);

    // Trimming explains the gap only if the WAL has recorded a newer snapshot. Otherwise a segment was lost.
    if let Some(base) = base.filter(|base| base.segment > 0)
        && recorded_snapshot(segments) <= snapshot
    {
        return missing_segment(base);
    }

    let (snapshot_index, _) = snapshot.unwrap_or_default();
    let had_predecessor = base.is_none_or(|base| base.segment > 0);
    let reason = if had_predecessor { "its beginning was trimmed" } else { "it has no beginning" };
    let detail =
        format!("wanted entry {}, found the WAL to start at {}: {reason}", snapshot_index + 1, log.first_index());
    corrupt(Position::start_of(oldest.id), detail)
}

/// Builds a [`Log`] from the batches of a chain of segments.
#[derive(Default)]
struct Replay {
    log: Log,
    head_id: u64,
    /// The running checksum up to the last batch; `None` before the first batch, and after damage.
    checksum: Option<u32>,
    /// The error for the first damage in durable data.
    damage: Option<Fatal>,
    /// Whether a hard state has followed the last damage.
    hard_state_seen: bool,
}

impl Replay {
    /// Replays a segment up to the base of the next one. In the head, it cuts a torn tail.
    fn replay_segment(&mut self, link: Link<'_>) -> Result<(), Fatal> {
        let scanned = link.scanned;
        let next_base = Position { segment: scanned.id, offset: link.end };

        let mut expected = Position::start_of(scanned.id);
        let mut last_index = 0;
        for (number, batch) in scanned.batches.iter().enumerate() {
            if batch.header.at >= next_base {
                break;
            }
            if let Some(detail) = self.find_flaw(batch, expected) {
                if self.is_torn_tail(expected) {
                    self.cut_tail(expected, scanned.batches.len() - number);
                    break;
                }
                self.note_damage(expected, detail);
            }

            if let Some(records) = &batch.logged {
                check_not_within(&batch.header, next_base)?;
                check_not_within(&batch.header, self.log.vouched)?;
                last_index = last_index.max(self.replay_batch(&batch.header, records, scanned.kept)?);
            }
            expected = batch.header.end();
        }

        let is_head = scanned.id == self.head_id;
        let durable_end = if is_head { self.log.vouched } else { next_base };
        if expected < durable_end && !self.is_torn_tail(expected) {
            self.note_damage(expected, format!("wanted batches up to byte {}, found none", durable_end.offset));
        }

        // After a clean stop, an unreadable sector can only hide a mark, which has no records.
        if is_head && self.log.clean.is_none() {
            check_readable_end(scanned, expected.offset)?;
        }

        self.log.segments.push(Segment { id: scanned.id, length: scanned.length, last_index, end: link.end });
        Ok(())
    }

    /// Checks that `batch` is intact, is at `expected`, and continues the previous batch. Describes the flaw if not.
    fn find_flaw(&self, batch: &Batch, expected: Position) -> Option<String> {
        let header = &batch.header;
        if header.at != expected {
            return Some("wanted a batch header, found none that is intact".to_owned());
        }
        if let Some(wanted) = self.checksum
            && wanted != header.previous
            && !has_unknown_previous(header)
        {
            return Some(format!("wanted chain sum {wanted:08x}, found {:08x}", header.previous));
        }
        if batch.logged.is_none() {
            return Some(format!("wanted {} bytes with sum {:08x}, found others", header.length, header.chain));
        }
        None
    }

    /// Whether a flaw at `at` is a torn tail, and not corruption.
    fn is_torn_tail(&self, at: Position) -> bool {
        let is_in_head = at.segment == self.head_id;
        is_in_head && at >= self.log.vouched
    }

    fn cut_tail(&mut self, at: Position, batches: usize) {
        self.log.cut = Some(Cut { file: segment::name(at.segment), offset: at.offset, batches });

        // If even the first batch was cut, a new segment cannot take this segment's place by inheriting its base.
        if at.offset == 0 {
            self.log.newest_uncopyable = at.segment;
        }
    }

    /// Notes corruption, and forgets the entries before it. Only a snapshot can replace them.
    fn note_damage(&mut self, at: Position, detail: String) {
        self.damage.get_or_insert(corrupt(at, detail));
        self.log.newest_uncopyable = self.log.newest_uncopyable.max(at.segment);
        self.log.entries.clear();
        self.log.clean = None;
        self.checksum = None;
        self.hard_state_seen = false;
    }

    /// Replays an intact batch. Returns the highest index of an entry in it, or 0.
    fn replay_batch(&mut self, header: &Header, records: &[Logged], kept: Kept) -> Result<Index, Fatal> {
        for logged in records {
            match logged {
                Logged::Start(start) => check_base(start, header.at)?,
                Logged::Record(record) => self.replay_record(record, header.at)?,
            }
        }

        self.checksum = Some(header.chain);
        self.log.last = header.last;
        if header.end() == self.log.vouched {
            self.log.checksum_at_vouched = header.chain;
        }
        if kept != Kept::All {
            self.log.newest_uncopyable = header.at.segment;
        }

        // If the entries were dropped from memory, only the header has their highest index.
        let highest = records.iter().filter_map(Logged::entry).map(|entry| entry.index).max().unwrap_or(0);
        Ok(if kept == Kept::Nothing { highest.max(header.last_index()) } else { highest })
    }

    fn replay_record(&mut self, record: &Record, at: Position) -> Result<(), Fatal> {
        let log = &mut self.log;
        match record {
            Record::Entry(entry) => {
                log.clean = None;
                push_entry(&mut log.entries, entry, at)?;
            }
            Record::HardState(state) => {
                log.clean = None;
                log.hard_state = *state;
                self.hard_state_seen = true;
            }
            Record::Snapshot { index, term } => {
                // If the log lacks the snapshot's last entry, the snapshot came from a leader, and replaces the log.
                if *index >= log.first_index() && log.term_at(*index) != Some(*term) {
                    log.entries.clear();
                }
            }
            Record::Boot { .. } => log.clean = None,
            Record::Clean { applied } => log.clean = Some(*applied),
        }
        Ok(())
    }

    /// Whether no entry is missing between the snapshot and the log.
    fn has_no_gap_after(&self, snapshot: Option<(Index, Term)>) -> bool {
        let (snapshot_index, _) = snapshot.unwrap_or_default();
        self.log.first_index() <= snapshot_index + 1
    }

    /// Fails if there was damage, unless no data was lost: the snapshot must cover all entries that the damage may
    /// hide, and a batch after the damage must contain the hard state.
    fn check_damage_is_covered(&mut self, snapshot: Option<(Index, Term)>) -> Result<(), Fatal> {
        let is_covered = snapshot.is_some() && self.has_no_gap_after(snapshot) && self.hard_state_seen;
        match self.damage.take() {
            Some(error) if !is_covered => Err(error),
            _ => Ok(()),
        }
    }

    /// Joins the log to the snapshot, and checks that the log reaches the stored commit index.
    fn finish(mut self, snapshot: Option<(Index, Term)>) -> Result<Log, Fatal> {
        self.log.last_logged = self.log.last;

        if let Some((index, term)) = snapshot {
            // If the log lacks the snapshot's last entry, the snapshot came from a leader, and replaces the log.
            let continues = self.log.first_index() == index + 1 || self.log.term_at(index) == Some(term);
            self.log.is_replaced = !continues;
            if !continues {
                self.log.entries.clear();
            }
            self.log.last = (index, term);
        }
        if let Some(PlacedEntry { entry, .. }) = self.log.entries.last() {
            self.log.last = (entry.index, entry.term);
        }

        // A leader never sends a member a commit index above the entries that the member has acknowledged. So if the
        // commit index is above the last entry, this WAL has lost acknowledged entries. `Wal::append` stores such a
        // hard state on purpose, so that this check refuses every later start.
        let acknowledged = self.log.hard_state.commit;
        let last = self.log.last_index();
        if acknowledged > last {
            let detail = Fatal::Outdated { acknowledged, last }.to_string();
            return Err(corrupt(Position::start_of(self.head_id), detail));
        }
        Ok(self.log)
    }
}

/// Whether `header` begins a segment whose writer did not know the running checksum at its base.
///
/// A start tolerates damage there if a snapshot covers it. The next start may find the damaged batch intact, since a
/// disk can misread a sector once. It must not take the new segment for a torn write then.
fn has_unknown_previous(header: &Header) -> bool {
    header.at.offset == 0 && header.previous == 0
}

/// Refuses a `boundary` (a base or the vouched position) in the middle of a batch. A new segment may have to continue
/// the running checksum from there, and the checksum is known only at the end of a batch.
fn check_not_within(header: &Header, boundary: Position) -> Result<(), Fatal> {
    if header.at < boundary && boundary < header.end() {
        let detail = format!("wanted a batch that ends at byte {}, found a longer one", boundary.offset);
        return Err(corrupt(header.at, detail));
    }
    Ok(())
}

/// Refuses a base that is not in an older segment. A new segment that replaces this one would inherit the invalid base,
/// and record it as durable.
fn check_base(start: &Start, at: Position) -> Result<(), Fatal> {
    if start.base.segment >= at.segment {
        return Err(corrupt(at, format!("wanted a base in an older segment, found {}", start.base)));
    }
    Ok(())
}

/// Adds an entry. As in raft, it replaces an entry of the same index and another term, and all later ones.
fn push_entry(entries: &mut Vec<PlacedEntry>, entry: &Entry, at: Position) -> Result<(), Fatal> {
    check_counter("an entry index", entry.index, at)?;

    let first_index = entries.first().map_or(entry.index, |first| first.entry.index);
    if entry.index < first_index {
        entries.clear();
    } else {
        let next_index = first_index + entries.len() as u64;
        if entry.index > next_index {
            return Err(corrupt(at, format!("wanted an entry up to {next_index}, found {}", entry.index)));
        }

        // A copy or a retry writes the same entry twice, which replaces nothing.
        let place = (entry.index - first_index) as usize;
        if entries.get(place).is_some_and(|old| old.entry.term == entry.term) {
            return Ok(());
        }
        entries.truncate(place);
    }

    entries.push(PlacedEntry { entry: entry.clone(), at });
    Ok(())
}
