//! One generation as a database of sled 0.34.7; no other module uses its types.
//!
//! Each block gets its own leaf in sled's tree. To achieve that, we insert placeholder keys ahead of the blocks, so
//! that sled splits the leaves while they contain no data. As a result, sled writes each block only once, and reads no
//! other block along with it. The constants below mirror the internals of this version of sled. They affect only speed
//! and memory use, not correctness.
//!
//! sled opens a generation only once, to create it. It is read by offsets ([`extents`]), and closed for good when it is
//! sealed.

mod message;
mod log_scan;
mod extents;

pub(super) use message::Block;

use super::timeouts;
use crate::fatal::guarded;
use extents::Extents;
use log_scan::{LogScan, ReadLog};
use mechi_bulk::give_way;
use message::Extent;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, retry_on_intr};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// The number of keys that remain in a leaf after it is split, when keys are inserted in ascending order.
const LEAF_KEYS: u32 = 9;

/// A leaf is not split again once this many leaves follow it.
const LEAVES_AHEAD: u32 = 2;

/// The number of empty leaves before the first block. Reading them evicts the blocks from sled's cache, so there is at
/// least one for each of the cache's 256 shards.
const EMPTY_LEAVES: u32 = 264;

/// After this many accesses to a shard of its cache, sled evicts all pages of the shard except the last one used.
const SHARD_ACCESSES: usize = 65;

/// How many times a thread must flush sled's epoch-based garbage collector to free all its garbage. Garbage can be
/// freed only after two epochs, and each flush frees only a part of it.
const EPOCH_FLUSHES: usize = 8;

/// The smallest cache that sled accepts.
const CACHE_BYTES: u64 = 256;

/// The name of sled's log file, which stays locked while any of sled's threads uses it.
pub(crate) const LOG: &str = "db";

/// How long sled's threads may take to close the log, and the time between two checks.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_POLL: Duration = Duration::from_millis(1);

/// A growing generation; clones share it. Every call may panic or hang.
#[derive(Clone, Debug)]
pub(super) struct Sled {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    folder: PathBuf,
    /// The places of the blocks that are flushed.
    extents: Extents,
    /// The sled database, until it is closed.
    db: Mutex<Option<sled::Db>>,
}

impl Sled {
    /// Creates a database in a folder that has none.
    pub(super) fn create(folder: &Path) -> io::Result<Self> {
        match fs::create_dir(folder) {
            // An earlier generation had this number, and its folder was kept because it holds an operator's files.
            Err(error) if error.kind() == ErrorKind::AlreadyExists && !folder.join(LOG).try_exists()? => {}
            created => created?,
        }

        // sled's own flushing would take a thread for each database, and ignores I/O errors.
        let db = sled::Config::default().path(folder).cache_capacity(CACHE_BYTES).flush_every_ms(None).open()?;
        add_leaves(&db, 0..EMPTY_LEAVES + LEAVES_AHEAD)?;
        let extents = Extents::new(File::open(folder.join(LOG))?, leaf_of);
        Ok(Self { shared: Arc::new(Shared { folder: folder.into(), extents, db: Mutex::new(Some(db)) }) })
    }

    /// Closes the database for good, and returns the places of its blocks. They can still be read by their offsets.
    pub(super) fn close(&self) -> io::Result<Vec<Block>> {
        self.flush()?;

        // The lock is held to the end: whoever finds the database closed also finds every block by its offset.
        let mut db = self.shared.db.lock();
        drop(db.take());
        wait_until_closed(&self.shared.folder)?;

        self.shared.extents.follow_log()?;
        Ok(blocks_of(&self.shared.extents.all()))
    }

    fn db_if_open(&self) -> Option<sled::Db> {
        self.shared.db.lock().clone()
    }

    /// Appends blocks from number `first` on.
    pub(super) fn append(&self, first: u32, blocks: Vec<Vec<u8>>) -> io::Result<()> {
        let db = self.db_if_open().ok_or_else(|| io::Error::other("the generation is closed"))?;
        for (leaf, block) in (EMPTY_LEAVES + first..).zip(blocks) {
            let new_leaf = leaf + LEAVES_AHEAD;
            add_leaves(&db, new_leaf..new_leaf + 1)?;
            db.insert(key(leaf), block)?;
            give_way();
        }
        Ok(())
    }

    /// Appends blocks to `bytes`, without a call of sled. Returns false if one is damaged or not flushed.
    pub(super) fn read_by_offsets(&self, blocks: Range<u32>, bytes: &mut Vec<u8>) -> bool {
        blocks.map(leaf_of_block).all(|leaf| self.shared.extents.read(leaf, bytes))
    }

