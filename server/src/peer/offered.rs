//! A snapshot that is on offer to a member, and the names by which that member asks for its parts.
//!
//! No part is a file on the sender's disk. Each is made from a pinned checkpoint when it is asked for.
//!
//! | name | content |
//! | --- | --- |
//! | `INDEX-TERM.head` | the checkpoint |
//! | `GENERATION-FIRST-END.frames` | the frames in these blocks of one of its generations |
//! | `INDEX-TERM-MAIN-SUB.next` | the description and the file of the chunk that goes on from that revision |
//! | `INDEX-TERM.snap` | the whole manifest, for 0.4.0. Making it reads all records |
//! | a chunk's name in that manifest | the chunk's file |

use crate::storage::store::Database;
use mechi_core::limits::COPY_PART_BLOCKS;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::manifest::{self, Manifest};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::copy::Part;
use mechi_core::types::{MemberId, Revision};
use mechi_proto::mechipeerpb::SnapshotOffer;
use parking_lot::Mutex;
use std::sync::Arc;

/// A snapshot that another member offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Offer {
    pub(super) from: MemberId,
    pub(super) snapshot: SnapshotOffer,
}

/// A pinned checkpoint, as a snapshot.
#[derive(Debug)]
pub(super) struct Offered {
    database: Arc<Database>,
    checkpoint: Arc<Checkpoint>,
    /// The sender's id.
    author: u64,
    /// The whole manifest, once it was asked for. The lock is held while it is made.
    manifest: Mutex<Option<Manifest>>,
}

impl Offered {
    /// Pins the newest checkpoint of `database`, if there is one.
    pub(super) fn pin(database: &Arc<Database>, author: u64) -> Option<Self> {
        let checkpoint = database.pin_checkpoint()?;
        Some(Self { database: database.clone(), checkpoint, author, manifest: Mutex::default() })
    }

    pub(super) fn checkpoint(&self) -> &Arc<Checkpoint> {
        &self.checkpoint
    }

    /// The message that offers it.
    pub(super) fn offer(&self) -> SnapshotOffer {
        let meta = &self.checkpoint.meta;
        let streamed_bytes = Some(self.checkpoint.stored_live_bytes());
        SnapshotOffer { index: meta.applied_index, term: meta.applied_term, streamed_bytes }
    }

    /// Makes the part with this `name`; `None` if the snapshot has no such part. This reads the disk.
    pub(super) fn part(&self, name: &str) -> Result<Option<Vec<u8>>, Fatal> {
        let meta = &self.checkpoint.meta;
        let offer = SnapshotOffer { index: meta.applied_index, term: meta.applied_term, ..SnapshotOffer::default() };
        let snapshot = self.database.stream(&self.checkpoint);

        if name == head_name(&offer) {
            return Ok(Some(self.checkpoint.to_bytes()));
        }
        if let Some(part) = parse_frames_name(name) {
            return self.checkpoint.read_part(&self.database.store, part);
        }
        if let Some(from) = parse_next_name(&offer, name) {
            return Ok(snapshot.chunk(from)?.map(|(chunk, file)| {
                let mut part = Vec::new();
                chunk.encode(&mut part);
                part.extend_from_slice(&file);
                part
            }));
        }

        let mut whole = self.manifest.lock();
        if name == manifest::name(offer.index, offer.term) {
            if whole.is_none() {
                *whole = Some(snapshot.all(self.author, |_, _| Ok::<_, Fatal>(()))?);
            }
            return Ok(whole.as_ref().map(Manifest::encode));
        }
        let listed = whole.iter().flat_map(|manifest| &manifest.chunks).find(|chunk| chunk.name() == name).copied();
        drop(whole);
        let Some(listed) = listed else { return Ok(None) };
        Ok(snapshot.chunk(listed.first)?.map(|(_, file)| file))
    }
}

/// The name of a streamed snapshot's first part.
pub(super) fn head_name(offer: &SnapshotOffer) -> String {
    format!("{:016x}-{:016x}.head", offer.index, offer.term)
}

/// The name of the part of a streamed snapshot that goes on from the revision `from`.
pub(super) fn next_name(offer: &SnapshotOffer, from: Revision) -> String {
    let Revision { main, sub } = from;
    format!("{:016x}-{:016x}-{main:016x}-{sub:08x}.next", offer.index, offer.term)
}

/// The name of a part of a generation.
pub(super) fn frames_name(Part { generation, first, end }: Part) -> String {
    format!("{generation:016x}-{first:08x}-{end:08x}.frames")
}

fn parse_frames_name(name: &str) -> Option<Part> {
    let mut numbers = name.strip_suffix(".frames")?.split('-');
    let generation = u64::from_str_radix(numbers.next()?, 16).ok()?;
    let mut block = || u32::from_str_radix(numbers.next()?, 16).ok();
    let (first, end) = (block()?, block()?);

    // No frame of a part begins later, and the name must not choose how much is read into memory.
    Some(Part { generation, first, end: end.min(first.saturating_add(COPY_PART_BLOCKS)) })
}

fn parse_next_name(offer: &SnapshotOffer, name: &str) -> Option<Revision> {
    let mut numbers = name.split(['-', '.']).skip(2);
    let main = i64::from_str_radix(numbers.next()?, 16).ok()?;
    let sub = u32::from_str_radix(numbers.next()?, 16).ok()?;
    Some(Revision::new(main, sub)).filter(|from| next_name(offer, *from) == name)
}
