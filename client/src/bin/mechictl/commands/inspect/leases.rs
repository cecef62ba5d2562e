//! Lists leases for the web page of `mechictl ui`, with their remaining time and their keys.

use super::hex;
use crate::limits::{UI_LEASE_KEYS_MAX, UI_LEASE_READS_MAX, UI_LEASES_MAX};
use crate::quoting::shown;
use futures_util::{StreamExt, TryStreamExt, stream};
use mechi_client::{Client, Error, Kind};
use serde_json::{Value, json};

/// Returns one page of leases in the order of their ids, beginning at the id `from`.
pub(super) async fn page(client: &Client, from: u64) -> Result<Value, Error> {
    let mut ids: Vec<_> = client.leases().await?.leases.iter().map(|lease| lease.id as u64).collect();
    ids.sort_unstable();
    let count = ids.len();

    ids.retain(|id| *id >= from);
    let next = ids.get(UI_LEASES_MAX).map(|id| format!("{id:016x}"));
    ids.truncate(UI_LEASES_MAX);

    let reads = stream::iter(ids).map(|id| describe(client, id as i64)).buffered(UI_LEASE_READS_MAX);
    let leases: Vec<Option<Value>> = reads.try_collect().await?;
    Ok(json!({ "count": count, "leases": leases.into_iter().flatten().collect::<Value>(), "next": next }))
}

/// Describes one lease; `None` if it has ended meanwhile. The keys are omitted if the user may not read them.
async fn describe(client: &Client, id: i64) -> Result<Option<Value>, Error> {
    let (mut lease, may_read_keys) = match client.lease_time_to_live(id, true).await {
        Err(error) if error.kind() == Kind::PermissionDenied => (client.lease_time_to_live(id, false).await?, false),
        lease => (lease?, true),
    };
    if lease.ttl < 0 {
        return Ok(None);
    }

    lease.keys.sort();
    let keys = lease.keys.iter().take(UI_LEASE_KEYS_MAX).map(|key| json!({ "name": shown(key), "hex": hex(key) }));
    Ok(Some(json!({
        "id": format!("{id:016x}"),
        "seconds_left": lease.ttl,
        "seconds_granted": lease.granted_ttl,
        "key_count": may_read_keys.then_some(lease.keys.len()),
        "keys": keys.collect::<Value>(),
    })))
}
