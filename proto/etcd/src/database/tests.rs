//! Tests that databases round-trip, and that damage is detected.

use super::{Bucket, Database, Layout, PAGE_BYTES, Seen, Writer};
use crate::Error;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;

type Buckets = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

fn put_all(writer: &mut Writer, buckets: &Buckets) -> Layout {
    for (name, entries) in buckets {
        entries.iter().for_each(|(key, value)| writer.put(key, value));
        writer.end_bucket(name);
    }
    writer.finish()
}

fn encode(buckets: &Buckets) -> Vec<u8> {
    let layout = put_all(&mut Writer::measuring(), buckets);
    let mut writer = Writer::new();
    assert_eq!(put_all(&mut writer, buckets), layout, "both passes agree");
    let bytes = [&layout.metas(), writer.pages()].concat();
    assert_eq!(bytes.len() as u64, layout.bytes());
    bytes
}

fn file(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file
}

fn decode(bytes: &[u8]) -> Result<Buckets, Error> {
    let (database, mut seen, mut found) = (Database::open(file(bytes))?, Seen::default(), Buckets::new());
    for (name, bucket) in database.buckets(&mut seen)? {
        let (mut entries, mut content) = (database.entries(&bucket), BTreeMap::new());
        while let Some(entry) = entries.next(&mut seen)? {
            content.insert(entry.key.to_vec(), entry.value.to_vec());
        }
        found.insert(name, content);
    }
    Ok(found)
}

fn sample() -> Buckets {
    let entry = |n: u32| (n.to_be_bytes().to_vec(), vec![n as u8; (n as usize * 37) % 900]);
    let large = |n: u32| (n.to_be_bytes().to_vec(), vec![n as u8; n as usize * 5_000]);
    Buckets::from([
        (b"empty".to_vec(), BTreeMap::new()),
        (b"large".to_vec(), (0..4).map(large).collect()),
        (b"many".to_vec(), (0..5_000).map(entry).collect()),
    ])
}

#[test]
fn buckets_of_several_levels_and_large_values_come_back() {
    assert_eq!(decode(&encode(&sample())).unwrap(), sample());
}

#[test]
fn without_its_first_page_a_database_is_read_by_the_second() {
    let mut bytes = encode(&sample());
    bytes[PAGE_BYTES / 100] ^= 1;
    assert_eq!(decode(&bytes).unwrap(), sample());
    bytes[PAGE_BYTES + 20] ^= 1;
    assert!(decode(&bytes).unwrap_err().to_string().contains("no database of etcd"));
}

#[test]
fn a_truncated_database_is_refused() {
    let bytes = encode(&sample());
    for cut in [bytes.len() - 1, PAGE_BYTES * 2, PAGE_BYTES, 100, 0] {
        assert!(decode(&bytes[..cut]).is_err(), "cut at {cut}");
    }
}

#[test]
fn a_page_that_is_referenced_twice_is_detected() {
    let bytes = encode(&sample());
    let database = Database::open(file(&bytes)).unwrap();
    let mut seen = Seen::default();
    let buckets = database.buckets(&mut seen).unwrap();
    let Bucket::Tree(_) = &buckets[0].1 else { panic!("the writer makes trees") };
    database.entries(&buckets[0].1).next(&mut seen).unwrap();
    assert!(database.entries(&buckets[0].1).next(&mut seen).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn random_buckets_round_trip(
        buckets in prop::collection::btree_map(
            prop::collection::vec(any::<u8>(), 1..5),
            prop::collection::btree_map(
                prop::collection::vec(any::<u8>(), 1..300), prop::collection::vec(any::<u8>(), 0..3_000), 0..60,
            ),
            1..4,
        ),
    ) {
        prop_assert_eq!(decode(&encode(&buckets)).unwrap(), buckets);
    }

    #[test]
    fn damaged_pages_cause_no_panic(at in 0usize..60_000, bit in 0u8..8) {
        let mut bytes = encode(&sample());
        bytes[at] ^= 1 << bit;
        // Without a checksum, a changed value cannot be noticed.
        let _ = decode(&bytes);
    }
}
