//! Reed-Solomon parity, which restores bad sectors of a file that never changes. It knows nothing of the content.
//!
//! A file is cut into *groups*, and a group into *shards*. The shards of a group are dealt out to its *stripes* in
//! turn, so that a run of bad sectors spreads over all of them. A stripe survives the loss of any [`PARITY_SHARDS`]
//! of its shards, and a CRC for each shard tells which ones are lost.
//!
//! The *protection* of a group consists of the CRCs of its shards, the CRCs of its parity shards, and those shards.

use mechi_bulk::give_way;
use rustfs_erasure_codec::galois_8::ReedSolomon;
use std::sync::LazyLock;

/// The unit in which data is lost and restored: a sector of today's drives.
pub(super) const SHARD_BYTES: usize = 4 << 10;

/// The shards of a stripe. The code allows 256 in all. A shorter stripe counts as filled up with zeros.
const DATA_SHARDS: usize = 248;
const PARITY_SHARDS: usize = 8;

/// The bytes of a full group, which has four stripes.
pub(super) const GROUP_BYTES: usize = 4 * DATA_SHARDS * SHARD_BYTES;

const CRC_BYTES: usize = 4;

static CODE: LazyLock<ReedSolomon> =
    LazyLock::new(|| ReedSolomon::new(DATA_SHARDS, PARITY_SHARDS).expect("the code allows this many shards"));

static ZEROS: [u8; SHARD_BYTES] = [0; SHARD_BYTES];

/// The length of the protection of a group with this many shards.
pub(super) fn protection_bytes(shard_count: usize) -> usize {
    let parity_count = stripe_count(shard_count) * PARITY_SHARDS;
    (shard_count + parity_count) * CRC_BYTES + parity_count * SHARD_BYTES
}

/// Computes the protection of a `group` of whole shards.
pub(super) fn protect(group: &[u8]) -> Vec<u8> {
    assert!(group.len() <= GROUP_BYTES && group.len().is_multiple_of(SHARD_BYTES), "a group has whole shards");
    let shards = Vec::from_iter(group.chunks(SHARD_BYTES));
    let stripes = stripe_count(shards.len());

    let mut parity = vec![0; stripes * PARITY_SHARDS * SHARD_BYTES];
    for (stripe, parity) in parity.chunks_mut(PARITY_SHARDS * SHARD_BYTES).enumerate() {
        let data = Vec::from_iter(places(stripe, stripes).map(|place| shards.get(place).copied().unwrap_or(&ZEROS)));
        let mut parity = Vec::from_iter(parity.chunks_mut(SHARD_BYTES));
        CODE.encode_sep(&data, &mut parity).expect("the shards have the code's number, and one size");
        give_way();
    }

    let crcs = shards.into_iter().chain(parity.chunks(SHARD_BYTES)).flat_map(crc);
    let mut protection = Vec::from_iter(crcs);
    protection.extend_from_slice(&parity);
    protection
}

/// Returns the place and the right content of each lost shard of a group, as far as its `protection` allows.
///
/// A shard is lost if it is `None`, or has the wrong CRC. Each result has the right CRC.
pub(super) fn restore(shards: &[Option<Vec<u8>>], protection: &[u8]) -> Vec<(usize, Vec<u8>)> {
    assert_eq!(protection.len(), protection_bytes(shards.len()));
    let stripes = stripe_count(shards.len());
    let (crcs, parity) = protection.split_at((shards.len() + stripes * PARITY_SHARDS) * CRC_BYTES);
    let crcs = crcs.as_chunks().0;
    let if_intact = |place: usize, shard: &[u8]| (crc(shard) == crcs[place]).then(|| shard.to_vec());

    let mut restored = Vec::new();
    for stripe in 0..stripes {
        let data = places(stripe, stripes).map(|place| match shards.get(place) {
            Some(shard) => if_intact(place, shard.as_ref()?),
            None => Some(ZEROS.to_vec()),
        });
        let own_parity = parity.chunks(SHARD_BYTES).enumerate().skip(stripe * PARITY_SHARDS).take(PARITY_SHARDS);
        let own_parity = own_parity.map(|(number, shard)| if_intact(shards.len() + number, shard));
        let mut all = Vec::from_iter(data.chain(own_parity));

        let lost = Vec::from_iter(places(stripe, stripes).enumerate().filter(|(number, _)| all[*number].is_none()));
        if CODE.reconstruct_data(&mut all).is_ok() {
            let found = |(number, place): (usize, usize)| Some((place, if_intact(place, all[number].as_ref()?)?));
            restored.extend(lost.into_iter().filter_map(found));
        }
        give_way();
    }
    restored
}

