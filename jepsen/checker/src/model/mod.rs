//! A model of etcd's KV, Txn, Lease and Compact: the specification that responses are compared with.
//!
//! The model is sequential, and simple at the cost of memory. It keeps every version of every key, even after a
//! compaction, so that checkers can read any revision and undo a wrong guess. It shares only the messages with the
//! server, so that the two do not share bugs.
//!
//! It has no clock and makes no choices. Callers pass the lease ids and TTLs that the server has chosen, and must leave
//! out requests that the server would reject before proposing them.
//!
//! # Invariants
//!
//! - A command that changes keys creates exactly one revision. Any other command creates none.
//! - A refused command changes nothing.

mod keys;
mod range;
mod write;
mod txn;
mod quotas;

pub use keys::Change;
pub(crate) use keys::range_contains;

use crate::history::store::{Request, Response, header};
use bytes::Bytes;
use keys::Keys;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request as Command;
use mechi_proto::mvccpb::KeyValue;
use pb::alarm_request::AlarmAction;
use std::collections::{BTreeMap, BTreeSet};
use write::Write;

/// The revision of an empty store.
pub const EMPTY_REVISION: i64 = 1;

/// The revision that the first write creates.
pub const FIRST_WRITE_REVISION: i64 = EMPTY_REVISION + 1;

/// The longest TTL that etcd grants.
const LONGEST_TTL_SECONDS: i64 = 9_000_000_000;

/// An error with etcd's text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum Error {
    #[error("etcdserver: key not found")]
    KeyNotFound,
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    #[error("prefix quota exceeded")]
    QuotaExceeded,
    #[error("there is no such quota rule")]
    QuotaRuleNotFound,
}

/// The outcome of a command in the log.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// A response of the store.
    Store(Response),
    /// The affected alarms.
    Alarm(pb::AlarmResponse),
    /// A member's own command, without a response.
    Internal,
}

/// The whole store at every revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Model {
    keys: Keys,
    revision: i64,
    compact_revision: i64,
    /// The TTL of each lease, by its id.
    leases: BTreeMap<i64, i64>,
    alarms: BTreeSet<Alarm>,
    quotas: quotas::Rules,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Alarm {
    /// The number of a [`pb::AlarmType`].
    kind: i32,
    member_id: u64,
}

impl Default for Model {
    fn default() -> Self {
        Self {
            keys: Keys::default(),
            revision: EMPTY_REVISION,
            compact_revision: -1,
            leases: BTreeMap::new(),
            alarms: BTreeSet::new(),
            quotas: quotas::Rules::default(),
        }
    }
}

/// Reads.
impl Model {
    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the last compaction, or -1 before the first.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// The granted leases and their TTLs.
    pub fn leases(&self) -> &BTreeMap<i64, i64> {
        &self.leases
    }

    /// The changes of one revision, in the order in which they were made.
    pub fn changes(&self, revision: i64) -> impl Iterator<Item = Change> {
        self.keys.changes(revision)
    }

    /// The keys of a lease, in order.
    pub fn attached(&self, lease: i64) -> Vec<Bytes> {
        self.keys.attached(lease)
    }

    /// The newest version of a key.
    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.keys.get(key, self.revision)
    }

    /// Reads a range as `KV.Range` does.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let revision = range::read_revision(request, self.revision);
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        if revision < self.compact_revision {
            return Err(Error::Compacted);
        }
        Ok(self.range_as_of(request, self.revision))
    }

    /// Reads a range as the store did when `newest_revision` was its newest one, and ignores compactions.
    pub fn range_as_of(&self, request: &pb::RangeRequest, newest_revision: i64) -> pb::RangeResponse {
        range::read(&self.keys, request, newest_revision)
    }

    /// Whether all comparisons of a transaction held when `revision` was the newest.
    pub fn compares_hold_as_of(&self, txn: &pb::TxnRequest, revision: i64) -> bool {
        txn.compare.iter().all(|compare| txn::holds(self, compare, revision))
    }
}

