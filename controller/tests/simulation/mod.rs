//! The common parts of the simulations of the built-in controllers and the scheduler: a store, a random generator,
//! users who change objects, and the auditor, which checks every revision. The replicas and their faults are those of
//! the library's simulation.
//!
//! In reading order: `ablation` (removes guards), `seeds` (runs many seeds), `replicas` (probes the roles), `run` (the
//! phases of a run), and here the fixture.

#![allow(dead_code, unused_imports, reason = "each of the tests that stand on it needs some of it")]

pub(crate) mod ablation;
mod seeds;
pub(crate) mod replicas;
mod run;

pub(crate) use ablation::{Ablation, Part, Without};
pub(crate) use run::{Simulation, run};
pub(crate) use seeds::{Run, Setting, Violation, run_seeds, try_run};

use mechi_controller::api;
use mechi_controller::api::change::{self, Deletion, Owner, Rules, UpdateScope};
use mechi_controller::audit::{Auditor, Finding};
use mechi_controller::cache::Cached;
use mechi_controller::controllers::Now;
use mechi_controller::keys::{self, Kind, ObjectKey};
use mechi_controller::kv::memory::Memory;
use mechi_controller::kv::{Error, KeyValue, Outcome, Txn, Write};
use mechi_controller::scheduler::amounts::Amounts;
use mechi_controller::scheduler::filter::keeps_out;
use mechi_controller::scheduler::table::Needs;
use mechi_controller::types::node::{Namespace, Node};
use mechi_controller::types::pod::Pod;
use mechi_controller::types::resource::Stored;
use mechi_controller::types::time::Time;
use mechi_controller::types::workload::ReplicaSet;
use mechi_harness::rng::Rng;
use mechi_runtime::simulation::{Cluster, START, Story};
use replicas::{Planned, Probes};
use serde_json::json;

/// As in `mechi-control`. The system's allocator takes a seventh of a run.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const CLUSTER: u64 = 0xfeed_beef_0123_4567;

/// Delayed transactions of users and nodes.
const LATE_MAX: usize = 6;

/// A user's finalizer.
pub(crate) const HOLD: &str = "example.com/hold";

/// An audited store with the namespace `a`.
pub(crate) struct Fixture {
    pub(crate) rng: Rng,
    pub(crate) store: Memory,
    pub(crate) auditor: Auditor,
    pub(crate) probes: Probes,
    /// Executes a transaction of a role.
    pub(crate) on_arrival: fn(&mut Self, &Planned) -> Result<Outcome, Error>,
    /// A transaction that `on_arrival` keeps for later.
    pub(crate) held: Option<Txn>,
    story: Story,
    /// Violations in journals and queues.
    pub(crate) found: Vec<Finding>,
    audited: i64,
    pub(crate) ms: u64,
    /// Whether faults have ended.
    pub(crate) quiet: bool,
    is_verbose: bool,
    without: Option<&'static Ablation>,
    /// Delayed transactions of users and nodes.
    late: Vec<Txn>,
    /// Counts created objects, for their uids.
    created: u64,
    /// A violation that the history does not show, since it does not name the authors of changes.
    broken: Option<(&'static str, String)>,
}

impl Fixture {
    pub(crate) fn new(Setting { seed, is_verbose, without }: Setting) -> Self {
        let (store, auditor) = (Memory::new(CLUSTER), Auditor::begin(CLUSTER, vec![], 1));
        let (rng, late) = (Rng::new(seed), Vec::new());
        let mut fixture = Self {
            rng,
            store,
            auditor,
            probes: Probes::default(),
            on_arrival: |fixture, planned| fixture.write(planned.by, &planned.txn),
            held: None,
            story: if is_verbose { Story::kept() } else { Story::default() },
            found: Vec::new(),
            broken: None,
            audited: 1,
            ms: 0,
            quiet: true,
            is_verbose,
            without,
            late,
            created: 0,
        };
        fixture.make::<Namespace>(json!({"metadata": {"name": "a"}}));
        fixture.quiet = false;
        fixture
    }

    /// A cluster without replicas, whose faults follow from the fixture's seed.
    pub(crate) fn cluster(&mut self) -> Cluster {
        Cluster::new(self.rng.below(u64::MAX), None, self.story.clone())
    }

    /// Lets the replicas run for a time.
    pub(crate) fn wait(&mut self, cluster: &mut Cluster, ms: u64) {
        cluster.set_faults(!self.quiet);
        let end_ms = self.ms + ms;
        cluster.run_until(self, end_ms);
    }

    /// Lets the replicas run for a random time. Mostly that ends as soon as one has planned a transaction, so that the
    /// user's next action meets it.
    pub(crate) fn wait_for_race(&mut self, cluster: &mut Cluster) {
        let ms_max = [100, 100, 100, 2_000][self.rng.below(4) as usize];
        let end_ms = self.ms + self.rng.below(ms_max);
        let last_plan =
            if self.rng.below(4) == 0 { u64::MAX } else { self.probes.lock().plan_count + self.rng.below(3) };

        cluster.set_faults(!self.quiet);
        while self.probes.lock().plan_count <= last_plan && cluster.advance(self, end_ms) {}
    }

