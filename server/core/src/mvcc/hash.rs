//! etcd's `HashKV`: one CRC-32C over the retained versions, equal to etcd's bit for bit.
//!
//! etcd hashes the keys and values of its `key` bucket in revision order. Mechi may have evicted those values, but its
//! index contains the CRC and the length of every record, which suffice to compute the CRC of their concatenation. So a
//! [`HashJob`] reads no value: it collects the CRCs from the index in slices, sorts them by revision, and combines
//! them.
//!
//! As in etcd, each compaction has a hash, too, which members compare with each other. That hash also covers the
//! versions which the compaction removes. The sweep therefore waits until it is computed, and later requests get the
//! stored result.
//!
//! Which versions are hashed depends only on the compact revision and the requested revision, never on the progress of
//! the sweep. The selection follows etcd's `server/storage/mvcc/hash.go`, and the function `keep` in its
//! `key_index.go`.

use super::Mvcc;
use super::key_index::{KeyEntry, Version};
use super::tree_leaf::Entry;
use crate::limits::{COMPACTION_HASH_BYTES_MAX, COMPACTION_HASHES_MAX, SLICE_KEYS_MAX};
use crate::outcome::{Error, Fatal};
use crate::store::entry::Summary;
use crate::types::Revision;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

/// The response to `HashKV`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// The CRC.
    pub hash: u32,
    /// The compact revision from which the hash begins; -1 if there was none.
    pub compact_revision: i64,
    /// The newest revision that the hash covers.
    pub hash_revision: i64,
    /// The sweep waits while this guard exists. [`HashJob::finish`] moves the guard here, and [`Mvcc::remember_hash`]
    /// drops it.
    sweep_guard: Option<Arc<()>>,
}

/// Computes one hash. It visits the index in slices, so that the caller holds the lock on the state only briefly.
///
/// While a job lives, [`Mvcc::sweep`] must be called with a floor of at most [`HashJob::floor`].
pub struct HashJob {
    compact_revision: i64,
    revision: i64,
    /// Whether this is the hash of a compaction, which treats a tombstone at `revision` as visible.
    is_for_compaction: bool,
    /// The first key of the next slice; `None` after the last slice.
    next_key: Option<Bytes>,
    /// The versions above the compact revision, and the older ones that are still visible at `revision`.
    hashed: Vec<Summary>,
    /// The retained versions at or below the compact revision that are no longer visible at `revision`. etcd leaves
    /// them out, unless no key at all is visible.
    hidden: Vec<Summary>,
    has_visible_key: bool,
    /// The result, if it was stored already.
    stored: Option<HashKv>,
    /// The sweep waits for the hash of a compaction while this exists.
    sweep_guard: Option<Arc<()>>,
}

impl HashJob {
    /// Starts a hash over the revisions up to `revision`; 0 means the newest revision.
    ///
    /// # Errors
    ///
    /// [`Error::Compacted`] or [`Error::FutureRevision`] if `revision` is not retained.
    pub fn new(mvcc: &Mvcc, revision: i64) -> Result<Self, Error> {
        // A compaction to revision 0 has a hash too, but a request for 0 means the newest revision.
        if revision > 0
            && let Some(job) = mvcc.hashes.job_for_compaction(revision)
        {
            return Ok(job);
        }

        match revision {
            0 => Ok(Self::between(mvcc.compact_revision, mvcc.revision)),
            1.. if revision < mvcc.compact_revision => Err(Error::Compacted),
            _ if revision > mvcc.revision => Err(Error::FutureRevision),
            _ => Ok(Self::between(mvcc.compact_revision, revision)),
        }
    }

    fn between(compact_revision: i64, revision: i64) -> Self {
        Self {
            compact_revision,
            revision,
            is_for_compaction: false,
            next_key: Some(Bytes::new()),
            hashed: Vec::new(),
            hidden: Vec::new(),
            has_visible_key: false,
            stored: None,
            sweep_guard: None,
        }
    }

    fn for_compaction(previous_compact_revision: i64, revision: i64) -> Self {
        Self { is_for_compaction: true, ..Self::between(previous_compact_revision, revision) }
    }

