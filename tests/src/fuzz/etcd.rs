//! etcd's own files, which a member reads when it takes over: the database of bbolt, and the WAL.
//!
//! An input is a byte of flags, then pieces with [`MARK`] between them. A piece may so grow or shrink without moving
//! the others, and lengths and checksums are computed afterwards.

use super::parts::REPAIRED;
use mechi_etcd::database::{Database, Seen};
use mechi_etcd::{Error, schema, snapshot, wal};
use mechi_proto::etcdfilepb::{Entry, HardState, Owner, Record, Snapshot};
use mechi_proto::mvccpb::KeyValue;
use prost::Message;
use std::fs::{self, File};

const MARK: &[u8] = b"\xf5|\xf5";

/// The pieces of an input that are used.
const PIECES_MAX: usize = 256;

/// bbolt's smallest page.
const PAGE_BYTES: usize = 1_024;

/// The types of the WAL's records, which are the first byte of their pieces.
const OWNER: u8 = 1;
const ENTRY: u8 = 2;
const HARD_STATE: u8 = 3;
const CRC: u8 = 4;
const SNAPSHOT: u8 = 5;
/// Other pieces: a new segment with its first index, bytes without a frame, and the loss of the last bytes.
const SEGMENT: u8 = 6;
const RAW: u8 = 7;
const CUT: u8 = 8;

/// The flag for the zeros with which etcd allocates a segment.
const ALLOCATED: u8 = 2;

fn split(input: &[u8]) -> (u8, Vec<&[u8]>) {
    let (flags, mut rest) = input.split_first().map_or((0, input), |(flags, rest)| (*flags, rest));
    let mut pieces = Vec::new();
    while !rest.is_empty() && pieces.len() < PIECES_MAX {
        let end = rest.windows(MARK.len()).position(|found| found == MARK).unwrap_or(rest.len());
        pieces.push(&rest[..end]);
        rest = rest.get(end + MARK.len()..).unwrap_or_default();
    }
    (flags, pieces)
}

fn join(flags: u8, pieces: &[Vec<u8>]) -> Vec<u8> {
    [vec![flags], pieces.join(MARK)].concat()
}

/// Reads a database whose pages are the pieces. `REPAIRED` corrects the ids of pages and the checksums of the metas.
///
/// - Panics: the reader does; it returns more bytes than the file has; or a search contradicts the list of a bucket.
pub fn bbolt(input: &[u8]) {
    drop(try_bbolt(input));
}

fn try_bbolt(input: &[u8]) -> Result<(), Error> {
    let (flags, pages) = split(input);
    let mut file = Vec::new();
    for page in pages {
        let (at, id) = (file.len(), (file.len() / PAGE_BYTES) as u64);
        file.extend_from_slice(page);
        file.resize(at + page.len().max(1).next_multiple_of(PAGE_BYTES), 0);
        if flags & REPAIRED != 0 {
            file[at..at + 8].copy_from_slice(&id.to_le_bytes());
        }
        if flags & REPAIRED != 0 && id < 2 {
            let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
            let sum = file[at + 16..at + 72].iter().fold(0xcbf2_9ce4_8422_2325, fnv);
            file[at + 72..at + 80].copy_from_slice(&sum.to_le_bytes());
        }
    }
    let stored = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&stored, &file).expect("it is written");
    drop(snapshot::status(stored.path()));
    let database = Database::open(File::open(&stored).expect("it exists"))?;
    let (bytes, mut seen, mut returned) = (file.len(), Seen::default(), 0);
    for (_, bucket) in database.buckets(&mut seen)? {
        // A takeover searches buckets that it has not listed.
        let last = database.last_key(&bucket);
        drop(database.get(&bucket, schema::meta::INDEX));
        let (mut entries, mut listed) = (database.entries(&bucket), Vec::new());
        while let Some(entry) = entries.next(&mut seen)? {
            returned += entry.key.len() + entry.value.len();
            assert!(returned <= bytes, "a file of {bytes} bytes gives {returned}");
            listed.push((entry.key.to_vec(), entry.value.to_vec()));
        }
        assert!(listed.is_sorted_by(|one, next| one.0 < next.0), "the keys do not ascend");
        let last = last.expect("all pages are whole");
        assert!(last.is_none() || last.as_ref() == listed.last().map(|(key, _)| key), "{last:?} is not the last key");
        for (key, value) in listed {
            assert_eq!(database.get(&bucket, &key).expect("all pages are whole"), Some(value), "the value of {key:?}");
        }
    }
    Ok(())
}

/// Reads a WAL whose records are the pieces. The upper half of the flags is the index of the database.
///
/// - Panics: the reader does, or its entries have a gap or contradict what else it returns.
pub fn etcd_wal(input: &[u8]) {
    drop(try_wal(input));
}

