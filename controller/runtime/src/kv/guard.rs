//! The guards of transactions. Each is one comparison in the store, and prevents one kind of race.

use super::{KeyValue, Revision};
use bytes::Bytes;

/// A condition for a transaction to be committed.
///
/// # Examples
///
/// ```
/// # use mechi_runtime as mechi_controller;
/// use mechi_controller::kv::{Guard, Outcome, Txn, memory::Memory};
///
/// let mut store = Memory::new(1);
/// store.txn(&Txn::new().put("replicas", "3"))?;
///
/// // Two writers have read the same state. Only the first one may write.
/// let unchanged = Guard::Seen { key: "replicas".into(), modified: store.revision() };
/// let first = Txn::new().guard(unchanged.clone()).put("replicas", "4");
/// let second = Txn::new().guard(unchanged).put("replicas", "2");
/// assert!(matches!(store.txn(&first)?, Outcome::Committed(_)));
/// assert!(matches!(store.txn(&second)?, Outcome::Refused { .. }));
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Guard {
    /// The replica still holds the election. Refuses the late writes of a former leader.
    Fence {
        /// The election's key.
        key: Bytes,
        /// Its creation revision.
        token: Revision,
    },
    /// The object did not change since it was read. Prevents lost updates.
    Seen {
        /// The object's key.
        key: Bytes,
        /// The revision of its last change; 0 if it must not exist.
        modified: Revision,
    },
    /// The object still exists and was not replaced by another of the same name. Changes do not matter.
    Alive {
        /// The object's key.
        key: Bytes,
        /// Its creation revision.
        created: Revision,
    },
    /// The object does not exist. Prevents creating it twice.
    Absent {
        /// The object's key.
        key: Bytes,
    },
    /// The key has this version. The scheduler uses it to avoid giving the same free resources of a node to two pods.
    Version {
        /// The key.
        key: Bytes,
        /// Its version; 0 if it must not exist.
        version: i64,
    },
}

/// The state of a guarded key when the transaction was refused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyState {
    /// Its creation revision; 0 if it does not exist.
    pub created: Revision,
    /// The revision of its last change; 0 if it does not exist.
    pub modified: Revision,
    /// Its version; 0 if it does not exist.
    pub version: i64,
}

impl KeyState {
    /// The state of a key; all zeros if the key does not exist.
    pub fn of(item: Option<&KeyValue>) -> Self {
        match item {
            Some(item) => Self { created: item.created, modified: item.modified, version: item.version },
            None => Self::default(),
        }
    }
}

impl Guard {
    /// The guard that a key was last changed at this revision; with 0, that it does not exist.
    pub fn at(key: Bytes, modified: Revision) -> Self {
        if modified == 0 { Self::Absent { key } } else { Self::Seen { key, modified } }
    }

    /// The guarded key.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Fence { key, .. }
            | Self::Seen { key, .. }
            | Self::Alive { key, .. }
            | Self::Absent { key }
            | Self::Version { key, .. } => key,
        }
    }

    /// Whether the guard holds for this state of its key.
    pub fn holds(&self, state: &KeyState) -> bool {
        match self {
            Self::Fence { token, .. } => state.created == *token,
            Self::Seen { modified, .. } => state.modified == *modified,
            Self::Alive { created, .. } => state.created == *created,
            Self::Absent { .. } => state.created == 0,
            Self::Version { version, .. } => state.version == *version,
        }
    }

    /// The guard's name in metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Fence { .. } => "fence",
            Self::Seen { .. } => "seen",
            Self::Alive { .. } => "alive",
            Self::Absent { .. } => "absent",
            Self::Version { .. } => "version",
        }
    }
}
