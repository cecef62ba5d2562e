//! Implements [`Kv`] with a client of etcd's API, connected to Mechi or etcd.

use super::{
    Batch, Error, Guard, KeyState, KeyValue, Kv, LeaseId, Outcome, Page, Range, Revision, Txn, Watch, WatchEvent, Write,
};
use bytes::Bytes;
use mechi_client::{Client, Compare, Delete, Get, Keys, Kind, Put};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb;
use mechi_proto::mvccpb::event::EventType;
use pb::response_op::Response;
use std::time::Duration;

/// A cluster that speaks etcd's API.
///
/// # Examples
///
/// ```no_run
/// # use mechi_runtime as mechi_controller;
/// use mechi_client::{Client, Config};
/// use mechi_controller::kv::Etcd;
///
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// let store = Etcd::new(Client::connect(Config::new(["127.0.0.1:2379"]).require_leader()).await?);
/// # anyhow::Ok(()) })?;
/// # anyhow::Ok(())
/// ```
#[derive(Clone)]
pub struct Etcd {
    client: Client,
}

/// A watch on an [`Etcd`].
pub struct EtcdWatch {
    watch: mechi_client::Watch,
    /// All events up to this revision have been delivered.
    through: Revision,
}

impl Etcd {
    /// Wraps a client. The client should set [`Config::require_leader`](mechi_client::Config::require_leader), so that
    /// its requests fail on a server that has lost its leader.
    pub fn new(client: Client) -> Self {
        Self { client }
    }

    /// Drops the history of all keys before a revision.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::Compacted`] if that history was dropped before.
    pub async fn compact(&self, revision: Revision) -> Result<(), Error> {
        self.client.compact(revision).await.map(drop).map_err(convert_error)
    }
}

/// Converts the error of a read.
fn convert_error(error: mechi_client::Error) -> Error {
    match error {
        mechi_client::Error::WatchCompacted { compact_revision } => Error::Compacted(compact_revision),
        mechi_client::Error::ListCompacted { revision } => Error::Compacted(revision),
        other => match other.kind() {
            Kind::Compacted => Error::Compacted(0),
            Kind::LeaseNotFound => Error::LeaseNotFound,
            Kind::Other
            | Kind::TooManyRequests
            | Kind::NoLeader
            | Kind::LeaderChanged
            | Kind::NotLeader
            | Kind::Stopped
            | Kind::Timeout
            | Kind::NoSpace
            | Kind::UnhealthyCluster => Error::Unavailable(other.to_string()),
            _ => Error::Refused(other.to_string()),
        },
    }
}

/// Converts the error of a write: its outcome is unknown unless the client knows that it was not applied.
fn convert_write_error(error: mechi_client::Error) -> Error {
    match error.outcome() {
        mechi_client::Outcome::Unknown => Error::Unknown(error.to_string()),
        mechi_client::Outcome::NotApplied => convert_error(error),
    }
}

fn key_value(from: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: from.key,
        value: from.value,
        created: from.create_revision,
        modified: from.mod_revision,
        version: from.version,
        lease: from.lease,
    }
}

fn compare(guard: &Guard) -> Compare {
    match guard {
        Guard::Fence { key, token: created } | Guard::Alive { key, created } => {
            Compare::create_revision(key.clone()).equal(*created)
        }
        Guard::Seen { key, modified } => Compare::mod_revision(key.clone()).equal(*modified),
        Guard::Absent { key } => Compare::create_revision(key.clone()).equal(0),
        Guard::Version { key, version } => Compare::version(key.clone()).equal(*version),
    }
}

/// Translates a transaction. If a comparison fails, the request reads every guarded key, so that the caller learns
/// which guards did not hold.
fn txn_request(txn: &Txn) -> mechi_client::Txn {
    let mut request = mechi_client::Txn::new();
    for guard in txn.guards() {
        request = request.when(compare(guard)).or_else(Get::key(guard.key().clone()).keys_only());
    }
    for write in txn.writes() {
        request = match write {
            Write::Put { key, value, lease } => request.and_then(Put::new(key.clone(), value.clone()).lease(*lease)),
            Write::Delete { key } => request.and_then(Delete::key(key.clone())),
        };
    }
    request
}

