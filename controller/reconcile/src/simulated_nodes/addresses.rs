//! The addresses of simulated nodes and their pods.
//!
//! All are in 240.0.0.0/5, which is reserved and not routed: traffic that a real node sends to a simulated pod reaches
//! no other machine, and no network of real pods or of Services overlaps it.
//!
//! An address is a hash of its object, or the next one that is free. Two fleets can draw the same address before either
//! sees the other's write; the younger object then gets another.

use mechi_model::cache::{Change, Object};
use mechi_model::digest::{fnv, mix};
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Revision;
use mechi_model::types::node::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The first address of the network.
const NETWORK: u32 = Ipv4Addr::new(240, 0, 0, 0).to_bits();

/// The bits in which its addresses differ.
const HOSTS: u32 = u32::MAX >> 5;

/// The creation of a node that is not stored yet.
pub(super) const UNREGISTERED: Revision = Revision::MAX;

/// The addresses in the cache, also those of other fleets, and those that this fleet has drawn.
#[derive(Clone, Debug, Default)]
pub(super) struct Addresses {
    by_object: BTreeMap<ObjectKey, (Ipv4Addr, Revision)>,
    /// The objects with each address, the oldest first.
    holders: BTreeMap<Ipv4Addr, BTreeSet<(Revision, ObjectKey)>>,
}

impl Addresses {
    /// Takes a change of the cache. Returns an object that needs another address.
    pub(super) fn changed(&mut self, change: &Change) -> Option<ObjectKey> {
        let (address, created) = match &change.new {
            Some(Object::Node(node)) => (of_node(node), node.created),
            Some(Object::Pod(pod)) if !super::pod::uses_host_network(pod) => (parse(&pod.status.pod_ip), pod.created),
            _ => {
                self.release(&change.key);
                return None;
            }
        };
        let address = address?;
        if self.by_object.get(&change.key) != Some(&(address, created)) {
            self.hold(&change.key, address, created);
        }
        self.holders[&address].iter().nth(1).map(|(_, key)| key.clone())
    }

    /// Whether an object has to give up the address that it shows, since an older one has it.
    pub(super) fn is_taken(&self, key: &ObjectKey, address: Ipv4Addr) -> bool {
        self.holders.get(&address).and_then(BTreeSet::first).is_some_and(|(_, oldest)| oldest != key)
    }

    /// The address of an object; draws one if it has none, or an older object has the same.
    pub(super) fn assign(&mut self, key: &ObjectKey, created: Revision) -> Ipv4Addr {
        if let Some(&(address, _)) = self.by_object.get(key).filter(|(_, since)| *since == created)
            && !self.is_taken(key, address)
        {
            return address;
        }
        let first = mix(fnv(key.to_string().bytes().chain(created.to_le_bytes()))) as u32;
        let mut all = (0..=HOSTS).map(|n| Ipv4Addr::from_bits(NETWORK | first.wrapping_add(n) & HOSTS));
        let is_free =
            |address: &Ipv4Addr| !matches!(address.octets(), [.., 0 | 255]) && !self.holders.contains_key(address);
        let address = all.find(is_free).expect("the network has more addresses than a cache has objects");
        self.hold(key, address, created);
        address
    }

    fn hold(&mut self, key: &ObjectKey, address: Ipv4Addr, created: Revision) {
        self.release(key);
        self.by_object.insert(key.clone(), (address, created));
        self.holders.entry(address).or_default().insert((created, key.clone()));
    }

    fn release(&mut self, key: &ObjectKey) {
        let Some((address, created)) = self.by_object.remove(key) else { return };
        let holders = self.holders.get_mut(&address).expect("both maps have the same addresses");
        holders.remove(&(created, key.clone()));
        if holders.is_empty() {
            self.holders.remove(&address);
        }
    }
}

/// Reads an address of the network.
pub(super) fn parse(text: &str) -> Option<Ipv4Addr> {
    text.parse::<Ipv4Addr>().ok().filter(|address| address.to_bits() & !HOSTS == NETWORK)
}

/// A node's address in the network.
pub(super) fn of_node(node: &Node) -> Option<Ipv4Addr> {
    node.status.addresses.iter().find_map(|one| parse(&one.address))
}
