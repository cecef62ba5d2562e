//! The library's errors.

use crate::kv;
use crate::limits::{CONFLICTS_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX};

/// The result of a reconcile, an effect or a scenario. `?` converts any error into it.
pub type Result<T = (), E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// Why a read or a write of an object failed. Each text names the object as `KIND/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The object does not exist.
    #[error("{0} does not exist")]
    NotFound(String),
    /// The object exists already.
    #[error("{0} exists already")]
    Exists(String),
    /// A name, a label, a size or an owner is not allowed.
    #[error("{0}")]
    Invalid(String),
    /// A stored value does not parse. It never counts as absent.
    #[error("{object} cannot be read: {why}")]
    Unreadable {
        /// The object.
        object: String,
        /// The parser's message.
        why: String,
    },
    /// Others changed the object before each attempt to write it.
    #[error("{0} was changed by others during each of {CONFLICTS_MAX} attempts")]
    Conflict(String),
    /// What a reconcile has read and written does not fit into one transaction.
    #[error(
        "{guards} guards, {writes} writes and {bytes} bytes do not fit into a transaction, which holds \
         {TXN_OPERATIONS_MAX} guards, {TXN_OPERATIONS_MAX} writes and {TXN_BYTES_MAX} bytes: call Step::checkpoint \
         between writes, and read many objects as one list, by their owner or a label"
    )]
    TooLarge {
        /// The number of guards.
        guards: usize,
        /// The number of writes, with those of stamps.
        writes: usize,
        /// The size.
        bytes: usize,
    },
    /// [`Step::checkpoint`](crate::Step::checkpoint) ends the reconcile, which runs again for the rest.
    #[error("the transaction is full")]
    Full,
    /// The store has failed. After [`kv::Error::Unknown`], the write may have happened.
    #[error(transparent)]
    Store(#[from] kv::Error),
}