/// Extracts the state of a guarded key from one of the reads that a refused transaction returns.
fn key_state(read: pb::ResponseOp) -> KeyState {
    let Some(Response::ResponseRange(range)) = read.response else { return KeyState::default() };
    let item = range.kvs.into_iter().next().map(key_value);
    KeyState::of(item.as_ref())
}

impl Kv for Etcd {
    type Watch = EtcdWatch;

    async fn range(&self, range: Range) -> Result<Page, Error> {
        let keys = Keys { key: range.key, end: range.end };
        let get = Get::keys(keys).limit(range.limit as i64).revision(range.revision);
        let answer = self.client.get_with(get).await.map_err(convert_error)?;
        let header = answer.header.unwrap_or_default();
        Ok(Page {
            items: answer.kvs.into_iter().map(key_value).collect(),
            more: answer.more,
            revision: header.revision,
            cluster_id: header.cluster_id,
        })
    }

    async fn count(&self, range: Range) -> Result<usize, Error> {
        let keys = Keys { key: range.key, end: range.end };
        let get = Get::keys(keys).revision(range.revision).count_only();
        let answer = self.client.get_with(get).await.map_err(convert_error)?;
        Ok(answer.count.try_into().unwrap_or_default())
    }

    async fn txn(&self, txn: &Txn) -> Result<Outcome, Error> {
        let answer = self.client.txn(txn_request(txn)).await.map_err(convert_write_error)?;
        let revision = answer.header.map_or(0, |header| header.revision);
        if answer.succeeded {
            return Ok(Outcome::Committed(revision));
        }

        let seen = answer.responses.into_iter().map(key_state).collect();
        Ok(Outcome::Refused { revision, seen })
    }

    async fn watch(&self, key: Bytes, end: Bytes, from: Revision) -> Result<EtcdWatch, Error> {
        let options = mechi_client::WatchOptions::keys(Keys { key, end }).from_revision(from).progress_notify();
        let watch = self.client.watch(options.fragment()).await.map_err(convert_error)?;
        Ok(EtcdWatch { watch, through: from - 1 })
    }

    async fn grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        let seconds = ttl.as_secs().max(1) as i64;
        Ok(self.client.lease_grant(seconds, 0).await.map_err(convert_write_error)?.id)
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        let answer = self.client.lease_keep_alive_once(lease).await.map_err(convert_error)?;
        if answer.ttl > 0 { Ok(()) } else { Err(Error::LeaseNotFound) }
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.client.lease_revoke(lease).await.map_err(convert_write_error)?;
        Ok(())
    }
}

impl Watch for EtcdWatch {
    async fn next(&mut self) -> Result<Batch, Error> {
        let Some(batch) = self.watch.next().await else {
            return Err(Error::Unavailable("the watch is over".to_owned()));
        };
        let batch = batch.map_err(convert_error)?;

        // Ignore responses to progress requests, which have watch id -1. Before etcd 3.5.8, they could report a
        // revision whose events had not been sent yet.
        let is_progress = batch.is_progress() && batch.0.watch_id != -1;
        let header_revision = batch.revision();
        let events: Vec<WatchEvent> = batch.0.events.into_iter().filter_map(event).collect();

        // The header's revision may be ahead of the delivered events, except in a progress notification.
        let delivered = match events.last() {
            Some(last) => last.revision(),
            None if is_progress => header_revision,
            None => 0,
        };
        self.through = self.through.max(delivered);
        Ok(Batch { events, through: self.through })
    }
}

fn event(from: mvccpb::Event) -> Option<WatchEvent> {
    let item = from.kv?;
    if from.r#type == EventType::Delete as i32 {
        Some(WatchEvent::Delete { key: item.key, revision: item.mod_revision })
    } else {
        Some(WatchEvent::Put(key_value(item)))
    }
}
