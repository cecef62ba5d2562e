//! Gets, puts and deletes with their options, for single calls and transactions.

use crate::keys::Keys;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
pub use pb::range_request::{SortOrder, SortTarget};

/// A read of one or many keys.
///
/// # Examples
///
/// ```
/// use mechi_client::{Get, SortOrder, SortTarget};
///
/// # mechi_harness::fixtures::doc_test(async |client| {
/// client.put("jobs/b", "older").await?;
/// client.put("jobs/a", "newer").await?;
///
/// let newest = Get::prefix("jobs/").sort(SortTarget::Mod, SortOrder::Descend).limit(1);
/// assert_eq!(client.get_with(newest).await?.kvs[0].key, "jobs/a");
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, PartialEq)]
#[must_use = "asks nothing until it is sent"]
pub struct Get(pub(crate) pb::RangeRequest);

impl Get {
    /// Reads `key`.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self::keys(Keys::one(key))
    }

    /// Reads all keys with this prefix.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self::keys(Keys::prefix(prefix))
    }

    /// Reads all keys from `key` on.
    pub fn from(key: impl Into<Bytes>) -> Self {
        Self::keys(Keys::from(key))
    }

    /// Reads the keys from `key` up to `end`, without `end` itself.
    pub fn range(key: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self::keys(Keys::range(key, end))
    }

    /// Reads all keys.
    pub fn all() -> Self {
        Self::keys(Keys::all())
    }

    /// Reads a range.
    pub fn keys(keys: Keys) -> Self {
        Self(pb::RangeRequest { key: keys.key, range_end: keys.end, ..Default::default() })
    }

    /// Limits the number of keys; 0 for all.
    pub fn limit(mut self, limit: i64) -> Self {
        self.0.limit = limit;
        self
    }

    /// Reads at `revision`; 0 for the newest.
    pub fn revision(mut self, revision: i64) -> Self {
        self.0.revision = revision;
        self
    }

    /// Sorts the result.
    pub fn sort(mut self, target: SortTarget, order: SortOrder) -> Self {
        self.0.sort_target = target.into();
        self.0.sort_order = order.into();
        self
    }

    /// Reads the state of the member that answers, which may be out of date: faster, and possible without a quorum.
    pub fn serializable(mut self) -> Self {
        self.0.serializable = true;
        self
    }

    /// Omits the values.
    pub fn keys_only(mut self) -> Self {
        self.0.keys_only = true;
        self
    }

    /// Returns only the number of keys.
    pub fn count_only(mut self) -> Self {
        self.0.count_only = true;
        self
    }

    /// Only keys last changed at `revision` or later.
    pub fn min_mod_revision(mut self, revision: i64) -> Self {
        self.0.min_mod_revision = revision;
        self
    }

    /// Only keys last changed at `revision` or before.
    pub fn max_mod_revision(mut self, revision: i64) -> Self {
        self.0.max_mod_revision = revision;
        self
    }

    /// Only keys created at `revision` or later.
    pub fn min_create_revision(mut self, revision: i64) -> Self {
        self.0.min_create_revision = revision;
        self
    }

    /// Only keys created at `revision` or before.
    pub fn max_create_revision(mut self, revision: i64) -> Self {
        self.0.max_create_revision = revision;
        self
    }

    /// The protocol's message.
    pub fn as_request(&self) -> &pb::RangeRequest {
        &self.0
    }
}

impl From<pb::RangeRequest> for Get {
    fn from(request: pb::RangeRequest) -> Self {
        Self(request)
    }
}

/// A write of one key.
///
/// # Examples
///
/// ```
/// use mechi_client::Put;
///
/// # mechi_harness::fixtures::doc_test(async |client| {
/// client.put("color", "red").await?;
///
/// let response = client.put_with(Put::new("color", "blue").prev_kv()).await?;
/// assert_eq!(response.prev_kv.expect("the key existed").value, "red");
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, PartialEq)]
#[must_use = "writes nothing until it is sent"]
pub struct Put(pub(crate) pb::PutRequest);

impl Put {
    /// Writes `value` at `key`.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self(pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() })
    }

    /// Attaches the key to a lease, so that the key is deleted when the lease ends. An `id` of 0 means no lease.
    pub fn lease(mut self, id: i64) -> Self {
        self.0.lease = id;
        self
    }

    /// Returns the previous key-value pair.
    pub fn prev_kv(mut self) -> Self {
        self.0.prev_kv = true;
        self
    }

    /// Keeps the current value and changes only the lease; the new value must be empty.
    pub fn ignore_value(mut self) -> Self {
        self.0.ignore_value = true;
        self
    }

    /// Keeps the current lease.
    pub fn ignore_lease(mut self) -> Self {
        self.0.ignore_lease = true;
        self
    }

    /// The protocol's message.
    pub fn as_request(&self) -> &pb::PutRequest {
        &self.0
    }
}

impl From<pb::PutRequest> for Put {
    fn from(request: pb::PutRequest) -> Self {
        Self(request)
    }
}

/// A delete of one or many keys.
///
/// # Examples
///
/// ```
/// use mechi_client::Delete;
///
/// # mechi_harness::fixtures::doc_test(async |client| {
/// client.put("jobs/1", "done").await?;
///
/// let response = client.delete_with(Delete::prefix("jobs/").prev_kv()).await?;
/// assert_eq!(response.prev_kvs[0].value, "done");
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, PartialEq)]
#[must_use = "deletes nothing until it is sent"]
pub struct Delete(pub(crate) pb::DeleteRangeRequest);

impl Delete {
    /// Deletes `key`.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self::keys(Keys::one(key))
    }

    /// Deletes all keys with this prefix.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self::keys(Keys::prefix(prefix))
    }

    /// Deletes a range.
    pub fn keys(keys: Keys) -> Self {
        Self(pb::DeleteRangeRequest { key: keys.key, range_end: keys.end, prev_kv: false })
    }

    /// Returns the deleted key-value pairs.
    pub fn prev_kv(mut self) -> Self {
        self.0.prev_kv = true;
        self
    }

    /// The protocol's message.
    pub fn as_request(&self) -> &pb::DeleteRangeRequest {
        &self.0
    }
}

impl From<pb::DeleteRangeRequest> for Delete {
    fn from(request: pb::DeleteRangeRequest) -> Self {
        Self(request)
    }
}
