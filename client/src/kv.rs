//! The calls of etcd's KV service.

use crate::call::Safety;
use crate::client::{Client, calls};
use crate::error::Error;
use crate::list::Listing;
use crate::ops::{Delete, Get, Put};
use crate::pages::Pages;
use crate::txn::Txn;
use bytes::Bytes;
use mechi_proto::{etcdserverpb as pb, mvccpb};

calls! {
    /// Reads keys with options.
    ///
    /// # Examples
    ///
    /// ```
    /// use mechi_client::Get;
    ///
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// let first = client.put("jobs/1", "new").await?.header.unwrap().revision;
    /// client.put("jobs/1", "done").await?;
    /// client.put("jobs/2", "new").await?;
    ///
    /// let now = client.get_with(Get::prefix("jobs/").limit(1)).await?;
    /// assert_eq!((now.kvs.len(), now.count, now.more), (1, 2, true));
    /// let then = client.get_with(Get::key("jobs/1").revision(first)).await?;
    /// assert_eq!(then.kvs[0].value, "new");
    /// # Ok(()) });
    /// ```
    Read get_with(get: Get) = kv.range(get.0) -> pb::RangeResponse;

    /// Writes a key with options.
    ///
    /// # Errors
    ///
    /// [`Error::OutcomeUnknown`] if the request was sent, and got no definite response.
    Write put_with(put: Put) = kv.put(put.0) -> pb::PutResponse;

    /// Deletes keys with options.
    ///
    /// # Errors
    ///
    /// [`Error::OutcomeUnknown`] if the request was sent, and got no definite response.
    ///
    /// # Examples
    ///
    /// ```
    /// use mechi_client::Delete;
    ///
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// client.put("jobs/1", "done").await?;
    /// client.put("jobs/2", "done").await?;
    /// assert_eq!(client.delete_with(Delete::prefix("jobs/")).await?.deleted, 2);
    /// # Ok(()) });
    /// ```
    Write delete_with(delete: Delete) = kv.delete_range(delete.0) -> pb::DeleteRangeResponse;

    /// Compacts the history before `revision`, which can then neither be read nor watched.
    ///
    /// # Examples
    ///
    /// ```
    /// use mechi_client::{Get, Kind};
    ///
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// client.put("color", "red").await?;
    /// let revision = client.put("color", "blue").await?.header.unwrap().revision;
    /// client.compact(revision).await?;
    ///
    /// let error = client.get_with(Get::key("color").revision(revision - 1)).await.unwrap_err();
    /// assert_eq!(error.kind(), Kind::Compacted);
    /// # Ok(()) });
    /// ```
    Write compact(revision: i64) =
        kv.compact(pb::CompactionRequest { revision, physical: false }) -> pb::CompactionResponse;

    /// Like [`Client::compact`], but returns only when the space has been freed.
    Write compact_physical(revision: i64) =
        kv.compact(pb::CompactionRequest { revision, physical: true }) -> pb::CompactionResponse;
}

impl Client {
    /// Reads one key. The read is linearizable: it sees every write that was acknowledged before it began.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<mvccpb::KeyValue>, Error> {
        Ok(self.get_with(Get::key(key)).await?.kvs.pop())
    }

    /// Writes `value` at `key`.
    ///
    /// # Errors
    ///
    /// [`Error::OutcomeUnknown`] if the request was sent, and got no definite response.
    ///
    /// # Examples
    ///
    /// ```
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// client.put("color", "red").await?;
    /// client.put("color", "blue").await?;
    /// let found = client.get("color").await?.unwrap();
    /// assert_eq!((&found.value[..], found.version), (&b"blue"[..], 2));
    /// # Ok(()) });
    /// ```
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<pb::PutResponse, Error> {
        self.put_with(Put::new(key, value)).await
    }

    /// Deletes `key`.
    ///
    /// # Errors
    ///
    /// [`Error::OutcomeUnknown`] if the request was sent, and got no definite response.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<pb::DeleteRangeResponse, Error> {
        self.delete_with(Delete::key(key)).await
    }

    /// Executes a transaction. One that only reads is retried like a read.
    ///
    /// # Errors
    ///
    /// [`Error::OutcomeUnknown`] if the request was sent, and got no definite response.
    ///
    /// # Examples
    ///
    /// ```
    /// use mechi_client::{Compare, Put, Txn};
    ///
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// // Creates the key only if it does not exist.
    /// let claim = |worker: &'static str| {
    ///     Txn::new().when(Compare::create_revision("owner").equal(0)).and_then(Put::new("owner", worker))
    /// };
    /// assert!(client.txn(claim("a")).await?.succeeded);
    /// assert!(!client.txn(claim("b")).await?.succeeded);
    /// # Ok(()) });
    /// ```
    pub async fn txn(&self, txn: Txn) -> Result<pb::TxnResponse, Error> {
        let safety = if only_reads(&txn.0) { Safety::Read } else { Safety::Write };
        self.call(safety, txn.0, |link, message| async move { link.kv().txn(message).await }).await
    }

    /// Lists keys in pages, all at the revision of the first page. The limit of `get` is the size of a page, by default
    /// 500 keys.
    ///
    /// # Examples
    ///
    /// ```
    /// use mechi_client::Get;
    ///
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// for job in 1..=3 {
    ///     client.put(format!("jobs/{job}"), "new").await?;
    /// }
    /// let mut pages = client.get_pages(Get::prefix("jobs/").limit(2));
    /// assert_eq!(pages.next().await?.unwrap().kvs.len(), 2);
    /// // Later pages do not see this write.
    /// client.put("jobs/4", "new").await?;
    /// assert_eq!(pages.all().await?.len(), 1);
    /// # Ok(()) });
    /// ```
    pub fn get_pages(&self, get: Get) -> Pages {
        Pages::new(self.clone(), get)
    }

    /// Lists keys at one revision in a stream, or in pages if the server does not support that.
    pub async fn get_stream(&self, get: Get) -> Result<Listing, Error> {
        Listing::open(self.clone(), get).await
    }
}

/// Whether both branches consist of reads. A nested transaction counts as a write, whatever it holds.
fn only_reads(txn: &pb::TxnRequest) -> bool {
    use pb::request_op::Request;

    txn.success.iter().chain(&txn.failure).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}
