//! Which entries below the snapshot stay in memory while the WAL is read.
//!
//! Only members that lag a little need these entries. Their segments stay on disk until the older of the two snapshots is
//! removed, and may hold half as much as the data: keeping all of them in memory could take more than the member needs to run.

use super::record::{Logged, Record};
use super::recover::{Kept, Scanned};
use crate::types::Index;

/// Drops entries at or below `covered`, one segment after the other, the oldest first. About `bytes_max` of such entries stay.
pub(super) fn forget(found: &mut [Scanned], covered: Index, bytes_max: u64) {
    if covered == 0 {
        return;
    }
    let mut behind = 0;
    for scanned in found.iter_mut().rev() {
        let entries = || scanned.batches.iter().filter_map(|batch| batch.logged.as_ref()).flatten().filter_map(entry);
        let highest = entries().map(|(index, _)| index).max().unwrap_or_default();
        let bytes: u64 = entries().filter(|(index, _)| *index <= covered).map(|(_, bytes)| bytes).sum();
        if behind >= bytes_max && bytes > 0 && highest <= covered {
            scanned.kept = Kept::Nothing;
            let logged = scanned.batches.iter_mut().filter_map(|batch| batch.logged.as_mut());
            logged.for_each(|logged| logged.retain(|logged| entry(logged).is_none()));
        }
        behind += bytes;
    }
}

/// Index and bytes of an entry.
fn entry(logged: &Logged) -> Option<(Index, u64)> {
    match logged {
        Logged::Record(Record::Entry(entry)) => Some((entry.index, Record::entry_bytes(entry) as u64)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Wal, WalOptions, recover};
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::entry::{Entry, EntryKind};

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
        let read = |bytes_max| {
            let (_, found, said) = Wal::read(&disk, "wal", 15, bytes_max).unwrap();
            recover::recover(&found, said, Some((15, 1))).unwrap()
        };
        let (whole, thin) = (read(u64::MAX), read(4_000));
        let first = |log: &recover::Log| log.entries[0].0.index;
        assert_eq!(first(&whole), 1);
        assert!((8..=12).contains(&first(&thin)), "from entry {} on", first(&thin));
        // The data of some entries is on disk only.
        let places = |log: &recover::Log| log.entries.iter().map(|(entry, at)| (entry.index, *at)).collect::<Vec<_>>();
        assert!(places(&whole).ends_with(&places(&thin)) && thin.last == (20, 1));
        // Trimming uses the same indexes. Segments whose entries were not kept cannot be copied.
        let ends = |log: &recover::Log| log.segments.iter().map(|segment| segment.last_index).collect::<Vec<_>>();
        assert_eq!(ends(&thin), ends(&whole));
        assert!(thin.stays > 0 && whole.stays == 0);
    }
}
