//! The disk space that a takeover may use, and what it leaves free for the member and for etcd.
//!
//! The takeover's files get a budget that depends on the size of the data. The *switch* from etcd to Mechi is refused
//! unless the disk has room for that budget, plus the space that the new member needs to accept writes.
//!
//! A *preparation* converts the data ahead of the switch, while etcd may still be using the disk. It is optional, so it
//! is made only if it also leaves room for etcd to grow. This is checked again before each write.

use super::directory::{Directory, STATES};
use super::limits::{ETCD_GROWTH_BYTES, ETCD_SEGMENTS, FIXED_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, SPACE_FACTOR};
use crate::storage::recovery::{WAL_DIR, folder};
use crate::storage::space;
use anyhow::{Context, Result, ensure};
use mechi_core::keeper;
use mechi_core::store::tally::Tally;
use mechi_etcd::wal;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The disk space that a takeover needs for a given amount of data.
#[derive(Clone)]
pub(super) struct Budget {
    directory: Directory,
    data: Tally,
    /// The bytes that must stay free on the data directory's disk.
    reserve: u64,
    /// Whether etcd may still need the disk.
    is_beside_etcd: bool,
}

impl Budget {
    /// The budget of a switch.
    ///
    /// # Errors
    ///
    /// The disks lack that space. The message has the needed and the free bytes.
    pub(super) fn of_switch(directory: &Directory, data: Tally) -> Result<Self> {
        let (total, _) = disk_bytes(directory.disk.root())?;
        let reserve = free_bytes_for_member(total, data.bytes);
        let budget = Self { directory: directory.clone(), data, reserve, is_beside_etcd: false };
        budget.check("a takeover", "make room, or compact etcd")?;

        if has_own_wal_disk(directory)? {
            let wal_dir = directory.disk.resolve(WAL_DIR);
            let (total, free) = disk_bytes(&wal_dir)?;
            let needed = free_bytes_for_member(total, 0);
            ensure!(
                free >= needed,
                "a takeover needs {} MiB of free disk space for the WAL beside etcd's, and {} has {} MiB: make room",
                needed.div_ceil(1 << 20),
                wal_dir.display(),
                free >> 20
            );
        }
        Ok(budget)
    }

    /// The budget of a preparation, after which etcd may go on.
    ///
    /// # Errors
    ///
    /// The disk lacks that space. The message has the needed and the free bytes.
    pub(super) fn beside_etcd(&self) -> Result<Self> {
        let wal_growth = if has_own_wal_disk(&self.directory)? { 0 } else { ETCD_SEGMENTS * wal::SEGMENT_BYTES };
        // etcd may be defragmented, which temporarily needs room for a second copy of its data.
        let database_growth = self.data.bytes.max(ETCD_GROWTH_BYTES);
        let reserve = self.reserve.max(wal_growth) + database_growth;

        let budget = Self { reserve, is_beside_etcd: true, ..self.clone() };
        budget.check("a preparation", "make room, or switch without one, which pauses writes for longer")?;
        Ok(budget)
    }

    /// Whether there is room to add the `lacking` records to the preparation. If not, the caller starts a new
    /// preparation, which is smaller because it omits the records that etcd has compacted since.
    pub(super) fn allows_extension(&self, lacking: Tally) -> Result<bool> {
        let growth = file_bytes(lacking);
        // During the switch, ignore the budget and check only the free space: starting over would pause writes for
        // longer.
        let is_within_budget = !self.is_beside_etcd || self.used_bytes() + growth <= self.bytes_max();
        Ok(is_within_budget && self.free_bytes()? >= growth + self.reserve)
    }

    /// Checks that writing these records leaves etcd's reserve free. Other programs may have used space since the last
    /// check.
    pub(super) fn check_write(&self, records: Tally) -> Result<()> {
        ensure!(
            !self.is_beside_etcd || self.free_bytes()? >= file_bytes(records) + self.reserve,
            "it would leave less than {} MiB of free disk space for etcd: make room",
            self.reserve >> 20
        );
        Ok(())
    }

