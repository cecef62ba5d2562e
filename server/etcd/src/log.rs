//! etcd's log: requests that a killed etcd had acknowledged, and not yet written to its database.
//!
//! A file is a sequence of records, each behind 8 bytes (little-endian) with its length and its padding to a multiple
//! of 8; zeros follow the last one. Each record's CRC covers the data of all records before it, over all files.

use crate::{Error, damaged};
use mechi_proto::etcdfilepb::{Entry, HardState, Record};
use prost::Message;
use std::fs;
use std::path::{Path, PathBuf};

/// The types of records.
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
/// The CRC so far; the first record of each file.
const CRC: i64 = 4;

/// The unit in which disks write; a crash may lose whole sectors.
const SECTOR_BYTES: usize = 512;

/// The flag in a length's highest byte that says that this byte holds the size of the padding.
const IS_FILLED: u64 = 0x80;

/// The end of a log.
#[derive(Debug, Default, PartialEq)]
pub struct Log {
    /// The entries after the requested index, without a gap.
    pub entries: Vec<Entry>,
    /// Entries up to this index are known to be committed.
    pub commit: u64,
    /// Index and term of the last entry, also if it is not above the requested index; 0 without one.
    pub last: (u64, u64),
}

/// Reads the entries above the index `after` from the log in a folder.
///
/// - Errors: [`Error::Damaged`] with the file, if a record is damaged that a crash cannot explain, or if entries or files
///   are missing.
pub fn read(folder: &Path, after: u64) -> Result<Log, Error> {
    let (mut log, mut sum) = (Log::default(), None);
    let files = files(folder)?;
    for (number, file) in files.iter().enumerate() {
        let bytes = fs::read(file)?;
        let is_last = number + 1 == files.len();
        log.add(&bytes, after, is_last, &mut sum).map_err(|why| match why {
            Error::Damaged(why) => damaged!("{}: {why}", file.display()),
            other => other,
        })?;
    }
    match log.entries.first() {
        Some(first) if first.index > after + 1 => {
            Err(damaged!("{}: the entries from {} to {} are missing", folder.display(), after + 1, first.index - 1))
        }
        _ => Ok(log),
    }
}

/// The log's files in their order: names are `<number>-<first index>.wal`, both hexadecimal.
fn files(folder: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.strip_suffix(".wal"));
        let number =
            name.and_then(|name| name.split_once('-')).and_then(|(number, _)| u64::from_str_radix(number, 16).ok());
        found.extend(number.map(|number| (number, path)));
    }
    found.sort_unstable();
    if let Some(pair) = found.windows(2).find(|pair| pair[1].0 != pair[0].0 + 1) {
        return Err(damaged!("{}: the file before {} is missing", folder.display(), pair[1].1.display()));
    }
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

impl Log {
    /// Adds the records of one file; `sum` is the CRC over those of the files before.
    fn add(&mut self, file: &[u8], after: u64, is_last: bool, sum: &mut Option<u32>) -> Result<(), Error> {
        let mut at = 0;
        while let Some(length) = file.get(at..at + 8) {
            let length = u64::from_le_bytes(length.try_into().expect("eight bytes"));
            if length == 0 {
                break;
            }
            let (record, filled) = lengths(length);
            let (from, end) = (at + 8, (at + 8).saturating_add(record));
            let read = file.get(from..end).and_then(|record| Record::decode(record).ok());
            let Some(record) = read.filter(|record| is_right(record, sum)) else {
                // Only the last write of a process can have been interrupted, and it was not acknowledged.
                if is_last && is_torn(file, from, end) {
                    break;
                }
                return Err(damaged!("the record at byte {at} is damaged"));
            };
            self.take(&record, after).map_err(|why| damaged!("the record at byte {at}: {why}"))?;
            at = end + filled;
        }
        Ok(())
    }