/// Direct changes, for checkers that know only the effect of a write, or that need to undo a guess.
impl Model {
    /// Creates the next revision from its changes: each key with its new version, or `None` to delete it.
    pub fn change(&mut self, changes: impl IntoIterator<Item = (Bytes, Option<KeyValue>)>) {
        self.revision += 1;
        for (key, kv) in changes {
            self.keys.set(self.revision, key, kv);
        }
    }

    /// Creates a lease, unless it exists.
    pub fn assume_lease(&mut self, id: i64) {
        self.leases.entry(id).or_insert(0);
    }

    /// Undoes the changes of keys after `revision`. Leases, alarms and the compact revision stay as they are.
    pub fn rollback(&mut self, revision: i64) {
        self.keys.rollback(revision);
        self.revision = self.revision.min(revision);
    }
}

/// Requests and commands.
impl Model {
    /// Responds to a client's request. Returns `None` if the response depends on a clock.
    pub fn respond(&mut self, request: &Request) -> Option<Result<Response, Error>> {
        let command = match request {
            Request::Range(range) => return Some(self.range(range).map(Response::Range)),
            Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_) => return None,
            Request::Put(put) => Command::Put(put.clone()),
            Request::DeleteRange(delete) => Command::DeleteRange(delete.clone()),
            Request::Txn(txn) => Command::Txn(txn.clone()),
            Request::Compaction(compaction) => Command::Compaction(*compaction),
            Request::LeaseGrant(grant) => Command::LeaseGrant(*grant),
            Request::LeaseRevoke(revoke) => Command::LeaseRevoke(*revoke),
        };

