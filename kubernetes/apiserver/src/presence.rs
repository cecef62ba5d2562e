//! Tracks which kubelets and API servers are alive.
//!
//! Each of them has a *presence key*, which is rewritten at every sign of life. Its value is the number of seconds that
//! the owner may stay silent. A kubelet also has a *heartbeat key*, which the node controller watches, and which is
//! created and deleted together with the presence key.
//!
//! Neither key uses a store lease, because a lease would also expire while no API server is running for the kubelet to
//! report to. Instead, each API server counts the seconds of silence that it observes, and deletes expired keys.

use super::ApiServer;
use super::limits::{RETURN_SECONDS_MIN, SILENCE_SECONDS, SILENCE_SECONDS_MAX};
use super::storage::LATEST;
use bytes::Bytes;
use mechi_model::keys;
use mechi_model::kv::{KeyValue, Revision, Txn};
use mechi_model::rules::status::Result;
use mechi_model::rules::write::unchanged;
use std::collections::HashMap;
use std::net::SocketAddrV4;

pub(super) const PREFIX: &str = "/mechi-control/_coord/presence/";
const NODES: &str = "/mechi-control/_coord/presence/nodes/";
const SERVERS: &str = "/mechi-control/_coord/presence/servers/";

/// The value of a heartbeat key that an API server wrote on behalf of a kubelet. The agents of simulated nodes manage
/// their own heartbeat keys, so we delete only keys with this value.
const KUBELET_HEARTBEAT: &str = "kubelet";

impl ApiServer {
    /// Returns the writes that record a kubelet's sign of life.
    ///
    /// `lease_seconds` is the duration of the Lease that the kubelet renews, or `None` if it updates its Node's status.
    pub(super) async fn heartbeat(&self, node: &str, lease_seconds: Option<i64>) -> Result<Txn> {
        let presence_key = format!("{NODES}{node}");
        let heartbeat_key = keys::heartbeat(node);
        let heartbeat = self.read_key(&heartbeat_key, LATEST).await?;

        let seconds = match lease_seconds {
            Some(seconds) => seconds.clamp(1, SILENCE_SECONDS_MAX),
            None => self.read_key(&presence_key, LATEST).await?.as_ref().map_or(SILENCE_SECONDS, allowed_silence),
        };
        let modified = heartbeat.as_ref().map_or(0, |heartbeat| heartbeat.modified);
        let txn = unchanged(heartbeat_key.clone(), modified).put(presence_key, seconds.to_string());

        // A kubelet may take over the name of a simulated node. The simulated node's heartbeat key would then keep the
        // node alive even after the kubelet dies, so a Lease renewal overwrites that key with ours.
        let writes_heartbeat = match heartbeat {
            Some(heartbeat) => heartbeat.value != KUBELET_HEARTBEAT && lease_seconds.is_some(),
            None => true,
        };
        Ok(if writes_heartbeat { txn.put(heartbeat_key, KUBELET_HEARTBEAT) } else { txn })
    }

    /// Writes this server's presence key, which expires after `seconds` of silence.
    pub(super) async fn announce(&self, address: SocketAddrV4, seconds: i64) -> Result<()> {
        self.kv.write(&Txn::new().put(format!("{SERVERS}{address}"), seconds.to_string())).await?;
        Ok(())
    }

    /// Removes a silent kubelet's or server's keys, unless a sign of life has come since `item` was read.
    pub(super) async fn forget(&self, item: &KeyValue) -> Result<()> {
        let key = String::from_utf8_lossy(&item.key).into_owned();
        let mut txn = unchanged(key.clone(), item.modified).delete(item.key.clone());

        if let Some(heartbeat_key) = key.strip_prefix(NODES).map(keys::heartbeat)
            && let Some(heartbeat) = self.read_key(&heartbeat_key, LATEST).await?
            && heartbeat.value == KUBELET_HEARTBEAT
        {
            txn = txn.and(unchanged(heartbeat_key, heartbeat.modified)).delete(heartbeat.key);
        }

        self.kv.write(&txn).await?;
        Ok(())
    }
}

/// The addresses of the servers among the keys of [`PREFIX`].
pub(super) fn servers(items: &[KeyValue]) -> Vec<SocketAddrV4> {
    items.iter().filter_map(server_address).collect()
}

fn server_address(item: &KeyValue) -> Option<SocketAddrV4> {
    let key = str::from_utf8(&item.key).ok()?;
    key.strip_prefix(SERVERS)?.parse().ok()
}

fn allowed_silence(item: &KeyValue) -> i64 {
    str::from_utf8(&item.value).ok().and_then(|text| text.parse().ok()).unwrap_or(SILENCE_SECONDS)
}

/// Counts down the remaining seconds of each presence key.
///
/// It counts ticks instead of reading a clock, so no key expires because this process was paused. After an outage, the
/// caller creates a new `Silences`, which gives every existing key at least [`RETURN_SECONDS_MIN`].
#[derive(Default)]
pub(super) struct Silences {
    /// The store's revision at the first tick.
    first_revision: Option<Revision>,
    countdowns: HashMap<Bytes, Countdown>,
}

struct Countdown {
    /// The revision of the key's last sign of life.
    modified: Revision,
    seconds_left: i64,
}

impl Silences {
    /// Counts one second, and returns the keys that were silent for too long.
    ///
    /// `items` are all keys of [`PREFIX`] at `revision`. Calls must be at least a second apart.
    pub(super) fn tick<'a>(&mut self, items: &'a [KeyValue], revision: Revision) -> Vec<&'a KeyValue> {
        let first_revision = *self.first_revision.get_or_insert(revision);
        let previous = std::mem::take(&mut self.countdowns);

        let mut expired = Vec::new();
        for item in items {
            let seconds_left = match previous.get(&item.key) {
                Some(countdown) if countdown.modified == item.modified => countdown.seconds_left.saturating_sub(1),
                // The key predates our first tick, so its owner may need extra time to reconnect.
                _ if item.modified <= first_revision => allowed_silence(item).max(RETURN_SECONDS_MIN),
                _ => allowed_silence(item),
            };

            self.countdowns.insert(item.key.clone(), Countdown { modified: item.modified, seconds_left });
            if seconds_left <= 0 {
                expired.push(item);
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(modified: Revision) -> [KeyValue; 1] {
        [KeyValue { key: "a".into(), value: "3".into(), modified, ..KeyValue::default() }]
    }

    fn seconds_until_over(silences: &mut Silences, modified: Revision) -> Option<i64> {
        (0..100).find(|_| !silences.tick(&key(modified), modified).is_empty())
    }

    #[test]
    fn a_key_is_over_after_its_seconds_and_each_write_begins_them_anew() {
        let mut silences = Silences::default();
        for modified in [5, 6, 6, 6, 7, 7, 7] {
            assert!(silences.tick(&key(modified), modified).is_empty());
        }
        assert_eq!(seconds_until_over(&mut silences, 8), Some(3));
    }

    #[test]
    fn after_an_outage_a_key_gets_time_to_reconnect() {
        assert_eq!(seconds_until_over(&mut Silences::default(), 5), Some(RETURN_SECONDS_MIN));
    }
}
