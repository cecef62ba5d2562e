//! Bounds the memory that entries below the snapshot take while the WAL is read.
//!
//! These entries are needed only to catch up followers that lag a little. A member keeps two snapshots, and the WAL
//! reaches back to the older one, so the entries may amount to half the size of the live data. Keeping all of them
//! could take more memory than the member needs to run.

use super::record::Record;
use super::scanned::{Kept, Scanned};
use crate::types::Index;

/// Frees the entries of the oldest segments, if the snapshot covers them. About `bytes_max` of the covered entries
/// stay.
pub(super) fn drop_covered(segments: &mut [Scanned], snapshot_index: Index, bytes_max: u64) {
    if snapshot_index == 0 {
        return;
    }

    let mut newer_bytes = 0;
    for scanned in segments.iter_mut().rev() {
        let covered = scanned.entries().filter(|entry| entry.index <= snapshot_index);
        let covered_bytes: u64 = covered.map(|entry| Record::entry_bytes(entry) as u64).sum();
        let is_wholly_covered = covered_bytes > 0 && scanned.entries().all(|entry| entry.index <= snapshot_index);

        if is_wholly_covered && newer_bytes >= bytes_max {
            for records in scanned.payloads_mut() {
                records.retain(|logged| logged.entry().is_none());
            }
            scanned.kept = Kept::Nothing;
        }
        newer_bytes += covered_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::super::contents::Contents;
    use super::super::{Wal, WalOptions, recover};
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::types::entry::{Entry, EntryKind};

    #[test]
    fn a_log_below_a_snapshot_is_read_without_its_oldest_entries() {
        let (disk, options) =
            (SimDisk::new(), WalOptions { segment_bytes: 4096, reserve_segments: 0, ..WalOptions::default() });
        let (mut wal, _) = Wal::open(disk.clone(), "wal", options, None).unwrap();
        for index in 1..=20 {
            let data = vec![index as u8; 1_000].into();
            wal.append(&[Record::Entry(Entry { index, term: 1, kind: EntryKind::Normal, data })]).unwrap();
            wal.sync().unwrap();
        }
        drop(wal);
        let read = |bytes_max| Contents::read(&disk, "wal", 15, bytes_max).unwrap().recover(Some((15, 1))).unwrap();
        let (whole, thin) = (read(u64::MAX), read(4_000));
        let first = |log: &recover::Log| log.entries[0].entry.index;
        assert_eq!(first(&whole), 1);
        assert!((8..=12).contains(&first(&thin)), "from entry {} on", first(&thin));
        // The data of some entries is on disk only.
        let places =
            |log: &recover::Log| log.entries.iter().map(|placed| (placed.entry.index, placed.at)).collect::<Vec<_>>();
        assert!(places(&whole).ends_with(&places(&thin)) && thin.last == (20, 1));
        // Trimming uses the same indexes. Segments whose entries were not kept cannot be copied.
        let ends = |log: &recover::Log| log.segments.iter().map(|segment| segment.last_index).collect::<Vec<_>>();
        assert_eq!(ends(&thin), ends(&whole));
        assert!(thin.newest_uncopyable > 0 && whole.newest_uncopyable == 0);
    }
}
