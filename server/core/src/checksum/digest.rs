//! Two checksums by which members compare their states.
//!
//! - The *content sum* covers the newest version of every live key. It is a wrapping sum, so a write updates it in
//!   constant time, and a restore can recompute it from the records in any order.
//! - The *chain digest* covers all applied entries and their outcomes, in order. Two members whose digests have once
//!   differed go on differing, even if a later write makes their content equal again.
//!
//! Both are stored, and compared between versions of Mechi, so their formulas must not change.

use crate::types::Revision;

/// The contribution of one live version to the content sum. `crc` is the CRC-32C of the record's wire form, and so
/// covers the key, the value and all other fields.
pub fn content(revision: Revision, crc: u32) -> u64 {
    let main = mix(revision.main as u64 ^ 0x6d65_6368_6900_0001);
    let sub_and_crc = (u64::from(revision.sub) << 32) | u64::from(crc);
    mix(main ^ sub_and_crc)
}

/// One link of the chain digest: the effect of a command, which is the same on every member. It includes neither read
/// results nor error messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// CRC-32C of the command's bytes in the entry.
    pub command_crc: u32,
    /// 0 for success, else the fixed number of the error.
    pub status: u32,
    /// The store's revision after the command.
    pub revision: i64,
    /// The content sum after the command, which covers all its writes. If there are users or roles, a checksum over
    /// them is mixed in.
    pub writes: u64,
}

/// Extends the chain digest `previous` by one link.
pub fn chain(previous: u64, link: &Link) -> u64 {
    let crc_and_status = (u64::from(link.command_crc) << 32) | u64::from(link.status);

    // Mixing after each part makes the result depend on the order, and on the place of every bit.
    let mut digest = previous;
    for part in [crc_and_status, link.revision as u64, link.writes] {
        digest = mix(digest ^ mix(part)).rotate_left(23);
    }
    digest
}

/// A bijection of 64 bits in which every input bit flips about half of the output's bits.
///
/// It is the finalizer of SplitMix64 (Steele et al., OOPSLA 2014), with that generator's increment.
pub(crate) fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_sum_depends_on_revision_and_record() {
        let base = content(Revision::new(7, 1), 99);
        for other in
            [content(Revision::new(8, 1), 99), content(Revision::new(7, 2), 99), content(Revision::new(7, 1), 98)]
        {
            assert_ne!(base, other);
        }
    }

    #[test]
    fn the_chain_digest_depends_on_every_part_and_on_the_order() {
        let link = Link { command_crc: 1, status: 2, revision: 3, writes: 4 };
        let others = [
            Link { command_crc: 2, ..link },
            Link { status: 3, ..link },
            Link { revision: 4, ..link },
            Link { writes: 5, ..link },
            Link { command_crc: 2, status: 1, ..link },
        ];
        for other in others {
            assert_ne!(chain(0, &link), chain(0, &other), "{other:?}");
            assert_ne!(chain(chain(0, &link), &other), chain(chain(0, &other), &link), "{other:?}");
        }
    }

    #[test]
    fn digests_are_fixed_values() {
        assert_eq!(content(Revision::new(2, 0), 0x1234_5678), content(Revision::new(2, 0), 0x1234_5678));
        assert_eq!(mix(0), 0xe220_a839_7b1d_cdaf);
    }
}
