//! Damage to the files of a sealed generation.

use super::parity::SHARD_BYTES;
use super::*;
use crate::storage::store::SledStore;
use mechi_core::store::Store;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A sealed generation, and the right bytes of its files.
struct Fixture {
    dir: tempfile::TempDir,
    blocks: Vec<Vec<u8>>,
    files: [(PathBuf, Vec<u8>); 2],
}

impl Fixture {
    /// Most blocks are nearly full, so 300 of them take three groups.
    fn new(seed: u64, block_count: u64) -> Self {
        let block = |number: u64| {
            let first = seed << 40 | number << 16;
            let words = if number % 5 == 4 { 1 + number } else { 4_000 };
            Vec::from_iter((first..first + words).flat_map(|word| mix(word).to_le_bytes()))
        };
        let (dir, blocks) = (tempfile::tempdir().unwrap(), Vec::from_iter((0..block_count).map(block)));
        let store = open(dir.path());
        store.append(1, 0, blocks.clone()).and_then(|()| store.seal(1)).unwrap();
        let files = store.files_of(1).map(|path| (path.clone(), fs::read(path).unwrap()));
        Self { dir, blocks, files }
    }

    fn overwrite(&self, file: usize, offset: u64, bytes: usize) {
        let file = fs::File::options().write(true).open(&self.files[file].0).unwrap();
        let bytes = bytes.min((file.metadata().unwrap().len() - offset) as usize);
        file.write_all_at(&vec![0x5a; bytes], offset).unwrap();
    }

    fn is_readable(&self, store: &SledStore) -> bool {
        (0..)
            .zip(&self.blocks)
            .all(|(number, block)| store.read(1, number..number + 1).unwrap().as_ref() == Some(block))
    }

    fn heal(&self, store: &SledStore) -> bool {
        store.heal(1, self.blocks.len() as u32)
    }

    fn is_unchanged(&self) -> bool {
        self.files.iter().all(|(path, bytes)| fs::read(path).is_ok_and(|found| found == *bytes))
    }
}

const LOG_FILE: usize = 0;
const SEAL_FILE: usize = 1;

fn mix(number: u64) -> u64 {
    (number ^ number >> 29).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23)
}

fn open(dir: &Path) -> SledStore {
    SledStore::new(RealDisk::new(dir), "store")
}

fn verdict(store: &SledStore) -> Option<Checked> {
    (0..).map(|number| store.check_sealed(1, number).ok()).find(|found| !matches!(found, Some(Checked::Intact(_))))?
}

#[test]
fn any_eight_bad_sectors_are_found_and_healed_in_place() {
    for block_count in [1, 40, 300] {
        let fixture = Fixture::new(1, block_count);
        let sector_count = fixture.files[LOG_FILE].1.len().div_ceil(SHARD_BYTES) as u64;
        for seed in 0..6 {
            for sector in (1..=8).map(|number| mix(seed * 8 + number) % sector_count) {
                fixture.overwrite(LOG_FILE, sector * SHARD_BYTES as u64, SHARD_BYTES);
            }

            let store = open(fixture.dir.path());
            assert_eq!(verdict(&store), None, "{block_count} blocks, seed {seed}");
            assert!(fixture.heal(&store) && fixture.is_readable(&store));
            assert_eq!(verdict(&store), Some(Checked::End));
            assert!(fixture.is_readable(&open(fixture.dir.path())));
        }
    }
}

#[test]
fn a_read_only_store_heals_in_memory_and_changes_no_file() {
    let fixture = Fixture::new(1, 300);
    fixture.overwrite(LOG_FILE, 5_000_001, 100_000);
    let damaged = fs::read(&fixture.files[LOG_FILE].0).unwrap();
    let store = open(fixture.dir.path());
    store.set_may_write(false);
    assert!(!fixture.is_readable(&store));
    assert!(fixture.heal(&store) && fixture.is_readable(&store));
    assert!(fs::read(&fixture.files[LOG_FILE].0).unwrap() == damaged);

    store.set_may_write(true);
    assert!(fixture.heal(&store) && fixture.is_unchanged());
}

#[test]
fn a_lost_end_of_the_log_comes_back() {
    let fixture = Fixture::new(1, 300);
    let (path, bytes) = &fixture.files[LOG_FILE];
    fs::write(path, &bytes[..bytes.len() - 20_000]).unwrap();
    let store = open(fixture.dir.path());
    assert_eq!(verdict(&store), None);
    assert!(fixture.heal(&store) && fixture.is_readable(&store));
    assert_eq!(verdict(&store), Some(Checked::End));
}

#[test]
fn a_seal_that_is_lost_damaged_or_of_another_log_is_made_again_from_the_log() {
    let (fixture, other) = (Fixture::new(1, 1), Fixture::new(2, 1));
    let (seal, bytes) = &fixture.files[SEAL_FILE];
    let harms: [(&dyn Fn(), _); 5] = [
        (&|| fs::remove_file(seal).unwrap(), Some(Checked::LacksSeal)),
        (&|| fixture.overwrite(SEAL_FILE, 17, 1), None),
        (&|| fixture.overwrite(SEAL_FILE, 20_000, 1), None),
        (&|| fs::write(seal, &bytes[..bytes.len() - 1]).unwrap(), None),
        (&|| fs::write(seal, &other.files[SEAL_FILE].1).unwrap(), None),
    ];
    for (harm, wanted) in harms {
        harm();
        let store = open(fixture.dir.path());
        assert_eq!(verdict(&store), wanted);
        assert!(fixture.heal(&store) && fixture.is_readable(&store) && fixture.is_unchanged());
    }
}

#[test]
fn damage_beyond_the_parity_changes_no_file_and_the_rest_is_still_healed() {
    let fixture = Fixture::new(1, 300);
    let store = open(fixture.dir.path());
    let last = Sealed::open(&RealDisk::new(fixture.dir.path()), "store/00000001").unwrap().blocks[298];
    fixture.overwrite(LOG_FILE, 1_000_000, 200_000);
    fixture.overwrite(LOG_FILE, last.offset, 9);
    let damaged = fs::read(&fixture.files[LOG_FILE].0).unwrap();

    assert!(!fixture.heal(&store) && !fixture.is_readable(&store));
    assert_eq!(store.read(1, 298..299).unwrap().as_ref(), Some(&fixture.blocks[298]));
    assert!(fs::read(&fixture.files[LOG_FILE].0).unwrap() == damaged);
    assert!(fs::read(&fixture.files[SEAL_FILE].0).unwrap() == fixture.files[SEAL_FILE].1);
}

#[test]
fn a_log_is_read_without_any_other_file() {
    let fixture = Fixture::new(1, 300);
    let (log, _) = &fixture.files[LOG_FILE];
    for path in fs::read_dir(log.parent().unwrap()).unwrap().map(|file| file.unwrap().path()) {
        if path != *log && path.is_file() {
            fs::remove_file(path).unwrap();
        }
    }
    assert!(fixture.is_readable(&open(fixture.dir.path())));
}
