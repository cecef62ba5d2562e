//! The API server's store: in this process, or a cluster. One type for both, so the server is compiled once.

use bytes::Bytes;
use mechi_controller::kv::{Batch, Error, Etcd, Kv, LeaseId, Local, Outcome, Page, Range, Revision, Txn, Watch};
use std::time::Duration;

#[derive(Clone)]
pub(crate) enum Either<L, E> {
    Local(L),
    Etcd(E),
}

pub(crate) type Backend = Either<Local, Etcd>;

macro_rules! either {
    ($value:expr, $inner:ident => $call:expr) => {
        match $value {
            Either::Local($inner) => $call,
            Either::Etcd($inner) => $call,
        }
    };
}

impl Kv for Backend {
    type Watch = Either<<Local as Kv>::Watch, Box<<Etcd as Kv>::Watch>>;

    async fn range(&self, range: Range) -> Result<Page, Error> {
        either!(self, kv => kv.range(range).await)
    }

    async fn txn(&self, txn: &Txn) -> Result<Outcome, Error> {
        either!(self, kv => kv.txn(txn).await)
    }

    async fn watch(&self, key: Bytes, end: Bytes, from: Revision) -> Result<Self::Watch, Error> {
        match self {
            Self::Local(kv) => kv.watch(key, end, from).await.map(Either::Local),
            Self::Etcd(kv) => kv.watch(key, end, from).await.map(Box::new).map(Either::Etcd),
        }
    }

    async fn grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        either!(self, kv => kv.grant(ttl).await)
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        either!(self, kv => kv.keep_alive(lease).await)
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        either!(self, kv => kv.revoke(lease).await)
    }
}

impl<L: Watch, E: Watch> Watch for Either<L, Box<E>> {
    async fn next(&mut self) -> Result<Batch, Error> {
        either!(self, watch => watch.next().await)
    }
}