    /// The oldest revision that this job reads. [`Mvcc::sweep`] must not pass it before the job's last step.
    pub fn floor(&self) -> i64 {
        if self.stored.is_some() { i64::MAX } else { self.compact_revision }
    }

    /// Visits up to [`SLICE_KEYS_MAX`] keys, and returns whether there are more.
    ///
    /// # Errors
    ///
    /// [`Error::Compacted`] if the sweep has passed the floor. The job cannot continue then.
    pub fn step(&mut self, mvcc: &Mvcc) -> Result<bool, Error> {
        let Some(first_key) = self.next_key.take() else { return Ok(false) };
        if mvcc.history_from() > self.compact_revision {
            return Err(Error::Compacted);
        }

        for (visited, entry) in mvcc.keys.iter_from(&first_key).enumerate() {
            if visited == SLICE_KEYS_MAX {
                self.next_key = Some(Bytes::copy_from_slice(entry.key()));
                break;
            }
            self.collect_versions(entry);
        }

        if self.has_visible_key {
            self.hidden = Vec::new();
        }
        Ok(self.next_key.is_some())
    }

    /// Collects the versions of one key that belong to the hash.
    fn collect_versions(&mut self, entry: &KeyEntry) {
        let visible = entry.newest(self.revision).filter(|version| self.is_visible(version)).map(Version::revision);
        self.has_visible_key |= visible.is_some();

        // Compaction retains only the version that was current at the compact revision. `at` skips it if it is a
        // tombstone, which is not hashed.
        if let Some(retained) = entry.at(self.compact_revision.min(self.revision)) {
            if visible == Some(retained.revision()) {
                self.hashed.push(retained.summary());
            } else if !self.has_visible_key {
                self.hidden.push(retained.summary());
            }
        }

        // All later versions are hashed, up to the requested revision.
        let newest_first = entry.versions().rev().skip_while(|version| version.main > self.revision);
        let uncompacted = newest_first.take_while(|version| version.main > self.compact_revision);
        self.hashed.extend(uncompacted.map(Version::summary));
    }

    /// Whether `newest`, a key's last version up to the requested revision, counts as visible there.
    fn is_visible(&self, newest: &Version) -> bool {
        !newest.tombstone || (self.is_for_compaction && newest.main == self.revision)
    }

    /// Combines the collected versions into the hash. This needs no lock on the state.
    ///
    /// # Errors
    ///
    /// [`Fatal::Bug`] if [`HashJob::step`] has not visited all keys.
    pub fn finish(mut self) -> Result<HashKv, Fatal> {
        if let Some(stored) = self.stored {
            return Ok(stored);
        }
        if self.next_key.is_some() {
            return Err(Fatal::Bug("a hash was finished before its last step".into()));
        }

        let mut versions = self.hashed;
        versions.append(&mut self.hidden);
        versions.sort_unstable_by_key(|version| version.revision);

        Ok(HashKv {
            hash: bucket_crc(&versions),
            compact_revision: self.compact_revision,
            hash_revision: self.revision,
            sweep_guard: self.sweep_guard,
        })
    }
}

/// The hashes of past compactions, each list with the oldest first.
#[derive(Default)]
pub(super) struct CompactionHashes {
    stored: VecDeque<HashKv>,
    pending: VecDeque<PendingHash>,
}

/// A compaction whose hash is not computed yet.
struct PendingHash {
    previous_compact_revision: i64,
    revision: i64,
    /// The guard of the job that computes the hash; `None` until that job is started.
    sweep_guard: Option<Weak<()>>,
}

impl PendingHash {
    /// Whether its job was dropped without a result.
    fn is_abandoned(&self) -> bool {
        self.sweep_guard.as_ref().is_some_and(|guard| guard.strong_count() == 0)
    }
}

impl CompactionHashes {
    /// The revision that the sweep must not pass, because a pending hash needs the later versions.
    pub(super) fn floor(&self) -> i64 {
        self.pending.front().map_or(i64::MAX, |oldest| oldest.previous_compact_revision)
    }

