//! Which kubelets and API servers are alive. Each has a key that is rewritten with every sign of life; its value is
//! the number of seconds for which it may be silent.
//!
//! A kubelet's key comes and goes together with the heartbeat key that the node controller watches. Neither is under a
//! lease of the store: that would also expire while no API server runs that the kubelet could reach. Instead each
//! serving API server counts the seconds of silence that it has seen itself.

use super::ApiServer;
use super::limits::{RETURN_SECONDS_MIN, SILENCE_SECONDS, SILENCE_SECONDS_MAX};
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

/// The value of a heartbeat key that an API server wrote. Agents that write their own also end their own.
const OF_KUBELET: &str = "kubelet";

impl ApiServer {
    /// Returns the writes that record a kubelet's sign of life.
    ///
    /// `lease_seconds` is the silence that its Lease allows, or `None` for a write of its node's status.
    pub(super) async fn heartbeat(&self, node: &str, lease_seconds: Option<i64>) -> Result<Txn> {
        let presence_key = format!("{NODES}{node}");
        let heartbeat_key = keys::heartbeat(node);
        let heartbeat = self.read_key(&heartbeat_key, 0).await?;

        let seconds = match lease_seconds {
            Some(seconds) => seconds.clamp(1, SILENCE_SECONDS_MAX),
            None => self.read_key(&presence_key, 0).await?.as_ref().map_or(SILENCE_SECONDS, allowed_silence),
        };
        let modified = heartbeat.as_ref().map_or(0, |heartbeat| heartbeat.modified);
        let txn = unchanged(heartbeat_key.clone(), modified).put(presence_key, seconds.to_string());

        // A kubelet may take over the name of a simulated node, whose heartbeat would go on without it. So the renewal
        // of a Lease replaces a heartbeat that an agent wrote.
        let writes_heartbeat = match heartbeat {
            Some(heartbeat) => heartbeat.value != OF_KUBELET && lease_seconds.is_some(),
            None => true,
        };
        Ok(if writes_heartbeat { txn.put(heartbeat_key, OF_KUBELET) } else { txn })
    }

    /// Records that this server answers at an address.
    pub(super) async fn announce(&self, address: SocketAddrV4, seconds: i64) -> Result<()> {
        self.kv.write(&Txn::new().put(format!("{SERVERS}{address}"), seconds.to_string())).await?;
        Ok(())
    }

    /// Removes a silent kubelet's or server's keys, unless a sign of life has come since `item` was read.
    pub(super) async fn forget(&self, item: &KeyValue) -> Result<()> {
        let key = String::from_utf8_lossy(&item.key).into_owned();
        let mut txn = unchanged(key.clone(), item.modified).delete(item.key.clone());

        if let Some(heartbeat_key) = key.strip_prefix(NODES).map(keys::heartbeat)
            && let Some(heartbeat) = self.read_key(&heartbeat_key, 0).await?
            && heartbeat.value == OF_KUBELET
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

/// Counts down the silence that each key is allowed.
///
/// It counts ticks and reads no clock, so a paused process counts nothing. After an outage, the caller starts over with
/// a new value, which gives every key at least [`RETURN_SECONDS_MIN`].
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