        Some(self.apply(&command).map(|outcome| match outcome {
            Outcome::Store(response) => response,
            other => unreachable!("a request to the store has the outcome {other:?}"),
        }))
    }

    /// Applies a command of the log. The headers of its response contain only the revision.
    pub fn apply(&mut self, command: &Command) -> Result<Outcome, Error> {
        if self.quotas.is_empty() {
            return self.apply_without_quotas(command);
        }

        let revision_before = self.revision;
        let keys_before = self.live_keys();
        let outcome = self.apply_without_quotas(command)?;

        if self.quotas.refuses_write(&keys_before, &self.live_keys()) {
            self.rollback(revision_before);
            return Err(Error::QuotaExceeded);
        }
        Ok(outcome)
    }

    fn live_keys(&self) -> quotas::LiveKeys {
        self.keys.range(b"", b"\0", self.revision).map(|kv| (kv.key.clone(), kv.clone())).collect()
    }

    fn apply_without_quotas(&mut self, command: &Command) -> Result<Outcome, Error> {
        if self.is_corrupt() && touches_data(command) {
            return Err(Error::Corrupt);
        }

        Ok(match command {
            Command::Put(put) => Outcome::Store(Response::Put(self.put(put)?)),
            Command::DeleteRange(delete) => Outcome::Store(Response::DeleteRange(self.write().delete(delete))),
            Command::Txn(txn) => Outcome::Store(Response::Txn(txn::apply(self, txn)?)),
            Command::Compaction(compaction) => Outcome::Store(Response::Compaction(self.compact(compaction.revision)?)),
            Command::LeaseGrant(grant) => Outcome::Store(Response::LeaseGrant(self.grant(grant)?)),
            Command::LeaseRevoke(revoke) => Outcome::Store(Response::LeaseRevoke(self.revoke(revoke.id)?)),
            Command::Alarm(alarm) => Outcome::Alarm(self.alarm(alarm)),
            Command::LeaseExpire(expire) => {
                // A client may have revoked the lease since the leader proposed its expiry.
                let _ = self.revoke(expire.id);
                Outcome::Internal
            }
            Command::QuotaSet(set) => {
                if let Some(rule) = &set.rule {
                    self.quotas.set(rule.clone());
                }
                Outcome::Internal
            }
            Command::QuotaDelete(delete) => {
                self.quotas.remove(&delete.prefix, delete.depth).ok_or(Error::QuotaRuleNotFound)?;
                Outcome::Internal
            }
            // The model has no members, users or clock.
            _ => Outcome::Internal,
        })
    }

    fn is_corrupt(&self) -> bool {
        self.alarms.iter().any(|alarm| alarm.kind == pb::AlarmType::Corrupt as i32)
    }

    /// Begins the changes of one command.
    fn write(&mut self) -> Write<'_> {
        Write::new(&mut self.keys, &mut self.revision)
    }

    fn put(&mut self, put: &pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.validate_put(put)?;
        Ok(self.write().put(put))
    }

    fn validate_put(&self, put: &pb::PutRequest) -> Result<(), Error> {
        if put.lease != 0 && !self.leases.contains_key(&put.lease) {
            return Err(Error::LeaseNotFound);
        }
        if needs_existing_key(put) && self.get(&put.key).is_none() {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    fn compact(&mut self, revision: i64) -> Result<pb::CompactionResponse, Error> {
        if revision <= self.compact_revision {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }

        self.compact_revision = revision;
        Ok(pb::CompactionResponse { header: header(self.revision) })
    }

    fn grant(&mut self, grant: &pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse, Error> {
        if grant.id == 0 {
            return Err(Error::LeaseNotFound);
        }
        if grant.ttl > LONGEST_TTL_SECONDS {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&grant.id) {
            return Err(Error::LeaseExists);
        }

        self.leases.insert(grant.id, grant.ttl);
        Ok(pb::LeaseGrantResponse { header: header(self.revision), id: grant.id, ttl: grant.ttl, error: String::new() })
    }

    fn revoke(&mut self, id: i64) -> Result<pb::LeaseRevokeResponse, Error> {
        self.leases.remove(&id).ok_or(Error::LeaseNotFound)?;
        self.delete_attached(id);
        Ok(pb::LeaseRevokeResponse { header: header(self.revision) })
    }

    /// Deletes the keys of a lease, as a revoke or an expiry does. If it has none, there is no new revision.
    pub(crate) fn delete_attached(&mut self, lease: i64) {
        let keys = self.attached(lease);
        let mut write = self.write();
        for key in keys {
            write.set(key, None);
        }
    }

    fn alarm(&mut self, request: &pb::AlarmRequest) -> pb::AlarmResponse {
        use pb::AlarmType::{Corrupt, Nospace};

        let requested = Alarm { kind: request.alarm, member_id: request.member_id };
        let affected = match (AlarmAction::try_from(request.action), pb::AlarmType::try_from(request.alarm)) {
            (Ok(AlarmAction::Get), Ok(pb::AlarmType::None)) => self.alarms.iter().copied().collect(),
            (Ok(AlarmAction::Get), _) => {
                self.alarms.iter().copied().filter(|alarm| alarm.kind == requested.kind).collect()
            }
            (Ok(AlarmAction::Activate), Ok(Nospace | Corrupt)) => {
                self.alarms.insert(requested);
                vec![requested]
            }
            (Ok(AlarmAction::Deactivate), _) => self.alarms.take(&requested).into_iter().collect(),
            _ => vec![],
        };

        let alarms = affected.iter().map(|alarm| pb::AlarmMember { member_id: alarm.member_id, alarm: alarm.kind });
        pb::AlarmResponse { header: header(0), alarms: alarms.collect() }
    }
}

/// Whether a corruption alarm blocks the command.
fn touches_data(command: &Command) -> bool {
    matches!(
        command,
        Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Compaction(_)
            | Command::LeaseGrant(_)
            | Command::LeaseRevoke(_)
            | Command::LeaseExpire(_)
    )
}

/// Whether a put keeps the key's value or lease.
fn needs_existing_key(put: &pb::PutRequest) -> bool {
    put.ignore_value || put.ignore_lease
}