    /// Returns a job for the hash of the compaction to `revision`, if that hash is stored or pending.
    fn job_for_compaction(&self, revision: i64) -> Option<HashJob> {
        if let Some(stored) = self.stored.iter().find(|stored| stored.hash_revision == revision) {
            let job = HashJob::for_compaction(stored.compact_revision, revision);
            return Some(HashJob { stored: Some(stored.clone()), next_key: None, ..job });
        }

        let pending = self.pending.iter().find(|pending| pending.revision == revision)?;
        Some(HashJob::for_compaction(pending.previous_compact_revision, revision))
    }
}

impl Mvcc {
    /// Stores `hash` for later requests if it is the pending hash of a compaction, and ignores it otherwise. The hash
    /// may come from the job of [`Mvcc::sweep`], or from a client's request for the same revision.
    pub fn remember_hash(&mut self, hash: HashKv) {
        let CompactionHashes { stored, pending } = &mut self.hashes;
        let position = pending.iter().position(|pending| {
            pending.revision == hash.hash_revision && pending.previous_compact_revision == hash.compact_revision
        });
        let Some(position) = position else { return };
        pending.remove(position);

        if stored.len() == COMPACTION_HASHES_MAX {
            stored.pop_front();
        }
        stored.push_back(HashKv { sweep_guard: None, ..hash });
    }

    /// Requests the hash of the compaction to `revision`. Call this before changing the compact revision. A large store
    /// skips the hash, since computing it would delay the sweep for too long.
    pub(super) fn request_hash(&mut self, revision: i64) {
        let pending = &mut self.hashes.pending;
        if self.live_bytes <= COMPACTION_HASH_BYTES_MAX && pending.len() < COMPACTION_HASHES_MAX {
            let previous_compact_revision = self.compact_revision;
            pending.push_back(PendingHash { previous_compact_revision, revision, sweep_guard: None });
        }
    }

    /// Starts the job for the oldest pending hash, unless that job is running already.
    pub(super) fn start_compaction_hash(&mut self) -> Option<HashJob> {
        let pending = &mut self.hashes.pending;
        while pending.front().is_some_and(PendingHash::is_abandoned) {
            pending.pop_front();
        }

        let oldest = pending.front_mut()?;
        if oldest.sweep_guard.is_some() {
            return None;
        }

        let guard = Arc::new(());
        oldest.sweep_guard = Some(Arc::downgrade(&guard));
        let job = HashJob::for_compaction(oldest.previous_compact_revision, oldest.revision);
        Some(HashJob { sweep_guard: Some(guard), ..job })
    }
}

/// Computes the CRC of etcd's `key` bucket with these versions: the bucket's name, then each revision key and record.
fn bucket_crc(versions: &[Summary]) -> u32 {
    let mut crc = crc32c::crc32c(b"key");
    let mut shifts_by_len = BTreeMap::new();
    for version in versions {
        crc = crc32c::crc32c_append(crc, &revision_key(version.revision));
        if version.tombstone {
            crc = crc32c::crc32c_append(crc, b"t");
        }

        // Appends the record by its CRC: crc(a + b) = crc(a) * shift(len(b)) ^ crc(b).
        let shift = shifts_by_len.entry(version.wire_len).or_insert_with(|| shift_polynomial(version.wire_len));
        crc = multiply(crc, *shift) ^ version.crc;
    }
    crc
}

/// The polynomial by which appending `len` bytes multiplies a CRC: x^(8 * len). The library's function for combining
/// CRCs takes longer than hashing the bytes.
fn shift_polynomial(len: u32) -> u32 {
    const ONE: u32 = 1 << 31;

    let mut product = ONE;
    let mut square = ONE >> 8;
    for bit in 0..u32::BITS - len.leading_zeros() {
        if len >> bit & 1 == 1 {
            product = multiply(product, square);
        }
        square = multiply(square, square);
    }
    product
}

/// Multiplies two polynomials modulo the CRC-32C polynomial. The highest bit is the coefficient of x^0.
fn multiply(left: u32, mut right: u32) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut product = 0;
    for bit in (0..32).rev() {
        product ^= right * (left >> bit & 1);
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
    }
    product
}

/// etcd's key of a revision in its `key` bucket, without the `t` that marks a tombstone.
fn revision_key(revision: Revision) -> [u8; 17] {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&revision.main.to_be_bytes());
    key[9..].copy_from_slice(&i64::from(revision.sub).to_be_bytes());
    key
}
