//! Leases for the page, with their time left and their keys.

use super::hex;
use crate::limits::{UI_LEASE_KEYS_MAX, UI_LEASE_READS_MAX, UI_LEASES_MAX};
use crate::quoting::shown;
use futures_util::{StreamExt, TryStreamExt, stream};
use mechi_client::{Client, Error, Kind};
use serde_json::{Value, json};

/// One page by id, beginning at `from`.
pub(super) async fn page(client: &Client, from: u64) -> Result<Value, Error> {
    let mut ids: Vec<_> = client.leases().await?.leases.iter().map(|lease| lease.id as u64).collect();
    ids.sort_unstable();
    let (count, mut listed) = (ids.len(), ids.split_off(ids.partition_point(|id| *id < from)));
    let next = listed.get(UI_LEASES_MAX).map(|id| format!("{id:016x}"));
    listed.truncate(UI_LEASES_MAX);
    let reads = stream::iter(listed).map(|id| one(client, id as i64)).buffered(UI_LEASE_READS_MAX);
    let leases: Vec<Option<Value>> = reads.try_collect().await?;
    Ok(json!({ "count": count, "leases": leases.into_iter().flatten().collect::<Value>(), "next": next }))
}

/// `None` if it has ended meanwhile.
async fn one(client: &Client, id: i64) -> Result<Option<Value>, Error> {
    let (mut lease, has_keys) = match client.lease_time_to_live(id, true).await {
        Err(error) if error.kind() == Kind::PermissionDenied => (client.lease_time_to_live(id, false).await?, false),
        lease => (lease?, true),
    };
    lease.keys.sort();
    let keys = lease.keys.iter().take(UI_LEASE_KEYS_MAX).map(|key| json!({ "name": shown(key), "hex": hex(key) }));
    Ok((lease.ttl >= 0).then(|| {
        json!({
            "id": format!("{id:016x}"),
            "seconds_left": lease.ttl,
            "seconds_granted": lease.granted_ttl,
            "key_count": has_keys.then_some(lease.keys.len()),
            "keys": keys.collect::<Value>(),
        })
    }))
}