fn stripe_count(shard_count: usize) -> usize {
    shard_count.div_ceil(DATA_SHARDS)
}

/// The places of a stripe's shards in its group. The last ones may lie beyond the group's end.
fn places(stripe: usize, stripe_count: usize) -> impl Iterator<Item = usize> {
    (stripe..).step_by(stripe_count).take(DATA_SHARDS)
}

fn crc(shard: &[u8]) -> [u8; CRC_BYTES] {
    crc32fast::hash(shard).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use std::collections::BTreeMap;

    fn noise(shard_count: usize) -> Vec<u8> {
        let word = |number: usize| crc32c::crc32c(&number.to_le_bytes()).to_le_bytes();
        Vec::from_iter((0..shard_count).map(|number| word(number).repeat(SHARD_BYTES / 4))).concat()
    }

    /// Loses shards, of which the even ones are unreadable and the odd ones wrong. Returns whether all come back.
    fn heals(group: &[u8], protection: &[u8], lost: impl IntoIterator<Item = usize>) -> bool {
        let mut shards = Vec::from_iter(group.chunks(SHARD_BYTES).map(|shard| Some(shard.to_vec())));
        let mut wanted = BTreeMap::new();
        for place in lost {
            wanted.insert(place, group[place * SHARD_BYTES..][..SHARD_BYTES].to_vec());
            shards[place] = (place % 2 == 1).then(|| vec![0xa5; SHARD_BYTES]);
        }

        let restored = BTreeMap::from_iter(restore(&shards, protection));
        assert!(restored.iter().all(|(place, shard)| wanted.get(place) == Some(shard)), "a shard is wrong");
        restored.len() == wanted.len()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn any_eight_shards_of_data_and_parity_may_be_lost(
            shard_count in prop_oneof![1..10usize, 240..260usize, 980..=992usize],
            lost in prop::collection::vec((any::<Index>(), any::<bool>()), 8),
        ) {
            let group = noise(shard_count);
            let mut protection = protect(&group);
            let (length, parity_count) = (protection.len(), stripe_count(shard_count) * PARITY_SHARDS);
            for (place, _) in lost.iter().filter(|(_, is_parity)| *is_parity) {
                protection[length - 1 - place.index(parity_count) * SHARD_BYTES] ^= 1;
            }
            let lost = lost.iter().filter(|(_, is_parity)| !is_parity).map(|(place, _)| place.index(shard_count));
            prop_assert!(heals(&group, &protection, lost));
        }
    }

    #[test]
    fn a_full_group_heals_a_run_of_128_kib_and_no_more() {
        let group = noise(GROUP_BYTES / SHARD_BYTES);
        let protection = protect(&group);
        assert!(heals(&group, &protection, 501..533));
        assert!(!heals(&group, &protection, 501..534));
    }

    #[test]
    fn the_protection_of_other_data_restores_nothing() {
        let mut protection = protect(&noise(20));
        let other = protect(&noise(40)[20 * SHARD_BYTES..]);
        protection[20 * CRC_BYTES..].copy_from_slice(&other[20 * CRC_BYTES..]);
        assert!(!heals(&noise(20), &protection, [3]));
    }

    /// Parity is stored, so another version of the library must compute the same.
    #[test]
    fn the_code_never_changes() {
        assert_eq!(crc32c::crc32c(&protect(&noise(300))), 3_597_538_089);
    }
}
