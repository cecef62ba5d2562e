//! etcd's `HashKV`: one CRC-32C over the retained revisions, equal to etcd's bit for bit.
//!
//! The hashed revisions depend only on the compact revision and the requested one, not on the progress of the sweep.
//! The hash of a compaction also covers the revisions that it removes. It is kept for later requests, as in etcd, since
//! members compare it. It is combined from the CRCs in the index, so it reads no value.
//!
//! - Source: etcd `server/storage/mvcc/hash.go`, `key_index.go` (`keep`).

use super::Mvcc;
use super::key_index::Version;
use super::tree::Entry;
use crate::limits::{COMPACTION_HASH_BYTES_MAX, COMPACTION_HASHES_MAX, SLICE_KEYS_MAX};
use crate::outcome::{Error, Fatal};
use crate::store::entry::Summary;
use crate::types::Revision;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

/// The answer to `HashKV`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// The sum.
    pub hash: u32,
    /// The compact revision at its computation; -1 if there was none.
    pub compact_revision: i64,
    /// The newest revision in it.
    pub hash_revision: i64,
    /// The sweep waits while this lives.
    claim: Option<Arc<()>>,
}

/// The hashes of past compactions, and those still to be computed.
#[derive(Default)]
pub(super) struct CompactionHashes {
    stored: VecDeque<HashKv>,
    wanted: VecDeque<Wanted>,
}

/// A compaction whose hash is not computed yet.
struct Wanted {
    /// The compact revision before it.
    before: i64,
    revision: i64,
    /// The job that computes it; dead once that is dropped.
    job: Option<Weak<()>>,
}

/// Gathers the hashed revisions slice by slice, so that each lock on the state is short.
///
/// While it lives, [`Mvcc::sweep`] must be called with a floor of at most [`HashJob::floor`].
pub struct HashJob {
    compact_revision: i64,
    revision: i64,
    /// Tombstones at the compact revision count, as for the hash of a compaction.
    keeps_tombstones: bool,
    /// The first key of the next slice.
    next: Option<Bytes>,
    /// Revisions above the compact revision, and older ones that a reader at `revision` sees.
    found: Vec<Summary>,
    /// Other retained revisions; they count only if there are no other ones.
    spare: Vec<Summary>,
    any_kept: bool,
    known: Option<HashKv>,
    claim: Option<Arc<()>>,
}

impl HashJob {
    /// Starts a hash over the revisions up to `revision` (0: now).
    ///
    /// - Errors: [`Error::FutureRevision`], [`Error::Compacted`].
    pub fn new(mvcc: &Mvcc, revision: i64) -> Result<Self, Error> {
        // A compaction to revision 0 has a hash too, but a request for 0 means the newest revision.
        let is_it = |of: i64| of == revision && revision > 0;
        if let Some(known) = mvcc.hashes.stored.iter().find(|hash| is_it(hash.hash_revision)) {
            let job = Self::start(known.compact_revision, revision, true);
            return Ok(Self { known: Some(known.clone()), next: None, ..job });
        }
        if let Some(wanted) = mvcc.hashes.wanted.iter().find(|wanted| is_it(wanted.revision)) {
            return Ok(Self::start(wanted.before, revision, true));
        }
        match revision {
            0 => Ok(Self::start(mvcc.compact_revision, mvcc.revision, false)),
            1.. if revision < mvcc.compact_revision => Err(Error::Compacted),
            _ if revision > mvcc.revision => Err(Error::FutureRevision),
            _ => Ok(Self::start(mvcc.compact_revision, revision, false)),
        }
    }

    fn start(compact_revision: i64, revision: i64, keeps_tombstones: bool) -> Self {
        Self {
            compact_revision,
            revision,
            keeps_tombstones,
            next: Some(Bytes::new()),
            found: Vec::new(),
            spare: Vec::new(),
            any_kept: false,
            known: None,
            claim: None,
        }
    }

    /// The floor for [`Mvcc::sweep`] until the last step.
    pub fn floor(&self) -> i64 {
        if self.known.is_some() { i64::MAX } else { self.compact_revision }
    }

