//! Transactions: all writes are applied if all guards hold, otherwise none.

use super::{Guard, LeaseId, Revision};
use crate::keys;
use crate::limits::{FENCE_BYTES_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX};
use bytes::Bytes;

/// A write to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Sets the value.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// The lease; 0 for none.
        lease: LeaseId,
    },
    /// Deletes the key.
    Delete {
        /// The key.
        key: Bytes,
    },
}

impl Write {
    /// The written key.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Delete { key } => key,
        }
    }

    /// Whether it only changes its key's revision. Several parts of a transaction may touch one key.
    pub fn is_touch(&self) -> bool {
        matches!(self, Self::Put { value, lease: 0, .. } if value.is_empty())
    }
}

/// A transaction: guards and writes. It writes each key only once, because etcd refuses duplicates.
///
/// # Examples
///
/// ```
/// # use mechi_runtime as mechi_controller;
/// use mechi_controller::kv::{Guard, Kv, Local, Outcome, Txn};
///
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// let store = Local::new(1);
/// let create = Txn::new().guard(Guard::Absent { key: "owner".into() }).put("owner", "a");
/// assert!(matches!(store.txn(&create).await?, Outcome::Committed(_)));
/// // The guard makes it safe to send the transaction again after a lost response.
/// assert!(matches!(store.txn(&create).await?, Outcome::Refused { .. }));
/// # anyhow::Ok(()) })?;
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    guards: Vec<Guard>,
    writes: Vec<Write>,
    bytes: usize,
}

/// The size of a guard or a write in a request, without its key and value.
const OVERHEAD_BYTES: usize = 32;

impl Txn {
    /// An empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the leader's fence: the transaction is refused once another replica has won the component's election.
    pub fn fenced(self, component: &str, token: Revision) -> Self {
        self.guard(Guard::Fence { key: keys::election(component).into(), token })
    }

    /// Adds a guard, unless the transaction already has the same one.
    pub fn guard(mut self, guard: Guard) -> Self {
        if !self.guards.contains(&guard) {
            // The key is sent twice: in the comparison, and in the read that reports its state if a guard fails.
            self.bytes += guard.key().len() * 2 + OVERHEAD_BYTES;
            self.guards.push(guard);
        }
        self
    }

    /// Sets a value.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.put_leased(key, value, 0)
    }

    /// Sets a value under a lease.
    pub fn put_leased(self, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: LeaseId) -> Self {
        self.write(Write::Put { key: key.into(), value: value.into(), lease })
    }

    /// Sets an empty value, unless the transaction does so already.
    pub fn touch(self, key: impl Into<Bytes>) -> Self {
        self.put(key, Bytes::new())
    }

    /// Deletes a key.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.write(Write::Delete { key: key.into() })
    }

    /// Adds a write.
    ///
    /// # Panics
    ///
    /// Panics if the transaction writes the key already, unless both writes are touches.
    pub fn write(mut self, write: Write) -> Self {
        if let Some(earlier) = self.write_of(write.key()) {
            assert!(earlier.is_touch() && write.is_touch(), "{:?} is written twice", write.key());
            return self;
        }

        self.bytes += write.key().len() + OVERHEAD_BYTES;
        if let Write::Put { value, .. } = &write {
            self.bytes += value.len();
        }
        self.writes.push(write);
        self
    }

    /// Adds the guards and writes of another transaction.
    ///
    /// # Panics
    ///
    /// Panics if both transactions write the same key.
    pub fn and(mut self, other: Self) -> Self {
        for guard in other.guards {
            self = self.guard(guard);
        }
        for write in other.writes {
            self = self.write(write);
        }
        self
    }

    /// The write of a key.
    pub fn write_of(&self, key: &[u8]) -> Option<&Write> {
        self.writes.iter().find(|write| *write.key() == key)
    }

    /// Whether [`Txn::and`] takes another transaction, and the result leaves room for a leader's fence.
    pub fn can_take(&self, other: &Self) -> bool {
        let mut write_count = self.writes.len();
        for write in &other.writes {
            match self.write_of(write.key()) {
                None => write_count += 1,
                Some(earlier) if earlier.is_touch() && write.is_touch() => {}
                Some(_) => return false,
            }
        }

        self.guards.len() + other.guards.len() < TXN_OPERATIONS_MAX
            && write_count <= TXN_OPERATIONS_MAX
            && self.bytes + other.bytes + FENCE_BYTES_MAX <= TXN_BYTES_MAX
    }

    /// The guards.
    pub fn guards(&self) -> &[Guard] {
        &self.guards
    }

    /// The writes.
    pub fn writes(&self) -> &[Write] {
        &self.writes
    }

    /// Its approximate size in a request.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether it has no writes.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Whether this transaction and another one together are within etcd's default limits.
    pub fn fits_with(&self, other: &Self) -> bool {
        self.guards.len() + other.guards.len() <= TXN_OPERATIONS_MAX
            && self.writes.len() + other.writes.len() <= TXN_OPERATIONS_MAX
            && self.bytes + other.bytes <= TXN_BYTES_MAX
    }

    /// Whether it is within etcd's default limits.
    pub fn fits(&self) -> bool {
        self.fits_with(&Self::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guard_counts_once_and_sizes_are_bounded() {
        let one = Txn::new().fenced("scheduler", 7).fenced("scheduler", 7).put("a", "1");
        assert_eq!((one.guards().len(), one.writes().len(), one.fits()), (1, 1, true));
        let full = (0..TXN_OPERATIONS_MAX).fold(Txn::new(), |txn, n| txn.put(format!("k{n}"), "v"));
        assert!(full.fits() && !full.fits_with(&one));
        assert!(!Txn::new().put("big", vec![0; TXN_BYTES_MAX]).fits());
    }

    #[test]
    #[should_panic(expected = "is written twice")]
    fn a_key_is_written_once() {
        let _ = Txn::new().put("a", "1").delete("a");
    }
}
