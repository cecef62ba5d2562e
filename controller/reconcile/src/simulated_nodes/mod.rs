//! Simulated nodes, thousands in one process: each registers, keeps a heartbeat, and takes the pods that are bound to
//! it through the stages of a script. All share one cache, and their writes are batched.
//!
//! In reading order: `script` (the stages of pods and their times), `addresses`, `node`, `lease` and `pod` (what is
//! written), `journal`, and here the fleet. Apart from the times of the next stages a fleet keeps no state: the next
//! stage follows from the pod, so a restarted fleet continues with the pods that it finds.
//!
//! [`NODES_PER_LEASE`] nodes share a lease for their heartbeats, since the nodes of a process end together anyway. Like
//! a kubelet, a node registers once: a deleted node stays deleted. A fleet gives up a name that a real node has.

pub mod script;
mod addresses;
mod node;
mod lease;
mod pod;
mod journal;

pub use node::HOSTNAME;

use crate::audit::journals::Entry;
use crate::controllers::Now;
use addresses::Addresses;
use journal::Journal;
use lease::Turn;
use mechi_model::cache::{Cache, Changes, Object, ReflectorCache as _};
use mechi_model::keys::{Coord, Kind, ObjectKey};
use mechi_model::kv::{Error, Guard, LeaseId, Outcome, Txn};
use mechi_model::limits::{FAKE_BATCH_MAX, IN_FLIGHT_MAX, NODES_PER_LEASE};
use mechi_model::queue::{Priority, Queue};
use mechi_model::types::node::{Namespace, Node};
use mechi_model::types::pod::{Pod, Resources};
use mechi_model::types::resource::{Resource as _, Stored};
use pod::Stage;
use script::{FullScript, Script};
use std::collections::BTreeMap;

/// The TTL of a heartbeat.
pub const HEARTBEAT_TTL_MS: u64 = 10_000;

pub use mechi_model::types::placement::SIMULATED;

/// The template of a fleet's nodes.
#[derive(Clone, Debug, Default)]
pub struct NodeTemplate {
    /// The capacity of each node: `cpu`, `memory`, `pods` and others.
    pub capacity: Resources,
    /// Labels of each node, in addition to those of a kubelet.
    pub labels: BTreeMap<String, String>,
    /// The script of pods without an annotation.
    pub script: Script,
}

/// The name of [`NodeTemplate`] in version 0.1.0.
#[deprecated(note = "renamed to `NodeTemplate`")]
pub type Make = NodeTemplate;

/// A fleet's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Registered nodes.
    pub registered: u64,
    /// Stages of pods that were written.
    pub stages: u64,
    /// Committed transactions.
    pub committed: u64,
    /// Transactions that a guard refused.
    pub refused: u64,
    /// Transactions with an error or an unknown outcome.
    pub failed: u64,
}

/// A node of the fleet.
#[derive(Clone, Copy, Debug)]
struct Member {
    /// The group of nodes with which it shares a lease.
    group: usize,
    is_registered: bool,
    /// Whether it has had its labels and its address. A user may change them afterwards.
    is_adopted: bool,
    turn: Turn,
}

/// The next stage of a pod.
#[derive(Clone, Copy, Debug)]
struct Timer {
    created: i64,
    stage: Stage,
    due_ms: u64,
}

/// A transaction in flight, and the nodes and pods that it writes.
#[derive(Clone, Debug)]
struct InFlightTxn {
    txn: Txn,
    keys: Vec<ObjectKey>,
}

/// What to do for a node or a pod.
enum NextStep {
    Nothing,
    Later(u64),
    Write(Txn),
}

/// A fleet of simulated nodes.
#[derive(Clone, Debug, Default)]
pub struct Fleet {
    template: NodeTemplate,
    script: FullScript,
    addresses: Addresses,
    members: BTreeMap<String, Member>,
    /// The nodes that are dead and will return, with that time in milliseconds.
    absent: BTreeMap<String, (Member, u64)>,
    leases: Vec<Option<LeaseId>>,
    queue: Queue<ObjectKey>,
    timers: BTreeMap<ObjectKey, Timer>,
    in_flight: BTreeMap<u64, InFlightTxn>,
    next_id: u64,
    counters: Counters,
    /// The journal, if it was asked for.
    journal: Option<Journal>,
}

