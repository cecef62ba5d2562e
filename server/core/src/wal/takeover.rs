//! What the first segment of a new process copies from older segments.
//!
//! It must copy all entries that are not known to be durable. If they fit into one segment, it also copies those of the newest
//! segment, and of segments before it that are mostly empty. These are then removed, so that neither the WAL's size nor the
//! time to open it grows with the number of starts.

use super::WalOptions;
use super::record::{Record, Start};
use super::recover::{self, Log, Scanned, Segment};
use super::reserve::Reserve;
use super::segment::{self, Header, Position};
use crate::entry::Entry;
use crate::types::{Index, Term};
use std::cmp::Ordering;

/// The place at which a new segment takes over, and the entries that it copies.
#[derive(Debug)]
pub(super) struct Takeover {
    /// The whole WAL is the WAL up to this place, followed by the new segment.
    pub(super) base: Position,
    /// The chain sum there.
    pub(super) chain: u32,
    /// The entries behind that place.
    pub(super) entries: Vec<Entry>,
    /// The first older segment that can be removed once the new one is known to be durable; `None` if all must stay.
    pub(super) replaced: Option<u64>,
}

impl Takeover {
    /// Copies only entries that are not known to be durable.
    pub(super) fn least(log: &Log) -> Self {
        let unvouched = log.entries.iter().filter(|(_, at)| *at >= log.vouched);
        let entries = unvouched.map(|(entry, _)| entry.clone()).collect();
        Self { base: log.vouched, chain: log.chain, entries, replaced: None }
    }

    /// Replaces the newest segment, and as many mostly empty ones before it as fit.
    pub(super) fn most(found: &[Scanned], log: &Log, options: WalOptions) -> Self {
        let mut most = Self::least(log);
        let (mut first, mut bytes) = (log.entries.len(), First::RECORDS_BYTES);
        for segment in log.segments.iter().rev() {
            if most.replaced.is_some() && recover::is_well_used(found, segment.id) {
                break;
            }
            let Some((base, chain)) = recover::taken_over(found, segment.id).filter(|_| segment.id > log.stays) else {
                break;
            };
            // Entries are in the order in which they were written.
            let from = log.entries.partition_point(|(_, at)| at.segment < segment.id);
            bytes += log.entries[from..first].iter().map(|(entry, _)| Record::entry_bytes(entry)).sum::<usize>();
            first = from;
            if segment::batch_bytes(bytes) + segment::batch_bytes(0) > options.segment_bytes {
                break;
            }
            (most.base, most.chain, most.replaced) = (base, chain, Some(segment.id));
        }
        if let Some(replaced) = most.replaced {
            let copied = log.entries.iter().filter(|(_, at)| at.segment >= replaced);
            most.entries = copied.map(|(entry, _)| entry.clone()).collect();
        }
        most
    }

    /// The part of an older segment that still belongs to the WAL; `None` if the segment is replaced.
    pub(super) fn remainder(&self, segment: Segment) -> Option<Segment> {
        let end = match segment.id.cmp(&self.base.segment) {
            Ordering::Less => segment.end,
            Ordering::Equal => self.base.offset,
            Ordering::Greater => 0,
        };
        self.replaced.is_none_or(|replaced| segment.id < replaced).then_some(Segment { end, ..segment })
    }
}

/// The first segment of a process: the content that it takes over, and its size.
pub(super) struct First {
    pub(super) takeover: Takeover,
    /// Bytes of the file.
    pub(super) length: u64,
}

impl First {
    /// The largest size of the first batch without its entries.
    const RECORDS_BYTES: usize = Start::ENCODED_BYTES + 3 * Record::FIXED_BYTES;

    /// Chooses the size: half of the file stays free for later batches, if a segment may be that large.
    pub(super) fn new(takeover: Takeover, options: WalOptions) -> Self {
        let entries: usize = takeover.entries.iter().map(Record::entry_bytes).sum();
        let batch = segment::batch_bytes(Self::RECORDS_BYTES + entries);
        // With space for at least one mark.
        let needed = batch + segment::batch_bytes(0);
        Self { takeover, length: Reserve::new(options, batch).segment_bytes().max(needed) }
    }

    /// Encodes the first batch of segment `id`.
    pub(super) fn encode(&self, id: u64, log: &Log, snapshot: Option<(Index, Term)>) -> (Vec<u8>, Header) {
        let Takeover { base, chain, entries, .. } = &self.takeover;
        let boot = log.boot + 1;
        let mut records = vec![Record::Boot { counter: boot }];
        records.extend(snapshot.map(|(index, term)| Record::Snapshot { index, term }));
        records.push(Record::HardState(log.hard_state));
        records.extend(entries.iter().cloned().map(Record::Entry));
        let payload = Start::ENCODED_BYTES + records.iter().map(Record::encoded_bytes).sum::<usize>();
        let mut buffer = segment::begin(payload);
        Start { base: *base, length: self.length }.encode(&mut buffer);
        records.iter().for_each(|record| record.encode(&mut buffer));
        let at = Position { segment: id, offset: 0 };
        let header = Header { boot, at, last: log.last, durable: *base, previous: *chain, ..Header::default() };
        let header = segment::finish(&mut buffer, header);
        (buffer, header)
    }
}