    /// Visits up to [`SLICE_KEYS_MAX`] keys; returns whether there are more.
    ///
    /// - Errors: [`Error::Compacted`] if the sweep has passed the floor; the job can then not continue.
    pub fn step(&mut self, mvcc: &Mvcc) -> Result<bool, Error> {
        let Some(from) = self.next.take() else { return Ok(false) };
        if mvcc.sweep_target() > self.compact_revision {
            return Err(Error::Compacted);
        }
        for (visited, entry) in mvcc.keys.iter_from(&from).enumerate() {
            if visited == SLICE_KEYS_MAX {
                self.next = Some(Bytes::copy_from_slice(entry.key()));
                break;
            }
            let newest = entry.newest(self.revision);
            let kept = newest
                .filter(|version| !version.tombstone || self.keeps_tombstones && version.main == self.revision)
                .map(Version::revision);
            self.any_kept |= kept.is_some();
            // Of the compacted versions only the newest is retained, and tombstones among them do not count.
            if let Some(version) = entry.at(self.compact_revision.min(self.revision)) {
                if kept == Some(version.revision()) {
                    self.found.push(version.summary());
                } else if !self.any_kept {
                    self.spare.push(version.summary());
                }
            }
            let above = entry.versions().rev().skip_while(|version| version.main > self.revision);
            let above = above.take_while(|version| version.main > self.compact_revision);
            self.found.extend(above.map(Version::summary));
        }
        if self.any_kept {
            self.spare = Vec::new();
        }
        Ok(self.next.is_some())
    }

    /// Computes the hash of the gathered revisions; needs no lock.
    ///
    /// - Errors: [`Fatal::Bug`] if steps are missing.
    pub fn finish(mut self) -> Result<HashKv, Fatal> {
        if let Some(known) = self.known {
            return Ok(known);
        }
        if self.next.is_some() {
            return Err(Fatal::Bug("a hash was finished before its last step".into()));
        }
        let mut pieces = self.found;
        pieces.append(&mut self.spare);
        pieces.sort_unstable_by_key(|piece| piece.revision);
        let (mut hash, mut shifts) = (crc32c::crc32c(b"key"), BTreeMap::new());
        for piece in pieces {
            hash = crc32c::crc32c_append(hash, &revision_key(piece.revision));
            if piece.tombstone {
                hash = crc32c::crc32c_append(hash, b"t");
            }
            let shift = shifts.entry(piece.wire_len).or_insert_with(|| shift(piece.wire_len));
            hash = multiply(hash, *shift) ^ piece.crc;
        }
        Ok(HashKv { hash, compact_revision: self.compact_revision, hash_revision: self.revision, claim: self.claim })
    }
}

/// The polynomial by which appending `len` bytes multiplies a CRC. The library computes it anew for each pair of CRCs,
/// which takes longer than hashing the bytes.
fn shift(len: u32) -> u32 {
    const ONE: u32 = 1 << 31;
    crc32c::crc32c_combine(ONE, 0, len as usize)
}

/// Multiplies two polynomials modulo that of CRC-32C; the highest bit is the coefficient of x^0.
fn multiply(left: u32, mut right: u32) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut product = 0;
    for bit in (0..32).rev() {
        product ^= right * (left >> bit & 1);
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
    }
    product
}

/// etcd's key of a revision in its `key` bucket, without the mark of tombstones.
fn revision_key(revision: Revision) -> [u8; 17] {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&revision.main.to_be_bytes());
    key[9..].copy_from_slice(&i64::from(revision.sub).to_be_bytes());
    key
}

impl Mvcc {
    /// Keeps the hash of a compaction, from the job of a [`Mvcc::sweep`] or from one for the same revision: later jobs
    /// return it. Other hashes are ignored.
    pub fn remember_hash(&mut self, hash: HashKv) {
        let is_it = |wanted: &Wanted| wanted.revision == hash.hash_revision && wanted.before == hash.compact_revision;
        if let Some(at) = self.hashes.wanted.iter().position(is_it) {
            self.hashes.wanted.remove(at);
            if self.hashes.stored.len() == COMPACTION_HASHES_MAX {
                self.hashes.stored.pop_front();
            }
            self.hashes.stored.push_back(HashKv { claim: None, ..hash });
        }
    }

    /// Requests a hash for the compaction to `revision`, which follows.
    pub(super) fn want_hash(&mut self, revision: i64) {
        let hashes = &mut self.hashes;
        if self.live_bytes <= COMPACTION_HASH_BYTES_MAX && hashes.wanted.len() < COMPACTION_HASHES_MAX {
            hashes.wanted.push_back(Wanted { before: self.compact_revision, revision, job: None });
        }
    }

    /// Returns the floor that the oldest missing hash needs, and, once, the job that computes it.
    pub(super) fn hash_floor(&mut self, job: &mut Option<HashJob>) -> Option<i64> {
        loop {
            let wanted = self.hashes.wanted.front_mut()?;
            match &wanted.job {
                None => {
                    let claim = Arc::new(());
                    wanted.job = Some(Arc::downgrade(&claim));
                    let start = HashJob::start(wanted.before, wanted.revision, true);
                    *job = Some(HashJob { claim: Some(claim), ..start });
                    return Some(wanted.before);
                }
                Some(claim) if claim.strong_count() > 0 => return Some(wanted.before),
                // The job was dropped: this compaction has no hash.
                Some(_) => drop(self.hashes.wanted.pop_front()),
            }
        }
    }
}