impl Fleet {
    /// Creates nodes with these names. They register when they have a lease.
    pub fn new(template: NodeTemplate, names: impl IntoIterator<Item = String>) -> Self {
        let names: Vec<String> = names.into_iter().collect();
        let count = names.len();
        let member = |(n, name)| {
            let (group, turn) = (n / NODES_PER_LEASE, Turn::new(n, count));
            (name, Member { group, is_registered: false, is_adopted: false, turn })
        };
        let members: BTreeMap<String, Member> = names.into_iter().enumerate().map(member).collect();
        let leases = vec![None; members.len().div_ceil(NODES_PER_LEASE)];
        Self { script: template.script.into(), template, members, leases, ..Self::default() }
    }

    /// Replaces the template's script.
    pub fn with_script(self, script: FullScript) -> Self {
        Self { script, ..self }
    }

    /// Keeps a journal. The caller must take it ([`Fleet::take_journal`]) before it writes a planned transaction.
    pub fn with_journal(mut self) -> Self {
        let mut journal = Journal::default();
        journal.booted(self.members.keys());
        self.journal = Some(journal);
        self
    }

    /// Takes the journal's lines since the last call; none without [`Fleet::with_journal`].
    pub fn take_journal(&mut self) -> Vec<Entry> {
        self.journal.as_mut().map(Journal::take).unwrap_or_default()
    }

    fn starts(&mut self, key: &ObjectKey, pod: &Stored<Pod>) {
        if let Some(journal) = &mut self.journal {
            journal.starts(key, pod);
        }
    }

    fn stopped(&mut self, key: &ObjectKey) {
        if let Some(journal) = &mut self.journal {
            journal.stopped(key);
        }
    }

    /// The number of leases that the fleet needs, each with a TTL of [`HEARTBEAT_TTL_MS`].
    pub fn groups(&self) -> usize {
        self.leases.len()
    }

    /// Gives a group its first lease, or another one after the last was lost.
    pub fn leased(&mut self, group: usize, lease: LeaseId) {
        self.leases[group] = Some(lease);
        for (name, _) in self.members.iter().filter(|(_, member)| member.group == group) {
            self.queue.add(ObjectKey::new(Kind::Node, "", name), Priority::Change);
        }
    }

    /// Ends a node as a loss of power does: it writes nothing any more. Returns the transaction that deletes its
    /// heartbeat, since other nodes keep their shared lease alive; `None` if the fleet has no such node.
    pub fn kill(&mut self, name: &str) -> Option<Txn> {
        let member = self.members.remove(name).or(self.absent.remove(name).map(|(member, _)| member));
        member.map(|_| Txn::new().delete(mechi_model::keys::heartbeat(name)))
    }

    /// As [`Fleet::kill`], but the node returns at `until_ms` and continues with its pods; `None` if it is dead
    /// already.
    pub fn kill_until(&mut self, name: &str, until_ms: u64) -> Option<Txn> {
        let member = *self.members.get(name)?;
        let txn = self.kill(name);
        self.absent.insert(name.to_owned(), (member, until_ms));
        txn
    }

    /// Brings back the nodes whose time has come. They have missed changes, so they look at all their pods.
    fn revive(&mut self, cache: &Cache, now_ms: u64) {
        self.absent.retain(|name, (member, until_ms)| {
            if *until_ms <= now_ms {
                self.members.insert(name.clone(), *member);
                self.queue.add(ObjectKey::new(Kind::Node, "", name), Priority::Change);
                for pod in cache.on_node(name) {
                    self.queue.add(pod.key(), Priority::Change);
                }
            }
            *until_ms > now_ms
        });
    }

    /// Takes the changes of the cache.
    pub fn changed(&mut self, cache: &Cache, changes: &Changes) {
        for change in &changes.objects {
            if let Some(key) = self.addresses.changed(change) {
                self.queue.add(key, Priority::Change);
            }
            let is_ours = |pod: &Stored<Pod>| self.members.contains_key(&pod.spec.node_name);
            match change.key.kind {
                Kind::Pod if cache.get::<Pod>(change.key.namespace(), change.key.name()).is_some_and(is_ours) => {
                    self.queue.add(change.key.clone(), Priority::Change);
                }
                Kind::Pod => {
                    self.timers.remove(&change.key);
                    self.stopped(&change.key);
                }
                Kind::Node => {
                    let name = change.key.name();
                    self.node(name);
                    if matches!(&change.new, Some(Object::Node(node)) if node::is_real(node))
                        && self.kill(name).is_some()
                    {
                        tracing::warn!(node = name, "a real node has this name, so it is not simulated");
                    }
                }
                Kind::Namespace if change.key.name() == lease::NAMESPACE => {
                    self.members.keys().for_each(|name| self.queue.add(lease::key(name), Priority::Review));
                }
                _ => {}
            }
        }
        for change in cache.any_changes(changes) {
            if lease::is_key(change.key) && self.members.contains_key(change.key.name()) {
                self.queue.add(change.key.clone(), Priority::Review);
            }
        }
        for coord in &changes.coords {
            if let Coord::Heartbeat(name) = coord {
                self.node(name);
            }
        }
        self.queue.reached(cache.at());
    }