    /// Checks that the disk has the budget and the reserve. The takeover's own files count as available.
    fn check(&self, what: &str, advice: &str) -> Result<()> {
        let needed = self.bytes_max().saturating_add(self.reserve);
        let available = self.free_bytes()?.saturating_add(self.used_bytes());
        ensure!(
            available >= needed,
            "{what} of {} MiB needs {} MiB of free disk space beside etcd's files, of which {} MiB stay free for {}, \
             and {} has {} MiB: {advice}",
            self.data.bytes >> 20,
            needed.div_ceil(1 << 20),
            self.reserve >> 20,
            if self.is_beside_etcd { "etcd" } else { "the member" },
            self.directory.disk.root().display(),
            available >> 20
        );
        Ok(())
    }

    /// The most that the takeover's files may take.
    fn bytes_max(&self) -> u64 {
        file_bytes(self.data).saturating_add(FIXED_OVERHEAD_BYTES)
    }

    fn used_bytes(&self) -> u64 {
        folder::bytes(&self.directory.path(STATES))
    }

    fn free_bytes(&self) -> Result<u64> {
        let (_total, free) = disk_bytes(self.directory.disk.root())?;
        Ok(free)
    }
}

/// How much free space a member needs for its ballast and its WAL, if it has `live` bytes of data on
/// a disk of `total` bytes.
fn free_bytes_for_member(total: u64, live: u64) -> u64 {
    // A file system without a size reports 0.
    let total = Some(total).filter(|total| *total > 0);
    keeper::bytes_to_grow(&keeper::Budget::new(total, None, None), live)
}

/// The most that these records take in a takeover's files.
fn file_bytes(records: Tally) -> u64 {
    records.bytes.saturating_mul(SPACE_FACTOR).saturating_add(records.records * RECORD_OVERHEAD_BYTES)
}

/// The total and the free bytes of the disk of `path`.
fn disk_bytes(path: &Path) -> Result<(u64, u64)> {
    space::disk_bytes(path).context("query the disk's free space")
}

fn has_own_wal_disk(directory: &Directory) -> Result<bool> {
    let device = |path: &Path| path.metadata().map(|found| found.dev()).context("look for the disk of the WAL");
    let disk = &directory.disk;
    Ok(disk.has_separate_wal_dir() && device(&disk.resolve(WAL_DIR))? != device(disk.root())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::disk::RealDisk;

    #[test]
    fn data_that_does_not_fit_three_times_is_refused_with_both_figures() {
        let home = tempfile::tempdir().unwrap();
        let directory = Directory { disk: RealDisk::new(home.path()) };
        let data = Tally { bytes: disk_bytes(home.path()).unwrap().0 / 2, ..Tally::default() };

        let refusal = Budget::of_switch(&directory, data).err().unwrap().to_string();
        assert!(refusal.contains("MiB of free disk space") && refusal.contains("make room"), "{refusal}");
    }

    #[test]
    fn garbage_beyond_the_budget_is_kept_only_during_the_switch() {
        let home = tempfile::tempdir().unwrap();
        let directory = Directory { disk: RealDisk::new(home.path()) };
        let data = Tally { bytes: 1 << 20, ..Tally::default() };
        let switch = Budget { directory: directory.clone(), data, reserve: 0, is_beside_etcd: false };
        let preparation = Budget { is_beside_etcd: true, ..switch.clone() };
        assert!(preparation.allows_extension(data).unwrap());

        std::fs::create_dir(directory.path(STATES)).unwrap();
        std::fs::File::create(directory.path(STATES).join("garbage")).unwrap().set_len(switch.bytes_max()).unwrap();
        assert!(!preparation.allows_extension(data).unwrap());
        assert!(switch.allows_extension(data).unwrap());
    }
}
