//! Transactions: conditions, the operations to execute if they all hold, and the operations to execute otherwise.

use crate::keys::Keys;
use crate::ops::{Delete, Get, Put};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

/// A transaction.
///
/// If all compares hold, the first list of operations is executed, otherwise the second: in order, and in one revision.
///
/// # Examples
///
/// ```
/// use mechi_client::{Compare, Get, Put, Txn};
///
/// # mechi_harness::fixtures::doc_test(async |client| {
/// client.put("config", "old").await?;
/// let read = client.get("config").await?.expect("the key was just written");
///
/// // Writes the key if it has not changed since it was read, and otherwise reads it again.
/// let guarded = Txn::new()
///     .when(Compare::mod_revision("config").equal(read.mod_revision))
///     .and_then(Put::new("config", "new"))
///     .or_else(Get::key("config"));
/// assert!(client.txn(guarded.clone()).await?.succeeded);
/// assert!(!client.txn(guarded).await?.succeeded);
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[must_use = "does nothing until it is sent"]
pub struct Txn(pub(crate) pb::TxnRequest);

impl Txn {
    /// A transaction without compares and operations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a compare.
    pub fn when(mut self, compare: Compare) -> Self {
        self.0.compare.push(compare.0);
        self
    }

    /// Adds an operation to execute if all compares hold.
    pub fn and_then(mut self, op: impl Into<Op>) -> Self {
        self.0.success.push(op.into().0);
        self
    }

    /// Adds an operation to execute if a compare does not hold.
    pub fn or_else(mut self, op: impl Into<Op>) -> Self {
        self.0.failure.push(op.into().0);
        self
    }

    /// The protocol's message.
    pub fn as_request(&self) -> &pb::TxnRequest {
        &self.0
    }
}

impl From<pb::TxnRequest> for Txn {
    fn from(request: pb::TxnRequest) -> Self {
        Self(request)
    }
}

/// One operation of a [`Txn`]: a [`Get`], [`Put`], [`Delete`] or another [`Txn`].
#[derive(Clone, Debug, PartialEq)]
pub struct Op(pub(crate) pb::RequestOp);

impl From<Get> for Op {
    fn from(get: Get) -> Self {
        Self(pb::RequestOp { request: Some(Request::RequestRange(get.0)) })
    }
}

impl From<Put> for Op {
    fn from(put: Put) -> Self {
        Self(pb::RequestOp { request: Some(Request::RequestPut(put.0)) })
    }
}

impl From<Delete> for Op {
    fn from(delete: Delete) -> Self {
        Self(pb::RequestOp { request: Some(Request::RequestDeleteRange(delete.0)) })
    }
}

impl From<Txn> for Op {
    fn from(txn: Txn) -> Self {
        Self(pb::RequestOp { request: Some(Request::RequestTxn(txn.0)) })
    }
}

/// A comparison of a key, or of every key of a range, with a value. [`Compare::version`] and the like create one.
///
/// For a missing key, the version, both revisions and the lease are 0. It has no value, so a comparison of its value
/// never holds.
///
/// # Examples
///
/// ```
/// use mechi_client::{Compare, Keys, Txn};
///
/// # mechi_harness::fixtures::doc_test(async |client| {
/// client.put("phase", "idle").await?;
///
/// let is_idle = Compare::value("phase").equal("idle");
/// let has_no_jobs = Compare::version("jobs/").of(Keys::prefix("jobs/")).equal(0);
/// assert!(client.txn(Txn::new().when(is_idle).when(has_no_jobs)).await?.succeeded);
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Compare(pub(crate) pb::Compare);

/// A comparison without its right side.
#[derive(Clone, Debug)]
#[must_use = "compares with nothing yet"]
pub struct Comparing<V> {
    compare: pb::Compare,
    /// Wraps the right side in the protobuf variant for the property being compared, such as the version or the value.
    wrap: fn(V) -> TargetUnion,
}

impl Compare {
    /// Compares the key's version.
    pub fn version(key: impl Into<Bytes>) -> Comparing<i64> {
        Comparing::new(key, CompareTarget::Version, TargetUnion::Version)
    }

    /// Compares the key's creation revision, which is 0 if the key does not exist.
    pub fn create_revision(key: impl Into<Bytes>) -> Comparing<i64> {
        Comparing::new(key, CompareTarget::Create, TargetUnion::CreateRevision)
    }

    /// Compares the key's modification revision.
    pub fn mod_revision(key: impl Into<Bytes>) -> Comparing<i64> {
        Comparing::new(key, CompareTarget::Mod, TargetUnion::ModRevision)
    }

    /// Compares the value, byte by byte.
    pub fn value(key: impl Into<Bytes>) -> Comparing<Bytes> {
        Comparing::new(key, CompareTarget::Value, TargetUnion::Value)
    }

    /// Compares the key's lease.
    pub fn lease(key: impl Into<Bytes>) -> Comparing<i64> {
        Comparing::new(key, CompareTarget::Lease, TargetUnion::Lease)
    }

    /// The protocol's message.
    pub fn as_request(&self) -> &pb::Compare {
        &self.0
    }
}

impl From<pb::Compare> for Compare {
    fn from(compare: pb::Compare) -> Self {
        Self(compare)
    }
}

impl<V> Comparing<V> {
    fn new(key: impl Into<Bytes>, target: CompareTarget, wrap: fn(V) -> TargetUnion) -> Self {
        Self { compare: pb::Compare { key: key.into(), target: target.into(), ..Default::default() }, wrap }
    }

    /// Compares every key of a range. An empty range counts as a missing key.
    pub fn of(mut self, keys: Keys) -> Self {
        self.compare.key = keys.key;
        self.compare.range_end = keys.end;
        self
    }

    /// Holds if both are equal.
    pub fn equal(self, right: impl Into<V>) -> Compare {
        self.finish(CompareResult::Equal, right)
    }

    /// Holds if they differ.
    pub fn not_equal(self, right: impl Into<V>) -> Compare {
        self.finish(CompareResult::NotEqual, right)
    }

    /// Holds if the compared property is greater than `right`.
    pub fn greater(self, right: impl Into<V>) -> Compare {
        self.finish(CompareResult::Greater, right)
    }

    /// Holds if the compared property is less than `right`.
    pub fn less(self, right: impl Into<V>) -> Compare {
        self.finish(CompareResult::Less, right)
    }

    fn finish(mut self, result: CompareResult, right: impl Into<V>) -> Compare {
        self.compare.result = result.into();
        self.compare.target_union = Some((self.wrap)(right.into()));
        Compare(self.compare)
    }
}
