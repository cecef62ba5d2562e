//! The protocol of locks and elections, modelled on etcd's `client/v3/concurrency`.
//!
//! Each candidate creates a key with a lease of its own, and the candidate with the oldest key is the owner. It gives
//! ownership up by revoking the lease. Unlike etcd's candidates, which use a watch, ours poll for their turn.

use super::requests::{created_at, get, get_prefix, is_absent, op_get, op_put, put};
use crate::client::{Client, Failure, Outcome};
use mechi_checker::history::SECOND_NS;
use mechi_checker::history::store::revision;
use mechi_checker::history::value::Value;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use pb::range_request::{SortOrder, SortTarget};
use std::time::Duration;

/// The TTL of a candidate's lease. Candidates never renew it.
const TTL_SECONDS: u64 = 2;

const POLL_INTERVAL: Duration = Duration::from_millis(15);

/// A candidate's key.
#[derive(Clone, Debug)]
pub(super) struct Ownership {
    pub(super) lease: i64,
    pub(super) key: String,
    /// The create revision of the key, which is the fencing token.
    pub(super) fence: i64,
    /// The earliest time at which the lease may end.
    until_ns: u64,
}

impl Ownership {
    /// A comparison that holds as long as the key exists.
    pub(super) fn guard(&self) -> pb::Compare {
        created_at(self.key.clone(), self.fence)
    }
}

/// The prefix of the candidates' keys for the lock or election `name`.
pub(super) fn prefix(name: &str) -> String {
    format!("{name}/")
}

/// Becomes the owner of `name`, and records that as one operation. It waits for at most the TTL of its lease.
///
/// `operation` builds the value to record in the history. Its arguments are the fencing token and the earliest end of
/// the lease, which are `None` until the client is the owner.
pub(super) async fn acquire(
    client: &mut Client,
    name: &str,
    value: &str,
    operation: impl Fn(Option<i64>, Option<u64>) -> Value,
) -> Outcome<Ownership> {
    client.begin(operation(None, None));

    let outcome = match enqueue(client, name, value).await {
        Ok(candidacy) => wait_for_turn(client, name, candidacy).await,
        Err(failure) => Err(failure),
    };

    match &outcome {
        Ok(owned) => client.succeed(operation(Some(owned.fence), Some(owned.until_ns)), Some(owned.fence)),
        Err(failure) => client.fail(operation(None, None), failure),
    }
    outcome
}

/// Creates the candidate's lease and key.
async fn enqueue(client: &mut Client, name: &str, value: &str) -> Outcome<Ownership> {
    // A lease alone does not make the client an owner, so the operation has definitely failed even if the grant took
    // effect.
    let requested_ns = client.recorder().now_ns();
    let granted = client.grant(0, TTL_SECONDS as i64).await.map_err(Failure::into_definite)?;
    let lease = granted.id;
    let until_ns = requested_ns + u64::try_from(granted.ttl).unwrap_or(0) * SECOND_NS;

    let key = format!("{}{lease:x}", prefix(name));
    let create = op_put(pb::PutRequest { lease, ..put(key.clone(), value.to_owned()) });
    match client.txn(vec![is_absent(key.clone())], vec![create], vec![op_get(get(key.clone()))]).await {
        Ok(response) if response.succeeded => Ok(Ownership { lease, key, fence: revision(&response.header), until_ns }),
        Ok(_) => Err(Failure::Definite("the lease's key exists already".into())),
        Err(failure) => {
            withdraw(client, lease).await;
            Err(Failure::Indefinite(failure.reason().to_owned()))
        }
    }
}

/// Waits until the candidate's key is the oldest.
async fn wait_for_turn(client: &mut Client, name: &str, candidacy: Ownership) -> Outcome<Ownership> {
    while client.recorder().now_ns() < candidacy.until_ns {
        match read_owner(client, name).await {
            Ok(Some(owner)) if owner.key == candidacy.key && owner.create_revision == candidacy.fence => {
                return Ok(candidacy);
            }
            // If there is no key, or the oldest key is newer than the candidate's, then the candidate's key has
            // expired.
            Ok(Some(owner)) if owner.create_revision > candidacy.fence => break,
            Ok(None) => break,
            Ok(Some(_)) | Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }

    withdraw(client, candidacy.lease).await;
    Err(Failure::Definite("it did not become the owner within its lease".into()))
}

/// Removes a candidate's key. If that fails, its lease expires soon.
async fn withdraw(client: &mut Client, lease: i64) {
    let _ = client.revoke(lease).await;
}

/// Reads the oldest key of `name`.
pub(super) async fn read_owner(client: &mut Client, name: &str) -> Outcome<Option<KeyValue>> {
    let request = pb::RangeRequest {
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..get_prefix(&prefix(name))
    };
    Ok(client.range(request).await?.kvs.into_iter().next())
}

/// Gives ownership up, and records that as `operation`.
pub(super) async fn release(client: &mut Client, ownership: &Ownership, operation: Value) {
    client.begin(operation.clone());
    match client.revoke(ownership.lease).await {
        Ok(()) => client.succeed(operation, None),
        Err(failure) => client.fail(operation, &failure),
    }
}

/// One time in fifty, pauses an owner for its TTL and up to `extra_ms` more, as a long garbage collection would.
pub(super) async fn maybe_outsleep_lease(client: &mut Client, extra_ms: u64) {
    if client.rng().chance(2) {
        let extra = Duration::from_millis(client.rng().below(extra_ms));
        tokio::time::sleep(Duration::from_secs(TTL_SECONDS) + extra).await;
    }
}
