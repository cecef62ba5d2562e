//! The replicated part of leases: which leases exist, and which keys are attached to them.
//!
//! Clocks differ between members, so no deadline is replicated. Only the leader tracks deadlines, in [`crate::lessor`].
//! Apply informs the lessor of changes through [`LeaseEvent`]s.

use crate::outcome::Fatal;
use crate::types::{Index, LeaseId};
use bytes::Bytes;
use mechi_proto::mechipb;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

/// One lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// The granted time to live, in seconds.
    pub ttl: i64,
    /// The seconds that were left at its last checkpoint; 0 if there was no checkpoint since its last renewal.
    pub remaining_ttl: i64,
    /// The index of the entry that granted it. An id can be granted again after its lease has ended, and this tells the
    /// two leases apart.
    pub grant_index: Index,
    keys: BTreeSet<Bytes>,
}

impl Lease {
    /// The keys attached to it, ascending.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        self.keys.iter()
    }

    /// The first attached key at or above `from`.
    pub fn key_from(&self, from: &[u8]) -> Option<&Bytes> {
        self.keys.range::<[u8], _>((Included(from), Unbounded)).next()
    }
}

/// All leases, and the keys attached to them.
///
/// Invariant: `attached` and the leases' key sets agree; a key is attached to one lease at most.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leases {
    leases: BTreeMap<LeaseId, Lease>,
    /// The lease of each attached key.
    attached: BTreeMap<Bytes, LeaseId>,
}

impl Leases {
    /// The lease `id`, if it is granted.
    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// All leases, by id.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(&id, lease)| (id, lease))
    }

    /// All leases, in the order in which they were granted. Leases granted by the same entry are ordered by id.
    pub fn by_grant(&self) -> Vec<(LeaseId, &Lease)> {
        let mut leases: Vec<_> = self.iter().collect();
        leases.sort_unstable_by_key(|(id, lease)| (lease.grant_index, *id));
        leases
    }

    /// The lease that `key` is attached to.
    pub fn of_key(&self, key: &[u8]) -> Option<LeaseId> {
        self.attached.get(key).copied()
    }

    /// The first key at or above `from` that is attached to any lease.
    pub fn key_from(&self, from: &[u8]) -> Option<&Bytes> {
        self.attached.range::<[u8], _>((Included(from), Unbounded)).next().map(|(key, _)| key)
    }

    /// Adds a lease without keys.
    pub(crate) fn grant(&mut self, id: LeaseId, ttl: i64, grant_index: Index) {
        self.leases.insert(id, Lease { ttl, grant_index, ..Lease::default() });
    }

    /// Removes a lease and detaches its keys, which the result still lists.
    pub(crate) fn revoke(&mut self, id: LeaseId) -> Option<Lease> {
        let lease = self.leases.remove(&id)?;
        for key in &lease.keys {
            self.attached.remove(key);
        }
        Some(lease)
    }

    /// Stores the seconds that a lease has left, limited to its TTL. Returns `None` if there is no such lease.
    pub(crate) fn checkpoint(&mut self, id: LeaseId, remaining_ttl: i64) -> Option<&Lease> {
        let lease = self.leases.get_mut(&id)?;
        lease.remaining_ttl = remaining_ttl.min(lease.ttl).max(0);
        Some(lease)
    }

    /// Moves `key` from its former lease to the lease `id`. If that is 0 or unknown, the key has no lease afterwards.
    pub fn attach(&mut self, key: &[u8], id: LeaseId) {
        if self.of_key(key) == Some(id) {
            return;
        }

        self.detach(key);
        if let Some(lease) = self.leases.get_mut(&id) {
            let key = Bytes::copy_from_slice(key);
            lease.keys.insert(key.clone());
            self.attached.insert(key, id);
        }
    }

    /// Attaches all keys of a restored state, which must ascend. A key whose lease is unknown stays without one.
    ///
    /// This builds each set at once, where [`Leases::attach`] would search the sets four times for each key.
    pub fn attach_restored(&mut self, mut attachments: Vec<(Bytes, LeaseId)>) {
        assert!(self.attached.is_empty(), "a restore begins without attached keys");
        debug_assert!(attachments.is_sorted_by(|(key, _), (next, _)| key < next), "the keys ascend");
        attachments.retain(|(_, id)| self.leases.contains_key(id));

        let mut keys_by_lease: BTreeMap<LeaseId, Vec<Bytes>> = BTreeMap::new();
        for (key, id) in &attachments {
            keys_by_lease.entry(*id).or_default().push(key.clone());
        }
        for (id, keys) in keys_by_lease {
            let lease = self.leases.get_mut(&id).expect("only the keys of known leases are left");
            lease.keys = keys.into_iter().collect();
        }

        self.attached = attachments.into_iter().collect();
    }

    /// Detaches `key`, which was deleted or put without a lease.
    pub fn detach(&mut self, key: &[u8]) {
        if let Some(id) = self.attached.remove(key)
            && let Some(lease) = self.leases.get_mut(&id)
        {
            let was_listed = lease.keys.remove(key);
            debug_assert!(was_listed, "a lease lists every key that is attached to it");
        }
    }

    /// Returns the stored form. It leaves out the attached keys, since each key's record names its lease.
    pub fn to_meta(&self) -> Vec<mechipb::Lease> {
        self.iter()
            .map(|(id, lease)| mechipb::Lease {
                id: id.0,
                ttl: lease.ttl,
                remaining_ttl: lease.remaining_ttl,
                grant_index: lease.grant_index,
            })
            .collect()
    }

    /// Decodes the stored form. No key is attached yet.
    ///
    /// # Errors
    ///
    /// [`Fatal::Bug`] if an id is 0, or occurs twice.
    pub fn from_meta(meta: Vec<mechipb::Lease>) -> Result<Self, Fatal> {
        let mut leases = BTreeMap::new();
        for mechipb::Lease { id, ttl, remaining_ttl, grant_index } in meta {
            let lease = Lease { ttl, remaining_ttl, grant_index, keys: BTreeSet::new() };
            let is_duplicate = leases.insert(LeaseId(id), lease).is_some();
            if id == 0 || is_duplicate {
                return Err(Fatal::Bug(format!("lease {id} is malformed or there twice")));
            }
        }
        Ok(Self { leases, attached: BTreeMap::new() })
    }
}

