//! Programs for a whole member, and the requests that they write.

use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use mechi_sim::tested_core::disk::crash_images::Numbers;
use mechi_sim::tested_core::types::Index;

/// The steps after a first start, and the seed of their requests.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(super) steps: Vec<Step>,
    pub(super) seed: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Appends this many entries.
    Write(u64),
    /// Syncs and applies the entries, which are then acknowledged.
    Sync,
    /// Flushes the changes to the database, with a checkpoint.
    Checkpoint,
    /// Flushes the changes without a checkpoint.
    Flush,
    /// Sweeps compacted revisions, and merges generations.
    Sweep,
    /// Evicts all values from memory.
    Evict,
    /// Makes a checkpoint, records it in the WAL, and trims that.
    Trim { writes_meanwhile: bool },
    /// Kills the process, and starts the next one.
    Kill,
    /// Shuts the process down cleanly, and starts the next one.
    Close,
}

impl Program {
    /// A program with all kinds of steps.
    pub(crate) fn random(seed: u64) -> Self {
        let mut numbers = Numbers::new(seed ^ 0x6d65_6d62);
        Self { steps: (0..22).map(|_| random_step(&mut numbers)).collect(), seed }
    }

    /// A program with `count` checkpoints in quick succession.
    pub(crate) fn checkpoints(seed: u64, count: usize) -> Self {
        let round = [Step::Write(5), Step::Sync, Step::Sweep, Step::Trim { writes_meanwhile: true }];
        Self { steps: round.repeat(count), seed }
    }
}

fn random_step(numbers: &mut Numbers) -> Step {
    match numbers.below(20) {
        0 | 1 => Step::Kill,
        2 => Step::Close,
        3 => Step::Checkpoint,
        4 => Step::Flush,
        5 | 6 => Step::Sweep,
        7 => Step::Evict,
        8..=10 => Step::Trim { writes_meanwhile: numbers.below(2) == 1 },
        11..=14 => Step::Sync,
        _ => Step::Write(1 + numbers.below(4)),
    }
}

/// Draws a request. There are few keys, so that they get many versions, and some values are larger than a segment.
pub(super) fn random_request(numbers: &mut Numbers, last_index: Index) -> Request {
    let key = Bytes::from(format!("key-{}", numbers.below(6)));

    match numbers.below(12) {
        0 => Request::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
        1 => Request::DeleteRange(pb::DeleteRangeRequest { key, range_end: "l".into(), ..Default::default() }),
        2 | 3 => {
            let revision = numbers.below(2 + last_index) as i64;
            Request::Compaction(pb::CompactionRequest { revision, ..Default::default() })
        }
        4 => Request::LeaseGrant(pb::LeaseGrantRequest { id: 1 + numbers.below(3) as i64, ttl: 60 }),
        5 => Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 + numbers.below(3) as i64 }),
        _ => {
            let bytes = if numbers.below(9) == 0 { 5_000 } else { numbers.below(900) };
            let value = vec![numbers.below(256) as u8; bytes as usize].into();
            let lease = if numbers.below(4) == 0 { 1 + numbers.below(3) as i64 } else { 0 };
            Request::Put(pb::PutRequest { key, value, lease, ..Default::default() })
        }
    }
}
