//! Locks and elections, compatible with etcd's client.
//!
//! Both are a queue of keys under a common prefix, ordered by their create revisions. Each candidate puts one key, with
//! a lease that it keeps alive. The candidate with the oldest key holds the lock, or is the leader. When it deletes its
//! key, or its lease ends, the candidate with the next oldest key takes over. A candidate watches only the key just
//! before its own, so a deletion wakes only one candidate.

use crate::limits::HOLDER_RETRY_PAUSE;
use bytes::Bytes;
use mechi_client::pb::range_request::{SortOrder, SortTarget};
use mechi_client::pb::response_op::Response;
use mechi_client::pb::{RangeResponse, ResponseOp, TxnResponse};
use mechi_client::proto::mvccpb::event::EventType;
use mechi_client::{Client, Compare, Delete, Error, Get, KeepAlive, Put, Txn, WatchOptions};

/// Why a candidate has not reached the front of the queue.
pub(crate) enum WaitError {
    Call(Error),
    /// The candidate's own key was deleted, for example because its lease has ended.
    KeyDeleted,
}

impl From<Error> for WaitError {
    fn from(error: Error) -> Self {
        Self::Call(error)
    }
}

/// A candidate for a lock or for leadership, with its key in the queue.
pub(crate) struct Candidate {
    client: Client,
    prefix: Vec<u8>,
    /// The lease, which is kept alive.
    pub(crate) lease: KeepAlive,
    /// The prefix, followed by the lease's id.
    pub(crate) key: Vec<u8>,
    create_revision: i64,
    /// The revision at which [`Candidate::wait`] confirmed that this key is the oldest.
    pub(crate) held_at: i64,
}

impl Candidate {
    /// Creates a lease of `ttl` seconds, and a key with `value` under `name`.
    pub(crate) async fn enqueue(client: Client, name: &[u8], ttl: i64, value: impl Into<Bytes>) -> Result<Self, Error> {
        let lease_id = client.lease_grant(ttl, 0).await?.id;
        let lease = client.lease_keep_alive(lease_id).await?;

        let prefix = [name, b"/"].concat();
        let key = [&prefix[..], format!("{lease_id:x}").as_bytes()].concat();
        let is_absent = Compare::create_revision(key.clone()).equal(0);
        let put = Put::new(key.clone(), value).lease(lease_id);
        let response = client.txn(Txn::new().when(is_absent).and_then(put).or_else(Get::key(key.clone()))).await?;

        let create_revision = existing_create_revision(&response).unwrap_or_else(|| header_revision(&response));
        Ok(Self { client, prefix, lease, key, create_revision, held_at: create_revision })
    }

    /// Waits until all older keys are deleted.
    pub(crate) async fn wait(&mut self) -> Result<(), WaitError> {
        loop {
            let newest_older_key = Get::prefix(self.prefix.clone())
                .sort(SortTarget::Create, SortOrder::Descend)
                .max_create_revision(self.create_revision - 1)
                .limit(1);
            let response = self.client.get_with(newest_older_key).await?;
            let Some(predecessor) = response.kvs.first() else { break };

            let read_revision = response.header.map_or(0, |header| header.revision);
            wait_for_deletion(&self.client, predecessor.key.clone(), read_revision).await?;
        }

        let own = self.read().await?;
        if own.kvs.is_empty() {
            return Err(WaitError::KeyDeleted);
        }
        self.held_at = own.header.map_or(self.create_revision, |header| header.revision);
        Ok(())
    }

    /// Waits until the next candidate may take over: the key is deleted, or the lease is not confirmed any more.
    pub(crate) async fn deposed(&mut self) {
        let Self { client, key, create_revision, lease, .. } = self;
        let deleted = async || {
            let own = client.get_with(Get::key(key.clone())).await?;
            if !own.kvs.iter().any(|kv| kv.create_revision == *create_revision) {
                return Ok(());
            }
            wait_for_deletion(client, key.clone().into(), own.header.map_or(0, |header| header.revision)).await
        };

        // A failure proves nothing. If it lasts, the lease is lost.
        let deletion = async {
            while deleted().await.is_err() {
                tokio::time::sleep(HOLDER_RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            () = deletion => {}
            _ = lease.lost() => {}
        }
    }

    /// Reads the candidate's key.
    pub(crate) async fn read(&self) -> Result<RangeResponse, Error> {
        self.client.get_with(Get::key(self.key.clone())).await
    }

    /// Deletes the candidate's key, unless it was created anew meanwhile. Returns whether the key has lasted until now.
    pub(crate) async fn leave(&self) -> Result<bool, Error> {
        let is_own = Compare::create_revision(self.key.clone()).equal(self.create_revision);
        let response = self.client.txn(Txn::new().when(is_own).and_then(Delete::key(self.key.clone()))).await?;
        Ok(response.succeeded)
    }
}

async fn wait_for_deletion(client: &Client, key: Bytes, from_revision: i64) -> Result<(), Error> {
    let mut watch = client.watch(WatchOptions::key(key).from_revision(from_revision)).await?;
    while let Some(batch) = watch.next().await {
        if batch?.events().iter().any(|event| event.r#type() == EventType::Delete) {
            return Ok(());
        }
    }
    Err(Error::Closed)
}

/// The create revision of the key, if the transaction found that it existed already.
fn existing_create_revision(response: &TxnResponse) -> Option<i64> {
    let [ResponseOp { response: Some(Response::ResponseRange(range)) }] = response.responses.as_slice() else {
        return None;
    };
    range.kvs.first().map(|kv| kv.create_revision)
}

fn header_revision(response: &TxnResponse) -> i64 {
    response.header.map_or(0, |header| header.revision)
}