fn try_wal(input: &[u8]) -> Result<(), Error> {
    let (flags, pieces) = split(input);
    let (mut segments, mut sum) = (vec![(0, Vec::new())], 0);
    for (kind, data) in pieces.iter().filter_map(|piece| piece.split_first()) {
        let (_, file) = segments.last_mut().expect("there is a first one");
        let number = data.iter().take(8).rfold(0, |number, byte| number << 8 | u64::from(*byte));
        match *kind {
            SEGMENT => segments.push((number, Vec::new())),
            RAW => file.extend_from_slice(data),
            CUT => file.truncate(file.len().saturating_sub(number as usize)),
            kind => {
                sum = crc32c::crc32c_append(sum, data);
                let record = Record { r#type: kind.into(), crc: sum, data: data.to_vec().into() }.encode_to_vec();
                let padding = record.len().next_multiple_of(8) - record.len();
                let flag = if padding > 0 { 0x80 | padding as u64 } else { 0 };
                file.extend((flag << 56 | record.len() as u64).to_le_bytes());
                file.extend(record.into_iter().chain(std::iter::repeat_n(0, padding)));
            }
        }
    }
    let (_, newest) = segments.last_mut().expect("there is a first one");
    newest.resize(newest.len() + if flags & ALLOCATED != 0 { 2_048 } else { 0 }, 0);
    let folder = tempfile::tempdir().expect("a folder");
    for (number, (first, file)) in segments.iter().enumerate().filter(|(_, (_, file))| !file.is_empty()) {
        let path = folder.path().join(format!("{number:016x}-{first:016x}.wal"));
        fs::write(&path, file).expect("it is written");
        if flags & REPAIRED != 0 {
            fs::write(path.with_extension("wal.broken"), []).expect("it is written");
        }
    }
    let after = if flags >> 4 == 15 { u64::MAX } else { u64::from(flags >> 4) };
    let read = wal::read(folder.path(), after, &mut |entry| assert!(entry.index <= after))?;
    assert!(read.commit <= read.last, "{read:?}");
    assert_eq!(read.entries.len() as u64, read.last.saturating_sub(after), "after {after}: {read:?}");
    for (entry, before) in read.entries.iter().zip(after..=u64::MAX) {
        assert_eq!((entry.index - 1, Some(entry.term)), (before, read.term_at(entry.index)), "{read:?}");
    }
    Ok(())
}

/// A page with these elements: the number that is a leaf's flags or a branch's child, a key, and a leaf's value.
fn page(is_leaf: bool, elements: &[(u32, Vec<u8>, Vec<u8>)]) -> Vec<u8> {
    let (mut heads, mut data) = (Vec::new(), Vec::new());
    for (at, (number, key, value)) in elements.iter().enumerate() {
        let place = ((elements.len() - at) * 16 + data.len()) as u32;
        let (key_bytes, value_bytes) = (key.len() as u32, value.len() as u32);
        let head = if is_leaf { [*number, place, key_bytes, value_bytes] } else { [place, key_bytes, *number, 0] };
        heads.extend(head.into_iter().flat_map(u32::to_le_bytes));
        data.extend(key.iter().chain(value));
    }
    let further = ((15 + heads.len() + data.len()) / PAGE_BYTES) as u8;
    [vec![0, 0, 0, 0, 0, 0, 0, 0, 1 + u8::from(is_leaf), 0, elements.len() as u8, 0, further, 0, 0, 0], heads, data]
        .concat()
}

/// Databases with an inline bucket, and a tree of three levels with an overflow page; whole, and with damage that
/// needs more than one change.
pub(super) fn bbolt_inputs() -> Vec<(String, Vec<u8>)> {
    let key = |main: i64| schema::Revision { main, sub: 0, tombstone: main == 5 }.encode();
    let leaf = |revisions: &[i64], bytes: usize| {
        let value = KeyValue { key: "k".into(), value: vec![7; bytes].into(), ..Default::default() }.encode_to_vec();
        page(true, &revisions.iter().map(|main| (0, key(*main), value.clone())).collect::<Vec<_>>())
    };
    let branch = |children: [(u32, i64); 2]| page(false, &children.map(|(child, main)| (child, key(main), Vec::new())));
    let inline = [vec![0; 16], page(true, &[(0, schema::meta::INDEX.to_vec(), 9_u64.to_be_bytes().to_vec())])].concat();
    let root =
        page(true, &[(1, schema::KEY.to_vec(), 3_u128.to_le_bytes().to_vec()), (1, schema::META.to_vec(), inline)]);
    let database = |tree: &[Vec<u8>]| {
        let pages = 3 + tree.iter().map(|page| page.len().div_ceil(PAGE_BYTES) as u64).sum::<u64>();
        let meta = |transaction: u64| {
            let numbers = [0, 4, 2 << 32 | 0xED0C_DAED, PAGE_BYTES as u64, 2, 0, u64::MAX, pages, transaction];
            numbers.into_iter().flat_map(u64::to_le_bytes).collect::<Vec<_>>()
        };
        join(REPAIRED, &[&[meta(2), meta(1), root.clone()], tree].concat())
    };
    let deep = |second: i64| {
        let upper = [branch([(4, 2), (5, second)]), branch([(6, 2), (7, 4)]), branch([(8, 6), (9, 8)])];
        database(&[upper.to_vec(), [[2, 3], [4, 5], [6, 7], [8, 9]].map(|pair| leaf(&pair, 1)).to_vec()].concat())
    };
    // Each value reaches to the end of the page.
    let mut overlapping = leaf(&(2..22).collect::<Vec<_>>(), 0);
    for at in (16..).step_by(16).take(20) {
        let place = at + usize::from(u16::from_le_bytes([overlapping[at + 4], overlapping[at + 5]]));
        overlapping[at + 12..at + 14].copy_from_slice(&((PAGE_BYTES - place - 18) as u16).to_le_bytes());
    }
    let inputs = [
        ("empty", database(&[leaf(&[], 0)])),
        ("one-leaf", database(&[leaf(&[2, 3, 5], 2)])),
        ("overflow", database(&[branch([(4, 2), (5, 3)]), leaf(&[2], 1), leaf(&[3, 4], 500)])),
        ("three-levels", deep(6)),
        ("a-branch-hides-keys", deep(3)),
        ("values-overlap", database(&[overlapping])),
    ];
    inputs.map(|(name, input)| (name.to_owned(), input)).to_vec()
}

/// WALs with replaced entries, a second segment, a received snapshot, a restore and torn ends.
pub(super) fn wal_inputs() -> Vec<(String, Vec<u8>)> {
    let piece = |kind: u8, data: Vec<u8>| [vec![kind], data].concat();
    let entry = |index, term| piece(ENTRY, Entry { r#type: 0, term, index, data: "put".into() }.encode_to_vec());
    let commit = |commit| piece(HARD_STATE, HardState { term: 3, vote: 1, commit }.encode_to_vec());
    let snapshot = |index, term| piece(SNAPSHOT, Snapshot { index, term }.encode_to_vec());
    let head = [vec![CRC], piece(OWNER, Owner { member_id: 1, cluster_id: 9 }.encode_to_vec())];
    let begun = [&head[..], &[snapshot(0, 0), entry(1, 1), entry(2, 2), commit(1), entry(3, 2)]].concat();
    let next = [&[vec![SEGMENT, 4]], &head[..], &[commit(3), entry(4, 2), commit(4)]].concat();
    type Segments<'a> = &'a [&'a [Vec<u8>]];
    let inputs: [(&str, u8, Segments<'_>); 8] = [
        ("replaced", ALLOCATED, &[&begun, &[entry(4, 2), entry(3, 3), commit(3), snapshot(2, 2)]]),
        ("two-segments", 2 << 4 | ALLOCATED, &[&begun, &next]),
        ("trimmed", 3 << 4 | ALLOCATED, &[&next]),
        ("received", 9 << 4 | ALLOCATED, &[&begun, &[snapshot(9, 3), commit(9), entry(10, 3)]]),
        ("restored", 1 << 4 | ALLOCATED, &[&head, &[entry(1, 1), commit(1), snapshot(1, 1), entry(2, 2)]]),
        ("torn", ALLOCATED, &[&begun, &[entry(4, 2), vec![CUT, 24]]]),
        ("torn-and-repaired", REPAIRED, &[&begun, &[entry(4, 2), vec![CUT, 9]]]),
        ("hole", ALLOCATED, &[&begun, &[piece(RAW, vec![0; 16]), entry(4, 2), commit(4), entry(5, 2)]]),
    ];
    inputs.map(|(name, flags, pieces)| (name.to_owned(), join(flags, &pieces.concat()))).to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Mutations of inputs that are refused at once would reach little.
    #[test]
    fn only_the_damaged_inputs_are_refused() {
        let databases = bbolt_inputs().into_iter().map(|(name, input)| (name, try_bbolt(&input)));
        let wals = wal_inputs().into_iter().map(|(name, input)| (name, try_wal(&input)));
        for (name, outcome) in databases.chain(wals) {
            let is_damaged = ["a-branch-hides-keys", "values-overlap", "hole"].contains(&name.as_str());
            assert_eq!(outcome.is_err(), is_damaged, "{name}: {outcome:?}");
        }
    }
}
