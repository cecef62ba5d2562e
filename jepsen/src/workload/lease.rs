//! Leases that are granted, used, renewed, queried, revoked, or left to expire.

use super::requests::{get, get_prefix, put};
use super::{Counter, Work};
use crate::client::Client;
use mechi_checker::history::store::{Request, Response};
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// The prefix of the keys that have a lease.
pub(super) const PREFIX: &str = "l/";

const LEASES_PER_CLIENT: usize = 4;
const KEYS_PER_LEASE: u64 = 3;

/// Clients ask for TTLs from 1 s up to this. A server raises a TTL that is below its minimum.
const LONGEST_TTL_SECONDS: u64 = 5;

#[derive(Default)]
pub(super) struct Leases {
    /// The ids of the leases that each client still uses, keyed by the client's thread number.
    by_thread: Mutex<BTreeMap<u64, Vec<i64>>>,
    numbers: Counter,
}

impl Work for Leases {
    async fn step(&self, client: &mut Client) -> bool {
        let roll = client.rng().below(100);
        let pick = client.rng().next_u64();

        let own_leases = self.by_thread().entry(client.thread()).or_default().clone();
        let wants_another = roll < 15 && own_leases.len() < LEASES_PER_CLIENT;
        if own_leases.is_empty() || wants_another {
            return self.grant(client).await;
        }

        let id = own_leases[(pick % own_leases.len() as u64) as usize];
        let key = format!("{PREFIX}{id}/{}", client.rng().below(KEYS_PER_LEASE));
        match roll {
            0..45 => self.attach_key(client, id, key).await,
            45..65 => self.keep_alive(client, id).await,
            65..77 => {
                let request = pb::LeaseTimeToLiveRequest { id, keys: client.rng().chance(50) };
                client.send(Request::LeaseTimeToLive(request)).await.is_ok()
            }
            77..81 => {
                self.forget(client, id);
                client.revoke(id).await.is_ok()
            }
            81..85 => {
                // Abandon the lease, so that it expires. Later reads show when its keys disappear.
                self.forget(client, id);
                true
            }
            85..95 => client.range(get(key)).await.is_ok(),
            _ => client.range(get_prefix(PREFIX)).await.is_ok(),
        }
    }
}

impl Leases {
    fn by_thread(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<i64>>> {
        self.by_thread.lock().expect("no panic while locked")
    }

    fn forget(&self, client: &Client, id: i64) {
        self.by_thread().entry(client.thread()).or_default().retain(|own| *own != id);
    }

    /// Grants a lease. Half of the grants choose their id, and the others leave that to the server.
    async fn grant(&self, client: &mut Client) -> bool {
        let unused_id = 1_001 + self.numbers.next();
        let id = if client.rng().chance(50) { unused_id } else { 0 };
        let ttl = 1 + client.rng().below(LONGEST_TTL_SECONDS) as i64;

        let Ok(granted) = client.grant(id, ttl).await else { return false };
        self.by_thread().entry(client.thread()).or_default().push(granted.id);
        true
    }

    async fn attach_key(&self, client: &mut Client, id: i64, key: String) -> bool {
        let value = self.numbers.next().to_string();
        match client.put(pb::PutRequest { lease: id, ..put(key, value) }).await {
            Ok(_) => true,
            Err(failure) if failure.is_refusal_with("lease not found") => {
                self.forget(client, id);
                true
            }
            Err(_) => false,
        }
    }

    async fn keep_alive(&self, client: &mut Client, id: i64) -> bool {
        let outcome = client.send(Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id })).await;

        let has_expired = matches!(&outcome, Ok(Response::LeaseKeepAlive(response)) if response.ttl <= 0);
        if has_expired {
            self.forget(client, id);
        }
        outcome.is_ok()
    }
}
