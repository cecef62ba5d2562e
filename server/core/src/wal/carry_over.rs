//! Plans what the first segment of a new process copies from older segments.
//!
//! The segment must copy all entries that are not vouched for, since they may be in the page cache only.
//!
//! If the segment copied nothing else, each start would leave one more mostly empty segment on disk. So it also copies
//! the whole newest segment, and as many of the mostly empty segments before that one as fit. The copied segments are
//! then removed, so neither the WAL's size nor the time to open it grows with the number of starts.

use super::WalOptions;
use super::position::Position;
use super::preallocate::Reserve;
use super::record::{Record, Start};
use super::recover::{Log, Segment};
use super::scanned::Scanned;
use super::segment::{self, Header, MARK_BYTES};
use crate::types::entry::Entry;
use crate::types::{Index, Term};
use std::cmp::Ordering;

/// The largest payload of the first batch without its entries: start, boot counter, snapshot and hard state.
const OTHER_RECORDS_BYTES: usize = Start::ENCODED_BYTES + 3 * Record::LARGEST_FIXED_BYTES;

/// The position from which a new segment continues, and the entries that it copies.
#[derive(Debug)]
pub(super) struct CarryOver {
    /// The WAL consists of the batches before this position, followed by the new segment.
    pub(super) base: Position,
    /// The running checksum of the batches up to `base`, which the new segment continues.
    checksum: u32,
    /// The entries that were written at or after `base`.
    pub(super) entries: Vec<Entry>,
    /// The oldest segment that is copied as a whole. It and all later segments can be removed once the new segment is
    /// vouched for.
    pub(super) first_replaced: Option<u64>,
}

impl CarryOver {
    /// Copies only the entries that are not vouched for.
    pub(super) fn smallest(log: &Log) -> Self {
        let entries = entries_from(log, log.vouched);
        Self { base: log.vouched, checksum: log.checksum_at_vouched, entries, first_replaced: None }
    }

    /// Replaces the newest segment, and as many mostly empty ones before it as fit.
    pub(super) fn largest(segments: &[Scanned], log: &Log, options: WalOptions) -> Self {
        let mut plan = Self::smallest(log);
        let mut payload_bytes = OTHER_RECORDS_BYTES;

        for candidate in log.segments.iter().rev() {
            let scanned = segments.iter().find(|scanned| scanned.id == candidate.id).expect("the segment was read");
            let is_newest = plan.first_replaced.is_none();
            let is_worth_copying = is_newest || !scanned.is_half_full();
            if !is_worth_copying || candidate.id <= log.newest_uncopyable {
                break;
            }
            let Some(start) = scanned.start() else { break };

            payload_bytes += entry_bytes_in(log, candidate.id);
            if segment::batch_bytes(payload_bytes) + MARK_BYTES > options.segment_bytes {
                break;
            }

            // The new segment replaces the candidate, so it continues from where the candidate did.
            plan.base = start.base;
            plan.checksum = scanned.batches[0].header.previous;
            plan.first_replaced = Some(candidate.id);
        }

        if let Some(id) = plan.first_replaced {
            plan.entries = entries_from(log, Position::start_of(id));
        }
        plan
    }

    /// The part of an older segment that still belongs to the WAL; `None` if the segment is replaced.
    pub(super) fn remainder(&self, segment: Segment) -> Option<Segment> {
        if self.first_replaced.is_some_and(|first_replaced| segment.id >= first_replaced) {
            return None;
        }

        let end = match segment.id.cmp(&self.base.segment) {
            Ordering::Less => segment.end,
            Ordering::Equal => self.base.offset,
            Ordering::Greater => 0,
        };
        Some(Segment { end, ..segment })
    }
}

/// The entries of `log` that were written at or after position `from`.
fn entries_from(log: &Log, from: Position) -> Vec<Entry> {
    log.entries.iter().filter(|placed| placed.at >= from).map(|placed| placed.entry.clone()).collect()
}

/// The bytes that a copy of the entries in segment `id` takes.
fn entry_bytes_in(log: &Log, id: u64) -> usize {
    let start = log.entries.partition_point(|placed| placed.at.segment < id);
    let end = log.entries.partition_point(|placed| placed.at.segment <= id);
    log.entries[start..end].iter().map(|placed| Record::entry_bytes(&placed.entry)).sum()
}

/// The first segment of a process: what it copies, and its size.
pub(super) struct FirstSegment {
    pub(super) carry_over: CarryOver,
    /// The file's length in bytes.
    pub(super) length: u64,
}

impl FirstSegment {
    /// Chooses the file's length so that half of it stays free for later batches, up to the largest segment size.
    pub(super) fn new(carry_over: CarryOver, options: WalOptions) -> Self {
        let entry_bytes: usize = carry_over.entries.iter().map(Record::entry_bytes).sum();
        let batch_bytes = segment::batch_bytes(OTHER_RECORDS_BYTES + entry_bytes);
        let usual_length = Reserve::new(options, batch_bytes).segment_bytes();
        Self { carry_over, length: usual_length.max(batch_bytes + MARK_BYTES) }
    }

    /// Encodes the first batch of segment `id`. Returns its bytes and its header.
    pub(super) fn encode(&self, id: u64, log: &Log, snapshot: Option<(Index, Term)>) -> (Vec<u8>, Header) {
        let CarryOver { base, checksum, .. } = self.carry_over;
        let boot = log.boot + 1;

        let mut records = vec![Record::Boot { counter: boot }];
        if let Some((index, term)) = snapshot {
            records.push(Record::Snapshot { index, term });
        }
        records.push(Record::HardState(log.hard_state));
        records.extend(self.carry_over.entries.iter().cloned().map(Record::Entry));

        let mut buffer = segment::begin(Some(Start { base, length: self.length }), &records);
        let at = Position::start_of(id);
        let header = Header { boot, at, last: log.last, durable: base, previous: checksum, ..Header::default() };
        let header = segment::finish(&mut buffer, header);
        (buffer, header)
    }
}