    /// Reads blocks through sled, or by their offsets once that is closed. Fails if one is missing.
    pub(super) fn read(&self, blocks: Range<u32>) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let Some(db) = self.db_if_open() else {
            return if self.read_by_offsets(blocks, &mut bytes) { Ok(bytes) } else { Err(ErrorKind::NotFound.into()) };
        };
        for leaf in blocks.map(leaf_of_block) {
            let found = db.get(key(leaf))?.filter(|found| !found.is_empty()).ok_or(ErrorKind::NotFound)?;
            bytes.extend_from_slice(&found);
        }
        Ok(bytes)
    }

    /// Asks the operating system to fetch these blocks.
    pub(super) fn read_ahead(&self, blocks: Range<u32>) {
        for leaf in blocks.map(leaf_of_block) {
            self.shared.extents.read_ahead(leaf);
        }
    }

    /// Writes sled's buffer to its log, without an fsync.
    pub(super) fn flush(&self) -> io::Result<()> {
        if let Some(db) = self.db_if_open() {
            db.flush()?;
        }
        self.shared.extents.follow_log()
    }

    /// Evicts every block from sled's cache, which otherwise keeps thousands of pages, whatever its capacity.
    pub(super) fn empty_cache(&self) -> io::Result<()> {
        let Some(db) = self.db_if_open() else { return Ok(()) };

        // Access the empty leaves until they have pushed all other pages out of each shard.
        for leaf in 0..EMPTY_LEAVES {
            for _ in 0..SHARD_ACCESSES {
                db.contains_key(key(leaf))?;
            }
            give_way();
        }

        free_evicted();
        Ok(())
    }
}

/// Finds the intact blocks in a whole log. Damage also hides the blocks after it in the same one of sled's segments.
pub(super) fn scan_blocks(log_bytes: u64, read: ReadLog<'_>) -> io::Result<Vec<Block>> {
    let found = guarded(|| LogScan::new(leaf_of).advance(log_bytes, read));
    let found = found.unwrap_or_else(|_| Err(io::Error::other("the log is not sled's")))?;

    let mut leaves = Vec::new();
    extents::place(&mut leaves, found);
    Ok(blocks_of(&leaves))
}

fn blocks_of(leaves: &[Extent]) -> Vec<Block> {
    leaves.iter().skip(EMPTY_LEAVES as usize).map(|extent| extent.block).collect()
}

/// Makes sled split off these `leaves`, by inserting their keys with empty values.
fn add_leaves(db: &sled::Db, leaves: Range<u32>) -> io::Result<()> {
    for key in leaves.start * LEAF_KEYS..leaves.end * LEAF_KEYS {
        db.insert(key.to_be_bytes(), &[])?;
        give_way();
    }
    Ok(())
}

/// Frees the pages that this thread has evicted or replaced. sled otherwise keeps them until its next calls.
pub(super) fn free_evicted() {
    for _ in 0..EPOCH_FLUSHES {
        sled::pin().flush();
    }
}

fn leaf_of_block(block: u32) -> u32 {
    EMPTY_LEAVES.saturating_add(block)
}

/// The key of a leaf's block.
fn key(leaf: u32) -> [u8; 4] {
    leaf.saturating_mul(LEAF_KEYS).to_be_bytes()
}

/// Returns the number of the leaf whose lowest key is `bound`. sled stores such a key without its trailing zeros.
fn leaf_of(bound: &[u8]) -> Option<u32> {
    let mut key = [0; 4];
    key.get_mut(..bound.len())?.copy_from_slice(bound);
    let key = u32::from_be_bytes(key);
    key.is_multiple_of(LEAF_KEYS).then_some(key / LEAF_KEYS)
}

/// Waits until no thread of sled has the database open; dropping the last handle does not wait for them.
pub(super) fn wait_until_closed(folder: &Path) -> io::Result<()> {
    // On NFS only a writable file can be locked.
    let log = File::options().read(true).write(true).open(folder.join(LOG))?;
    let poll = |time| wait_until_unlocked(&log, time);

    let closed = timeouts::wait(CLOSE_TIMEOUT, poll, || timeouts::disk_responds(folder));
    Ok(closed.unwrap_or(Err(Errno::WOULDBLOCK))?)
}

