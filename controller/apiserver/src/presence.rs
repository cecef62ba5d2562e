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
use mechi_model::objects::status::Result;
use mechi_model::objects::write::unchanged;
use std::collections::HashMap;
use std::net::SocketAddrV4;

pub(super) const PREFIX: &str = "/mechi-control/_coord/presence/";
const NODES: &str = "/mechi-control/_coord/presence/nodes/";
const SERVERS: &str = "/mechi-control/_coord/presence/servers/";

/// The value of a heartbeat key that an API server wrote. Agents that write their own also end their own.
const OF_KUBELET: &str = "kubelet";

impl ApiServer {
    /// The writes that record a kubelet's sign of life. `seconds` is the silence that its Lease allows; `None` for a
    /// write of its node's status.
    pub(super) async fn heartbeat(&self, node: &str, seconds: Option<i64>) -> Result<Txn> {
        let (key, heartbeat) = (format!("{NODES}{node}"), keys::heartbeat(node));
        let held = self.read_key(&heartbeat, 0).await?;
        // A kubelet may take over the name of a simulated node, whose heartbeat would go on without it.
        let is_kept = held.as_ref().is_some_and(|held| held.value == OF_KUBELET || seconds.is_none());
        let seconds = match seconds {
            Some(seconds) => seconds.clamp(1, SILENCE_SECONDS_MAX),
            None => self.read_key(&key, 0).await?.as_ref().map_or(SILENCE_SECONDS, allowed_silence),
        };
        let txn = unchanged(heartbeat.clone(), held.map_or(0, |held| held.modified)).put(key, seconds.to_string());
        Ok(if is_kept { txn } else { txn.put(heartbeat, OF_KUBELET) })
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
        if let Some(heartbeat) = key.strip_prefix(NODES).map(keys::heartbeat)
            && let Some(held) = self.read_key(&heartbeat, 0).await?.filter(|held| held.value == OF_KUBELET)
        {
            txn = txn.and(unchanged(heartbeat, held.modified)).delete(held.key);
        }
        self.kv.write(&txn).await?;
        Ok(())
    }
}

/// The addresses of the servers among the keys of [`PREFIX`].
pub(super) fn servers(items: &[KeyValue]) -> Vec<SocketAddrV4> {
    items.iter().filter_map(|item| str::from_utf8(&item.key).ok()?.strip_prefix(SERVERS)?.parse().ok()).collect()
}

fn allowed_silence(item: &KeyValue) -> i64 {
    str::from_utf8(&item.value).ok().and_then(|text| text.parse().ok()).unwrap_or(SILENCE_SECONDS)
}

/// Counts the silence of each key. It counts looks and reads no clock, so a paused process counts nothing. After an
/// outage a new one is needed.
#[derive(Default)]
pub(super) struct Silences {
    /// The revision of the first look.
    since: Option<Revision>,
    /// The last change of each key, and the seconds that it has left.
    left: HashMap<Bytes, (Revision, i64)>,
}

impl Silences {
    /// Takes the keys of [`PREFIX`], at least a second after the last look. Returns those that were silent too long.
    pub(super) fn look<'a>(&mut self, items: &'a [KeyValue], revision: Revision) -> Vec<&'a KeyValue> {
        let (since, before) = (*self.since.get_or_insert(revision), std::mem::take(&mut self.left));
        let is_over = |item: &&KeyValue| {
            let left = match before.get(&item.key) {
                Some(&(modified, left)) if modified == item.modified => left.saturating_sub(1),
                _ if item.modified <= since => allowed_silence(item).max(RETURN_SECONDS_MIN),
                _ => allowed_silence(item),
            };
            self.left.insert(item.key.clone(), (item.modified, left));
            left <= 0
        };
        items.iter().filter(is_over).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(modified: Revision) -> [KeyValue; 1] {
        [KeyValue { key: "a".into(), value: "3".into(), modified, ..KeyValue::default() }]
    }

    fn seconds_until_over(silences: &mut Silences, modified: Revision) -> Option<i64> {
        (0..100).find(|_| !silences.look(&key(modified), modified).is_empty())
    }

    #[test]
    fn a_key_is_over_after_its_seconds_and_each_write_begins_them_anew() {
        let mut silences = Silences::default();
        for modified in [5, 6, 6, 6, 7, 7, 7] {
            assert!(silences.look(&key(modified), modified).is_empty());
        }
        assert_eq!(seconds_until_over(&mut silences, 8), Some(3));
    }

    #[test]
    fn after_an_outage_a_key_gets_time_to_reconnect() {
        assert_eq!(seconds_until_over(&mut Silences::default(), 5), Some(RETURN_SECONDS_MIN));
    }
}
