//! Uids: each identifies one object for its whole life, and is stored with it.
//!
//! A uid must not depend on where the object is stored. A restore changes the cluster id, and a migration changes the
//! key and the creation revision, but the object must keep its identity in both cases.

use crate::digest::{fnv, mix};
use crate::kv::Revision;
use crate::types::time::Time;
use uuid::{Builder, Uuid};

/// Draws the uid of an object that a user creates: a random UUID of version 4.
pub fn random_uid() -> String {
    Uuid::new_v4().to_string()
}

/// Derives the uid of an object that a controller creates for an owner: a UUID of version 8. Controllers draw no random
/// numbers, so that simulations are reproducible.
///
/// `at` is the revision of the owner's last change, and `name` is the new object's name. The uid is unique, because the
/// transaction that creates the object also compares and rewrites the owner: only one transaction can start from `at`.
/// A store that is restored from an older snapshot repeats revisions, so the time is hashed, too.
#[doc(hidden)]
pub fn derived(owner_uid: &str, at: Revision, now: Time, name: &str) -> String {
    let hash_half = |half: u8| {
        let numbers = [half].into_iter().chain(at.to_le_bytes()).chain(now.0.to_le_bytes());
        let texts = owner_uid.bytes().chain([0]).chain(name.bytes());
        mix(fnv(numbers.chain(texts)))
    };
    uuid(hash_half(0), hash_half(1))
}

/// The uid of an object that was stored without one, for example by hand. It does not change when the store is
/// restored, and the next update of the object stores it.
pub fn assumed(key: &[u8], created: Revision) -> String {
    computed(0, key, created)
}

/// Computes the uid of an object from storage format 1, which did not store uids. The first half is a hash of the
/// cluster id and the key, and the second half is the creation revision.
#[doc(hidden)]
pub fn computed(cluster_id: u64, key: &[u8], created: Revision) -> String {
    let hashed_bytes = cluster_id.to_le_bytes().into_iter().chain(key.iter().copied());
    uuid(mix(fnv(hashed_bytes)), created as u64)
}

/// Formats two numbers as a UUID of version 8. The version replaces four bits of `high`, and the variant two of `low`.
fn uuid(high: u64, low: u64) -> String {
    Builder::from_custom_bytes(Uuid::from_u64_pair(high, low).into_bytes()).into_uuid().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn all_uids_are_uuids() {
        let now = Time(1_800_000_000);
        for (uid, version) in
            [(random_uid(), "4"), (derived("owner", 7, now, "web-1"), "8"), (assumed(b"/key", 7), "8")]
        {
            let lengths: Vec<usize> = uid.split('-').map(str::len).collect();
            assert_eq!((lengths, &uid[14..15]), (vec![8, 4, 4, 4, 12], version), "{uid}");
            assert!("89ab".contains(&uid[19..20]), "{uid}");
        }
    }

    #[test]
    fn uids_differ_if_any_input_differs() {
        let drawn: BTreeSet<String> = (0..1_000).map(|_| random_uid()).collect();
        assert_eq!(drawn.len(), 1_000);
        let mut derived_ones = BTreeSet::new();
        for (owner, at, now) in [("a", 7, 1), ("b", 7, 1), ("a", 8, 1), ("a", 7, 2)] {
            derived_ones.extend((0..1_000).map(|n| derived(owner, at, Time(now), &format!("web-{n}"))));
        }
        assert_eq!(derived_ones.len(), 4_000);
        assert_eq!(derived("a", 7, Time(1), "web-1"), derived("a", 7, Time(1), "web-1"));
    }

    #[test]
    fn computed_uids_equal_those_of_version_0_1_0() {
        // The ReplicaSet and the Deployment of the data directories that the released version wrote.
        let cluster = 1_314_590_137_626_661_166;
        let set = computed(cluster, b"/registry/replicasets/shop/web-gf8bncz5zh", 308);
        let deployment = computed(cluster, b"/registry/deployments/shop/web", 305);
        assert_eq!(
            (set.as_str(), deployment.as_str()),
            ("eb2e5d5e-91ce-805b-8000-000000000134", "b6c7ba01-7eb5-8007-8000-000000000131")
        );
    }
}
