//! The buckets of etcd's database, and the forms of their keys. Values are messages of `mechi_proto` unless noted.

/// Every change, by its revision.
pub const KEY: &[u8] = b"key";
/// Database metadata, under the keys listed in [`meta`].
pub const META: &[u8] = b"meta";
/// Leases, by their id (8 bytes, big-endian).
pub const LEASE: &[u8] = b"lease";
/// Alarms. Each key is an encoded alarm, and its value is empty.
pub const ALARM: &[u8] = b"alarm";
/// Cluster-wide settings, such as [`CLUSTER_VERSION`].
pub const CLUSTER: &[u8] = b"cluster";
/// Members as JSON, by their id (hexadecimal).
pub const MEMBERS: &[u8] = b"members";
/// Ids of removed members.
pub const MEMBERS_REMOVED: &[u8] = b"members_removed";
/// Whether permissions are enforced, and the auth revision, by the names in [`auth`].
pub const AUTH: &[u8] = b"auth";
/// Users, by their name.
pub const AUTH_USERS: &[u8] = b"authUsers";
/// Roles, by their name.
pub const AUTH_ROLES: &[u8] = b"authRoles";

/// The keys of the bucket `meta`.
pub mod meta {
    /// Index of the last request in the database (8 bytes, big-endian).
    pub const INDEX: &[u8] = b"consistent_index";
    /// The term of that request (8 bytes, big-endian); from etcd 3.5 on.
    pub const TERM: &[u8] = b"term";
    /// The voters and learners as JSON; from etcd 3.5 on.
    pub const CONF_STATE: &[u8] = b"confState";
    /// The oldest etcd that can use the database, as text; from etcd 3.6 on.
    pub const STORAGE_VERSION: &[u8] = b"storageVersion";
    /// The revision of the last compaction, in the form of a [revision](super::Revision).
    pub const COMPACTION: &[u8] = b"scheduledCompactRev";
    /// The revision of the last compaction that finished removing old revisions, encoded like [`COMPACTION`].
    pub const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
}

/// The key in the bucket `cluster` that stores the lowest etcd version of all members, as the text `MAJOR.MINOR.0`.
pub const CLUSTER_VERSION: &[u8] = b"clusterVersion";

/// The keys of the bucket `auth`.
pub mod auth {
    /// Whether permissions are enforced (one byte, 1 or 0).
    pub const ENABLED: &[u8] = b"authEnabled";
    /// The auth revision (8 bytes, big-endian).
    pub const REVISION: &[u8] = b"authRevision";
}

/// A key of the bucket [`KEY`]: `main`, `_` and `sub`, and then `t` for a deletion. The numbers are big-endian, so the
/// keys sort by revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision {
    /// The store's revision.
    pub main: i64,
    /// The number of the change within that revision.
    pub sub: i64,
    /// Whether it is a deletion.
    pub tombstone: bool,
}

const SEPARATOR: u8 = b'_';
const TOMBSTONE: u8 = b't';

/// The length of a key without the tombstone suffix.
const REVISION_BYTES: usize = 17;

impl Revision {
    /// Decodes a key; `None` if it has another form.
    pub fn decode(key: &[u8]) -> Option<Self> {
        // The last byte of `sub` may happen to be `t`, so we also check the length to recognize a tombstone.
        let (tombstone, key) = match key {
            [revision @ .., TOMBSTONE] if revision.len() == REVISION_BYTES => (true, revision),
            revision => (false, revision),
        };

        let (main, rest) = key.split_first_chunk()?;
        let sub = rest.strip_prefix(&[SEPARATOR])?;
        Some(Self { main: i64::from_be_bytes(*main), sub: i64::from_be_bytes(sub.try_into().ok()?), tombstone })
    }

    /// Encodes the key.
    pub fn encode(&self) -> Vec<u8> {
        let mut key = Vec::with_capacity(REVISION_BYTES + 1);
        key.extend_from_slice(&self.main.to_be_bytes());
        key.push(SEPARATOR);
        key.extend_from_slice(&self.sub.to_be_bytes());
        if self.tombstone {
            key.push(TOMBSTONE);
        }
        key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_keep_their_order_and_come_back() {
        let revision = |main, sub, tombstone| Revision { main, sub, tombstone };
        let all = [revision(2, 0, false), revision(2, 1, true), revision(300, 0, false), revision(i64::MAX, 9, true)];
        let keys: Vec<_> = all.iter().map(Revision::encode).collect();
        assert!(keys.is_sorted());
        assert_eq!(keys[1], b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\x01t");
        assert!(keys.iter().zip(all).all(|(key, revision)| Revision::decode(key) == Some(revision)));
        // A revision's last byte may equal the tombstone mark.
        let ends_so = revision(2, i64::from(b't'), false);
        assert_eq!(Revision::decode(&ends_so.encode()), Some(ends_so));
        for key in [&b""[..], b"short", &keys[0][..16], &[0; 17], &[keys[1].clone(), vec![0]].concat()] {
            assert_eq!(Revision::decode(key), None, "{key:?}");
        }
    }
}
