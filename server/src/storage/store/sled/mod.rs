//! One generation as a database of sled 0.34.7; no other module uses its types.
//!
//! Each block gets its own leaf in sled's tree. To achieve that, we insert placeholder keys ahead of the blocks, so
//! that sled splits the leaves while they contain no data. As a result, sled writes each block only once, and reads no
//! other block along with it. The constants below mirror the internals of this version of sled. They affect only speed
//! and memory use, not correctness.
//!
//! A generation takes appends through sled, and never changes once it is sealed. It is read by offsets ([`extents`]).

mod message;
mod log_scan;
mod extents;

use super::timeouts;
use extents::Extents;
use mechi_bulk::give_way;
use mechi_core::disk::own_files;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, retry_on_intr};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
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

/// When sled opens a database, it may overwrite this many bytes at the end of the log: two of its segments.
const TAIL_BYTES: u64 = 1 << 20;

/// How long sled's threads may take to close the log, and the time between two checks.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_POLL: Duration = Duration::from_millis(1);

/// An open generation; clones share it. Every call may panic or hang.
#[derive(Clone, Debug)]
pub(super) struct Sled {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    folder: PathBuf,
    /// The places of the blocks that are flushed.
    extents: Extents,
    /// The sled database, if it is open. An open database takes megabytes of memory, so a sealed generation opens it
    /// only after a read by offset has failed.
    db: Mutex<Option<sled::Db>>,
}

impl Sled {
    fn new(folder: &Path, extents: Extents, db: Option<sled::Db>) -> Self {
        Self { shared: Arc::new(Shared { folder: folder.into(), extents, db: Mutex::new(db) }) }
    }

    /// Creates a database in a folder that has none.
    pub(super) fn create(folder: &Path) -> io::Result<Self> {
        match fs::create_dir(folder) {
            // An earlier generation had this number, and its folder was kept because it holds an operator's files.
            Err(error) if error.kind() == ErrorKind::AlreadyExists && !folder.join(LOG).try_exists()? => {}
            created => created?,
        }

        let db = open_database(folder)?;
        add_leaves(&db, 0..EMPTY_LEAVES + LEAVES_AHEAD)?;
        let extents = Extents::of_growing(File::open(folder.join(LOG))?, leaf_of);
        Ok(Self::new(folder, extents, Some(db)))
    }

    /// Opens an existing database for reading.
    pub(super) fn open(folder: &Path) -> io::Result<Self> {
        // Open and close the database once, so that sled checks its page table and brings it up to date.
        drop(recover_database(folder)?);
        wait_until_closed(folder)?;
        Self::open_by_offsets(folder)
    }

    /// Opens a sealed generation without sled, and so without any write.
    pub(super) fn open_by_offsets(folder: &Path) -> io::Result<Self> {
        let log = File::open(folder.join(LOG))?;
        Ok(Self::new(folder, Extents::of_sealed(folder, log, leaf_of), None))
    }

    /// Returns the database, and opens it first if it is closed.
    fn db(&self) -> io::Result<sled::Db> {
        let mut slot = self.shared.db.lock();
        if let Some(db) = &*slot {
            return Ok(db.clone());
        }

        let db = recover_database(&self.shared.folder)?;
        *slot = Some(db.clone());
        Ok(db)
    }

    fn db_if_open(&self) -> Option<sled::Db> {
        self.shared.db.lock().clone()
    }

