//! Simulated nodes, thousands in one process: each registers, keeps a heartbeat, and takes the pods that are bound to
//! it through the stages of a script. All share one cache, and their writes are batched.
//!
//! In reading order: `script` (the stages of pods and their times), `pod` and `node` (what is written), `journal`, and
//! here the fleet. Apart from the times of the next stages a fleet keeps no state: the next stage follows from the pod,
//! so a restarted fleet continues with the pods that it finds.
//!
//! [`NODES_PER_LEASE`] nodes share a lease for their heartbeats, since the nodes of a process end together anyway. Like
//! a kubelet, a node registers once: a deleted node stays deleted.

pub mod script;
mod node;
mod pod;
mod journal;

use crate::audit::journals::Entry;
use crate::cache::{Cache, Changes, ReflectorCache as _};
use crate::control::Now;
use crate::keys::{Coord, Kind, ObjectKey};
use crate::kv::{Error, LeaseId, Outcome, Txn};
use crate::limits::{FAKE_BATCH_MAX, IN_FLIGHT_MAX, NODES_PER_LEASE};
use crate::queue::{Priority, Queue};
use crate::types::node::Node;
use crate::types::pod::{Pod, Resources};
use crate::types::resource::{Resource as _, Stored};
use journal::Journal;
use pod::Stage;
use script::Script;
use std::collections::BTreeMap;

/// The TTL of a heartbeat.
pub const HEARTBEAT_TTL_MS: u64 = 10_000;

/// The template of a fleet's nodes.
#[derive(Clone, Debug, Default)]
pub struct NodeTemplate {
    /// The capacity of each node: `cpu`, `memory`, `pods` and others.
    pub capacity: Resources,
    /// Labels of each node, in addition to its host name.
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
        let member = |(n, name)| (name, Member { group: n / NODES_PER_LEASE, is_registered: false });
        let members: BTreeMap<String, Member> = names.into_iter().enumerate().map(member).collect();
        let leases = vec![None; members.len().div_ceil(NODES_PER_LEASE)];
        Self { template, members, leases, ..Self::default() }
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
        member.map(|_| Txn::new().delete(crate::keys::heartbeat(name)))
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
            let is_ours = |pod: &Stored<Pod>| self.members.contains_key(&pod.spec.node_name);
            match change.key.kind {
                Kind::Pod if cache.get::<Pod>(change.key.namespace(), change.key.name()).is_some_and(is_ours) => {
                    self.queue.add(change.key.clone(), Priority::Change);
                }
                Kind::Pod => {
                    self.timers.remove(&change.key);
                    self.stopped(&change.key);
                }
                Kind::Node => self.node(change.key.name()),
                _ => {}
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
            _ => self.plan_pod(cache, key, now),
        }
    }

    fn plan_node(&mut self, cache: &Cache, name: &str, now: Now) -> Option<Txn> {
        let member = self.members.get_mut(name)?;
        let lease = self.leases[member.group]?;
        let node = cache.get::<Node>("", name);
        if node.is_some() && !member.is_registered {
            member.is_registered = true;
            self.counters.registered += 1;
        }
        match node {
            Some(node) => node::update_existing(cache, node, lease, now.time),
            None if member.is_registered || cache.at() == 0 => None,
            None => node::register(cache, name, &self.template, lease, now.time),
        }
    }

    fn plan_pod(&mut self, cache: &Cache, key: &ObjectKey, now: Now) -> NextStep {
        let pod = cache.get::<Pod>(key.namespace(), key.name());
        let Some(pod) = pod.filter(|pod| self.members.contains_key(&pod.spec.node_name)) else {
            self.timers.remove(key);
            self.stopped(key);
            return NextStep::Nothing;
        };
        let own = pod.metadata.annotations.get(script::ANNOTATION);
        let script = match own.map_or(Ok(self.template.script), |own| self.template.script.amended(own)) {
            Ok(script) => script,
            Err(_) if pod.metadata.is_terminating() => self.template.script,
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
            Stage::Fail | Stage::Crash | Stage::Go => self.stopped(key),
        }
        pod::play(stage, pod, &script, now.time).map_or(NextStep::Nothing, NextStep::Write)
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