    fn node(&mut self, name: &str) {
        if self.members.contains_key(name) {
            self.queue.add(ObjectKey::new(Kind::Node, "", name), Priority::Change);
        }
    }

    /// The next transaction and its id; `None` if there is nothing to write, or [`IN_FLIGHT_MAX`] are in flight.
    pub fn plan(&mut self, cache: &Cache, now: Now) -> Option<(u64, Txn)> {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        self.revive(cache, now.ms);
        let (mut txn, mut keys) = (Txn::new(), Vec::new());
        while keys.len() < FAKE_BATCH_MAX {
            let Some(key) = self.queue.take(now.ms) else { break };
            match self.plan_key(cache, &key, now) {
                NextStep::Nothing => self.queue.done(&key, None),
                NextStep::Later(due_ms) => {
                    self.queue.add_at(key.clone(), due_ms);
                    self.queue.done(&key, None);
                }
                NextStep::Write(more) if txn.fits_with(&more) => {
                    txn = txn.and(more);
                    keys.push(key);
                }
                NextStep::Write(_) => {
                    self.queue.add(key.clone(), Priority::Change);
                    self.queue.done(&key, None);
                    break;
                }
            }
        }
        if keys.is_empty() {
            return None;
        }
        let id = self.next_id;
        self.next_id += 1;
        self.in_flight.insert(id, InFlightTxn { txn: txn.clone(), keys });
        Some((id, txn))
    }

    fn plan_key(&mut self, cache: &Cache, key: &ObjectKey, now: Now) -> NextStep {
        match key.kind {
            Kind::Node => self.plan_node(cache, key.name(), now).map_or(NextStep::Nothing, NextStep::Write),
            Kind::Pod => self.plan_pod(cache, key, now),
            _ => self.plan_lease(cache, key.name(), now),
        }
    }

    fn plan_node(&mut self, cache: &Cache, name: &str, now: Now) -> Option<Txn> {
        let node = cache.get::<Node>("", name);
        if node.is_some_and(|node| node::is_real(node)) {
            // A heartbeat of this fleet would hide the real node's death.
            let key = mechi_model::keys::heartbeat(name);
            let held = cache.coord(&key).filter(|held| self.leases.contains(&Some(held.lease)))?;
            return Some(
                Txn::new().guard(Guard::Seen { key: key.clone().into(), modified: held.modified }).delete(key),
            );
        }
        let member = self.members.get_mut(name)?;
        let lease = self.leases[member.group]?;
        let Some(node) = node else {
            let is_due = !member.is_registered && cache.at() != 0;
            return is_due
                .then(|| node::register(cache, name, &self.template, &mut self.addresses, lease, now.time))?;
        };
        if !member.is_registered {
            member.is_registered = true;
            self.counters.registered += 1;
        }
        if let Some(txn) = node::beat(cache, node, lease) {
            return Some(txn);
        }
        if !member.is_adopted {
            match node::adopt(node, &self.template, &mut self.addresses) {
                None => member.is_adopted = true,
                txn => return txn,
            }
        }
        self.queue.add(lease::key(name), Priority::Review);
        node::report(node, &mut self.addresses, now.time)
    }

    fn plan_lease(&self, cache: &Cache, name: &str, now: Now) -> NextStep {
        let (node, namespace) = (cache.get::<Node>("", name), cache.get::<Namespace>("", lease::NAMESPACE));
        let (Some(member), Some(node), Some(namespace)) = (self.members.get(name), node, namespace) else {
            return NextStep::Nothing;
        };
        let later = NextStep::Later(now.ms + member.turn.wait_ms(now.time));
        lease::renew(cache, node, namespace, member.turn, now.time).map_or(later, NextStep::Write)
    }