/// What an applied entry has done to a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEvent {
    /// The lease was granted.
    Granted {
        /// The lease.
        id: LeaseId,
        /// Its time to live in seconds.
        ttl: i64,
        /// The entry that granted it.
        grant_index: Index,
    },
    /// The lease ended, by a revoke or by its expiry.
    Revoked {
        /// The lease.
        id: LeaseId,
        /// The entry that granted it.
        grant_index: Index,
    },
    /// The lease got a checkpoint, or its checkpoint was cleared.
    Checkpointed {
        /// The lease.
        id: LeaseId,
        /// The entry that granted it.
        grant_index: Index,
        /// The seconds left; 0 if the checkpoint was cleared.
        remaining_ttl: i64,
    },
}

/// How long a lease has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remaining {
    /// Whole seconds left, rounded down; 0 if it is overdue.
    pub ttl: i64,
    /// The granted time to live, in seconds.
    pub granted_ttl: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_keys_are_attached_as_if_one_by_one() {
        let mut one_by_one = Leases::default();
        for id in 1..=3 {
            one_by_one.grant(LeaseId(id), 60, 1);
        }
        let mut restored = one_by_one.clone();

        // The lease 3 gets no key, and the lease 4 is unknown.
        let leases = [1, 2, 4].map(LeaseId).into_iter().cycle();
        let attachments: Vec<_> = (0..90).map(|number| Bytes::from(vec![number])).zip(leases).collect();
        for (key, id) in &attachments {
            one_by_one.attach(key, *id);
        }
        restored.attach_restored(attachments);

        assert_eq!(restored, one_by_one);
        assert_eq!(restored.iter().map(|(_, lease)| lease.keys().len()).collect::<Vec<_>>(), [30, 30, 0]);
    }
}
