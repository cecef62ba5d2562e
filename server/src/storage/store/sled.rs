//! One generation as a database of sled 0.34.7; no other file uses sled's types.
//!
//! Each block gets a leaf of its own, which is split off while it is still empty. So sled writes a block once, and reads
//! no other block with it. Only speed and memory rest on the constants of the pinned version.

use mechi_bulk::give_way;
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, retry_on_intr};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// Keys that stay in a leaf when ascending keys split it.
const LEAF_KEYS: u32 = 9;

/// Leaves that must follow a leaf before it has its final keys.
const LEAVES_AHEAD: u32 = 2;

/// Empty leaves before the first block: at least one for each of the 256 shards of sled's cache.
const EMPTY_LEAVES: u32 = 264;

/// Accesses to a shard after which sled evicts all its pages but the last one used.
const SHARD_ACCESSES: usize = 65;

/// Garbage is freed two epochs later, and each flush frees a part of it.
const EPOCH_FLUSHES: usize = 8;

/// The smallest cache that sled accepts.
const CACHE_BYTES: u64 = 256;

/// sled's log. It is locked as long as any of sled's threads uses it.
pub(crate) const LOG: &str = "db";

/// The end of the log that an open may overwrite: two of sled's segments.
const TAIL_BYTES: u64 = 1 << 20;

/// How long sled's threads may take to close the log, and the time between two checks.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_POLL: Duration = Duration::from_millis(1);

/// An open database; clones share it. Every call may panic or hang.
#[derive(Clone, Debug)]
pub(super) struct Sled(sled::Db);

impl Sled {
    /// Creates a database in a new folder.
    pub(super) fn create(folder: &Path) -> io::Result<Self> {
        fs::create_dir(folder)?;
        let created = Self::start(folder)?;
        created.add_leaves(0..EMPTY_LEAVES + LEAVES_AHEAD)?;
        Ok(created)
    }

    /// Opens an existing database.
    pub(super) fn open(folder: &Path) -> io::Result<Self> {
        for file in fs::read_dir(folder)? {
            // A kill during an open leaves this file, which sled would take for its damaged page table.
            let path = file?.path();
            if path.extension().is_some_and(|suffix| suffix == "generating") {
                fs::remove_file(path)?;
            }
        }
        // This also fails without a log, where sled would create an empty one.
        wait_until_closed(folder)?;
        // sled overwrites all that follows damage in its last segment, and then fails. A salvage needs those records.
        let log = File::options().read(true).write(true).open(folder.join(LOG))?;
        let length = log.metadata()?.len();
        let (mut tail, at) = (vec![0; length.min(TAIL_BYTES) as usize], length.saturating_sub(TAIL_BYTES));
        log.read_exact_at(&mut tail, at)?;
        Self::start(folder).or_else(|error| log.write_all_at(&tail, at).and_then(|()| log.sync_data()).and(Err(error)))
    }

    fn start(folder: &Path) -> io::Result<Self> {
        // sled's own flushing would take a thread for each database, and ignores I/O errors.
        Ok(Self(sled::Config::default().path(folder).cache_capacity(CACHE_BYTES).flush_every_ms(None).open()?))
    }

    /// Appends blocks from number `first` on.
    pub(super) fn append(&self, first: u32, blocks: Vec<Vec<u8>>) -> io::Result<()> {
        for (leaf, block) in (EMPTY_LEAVES + first..).zip(blocks) {
            self.add_leaves(leaf + LEAVES_AHEAD..leaf + LEAVES_AHEAD + 1)?;
            self.0.insert(key(leaf), block)?;
            give_way();
        }
        Ok(())
    }

    fn add_leaves(&self, leaves: Range<u32>) -> io::Result<()> {
        let mut keys = leaves.start * LEAF_KEYS..leaves.end * LEAF_KEYS;
        Ok(keys.try_for_each(|key| self.0.insert(key.to_be_bytes(), &[]).map(|_| give_way()))?)
    }