    fn plan_pod(&mut self, cache: &Cache, key: &ObjectKey, now: Now) -> NextStep {
        let pod = cache.get::<Pod>(key.namespace(), key.name());
        let Some(pod) = pod.filter(|pod| self.members.contains_key(&pod.spec.node_name)) else {
            self.timers.remove(key);
            self.stopped(key);
            return NextStep::Nothing;
        };
        if let Some(txn) = pod::readdress(pod, cache, &mut self.addresses) {
            return NextStep::Write(txn);
        }
        let own = pod.metadata.annotations.get(script::ANNOTATION);
        let script = match own.map_or(Ok(self.script), |own| self.script.amended(own)) {
            Ok(script) => script,
            Err(_) if pod.metadata.is_terminating() => self.script,
            Err(_) if pod.has_ended() => return NextStep::Nothing,
            Err(why) => {
                self.stopped(key);
                return pod::refuse(pod, &why.to_string(), now.time).map_or(NextStep::Nothing, NextStep::Write);
            }
        };
        // A container that an earlier process started.
        if pod.is_running() && !self.timers.contains_key(key) {
            self.starts(key, pod);
        }
        let Some((stage, wait_ms)) = pod::next(pod, pod.created, &script) else {
            self.timers.remove(key);
            if pod.has_ended() {
                self.stopped(key);
            }
            return NextStep::Nothing;
        };
        let timer = self.timers.get(key).filter(|timer| timer.created == pod.created && timer.stage == stage);
        let due_ms = timer.map_or(now.ms + wait_ms, |timer| timer.due_ms);
        if timer.is_none() {
            self.timers.insert(key.clone(), Timer { created: pod.created, stage, due_ms });
        }
        if due_ms > now.ms {
            return NextStep::Later(due_ms);
        }
        match stage {
            Stage::Start | Stage::BecomeReady => self.starts(key, pod),
            Stage::Succeed | Stage::Fail | Stage::Crash | Stage::Terminate | Stage::Go => self.stopped(key),
        }
        pod::play(stage, pod, &script, (cache, &mut self.addresses), now.time)
            .map_or(NextStep::Nothing, NextStep::Write)
    }

    /// Takes the response to a transaction.
    pub fn answered(&mut self, id: u64, answer: &Result<Outcome, Error>, now: Now) {
        let Some(InFlightTxn { txn, keys }) = self.in_flight.remove(&id) else { return };
        match answer {
            Ok(Outcome::Committed(revision)) => {
                self.counters.committed += 1;
                for key in keys {
                    self.counters.stages += u64::from(key.kind == Kind::Pod);
                    self.queue.done(&key, Some(*revision));
                }
            }
            Ok(Outcome::Refused { seen, .. }) => {
                self.counters.refused += 1;
                let failed = txn.guards().iter().zip(seen).filter(|(guard, seen)| !guard.holds(seen));
                let offenders: BTreeMap<&[u8], i64> =
                    failed.map(|(guard, seen)| (&guard.key()[..], seen.modified)).collect();
                for key in keys {
                    match offenders.get(key.to_string().as_bytes()) {
                        // The object is gone. The cache will show it.
                        Some(0) => {
                            self.queue.failed(&key, now.ms);
                        }
                        Some(modified) => {
                            self.queue.add(key.clone(), Priority::Change);
                            self.queue.done(&key, Some(*modified));
                        }
                        // Its guard held: it goes into the next transaction.
                        None => {
                            self.queue.add(key.clone(), Priority::Change);
                            self.queue.done(&key, None);
                        }
                    }
                }
            }
            // If the transaction was committed, the guards of the next attempt show it.
            Err(_) => {
                self.counters.failed += 1;
                for key in keys {
                    self.queue.failed(&key, now.ms);
                }
            }
        }
    }

    /// When to plan again, if nothing changes before.
    pub fn due_ms(&self) -> Option<u64> {
        let returns = self.absent.values().map(|(_, until_ms)| *until_ms);
        returns.chain(self.queue.next_due_ms()).min().filter(|_| self.in_flight.len() < IN_FLIGHT_MAX)
    }

    /// The counters.
    pub fn counters(&self) -> Counters {
        self.counters
    }
}

#[cfg(test)]
mod tests;