    /// Whether a liveness rule is expected, or no rule at all.
    pub(crate) fn needs_rest(&self) -> bool {
        self.without.is_none_or(|ablation| ablation.rules.first().is_none_or(|rule| rule.starts_with('L')))
    }

    /// Whether this step of a replica is removed.
    pub(crate) fn is_without(&self, step: &str) -> bool {
        self.without.is_some_and(|ablation| matches!(ablation.without, Without::Step(name) if name == step))
    }

    /// Returns the first violation so far.
    pub(crate) fn check(&self) -> Result<(), Violation> {
        let ms = Some(self.ms);
        if let Some(finding) = self.auditor.findings().first().or(self.found.first()) {
            return Err(Violation { rule: finding.rule.to_owned(), text: finding.to_string(), ms });
        }
        let broken = self.broken.as_ref();
        broken.map_or(Ok(()), |(rule, text)| Err(Violation { rule: (*rule).to_owned(), text: text.clone(), ms }))
    }

    /// Prints what happens, in verbose runs.
    pub(crate) fn log(&self, text: impl FnOnce() -> String) {
        if self.is_verbose {
            for line in self.story.take() {
                println!("{line}");
            }
            println!("{:6} ms, revision {:4}: {}", self.ms, self.store.revision(), text());
        }
    }

    pub(crate) fn now(&self) -> Now {
        Now { ms: self.ms, time: Time((START.as_secs() + self.ms / 1_000) as i64) }
    }

    /// A random number below 10 that selects a fault; 9, which is none, once faults have ended.
    pub(crate) fn fault(&mut self) -> u64 {
        if self.quiet { 9 } else { self.rng.below(10) }
    }

    pub(crate) fn stored<T: Cached>(&self, namespace: &str, name: &str) -> Option<Stored<T>> {
        self.auditor.cache().get::<T>(namespace, name).cloned()
    }

    pub(crate) fn all<T: Cached>(&self) -> Vec<Stored<T>> {
        self.auditor.cache().all::<T>().cloned().collect()
    }

    pub(crate) fn pick<T: Cached>(&mut self) -> Option<Stored<T>> {
        let all = self.all::<T>();
        (!all.is_empty()).then(|| all[self.rng.below(all.len() as u64) as usize].clone())
    }

    /// Passes new revisions to the auditor.
    pub(crate) fn audit(&mut self) {
        if self.audited == self.store.revision() {
            return;
        }
        let (key, end) = (keys::ROOT.into(), keys::prefix_end(keys::ROOT).into());
        let batch =
            self.store.events(&key, &end, self.audited + 1, usize::MAX).expect("audited before it is compacted");
        self.audited = batch.through;
        self.auditor.see(batch);
    }

    /// Lets time pass, and leases expire.
    pub(crate) fn tick(&mut self, ms: u64) {
        self.ms += ms;
        self.store.expire(self.ms);
        self.audit();
    }

    /// Executes a transaction and audits its revision.
    pub(crate) fn write(&mut self, by: &str, txn: &Txn) -> Result<Outcome, Error> {
        let txn = self.without.map_or_else(|| txn.clone(), |ablation| ablation.strip(by, txn));
        let cleaned = self.deletes_active_set(by, &txn);
        let done = self.store.txn(&txn);
        self.audit();
        if matches!(done, Ok(Outcome::Committed(_))) {
            let broken = cleaned.or_else(|| self.deletes_too_many(by, &txn));
            self.broken = self.broken.take().or(broken);
        }
        done
    }

    /// Checks that the Deployment controller deletes only old ReplicaSets without desired pods.
    fn deletes_active_set(&self, by: &str, txn: &Txn) -> Option<(&'static str, String)> {
        let deleted = txn.writes().iter().filter(|write| by == "deployment" && matches!(write, Write::Delete { .. }));
        let sets = deleted.filter_map(|write| ObjectKey::parse(write.key()));
        let mut sets = sets.filter_map(|key| self.auditor.cache().get::<ReplicaSet>(key.namespace(), key.name()));
        let set = sets.find(|set| set.desired_replicas() > 0)?;
        let text =
            format!("{} may have {} pods, and is taken away as an old make", set.metadata.name, set.desired_replicas());
        Some(("clean-up", text))
    }

