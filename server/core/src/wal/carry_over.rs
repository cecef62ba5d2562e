//! Plans what the first segment of a new process copies from older segments.
//!
//! The segment must copy all entries that are not vouched for, since they may be in the page cache only.
//!
//! If it copied nothing else, each start would leave one more, mostly empty segment. So it also copies the whole newest
//! segment, and the mostly empty ones before it, as far as they fit. These segments are then removed, and neither the
//! WAL's size nor the time to open it grows with the number of starts.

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
const OTHER_RECORDS_BYTES_MAX: usize = Start::ENCODED_BYTES + 3 * Record::FIXED_BYTES_MAX;

/// The position from which a new segment continues, and the entries that it copies.
#[derive(Debug)]
pub(super) struct CarryOver {
    /// The WAL consists of the batches before this position, followed by the new segment.
    pub(super) base: Position,
    /// The chain sum at `base`.
    chain: u32,
    /// The entries behind `base`.
    pub(super) entries: Vec<Entry>,
    /// The oldest segment that is copied as a whole. It and all later ones can go once the new one is vouched for.
    pub(super) first_replaced: Option<u64>,
}

impl CarryOver {
    /// Copies only the entries that are not vouched for.
    pub(super) fn smallest(log: &Log) -> Self {
        Self { base: log.vouched, chain: log.chain, entries: entries_from(log, log.vouched), first_replaced: None }
    }

    /// Replaces the newest segment, and as many mostly empty ones before it as fit.
    pub(super) fn largest(segments: &[Scanned], log: &Log, options: WalOptions) -> Self {
        let mut plan = Self::smallest(log);
        let mut payload_bytes = OTHER_RECORDS_BYTES_MAX;

        for candidate in log.segments.iter().rev() {
            let scanned = segments.iter().find(|scanned| scanned.id == candidate.id).expect("the segment was read");
            let is_newest = plan.first_replaced.is_none();
            let is_worth_copying = is_newest || !scanned.is_well_used();
            if !is_worth_copying || candidate.id <= log.newest_uncopyable {
                break;
            }
            let Some(start) = scanned.start() else { break };

            payload_bytes += entry_bytes_in(log, candidate.id);
            if segment::batch_bytes(payload_bytes) + MARK_BYTES > options.segment_bytes {
                break;
            }

            // The new segment takes the candidate's place in the chain.
            plan.base = start.base;
            plan.chain = scanned.batches[0].header.previous;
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

/// The entries of `log` at or behind a position.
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
    /// Chooses the size. Half of the file stays free for later batches, if a segment may be that large.
    pub(super) fn new(carry_over: CarryOver, options: WalOptions) -> Self {
        let entry_bytes: usize = carry_over.entries.iter().map(Record::entry_bytes).sum();
        let batch_bytes = segment::batch_bytes(OTHER_RECORDS_BYTES_MAX + entry_bytes);
        let usual_length = Reserve::new(options, batch_bytes).segment_bytes();
        Self { carry_over, length: usual_length.max(batch_bytes + MARK_BYTES) }
    }

    /// Encodes the first batch of segment `id`. Returns its bytes and its header.
    pub(super) fn encode(&self, id: u64, log: &Log, snapshot: Option<(Index, Term)>) -> (Vec<u8>, Header) {
        let CarryOver { base, chain, .. } = self.carry_over;
        let boot = log.boot + 1;

        let mut records = vec![Record::Boot { counter: boot }];
        if let Some((index, term)) = snapshot {
            records.push(Record::Snapshot { index, term });
        }
        records.push(Record::HardState(log.hard_state));
        records.extend(self.carry_over.entries.iter().cloned().map(Record::Entry));

        let mut buffer = segment::begin(Some(Start { base, length: self.length }), &records);
        let at = Position::start_of(id);
        let header = Header { boot, at, last: log.last, durable: base, previous: chain, ..Header::default() };
        let header = segment::finish(&mut buffer, header);
        (buffer, header)
    }
}