    /// Appends blocks from number `first` on.
    pub(super) fn append(&self, first: u32, blocks: Vec<Vec<u8>>) -> io::Result<()> {
        let db = self.db()?;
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

    /// Reads blocks through sled. Fails if one is missing.
    pub(super) fn read(&self, blocks: Range<u32>) -> io::Result<Vec<u8>> {
        let db = self.db()?;
        let mut bytes = Vec::new();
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

fn open_database(folder: &Path) -> io::Result<sled::Db> {
    // sled's own flushing would take a thread for each database, and ignores I/O errors.
    Ok(sled::Config::default().path(folder).cache_capacity(CACHE_BYTES).flush_every_ms(None).open()?)
}

/// Opens an existing database. If sled fails to open it, the end of its log is restored to what it was.
fn recover_database(folder: &Path) -> io::Result<sled::Db> {
    remove_unfinished_page_tables(folder)?;
    // This also fails if the log is missing, which keeps sled from creating an empty database in its place.
    wait_until_closed(folder)?;

    // If sled finds damage in its last segment, it overwrites everything after the damage, and then fails. A salvage
    // needs the overwritten records, so keep a copy of the log's end.
    let log = File::options().read(true).write(true).open(folder.join(LOG))?;
    let length = log.metadata()?.len();
    let tail_offset = length.saturating_sub(TAIL_BYTES);
    let mut tail = vec![0; (length - tail_offset) as usize];
    log.read_exact_at(&mut tail, tail_offset)?;

    let opened = open_database(folder);
    if opened.is_err() {
        log.write_all_at(&tail, tail_offset)?;
        log.sync_data()?;
    }
    opened
}

/// Removes the partial page tables that remain if the process is killed while sled opens a database. sled would try to
/// load such a file, and report it as damaged.
fn remove_unfinished_page_tables(folder: &Path) -> io::Result<()> {
    for file in fs::read_dir(folder)? {
        let path = file?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if own_files::is_page_table(name) && name.ends_with(".generating") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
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
        assert!(sled.db().unwrap().size_on_disk().unwrap() < blocks + blocks / 6);
        assert_eq!(sled.read(7..9).unwrap(), [vec![7; BLOCK_BYTES_MAX], vec![8; BLOCK_BYTES_MAX]].concat());
        assert!(sled.read(BLOCKS..BLOCKS + 1).is_err());
    }

    fn by_offset(sled: &Sled, block: u32) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        sled.read_by_offsets(block..block + 1, &mut bytes).then_some(bytes)
    }

    #[test]
    fn full_blocks_are_read_without_sled_before_and_after_the_seal() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("1");
        let check = |sled: &Sled| {
            for block in 0..BLOCKS {
                assert!(by_offset(sled, block) == Some(vec![block as u8; BLOCK_BYTES_MAX]), "block {block}");
            }
            assert_eq!(by_offset(sled, BLOCKS), None);
        };
        check(&filled(&folder));
        let sealed = Sled::open(&folder).unwrap();
        check(&sealed);
        assert!(sealed.db_if_open().is_none());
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
        drop(sled);
        check(&Sled::open(&folder).unwrap(), 3_000);
    }

    #[test]
    fn a_block_that_is_not_flushed_is_read_only_through_sled() {
        let dir = tempfile::tempdir().unwrap();
        let sled = Sled::create(&dir.path().join("1")).unwrap();
        sled.append(0, vec![vec![7; 99]]).unwrap();
        assert_eq!((by_offset(&sled, 0), sled.read(0..1).unwrap()), (None, vec![7; 99]));
    }

    #[test]
    fn a_flipped_bit_in_a_message_never_gives_a_wrong_block() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("1");
        drop(filled(&folder));
        let sealed = Sled::open(&folder).unwrap();
        let bytes = fs::read(folder.join(LOG)).unwrap();
        let log = File::options().write(true).open(folder.join(LOG)).unwrap();
        let extents = &sealed.shared.extents;
        // Not a search for the value: if sled has moved the leaf, the log also has an obsolete copy.
        let message_at = extents.offset(EMPTY_LEAVES + 70);
        for (at, bit) in (message_at..message_at + 64).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            log.write_all_at(&[bytes[at] ^ 1 << bit], at as u64).unwrap();
            assert!(by_offset(&sealed, 70).is_none(), "byte {at}, bit {bit}");
            log.write_all_at(&[bytes[at]], at as u64).unwrap();
        }
        assert!(by_offset(&sealed, 70).is_some());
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
