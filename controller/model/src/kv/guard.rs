//! The five guards of transactions, each one comparison.

use super::{KeyValue, Revision};
use bytes::Bytes;

/// A condition for a transaction to be committed.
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
    /// The key has this version. Prevents binds that do not know of each other.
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

/// The name of [`KeyState`] in version 0.1.0.
#[deprecated(note = "renamed to `KeyState`")]
pub type Seen = KeyState;

impl KeyState {
    /// The state of a key.
    pub fn of(now: Option<&KeyValue>) -> Self {
        now.map_or_else(Self::default, |now| Self {
            created: now.created,
            modified: now.modified,
            version: now.version,
        })
    }
}

impl Guard {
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
    pub fn holds(&self, now: &KeyState) -> bool {
        match self {
            Self::Fence { token, .. } => now.created == *token,
            Self::Seen { modified, .. } => now.modified == *modified,
            Self::Alive { created, .. } => now.created == *created,
            Self::Absent { .. } => now.created == 0,
            Self::Version { version, .. } => now.version == *version,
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