    /// Reads and concatenates blocks; fails if one is missing.
    pub(super) fn read(&self, blocks: Range<u32>) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for block in blocks {
            let found = self.0.get(key(EMPTY_LEAVES.saturating_add(block)))?.filter(|found| !found.is_empty());
            bytes.extend_from_slice(&found.ok_or(ErrorKind::NotFound)?);
        }
        Ok(bytes)
    }

    /// Writes sled's buffer to its log, without an fsync.
    pub(super) fn flush(&self) -> io::Result<()> {
        Ok(self.0.flush().map(drop)?)
    }

    /// Evicts every block from sled's cache, which otherwise keeps thousands of pages, whatever its capacity.
    pub(super) fn empty_cache(&self) -> io::Result<()> {
        for leaf in 0..EMPTY_LEAVES {
            (0..SHARD_ACCESSES).try_for_each(|_| self.0.contains_key(key(leaf)).map(drop))?;
            give_way();
        }
        free_evicted();
        Ok(())
    }
}

/// Frees the pages that this thread has evicted or replaced. sled otherwise keeps them until its next calls.
pub(super) fn free_evicted() {
    (0..EPOCH_FLUSHES).for_each(|_| sled::pin().flush());
}

/// The key of a leaf's block.
fn key(leaf: u32) -> [u8; 4] {
    leaf.saturating_mul(LEAF_KEYS).to_be_bytes()
}

/// Waits until no thread of sled has the database open; dropping the last handle does not wait for them.
pub(super) fn wait_until_closed(folder: &Path) -> io::Result<()> {
    // On NFS only a writable file can be locked.
    let log = File::options().read(true).write(true).open(folder.join(LOG))?;
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        match retry_on_intr(|| flock(&log, FlockOperation::NonBlockingLockExclusive)) {
            // Explicitly, since a child process that is being started may share the descriptor.
            Ok(()) => return Ok(flock(&log, FlockOperation::Unlock)?),
            Err(Errno::WOULDBLOCK) if Instant::now() < deadline => thread::sleep(CLOSE_POLL),
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_core::limits::BLOCK_BYTES_MAX;

    const BLOCKS: u32 = 600;

    #[test]
    fn an_open_that_fails_on_damage_leaves_the_later_records_in_the_file() {
        let home = tempfile::tempdir().unwrap();
        let (folder, log) = (home.path().join("1"), home.path().join("1").join(LOG));
        let sled = Sled::create(&folder).unwrap();
        sled.append(0, vec![vec![0xa1; 999], vec![0xa2; 999]]).and_then(|()| sled.flush()).unwrap();
        drop(sled);
        drop(Sled::open(&folder).unwrap());
        wait_until_closed(&folder).unwrap();
        let mut bytes = fs::read(&log).unwrap();
        let at = bytes.windows(99).position(|window| window == [0xa1; 99]).unwrap();
        bytes[at] = 0;
        fs::write(&log, &bytes).unwrap();
        assert!(Sled::open(&folder).is_err());
        assert!(fs::read(&log).unwrap() == bytes, "the open has changed the file");
    }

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
        assert!(sled.0.size_on_disk().unwrap() < blocks + blocks / 6);
        assert_eq!(sled.read(7..9).unwrap(), [vec![7; BLOCK_BYTES_MAX], vec![8; BLOCK_BYTES_MAX]].concat());
        assert!(sled.read(BLOCKS..BLOCKS + 1).is_err());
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

    #[test]
    fn a_database_opens_after_a_kill_during_its_open_but_not_without_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("1");
        drop(filled(&folder));
        fs::write(folder.join("snap.7FFFFFFFFFFFFFFF.generating"), "").unwrap();
        assert_eq!(Sled::open(&folder).unwrap().read(0..1).unwrap().len(), BLOCK_BYTES_MAX);
        fs::remove_file(folder.join(LOG)).unwrap();
        assert!(Sled::open(&folder).is_err());
    }
}
