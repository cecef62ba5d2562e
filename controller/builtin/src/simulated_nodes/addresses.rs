//! The addresses of simulated nodes and their pods.
//!
//! All are in 240.0.0.0/5, which is reserved and not routed: traffic that a real node sends to a simulated pod reaches
//! no other machine, and no network of real pods or of Services overlaps it.
//!
//! An object's address is derived from a hash of its key and creation revision. If that address is taken, the next free
//! one is used. Two fleets can choose the same address before either sees the other's write; the younger object then
//! gets a new address.

use super::pod::uses_host_network;
use mechi_model::cache::{Change, Object};
use mechi_model::digest::{fnv, mix};
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Revision;
use mechi_model::types::node::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The first address of the network.
const NETWORK: u32 = Ipv4Addr::new(240, 0, 0, 0).to_bits();

/// The host bits of an address in the network.
const HOST_MASK: u32 = u32::MAX >> 5;

/// Stands in for the creation revision of a node that is not stored yet, so that the node counts as the youngest
/// object.
pub(super) const UNREGISTERED: Revision = Revision::MAX;

/// All addresses in use: those in the cache, including other fleets', and those that this fleet has chosen but not yet
/// stored.
///
/// Both maps always hold the same assignments.
#[derive(Clone, Debug, Default)]
pub(super) struct Addresses {
    by_object: BTreeMap<ObjectKey, Assignment>,
    /// The objects with each address. The oldest comes first, and keeps the address.
    holders: BTreeMap<Ipv4Addr, BTreeSet<Holder>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Assignment {
    address: Ipv4Addr,
    /// The creation revision, which distinguishes the object from others with the same name.
    created: Revision,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Holder {
    created: Revision,
    key: ObjectKey,
}

impl Addresses {
    /// Takes a change of the cache. If two objects have the same address now, it returns the younger one.
    pub(super) fn observe(&mut self, change: &Change) -> Option<ObjectKey> {
        // If the object's status has no address yet, return early, so that it keeps any address already chosen for it.
        let assignment = match &change.new {
            Some(Object::Node(node)) => Assignment { address: of_node(node)?, created: node.created },
            Some(Object::Pod(pod)) if !uses_host_network(pod) => {
                Assignment { address: parse(&pod.status.pod_ip)?, created: pod.created }
            }
            _ => {
                self.release(&change.key);
                return None;
            }
        };

        if self.by_object.get(&change.key) != Some(&assignment) {
            self.hold(&change.key, assignment);
        }
        let second_oldest = self.holders[&assignment.address].iter().nth(1)?;
        Some(second_oldest.key.clone())
    }

    /// Whether an older object also has `address`, in which case the object at `key` needs a new one.
    pub(super) fn has_older_holder(&self, key: &ObjectKey, address: Ipv4Addr) -> bool {
        self.holders.get(&address).and_then(BTreeSet::first).is_some_and(|oldest| oldest.key != *key)
    }

    /// The address of an object. It draws a new one if the object has none, or an older object has the same address.
    pub(super) fn assign(&mut self, key: &ObjectKey, created: Revision) -> Ipv4Addr {
        if let Some(current) = self.by_object.get(key)
            && current.created == created
            && !self.has_older_holder(key, current.address)
        {
            return current.address;
        }

        let first_host = mix(fnv(key.to_string().bytes().chain(created.to_le_bytes()))) as u32;
        let address = (0..=HOST_MASK)
            .map(|offset| Ipv4Addr::from_bits(NETWORK | (first_host.wrapping_add(offset) & HOST_MASK)))
            .find(|&address| self.is_free(address))
            .expect("the network has more addresses than a cache has objects");
        self.hold(key, Assignment { address, created });
        address
    }

    fn is_free(&self, address: Ipv4Addr) -> bool {
        let looks_like_network_or_broadcast = matches!(address.octets(), [.., 0 | 255]);
        !looks_like_network_or_broadcast && !self.holders.contains_key(&address)
    }

    fn hold(&mut self, key: &ObjectKey, assignment: Assignment) {
        self.release(key);
        self.by_object.insert(key.clone(), assignment);

        let holder = Holder { created: assignment.created, key: key.clone() };
        self.holders.entry(assignment.address).or_default().insert(holder);
    }

    fn release(&mut self, key: &ObjectKey) {
        let Some(Assignment { address, created }) = self.by_object.remove(key) else { return };

        let holders = self.holders.get_mut(&address).expect("both maps have the same addresses");
        let was_holder = holders.remove(&Holder { created, key: key.clone() });
        assert!(was_holder, "both maps have {key} with {address}");
        if holders.is_empty() {
            self.holders.remove(&address);
        }
    }
}

/// Reads an address; `None` unless it is in the network.
pub(super) fn parse(text: &str) -> Option<Ipv4Addr> {
    text.parse::<Ipv4Addr>().ok().filter(|address| (address.to_bits() & !HOST_MASK) == NETWORK)
}

/// A node's address in the network.
pub(super) fn of_node(node: &Node) -> Option<Ipv4Addr> {
    node.status.addresses.iter().find_map(|entry| parse(&entry.address))
}