/// Waits until the `log` can be locked; `None` if it is still locked after `time`.
fn wait_until_unlocked(log: &File, time: Duration) -> Option<Result<(), Errno>> {
    let deadline = Instant::now() + time;
    loop {
        match retry_on_intr(|| flock(log, FlockOperation::NonBlockingLockExclusive)) {
            // Closing the file may not unlock it: a child process that is being started may share the descriptor.
            Ok(()) => return Some(flock(log, FlockOperation::Unlock)),
            Err(Errno::WOULDBLOCK) if Instant::now() < deadline => thread::sleep(CLOSE_POLL),
            Err(Errno::WOULDBLOCK) => return None,
            Err(error) => return Some(Err(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_core::limits::BLOCK_BYTES_MAX;
    use std::os::unix::fs::FileExt;

    const BLOCKS: u32 = 600;

    fn filled(folder: &Path) -> Sled {
        let sled = Sled::create(folder).unwrap();
        (0..BLOCKS).for_each(|block| sled.append(block, vec![vec![block as u8; BLOCK_BYTES_MAX]]).unwrap());
        sled.flush().unwrap();
        sled
    }

    #[test]
    fn a_block_is_written_once() {
        let dir = tempfile::tempdir().unwrap();
        let sled = filled(&dir.path().join("1"));
        let blocks = u64::from(BLOCKS) * BLOCK_BYTES_MAX as u64;
        assert!(sled.db_if_open().unwrap().size_on_disk().unwrap() < blocks + blocks / 6);
        assert_eq!(sled.read(7..9).unwrap(), [vec![7; BLOCK_BYTES_MAX], vec![8; BLOCK_BYTES_MAX]].concat());
        assert!(sled.read(BLOCKS..BLOCKS + 1).is_err());
    }

    fn by_offset(sled: &Sled, block: u32) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        sled.read_by_offsets(block..block + 1, &mut bytes).then_some(bytes)
    }

    /// Closes the database, and checks that a scan of its whole log finds each block where the growing one had it.
    fn close_and_scan(sled: &Sled, folder: &Path) {
        let blocks = sled.close().unwrap();
        let log = fs::read(folder.join(LOG)).unwrap();
        let file = File::open(folder.join(LOG)).unwrap();
        assert!(scan_blocks(log.len() as u64, &|buffer, at| file.read_exact_at(buffer, at)).unwrap() == blocks);
        for (number, Block { offset, bytes }) in (0..).zip(blocks) {
            assert!(by_offset(sled, number).unwrap() == log[offset as usize..][..bytes as usize], "block {number}");
        }
    }

    #[test]
    fn full_blocks_are_read_without_sled_before_and_after_the_close() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("1");
        let check = |sled: &Sled| {
            for block in 0..BLOCKS {
                assert!(by_offset(sled, block) == Some(vec![block as u8; BLOCK_BYTES_MAX]), "block {block}");
            }
            assert_eq!(by_offset(sled, BLOCKS), None);
        };
        let sled = filled(&folder);
        check(&sled);
        close_and_scan(&sled, &folder);
        check(&sled);
    }

    #[test]
    fn blocks_of_any_size_are_read_by_offset_after_each_flush_also_if_sled_has_moved_them() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("1");
        let content = |block: u32| vec![block as u8; [1, 17, 240, 2_300, 5, 31][block as usize % 6] + block as usize];
        let check = |sled: &Sled, blocks: u32| {
            (0..blocks).for_each(|block| assert_eq!(by_offset(sled, block), Some(content(block)), "block {block}"));
        };
        let sled = Sled::create(&folder).unwrap();
        for first in (0..3_000).step_by(100) {
            sled.append(first, (first..first + 100).map(content).collect()).and_then(|()| sled.flush()).unwrap();
            check(&sled, first + 100);
        }
        close_and_scan(&sled, &folder);
        check(&sled, 3_000);
    }

    #[test]
    fn a_block_that_is_not_flushed_is_read_only_through_sled() {
        let dir = tempfile::tempdir().unwrap();
        let sled = Sled::create(&dir.path().join("1")).unwrap();
        sled.append(0, vec![vec![7; 99]]).unwrap();
        assert_eq!((by_offset(&sled, 0), sled.read(0..1).unwrap()), (None, vec![7; 99]));
    }

    /// The reader has not found the block by its offset, and the generation is sealed before its call to sled runs.
    #[test]
    fn a_read_that_the_close_has_overtaken_finds_its_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let sled = Sled::create(&dir.path().join("1")).unwrap();
        sled.append(0, vec![vec![7; 99], vec![8; 9]]).unwrap();
        assert_eq!(by_offset(&sled, 0), None);
        sled.close().unwrap();
        assert_eq!(sled.read(0..2).unwrap(), [vec![7; 99], vec![8; 9]].concat());
        assert!(sled.read(2..3).is_err());
    }

    #[test]
    fn a_flipped_bit_in_a_message_never_gives_a_wrong_block() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("1");
        let sled = filled(&folder);
        let bytes = fs::read(folder.join(LOG)).unwrap();
        let log = File::options().write(true).open(folder.join(LOG)).unwrap();
        // Not a search for the value: if sled has moved the leaf, the log also has an obsolete copy.
        let message_at = sled.shared.extents.all()[EMPTY_LEAVES as usize + 70].offset as usize;
        for (at, bit) in (message_at..message_at + 64).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            log.write_all_at(&[bytes[at] ^ 1 << bit], at as u64).unwrap();
            assert!(by_offset(&sled, 70).is_none(), "byte {at}, bit {bit}");
            log.write_all_at(&[bytes[at]], at as u64).unwrap();
        }
        assert!(by_offset(&sled, 70).is_some());
    }

    #[test]
    fn after_the_cache_is_emptied_every_block_comes_from_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("1");
        let sled = filled(&folder);
        sled.empty_cache().unwrap();
        File::options().write(true).open(folder.join(LOG)).unwrap().set_len(0).unwrap();
        let cached = |block: &u32| crate::fatal::guarded(|| sled.read(*block..*block + 1).is_ok()).unwrap_or(false);
        assert_eq!((0..BLOCKS).filter(cached).count(), 0);
    }
}