    /// Checks that a ReplicaSet which deletes a surplus keeps the desired number of active pods.
    fn deletes_too_many(&self, by: &str, txn: &Txn) -> Option<(&'static str, String)> {
        let keys: Vec<ObjectKey> = txn.writes().iter().filter_map(|write| ObjectKey::parse(write.key())).collect();
        let set = keys.iter().find(|key| by == "replicaset" && key.kind == Kind::ReplicaSet)?;
        let cache = self.auditor.cache();
        let is_victim = |key: &ObjectKey| {
            let pod = cache.get::<Pod>(key.namespace(), key.name());
            key.kind == Kind::Pod && pod.is_none_or(|pod| pod.metadata.is_terminating())
        };
        let set = cache.get::<ReplicaSet>(set.namespace(), set.name()).filter(|_| keys.iter().any(is_victim))?;
        let own = cache.owned_by::<Pod>(&set.metadata.uid).filter(|pod| {
            pod.is_active() && pod.metadata.controller().is_some_and(|owner| owner.uid == set.metadata.uid)
        });
        let (kept, desired) = (own.count(), set.desired_replicas());
        let text = || format!("{} keeps {kept} pods, and wants {desired}", set.metadata.name);
        ((kept as i64) < i64::from(desired)).then(|| ("surplus", text()))
    }

    /// A node on which a pending pod could preempt others, computed from the store alone; `None` also if the pod's
    /// policy is Never.
    pub(crate) fn can_preempt(&self, pod: &Pod) -> Option<String> {
        let priority = |pod: &Pod| pod.spec.priority.unwrap_or(0);
        let needs = Needs::of(&pod.spec);
        let fits = |node: &Stored<Node>| {
            let all = self.auditor.cache().on_node(&node.metadata.name);
            let stay = all.filter(|other| !other.has_ended() && priority(other) >= priority(pod));
            let (mut used, mut ports) = (needs.amounts.clone(), needs.ports.clone());
            for other in stay {
                let needs = Needs::of(&other.spec);
                used = used.plus(&needs.amounts);
                ports.extend(needs.ports);
            }
            let has = Amounts::of_node(&node.status.allocatable);
            let is_free = needs.ports.iter().all(|port| ports.iter().filter(|other| *other == port).count() == 1);
            keeps_out(&pod.spec, node).is_none() && has.lacks(&used).is_empty() && used.pods <= has.pods && is_free
        };
        let mut nodes = self.auditor.cache().all::<Node>();
        let found = nodes.find(|node| pod.spec.preemption_policy != "Never" && fits(node));
        found.map(|node| node.metadata.name.clone())
    }

    /// Sends a transaction of a user or a node; some are delayed.
    pub(crate) fn send(&mut self, txn: Txn) {
        if !self.quiet && self.late.len() < LATE_MAX && self.rng.below(4) == 0 {
            self.late.push(txn);
        } else {
            let _ = self.write("user", &txn);
        }
    }

    /// Executes a delayed transaction.
    pub(crate) fn arrive(&mut self) {
        if !self.late.is_empty() {
            let which = self.rng.below(self.late.len() as u64) as usize;
            let txn = self.late.swap_remove(which);
            let done = self.write("user", &txn);
            self.log(|| format!("somebody's late transaction: {done:?}"));
        }
    }

    /// Executes all delayed transactions and ends faults.
    pub(crate) fn end_faults(&mut self) {
        while !self.late.is_empty() {
            self.arrive();
        }
        self.quiet = true;
    }

    /// Random uids would make runs with the same seed differ.
    pub(crate) fn new_uid(&mut self) -> String {
        self.created += 1;
        format!("made-{}", self.created)
    }

    pub(crate) fn make<T: Rules>(&mut self, value: serde_json::Value) {
        let object: T = api::read(value.to_string().as_bytes(), true).expect("an object");
        let namespace = self.stored::<Namespace>("", &object.meta().namespace);
        let uid = self.new_uid();
        let meta = object.meta();
        let owner = |key: ObjectKey| {
            let found = self.auditor.cache().object(&key)?;
            Some(Owner { uid: found.meta()?.uid.clone(), created: found.created(), key })
        };
        let named = meta.owner_references.iter().filter_map(|named| named.key(&meta.namespace));
        let owners: Vec<Owner> = named.filter_map(owner).collect();
        if let Ok((_, txn)) = change::make(object, uid, namespace.as_ref(), &owners, self.now().time) {
            self.send(txn);
        }
    }

    pub(crate) fn modify<T: Rules>(&mut self, object: &Stored<T>, half: UpdateScope, act: impl FnOnce(&mut T)) {
        let mut new = object.to_object();
        act(&mut new);
        if let Ok(Some(txn)) = change::update(object, new, half) {
            self.send(txn);
        }
    }

    pub(crate) fn delete<T: Rules>(&mut self, object: &Stored<T>, how: &Deletion) {
        if let Ok(Some(txn)) = change::delete(object, how, self.now().time) {
            self.send(txn);
        }
    }

    /// Writes an object without validation, like a bind.
    pub(crate) fn put<T: Rules + 'static>(&mut self, object: &Stored<T>, act: impl FnOnce(&mut T)) {
        let mut new = object.to_object();
        act(&mut new);
        self.send(mechi_model::writes::put(Some(object), Some(&new)));
    }

    /// Removes the user's finalizer.
    pub(crate) fn release<T: Rules>(&mut self, object: &Stored<T>) {
        self.log(|| format!("{} is let go", object.key()));
        self.modify(object, UpdateScope::Spec, |new| new.meta_mut().finalizers.retain(|finalizer| finalizer != HOLD));
    }
}