    fn take(&mut self, record: &Record, after: u64) -> Result<(), Error> {
        let decoded = |why: prost::DecodeError| damaged!("{why}");
        match record.r#type {
            HARD_STATE => self.commit = HardState::decode(record.data.clone()).map_err(decoded)?.commit,
            ENTRY => {
                let entry = Entry::decode(record.data.clone()).map_err(decoded)?;
                self.last = (entry.index, entry.term);
                if entry.index <= after {
                    self.entries.clear();
                    return Ok(());
                }
                // An entry of a later leader replaces this one and all behind it.
                let first = self.entries.first().map_or(entry.index, |first| first.index);
                let place = entry.index.checked_sub(first).and_then(|place| usize::try_from(place).ok()).unwrap_or(0);
                if place > self.entries.len() {
                    return Err(damaged!(
                        "entry {} follows entry {}",
                        entry.index,
                        first + self.entries.len() as u64 - 1
                    ));
                }
                self.entries.truncate(place);
                self.entries.push(entry);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Bytes of a record, and of its padding.
fn lengths(field: u64) -> (usize, usize) {
    let highest = field >> 56;
    let filled = if highest & IS_FILLED != 0 { highest & 7 } else { 0 };
    (usize::try_from(field & (u64::MAX >> 8)).unwrap_or(usize::MAX), filled as usize)
}

/// Whether a record's CRC is right, which is then the CRC so far.
fn is_right(record: &Record, sum: &mut Option<u32>) -> bool {
    let found = match (record.r#type, *sum) {
        // The files before the first one are removed, so its CRC is taken as it is.
        (CRC, None) => record.crc,
        (CRC, Some(sum)) => sum,
        (_, sum) => crc32c::crc32c_append(sum.unwrap_or(0), &record.data),
    };
    *sum = Some(found);
    found == record.crc
}

/// Whether a damaged record was interrupted by a crash: then a part of it is missing, or a whole sector was never written.
fn is_torn(file: &[u8], from: usize, end: usize) -> bool {
    let mut at = from;
    while at < end {
        let next = (at + 1).next_multiple_of(SECTOR_BYTES).min(end);
        if file.get(at..next).is_none_or(|sector| sector.iter().all(|byte| *byte == 0)) {
            return true;
        }
        at = next;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    /// Builds the files of a log.
    #[derive(Default)]
    struct Build {
        sum: u32,
        files: Vec<Vec<u8>>,
    }

    impl Build {
        fn file(&mut self) -> &mut Self {
            self.files.push(Vec::new());
            self.record(CRC, &[])
        }

        fn record(&mut self, r#type: i64, data: &[u8]) -> &mut Self {
            self.sum = crc32c::crc32c_append(self.sum, data);
            let record = Record { r#type, crc: self.sum, data: data.to_vec().into() }.encode_to_vec();
            let filled = record.len().next_multiple_of(8) - record.len();
            let length = if filled > 0 { (IS_FILLED | filled as u64) << 56 } else { 0 } | record.len() as u64;
            let file = self.files.last_mut().expect("a file was begun");
            file.extend_from_slice(&length.to_le_bytes());
            file.extend_from_slice(&record);
            file.resize(file.len() + filled, 0);
            self
        }

        fn entry(&mut self, index: u64, term: u64) -> &mut Self {
            let data = vec![term as u8; 2_000].into();
            self.record(ENTRY, &Entry { r#type: 0, term, index, data }.encode_to_vec())
        }

        fn read(&self, after: u64) -> Result<Vec<(u64, u64)>, String> {
            let folder = tempfile::tempdir().unwrap();
            for (number, bytes) in self.files.iter().enumerate() {
                let name = format!("{:016x}-{:016x}.wal", number + 3, number * 100);
                let mut file = fs::File::create(folder.path().join(name)).unwrap();
                file.write_all(bytes).unwrap();
                file.write_all(&[0; 4_096]).unwrap();
            }
            let log = read(folder.path(), after).map_err(|why| why.to_string())?;
            Ok(log.entries.iter().map(|entry| (entry.index, entry.term)).collect())
        }
    }

    fn sample() -> Build {
        let mut build = Build { sum: 77, ..Build::default() };
        build.file().entry(5, 1).entry(6, 1).entry(7, 1).file().entry(6, 2).entry(7, 2);
        build
    }

    #[test]
    fn entries_of_a_later_leader_replace_earlier_ones() {
        assert_eq!(sample().read(4).unwrap(), [(5, 1), (6, 2), (7, 2)]);
        assert_eq!(sample().read(6).unwrap(), [(7, 2)]);
        assert_eq!(sample().read(9).unwrap(), []);
        assert!(sample().read(3).unwrap_err().contains("entries from 4 to 4 are missing"));
    }

    #[test]
    fn only_the_last_record_of_all_may_be_torn() {
        let mut torn = sample();
        let file = &mut torn.files[1];
        let end = file.len();
        file[end - 1_500..].fill(0);
        assert_eq!(torn.read(4).unwrap(), [(5, 1), (6, 2)]);
        let mut damaged = sample();
        damaged.files[1][end - 900] ^= 1;
        assert!(damaged.read(4).unwrap_err().contains("is damaged"));
        let mut damaged = sample();
        let end = damaged.files[0].len();
        damaged.files[0][end - 1_500..].fill(0);
        assert!(damaged.read(4).unwrap_err().contains("is damaged"));
    }

    #[test]
    fn a_missing_file_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["0000000000000001-0000000000000000.wal", "0000000000000003-0000000000000009.wal", "0.tmp"] {
            fs::write(folder.path().join(name), []).unwrap();
        }
        assert!(read(folder.path(), 0).unwrap_err().to_string().contains("is missing"));
    }
}
