//! Object-safe wrappers for the store's traits. They let the API server use any [`Kv`] without being generic over it,
//! so that the server is compiled only once.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mechi_model::kv::{Batch, Error, Kv, LeaseId, Outcome, Page, Range, Revision, Txn, Watch};
use std::time::Duration;

type Reply<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// The calls of [`Kv`] that the server makes.
pub(crate) trait Backend: Send + Sync {
    fn read(&self, range: Range) -> Reply<'_, Page>;
    fn count_keys(&self, range: Range) -> Reply<'_, usize>;
    fn write<'a>(&'a self, txn: &'a Txn) -> Reply<'a, Outcome>;
    fn follow(&self, key: Bytes, end: Bytes, from: Revision) -> Reply<'_, Box<dyn Changes>>;
    fn lease(&self, ttl: Duration) -> Reply<'_, LeaseId>;
}

/// The object-safe form of [`Watch`].
pub(crate) trait Changes: Send {
    fn batch(&mut self) -> Reply<'_, Batch>;
}

impl<K: Kv> Backend for K {
    fn read(&self, range: Range) -> Reply<'_, Page> {
        Box::pin(self.range(range))
    }

    fn count_keys(&self, range: Range) -> Reply<'_, usize> {
        Box::pin(self.count(range))
    }

    fn write<'a>(&'a self, txn: &'a Txn) -> Reply<'a, Outcome> {
        Box::pin(self.txn(txn))
    }

    fn follow(&self, key: Bytes, end: Bytes, from: Revision) -> Reply<'_, Box<dyn Changes>> {
        Box::pin(async move { Ok(Box::new(self.watch(key, end, from).await?) as Box<dyn Changes>) })
    }

    fn lease(&self, ttl: Duration) -> Reply<'_, LeaseId> {
        Box::pin(self.grant(ttl))
    }
}

impl<W: Watch> Changes for W {
    fn batch(&mut self) -> Reply<'_, Batch> {
        Box::pin(self.next())
    }
}
