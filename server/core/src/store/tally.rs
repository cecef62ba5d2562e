//! A sum over records that does not depend on their order.

use super::entry::Summary;
use crate::checksum::digest::mix;

/// The count, size and checksum of a set of records. Two sets with equal tallies are taken to be equal.
///
/// The key index maintains a tally of its records. At every start, that tally is compared with the
/// records that are actually in the database. This detects records that the database has silently lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The number of records.
    pub records: u64,
    /// Bytes of their wire forms.
    pub bytes: u64,
    /// The wrapping sum of one hash per record.
    pub sum: u64,
}

impl Tally {
    /// Adds a record.
    pub fn add(&mut self, record: Summary) {
        self.merge(&Self { records: 1, bytes: record.wire_len.into(), sum: hash(record) });
    }

    /// Removes a record.
    pub fn remove(&mut self, record: Summary) {
        self.records = self.records.wrapping_sub(1);
        self.bytes = self.bytes.wrapping_sub(record.wire_len.into());
        self.sum = self.sum.wrapping_sub(hash(record));
    }

    /// Adds the records of another tally.
    pub fn merge(&mut self, other: &Tally) {
        self.records = self.records.wrapping_add(other.records);
        self.bytes = self.bytes.wrapping_add(other.bytes);
        self.sum = self.sum.wrapping_add(other.sum);
    }
}

/// Hashes a record's revision, tombstone flag and CRC. Tallies are stored, so the formula must not change.
fn hash(Summary { revision, tombstone, crc, .. }: Summary) -> u64 {
    let main = (revision.main as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let sub_and_flag = (u64::from(revision.sub) << 1) | u64::from(tombstone);
    mix(mix(main ^ sub_and_flag) ^ u64::from(crc))
}
