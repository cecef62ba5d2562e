//! The clients that use this member, so that advice can name those that a change would lock out.

use crate::limits::{REMEMBERED_CLIENT_TIME, REMEMBERED_CLIENTS_MAX};
use mechi_report::Client;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Instant;

/// The clients of this process. They outlive a reopening of the member, as their connections do.
pub static CLIENTS: Clients = Clients(Mutex::new(BTreeMap::new()));

/// The clients that are connected, or were recently.
pub struct Clients(Mutex<BTreeMap<Client, Presence>>);

struct Presence {
    connections: usize,
    /// When a connection last began or ended.
    seen: Instant,
}

/// Counts a client as connected until it is dropped.
pub struct Connected {
    clients: &'static Clients,
    client: Client,
}

impl Clients {
    /// Notes a connection of `client`.
    pub fn connect(&'static self, client: Client) -> Connected {
        let mut all = self.0.lock();
        if all.len() >= REMEMBERED_CLIENTS_MAX && !all.contains_key(&client) {
            let longest_away = all.iter().min_by_key(|(_, presence)| (presence.connections > 0, presence.seen));
            let forgotten = longest_away.map(|(client, _)| client.clone()).expect("the table is full");
            all.remove(&forgotten);
        }

        let seen = Instant::now();
        let presence = all.entry(client.clone()).or_insert(Presence { connections: 0, seen });
        *presence = Presence { connections: presence.connections + 1, seen };
        Connected { clients: self, client }
    }

    /// The clients that are connected, or were within [`REMEMBERED_CLIENT_TIME`].
    pub fn recent(&self) -> Vec<Client> {
        let mut all = self.0.lock();
        all.retain(|_, presence| presence.connections > 0 || presence.seen.elapsed() < REMEMBERED_CLIENT_TIME);
        all.keys().cloned().collect()
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        if let Some(presence) = self.clients.0.lock().get_mut(&self.client) {
            *presence = Presence { connections: presence.connections.saturating_sub(1), seen: Instant::now() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_passing_clients_does_not_displace_a_connected_one() {
        let clients: &Clients = Box::leak(Box::new(Clients(Mutex::default())));
        let at = |host: String| Client { host, ..Client::default() };
        let _stays = clients.connect(at("stays".into()));
        for n in 0..2 * REMEMBERED_CLIENTS_MAX {
            drop(clients.connect(at(n.to_string())));
        }

        let recent = clients.recent();
        assert_eq!(recent.len(), REMEMBERED_CLIENTS_MAX);
        assert!(recent.contains(&at("stays".into())));
    }
}
