//! The replicated leases, with their attached keys. Their deadlines are in [`crate::lessor`].

use crate::outcome::Fatal;
use crate::types::{Index, LeaseId};
use bytes::Bytes;
use mechi_proto::mechipb;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

/// One lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// Seconds, as granted.
    pub ttl: i64,
    /// Seconds left at the last checkpoint; 0 without one since the last renewal.
    pub remaining_ttl: i64,
    /// The entry that granted it. It distinguishes grants of the same id.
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

    /// All leases, in the order in which they were granted; those of one entry by id.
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

    /// Stores the seconds that a lease has left.
    pub(crate) fn checkpoint(&mut self, id: LeaseId, remaining_ttl: i64) -> Option<&Lease> {
        let lease = self.leases.get_mut(&id)?;
        lease.remaining_ttl = remaining_ttl.min(lease.ttl).max(0);
        Some(lease)
    }

    /// Attaches `key` to `lease` instead of its former one; to none if `lease` is 0 or unknown.
    pub fn attach(&mut self, key: &[u8], lease: LeaseId) {
        if self.of_key(key) == Some(lease) {
            return;
        }
        self.detach(key);
        if let Some(found) = self.leases.get_mut(&lease) {
            let key = Bytes::copy_from_slice(key);
            found.keys.insert(key.clone());
            self.attached.insert(key, lease);
        }
    }

    /// Detaches `key`, which was deleted or put without a lease.
    pub fn detach(&mut self, key: &[u8]) {
        if let Some(lease) = self.attached.remove(key)
            && let Some(lease) = self.leases.get_mut(&lease)
        {
            lease.keys.remove(key);
        }
    }

    /// The stored form, without the attached keys, which the records contain.
    pub fn to_meta(&self) -> Vec<mechipb::Lease> {
        let lease = |(id, lease): (LeaseId, &Lease)| mechipb::Lease {
            id: id.0,
            ttl: lease.ttl,
            remaining_ttl: lease.remaining_ttl,
            grant_index: lease.grant_index,
        };
        self.iter().map(lease).collect()
    }

    /// Decodes the stored form; no key is attached yet.
    ///
    /// - Errors: [`Fatal::Bug`] on a lease 0, or a repeated one.
    pub fn from_meta(meta: Vec<mechipb::Lease>) -> Result<Self, Fatal> {
        let mut leases = Self::default();
        for mechipb::Lease { id, ttl, remaining_ttl, grant_index } in meta {
            let lease = Lease { ttl, remaining_ttl, grant_index, keys: BTreeSet::new() };
            if id == 0 || leases.leases.insert(LeaseId(id), lease).is_some() {
                return Err(Fatal::Bug(format!("lease {id} is malformed or there twice")));
            }
        }
        Ok(leases)
    }
}

/// A change of leases.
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
        /// Seconds left; 0 after a clearing.
        remaining_ttl: i64,
    },
}

/// How long a lease has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remaining {
    /// Whole seconds left, rounded down; 0 if it is overdue.
    pub ttl: i64,
    /// Seconds, as granted.
    pub granted_ttl: i64,
}
