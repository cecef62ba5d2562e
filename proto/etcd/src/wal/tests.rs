//! WALs as crashes, leaders and careless copies leave them.

use super::segment::{FULL_BYTES, HAS_PADDING};
use super::*;

/// Builds the segments of a WAL.
#[derive(Default)]
struct Build {
    sum: u32,
    segments: Vec<Vec<u8>>,
    /// Bytes of zeros behind the newest segment.
    zeros: usize,
    is_repaired: bool,
}

impl Build {
    fn new() -> Self {
        let mut build = Self { sum: 77, zeros: 4_096, ..Self::default() };
        build.segment(1);
        build
    }

    fn segment(&mut self, member_id: u64) -> &mut Self {
        self.segments.push(Vec::new());
        self.record(CRC, &[]).record(OWNER, &Owner { member_id, cluster_id: 9 }.encode_to_vec())
    }

    fn record(&mut self, r#type: i64, data: &[u8]) -> &mut Self {
        self.sum = crc32c::crc32c_append(self.sum, data);
        let record = Record { r#type, crc: self.sum, data: data.to_vec().into() }.encode_to_vec();
        let filled = record.len().next_multiple_of(8) - record.len();
        let length = if filled > 0 { (HAS_PADDING | filled as u64) << 56 } else { 0 } | record.len() as u64;
        let file = self.newest();
        file.extend_from_slice(&length.to_le_bytes());
        file.extend_from_slice(&record);
        file.resize(file.len() + filled, 0);
        self
    }

    fn entry(&mut self, index: u64, term: u64) -> &mut Self {
        let data = vec![term as u8; 2_000].into();
        self.record(ENTRY, &Entry { r#type: 0, term, index, data }.encode_to_vec())
    }

    fn commit(&mut self, commit: u64) -> &mut Self {
        self.record(HARD_STATE, &HardState { term: 2, vote: 0, commit }.encode_to_vec())
    }

    fn snapshot(&mut self, index: u64, term: u64) -> &mut Self {
        self.record(SNAPSHOT, &Snapshot { index, term }.encode_to_vec())
    }

    fn newest(&mut self) -> &mut Vec<u8> {
        self.segments.last_mut().expect("a segment was begun")
    }

    /// Index and term of the entries above `after`.
    fn read(&self, after: u64) -> Result<Vec<(u64, u64)>, String> {
        let folder = tempfile::tempdir().unwrap();
        for (place, bytes) in self.segments.iter().enumerate() {
            let name = format!("{:016x}-{:016x}.wal", place + 3, 5 + place * 3);
            let zeros = vec![0; if place + 1 == self.segments.len() { self.zeros } else { 0 }];
            fs::write(folder.path().join(&name), [&bytes[..], &zeros].concat()).unwrap();
            if self.is_repaired {
                fs::write(folder.path().join(name + ".broken"), []).unwrap();
            }
        }
        let wal = read(folder.path(), after, &mut |_| {}).map_err(|why| why.to_string())?;
        Ok(wal.entries.iter().map(|entry| (entry.index, entry.term)).collect())
    }

    #[track_caller]
    fn assert_refused(&self, after: u64, reason: &str) {
        let why = self.read(after).unwrap_err();
        assert!(why.contains(reason), "{why}");
    }
}

fn sample() -> Build {
    let mut build = Build::new();
    build.entry(5, 1).entry(6, 1).entry(7, 1).segment(1).entry(6, 2).entry(7, 2);
    build
}

#[test]
fn entries_of_a_later_leader_replace_earlier_ones() {
    assert_eq!(sample().read(4).unwrap(), [(5, 1), (6, 2), (7, 2)]);
    assert_eq!(sample().read(6).unwrap(), [(7, 2)]);
    assert_eq!(sample().read(9).unwrap(), []);
    assert_eq!(sample().entry(6, 3).read(6).unwrap(), []);
}

#[test]
fn missing_entries_are_refused_unless_the_database_has_them() {
    sample().assert_refused(3, "entries from 4 to 4 are missing");
    sample().entry(10, 2).assert_refused(7, "entries from 8 to 9 are missing");
    assert_eq!(sample().entry(10, 2).read(9).unwrap(), [(10, 2)]);
    sample().commit(8).assert_refused(7, "ends at entry 7, but says that entry 8 is committed");
}

#[test]
fn a_received_snapshot_replaces_the_entries_once_it_is_committed() {
    assert_eq!(sample().snapshot(6, 3).commit(6).read(6).unwrap(), []);
    sample().snapshot(20, 3).commit(20).assert_refused(7, "entries from 8 to 20 are missing");
    assert_eq!(sample().snapshot(20, 3).entry(21, 3).commit(21).read(20).unwrap(), [(21, 3)]);
    assert_eq!(sample().snapshot(20, 3).entry(8, 2).read(7).unwrap(), [(8, 2)], "a crash came before the commit");
    assert_eq!(sample().commit(7).snapshot(6, 2).read(5).unwrap(), [(6, 2), (7, 2)], "the member made it itself");
}

#[test]
fn only_the_last_record_of_all_may_be_torn() {
    let mut torn = sample();
    let end = torn.newest().len();
    torn.newest()[end - 1_500..].fill(0);
    assert_eq!(torn.read(4).unwrap(), [(5, 1), (6, 2)]);
    let mut damaged = sample();
    damaged.newest()[end - 900] ^= 1;
    damaged.assert_refused(4, "is damaged");
    let mut damaged = sample();
    let end = damaged.segments[0].len();
    damaged.segments[0][end - 1_500..].fill(0);
    damaged.assert_refused(4, "is damaged");
}

#[test]
fn a_lost_sector_is_refused_if_an_fsync_came_after_it() {
    let mut build = sample();
    let at = build.newest().len();
    build.entry(8, 2).entry(9, 2).commit(7).newest()[at..at + 1_024].fill(0);
    assert_eq!(build.read(6).unwrap(), [(7, 2)]);
    build.entry(10, 2).assert_refused(6, "later writes follow it");
}

#[test]
fn a_truncated_segment_is_refused_unless_etcd_repaired_it() {
    for cut in [0, 100] {
        let mut build = Build { zeros: 0, ..sample() };
        let end = build.newest().len();
        build.newest().truncate(end - cut);
        build.assert_refused(4, "is truncated");
        assert!(Build { is_repaired: true, ..build }.read(4).is_ok());
    }
    let mut zeroed = sample();
    zeroed.newest().fill(0);
    zeroed.assert_refused(4, "first records are missing");
}

#[test]
fn a_full_segment_without_a_successor_is_refused() {
    let mut build = Build { zeros: 0, ..Build::new() };
    build.record(ENTRY, &Entry { r#type: 0, term: 2, index: 5, data: vec![7; FULL_BYTES].into() }.encode_to_vec());
    build.assert_refused(5, "the segment after it is missing");
}

#[test]
fn a_segment_of_another_member_is_refused() {
    sample().segment(2).assert_refused(4, "another member wrote it");
}

#[test]
fn a_folder_without_all_segments_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let why = || read(folder.path(), 0, &mut |_| {}).unwrap_err().to_string();
    assert!(why().contains("no file"));
    for name in ["0000000000000001-0000000000000000.wal", "0000000000000003-0000000000000009.wal", "0.tmp"] {
        fs::write(folder.path().join(name), []).unwrap();
    }
    assert!(why().contains("is missing"));
}
