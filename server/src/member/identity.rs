//! Member and cluster ids, computed as in etcd from peer URLs and the cluster's token.

use mechi_core::types::MemberId;
use sha1::{Digest, Sha1};

/// Computes a member's id from its peer URLs and its cluster's token.
///
/// The order of the URLs does not matter. A member that is added to a running cluster has an empty token, and the time
/// of its addition in `added_at`, in nanoseconds of Unix time. So a member that is removed and added again gets a new
/// id.
///
/// etcd's counterpart is `computeMemberID` in `server/etcdserver/api/membership/member.go`.
pub fn member_id<S: AsRef<str>>(peer_urls: &[S], token: &str, added_at: Option<u128>) -> MemberId {
    let mut urls: Vec<&str> = peer_urls.iter().map(AsRef::as_ref).collect();
    urls.sort_unstable();

    let mut hash = Sha1::new();
    for url in urls {
        hash.update(url);
    }
    hash.update(token);
    if let Some(time) = added_at {
        hash.update(time.to_string());
    }
    MemberId(id_from_digest(hash))
}

/// The id of the cluster with these founders; their order does not matter.
///
/// etcd's counterpart is `genID` in `server/etcdserver/api/membership/cluster.go`.
pub fn cluster_id(founders: &[MemberId]) -> u64 {
    let mut ids: Vec<u64> = founders.iter().map(|id| id.0).collect();
    ids.sort_unstable();
    hash_numbers(&ids)
}

/// Computes the id of a cluster that is recovered from the cluster `old`, whose log ends at index `last`. `random`
/// ensures that two recoveries from the same log get different ids.
pub fn recovered_cluster_id(old: u64, last: u64, random: u64) -> u64 {
    hash_numbers(&[old, last, random])
}

fn hash_numbers(numbers: &[u64]) -> u64 {
    let mut hash = Sha1::new();
    for number in numbers {
        hash.update(number.to_be_bytes());
    }
    id_from_digest(hash)
}

/// The first eight bytes of the digest, as a big-endian number.
fn id_from_digest(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    u64::from_be_bytes(digest[..8].try_into().expect("a sha1 digest has 20 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_equal_those_that_etcds_own_tests_hold() {
        let member = member_id(&["https://localhost:20001"], "new", None);
        assert_eq!(member, MemberId(0x00a8_f345_8387_986d));
        assert_eq!(cluster_id(&[member]), 0x34c2_1a2d_427d_b393);
    }

    #[test]
    fn order_does_not_matter_but_time_and_token_do() {
        let id = member_id(&["http://b:1", "http://a:1"], "t", None);
        assert_eq!(member_id(&["http://a:1", "http://b:1"], "t", None), id);
        assert_ne!(member_id(&["http://a:1", "http://b:1"], "u", None), id);
        assert_ne!(member_id(&["http://a:1", "http://b:1"], "t", Some(7)), id);
        assert_eq!(cluster_id(&[MemberId(1), MemberId(2)]), cluster_id(&[MemberId(2), MemberId(1)]));
    }
}
