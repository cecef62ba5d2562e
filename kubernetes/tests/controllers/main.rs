//! Simulates three replicas of the controllers with crashes, delays, lost messages and compactions, and machines that
//! fail. The auditor checks every revision, and in the end the desired state must be reached.
//!
//! `MECHI_TEST_SEED=7` runs one seed and prints what happens.

#[path = "../../../controller/tests/simulation/mod.rs"]
mod simulation;
#[path = "../../../controller/tests/simulation/nodes.rs"]
mod nodes;
mod http;
mod workloads;
mod ablations;

use mechi_controller::api::change::{Deletion, UpdateScope, attempt, generated};
use mechi_controller::audit::watch::Watcher;
use mechi_controller::cache::{Cache, Reflector};
use mechi_controller::controllers::Event;
use mechi_controller::controllers::dispatch::{Dispatcher, PlanResult, Task};
use mechi_controller::controllers::reconciler::Reconciler;
use mechi_controller::events::{self, Recorder};
use mechi_controller::keys::{self, Kind, ObjectKey};
use mechi_controller::kv::{Error, Range, Txn};
use mechi_controller::types::event::Event as EventObject;
use mechi_controller::types::meta::ObjectMeta;
use mechi_controller::types::node::{Namespace, Node};
use mechi_controller::types::pod::Pod;
use mechi_controller::types::resource::Stored;
use mechi_controller::types::workload::{Deployment, ReplicaSet};
use nodes::{LEAVE, Machines};
use serde_json::json;
use simulation::{Fixture, HOLD, Setting, Simulation, run, run_seeds};

const REPLICAS: usize = 3;

/// A replica of the controllers. There is no leader: all act at the same time.
struct Replica {
    reflector: Reflector<Cache>,
    cache: Cache,
    dispatcher: Dispatcher,
    watcher: Watcher,
    recorder: Recorder,
    /// Plans with their remaining transactions in order, and the events to record once they are committed.
    busy: Vec<(Task, Vec<Txn>, Vec<Event>)>,
}

impl Replica {
    fn new(name: u64) -> Self {
        Self {
            reflector: Reflector::default(),
            cache: Cache::default(),
            dispatcher: Dispatcher::new(Reconciler::ALL.to_vec()),
            watcher: Watcher::default(),
            recorder: Recorder::new(&format!("controllers-{name}")),
            busy: Vec::new(),
        }
    }
}

struct Controllers {
    fixture: Fixture,
    machines: Machines,
    kubectl: http::Users,
    /// What users do beside [`http::Users::act`].
    user: fn(&mut Self),
    /// The kind of workload that the users of `workloads` prefer.
    focus: u64,
    created: u64,
    replicas: Vec<Replica>,
}

impl Controllers {
    /// A random action of a user.
    fn user(&mut self) {
        // A race that chance alone hardly ever causes: a pod goes while a plan counts on it. A pod that terminates
        // still exists, so the two ways of deleting it test different guards.
        if let Some(pod) = self.pod_that_a_plan_keeps() {
            let grace = if self.fixture.rng.below(2) == 0 { Some(0) } else { None };
            self.fixture.log(|| format!("a user deletes {}, with the grace period {grace:?}", pod.metadata.name));
            return self.fixture.delete(&pod, &Deletion { grace, ..Deletion::default() });
        }

        match self.fixture.rng.below(16) {
            0..3 => {
                let (name, replicas) = (["web", "db"][self.fixture.rng.below(2) as usize], self.fixture.rng.below(6));
                let strategy = match self.fixture.rng.below(3) {
                    0 => json!({"type": "Recreate"}),
                    1 => json!({"rollingUpdate": {"maxSurge": self.fixture.rng.below(3), "maxUnavailable": 1}}),
                    _ => json!({"rollingUpdate": {"maxSurge": "50%", "maxUnavailable": self.fixture.rng.below(2)}}),
                };
                // Some pods tolerate an unreachable node or a user's taint for a short time, some for ever.
                let toleration = |key: &str, seconds: Option<i64>| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
                let mut tolerations = match self.fixture.rng.below(3) {
                    0 => vec![],
                    _ => vec![
                        toleration("node.kubernetes.io/unreachable", Some(3)),
                        toleration("node.kubernetes.io/not-ready", Some(3)),
                    ],
                };
                match self.fixture.rng.below(3) {
                    0 => {}
                    1 => tolerations.push(toleration(LEAVE, Some(3))),
                    _ => tolerations.push(toleration(LEAVE, None)),
                }
                let kept = self.fixture.rng.below(3);
                self.fixture.log(|| format!("a user makes {name} with {replicas} pods"));
                self.fixture.make::<Deployment>(json!({
                    "metadata": {"name": name, "namespace": "a"},
                    "spec": {
                        "replicas": replicas, "strategy": strategy, "revisionHistoryLimit": kept,
                        "selector": {"matchLabels": {"app": name}},
                        "template": {"metadata": {"labels": {"app": name}}, "spec": {
                            "tolerations": tolerations, "containers": [{"name": "c", "image": "1"}],
                        }},
                    },
                }));
            }
            3..6 => {
                let replicas = self.fixture.rng.below(6) as i32;
                if let Some(deployment) = self.fixture.pick::<Deployment>() {
                    self.fixture.log(|| format!("a user scales {} to {replicas}", deployment.metadata.name));
                    self.fixture.modify(&deployment, UpdateScope::Spec, |new| new.spec.replicas = Some(replicas));
                }
            }
            6..8 => {
                let image = self.fixture.rng.below(4).to_string();
                if let Some(deployment) = self.fixture.pick::<Deployment>() {
                    self.fixture.log(|| format!("a user wants image {image} in {}", deployment.metadata.name));
                    self.fixture.modify(&deployment, UpdateScope::Spec, |new| {
                        new.spec.template.spec.containers[0].image = image
                    });
                }
            }
            8 => {
                if let Some(pod) = self.fixture.pick::<Pod>() {
                    self.fixture.log(|| format!("a user deletes {}", pod.metadata.name));
                    self.fixture.delete(&pod, &Deletion::default());
                }
            }
            9 => {
                let orphans = self.fixture.rng.below(3) == 0;
                if let Some(deployment) = self.fixture.pick::<Deployment>() {
                    self.fixture.log(|| format!("a user deletes {}, orphans {orphans}", deployment.metadata.name));
                    self.fixture.delete(&deployment, &Deletion { orphans, ..Deletion::default() });
                }
            }
            10..12 => self.take_name(),
            12 => {
                if let Some(deployment) = self.fixture.pick::<Deployment>() {
                    let name = format!("own-{}", self.fixture.rng.below(3));
                    self.fixture.log(|| format!("a user makes pod {name} for {}", deployment.metadata.name));
                    let owner = json!({
                        "apiVersion": "apps/v1", "kind": "Deployment", "name": deployment.metadata.name,
                        "uid": deployment.metadata.uid, "controller": true,
                    });
                    self.fixture.make::<Pod>(json!({
                        "metadata": {"name": name, "namespace": "a", "ownerReferences": [owner]},
                        "spec": {"containers": [{"name": "c", "image": "1"}]},
                    }));
                }
            }
            13 => match self.fixture.stored::<Namespace>("", "a") {
                Some(namespace) if self.fixture.rng.below(4) == 0 => {
                    self.fixture.log(|| "a user deletes the namespace".to_owned());
                    self.fixture.delete(&namespace, &Deletion::default());
                }
                Some(_) => {}
                None => self.fixture.make::<Namespace>(json!({"metadata": {"name": "a"}})),
            },
            14 => {
                if let Some(node) = self.fixture.pick::<Node>() {
                    self.fixture.log(|| format!("a user taints {}, or takes the taint away", node.metadata.name));
                    nodes::taint(&mut self.fixture, &node);
                }
            }
            _ => {
                // A finalizer keeps an object when it is deleted; it can still be changed.
                if let Some(pod) = self.fixture.pick::<Pod>().filter(|pod| !pod.metadata.is_terminating()) {
                    self.fixture.log(|| format!("a user holds {}", pod.metadata.name));
                    self.fixture.modify(&pod, UpdateScope::Spec, |new| new.metadata.finalizers.push(HOLD.to_owned()));
                }
            }
        }
    }

    /// A pod that a ReplicaSet's transaction in flight guards and does not write.
    fn pod_that_a_plan_keeps(&self) -> Option<Stored<Pod>> {
        let plans = self.replicas.iter().flat_map(|replica| &replica.busy);
        let txns = plans.filter(|(task, ..)| task.0.name() == "replicaset").flat_map(|(_, txns, _)| txns);
        let guards = txns.flat_map(|txn| {
            txn.guards().iter().filter(|guard| txn.writes().iter().all(|write| write.key() != guard.key()))
        });

        let mut keys = guards.filter_map(|guard| ObjectKey::parse(guard.key())).filter(|key| key.kind == Kind::Pod);
        keys.find_map(|key| self.fixture.stored::<Pod>(key.namespace(), key.name()))
    }

    /// A user takes a name that a controller is about to use, for an object that is terminating at once and kept by a
    /// finalizer.
    fn take_name(&mut self) {
        let plans = self.replicas.iter().flat_map(|replica| &replica.busy).flat_map(|(_, txns, _)| txns);
        let written = plans.flat_map(Txn::writes).filter_map(|write| ObjectKey::parse(write.key()));
        let names: Vec<ObjectKey> = written.filter(|key| key.kind == Kind::ReplicaSet).collect();
        let metadata = |name: &String| json!({"name": name, "namespace": "a", "finalizers": [HOLD]});
        let spec = json!({"containers": [{"name": "c", "image": "1"}]});
        if self.fixture.rng.below(2) == 0 {
            let Some(set) = self.fixture.pick::<ReplicaSet>() else { return };
            let name = generated(&format!("{}-", set.metadata.name), attempt(set.created, set.modified, 0));
            self.fixture.log(|| format!("a user takes the name {name}"));
            self.fixture.make::<Pod>(json!({"metadata": metadata(&name), "spec": spec}));
            if let Some(pod) = self.fixture.stored::<Pod>("a", &name) {
                self.fixture.delete(&pod, &Deletion::default());
            }
        } else if !names.is_empty() {
            let name = names[self.fixture.rng.below(names.len() as u64) as usize].name().to_owned();
            if self.fixture.stored::<ReplicaSet>("a", &name).is_some() {
                return;
            }
            self.fixture.log(|| format!("a user takes the name {name}"));
            self.fixture.make::<ReplicaSet>(json!({"metadata": metadata(&name), "spec": {
                "replicas": 0, "selector": {"matchLabels": {"app": "none"}},
                "template": {"metadata": {"labels": {"app": "none"}}, "spec": spec},
            }}));
            if let Some(set) = self.fixture.stored::<ReplicaSet>("a", &name) {
                self.fixture.delete(&set, &Deletion::default());
            }
        }
    }

    /// A user removes the finalizer of a terminating object.
    fn release_held(&mut self) {
        self.kubectl.release_held(&mut self.fixture);
        let is_held =
            |meta: &ObjectMeta| meta.is_terminating() && meta.finalizers.iter().any(|finalizer| finalizer == HOLD);
        if let Some(set) = self.fixture.all::<ReplicaSet>().into_iter().find(|set| is_held(&set.metadata)) {
            self.fixture.release(&set);
        }
        if let Some(pod) = self.fixture.all::<Pod>().into_iter().find(|pod| is_held(&pod.metadata)) {
            self.fixture.release(&pod);
        }
    }

    /// A replica's cache receives an update.
    fn update_cache(&mut self, n: usize, revisions_max: usize) {
        let replica = &mut self.replicas[n];
        let changes =
            self.fixture.update_cache(&mut replica.reflector, &mut replica.cache, &mut replica.watcher, revisions_max);
        if let Some((changes, priority)) = changes {
            replica.dispatcher.changed(&replica.cache, &changes, priority);
        }
    }

    /// A replica reconciles keys until one needs a write, and sends that plan's transactions.
    fn plan(&mut self, n: usize) {
        let now = self.fixture.now();
        let replica = &mut self.replicas[n];
        if !replica.reflector.is_watching() || replica.busy.len() >= 4 {
            return;
        }
        while let Some((work, plan)) = replica.dispatcher.next(&replica.cache, now) {
            if !plan.is_empty() {
                return replica.busy.push((work, plan.txns, plan.notes));
            }
            replica.dispatcher.ended(&work, &PlanResult::Written(None), now);
        }
    }

    /// A transaction reaches the store or is lost, and so does its response.
    fn deliver(&mut self, n: usize) {
        let busy = self.replicas[n].busy.len() as u64;
        if busy == 0 {
            return;
        }
        let which = self.fixture.rng.below(busy) as usize;
        let (work, txn) = {
            let (work, txns, _) = &mut self.replicas[n].busy[which];
            (work.clone(), txns.remove(0))
        };
        let answer = self.fixture.deliver(work.0.name(), &txn);
        self.fixture.log(|| format!("replica {n}, {:?} of {}: {answer:?}", work.0, work.1.name()));
        let ended = PlanResult::of(&answer);
        let is_last = self.replicas[n].busy[which].1.is_empty();
        if is_last || !matches!(ended, PlanResult::Written(_)) {
            let (_, _, notes) = self.replicas[n].busy.remove(which);
            let now = self.fixture.now();
            self.replicas[n].dispatcher.ended(&work, &ended, now);
            if matches!(ended, PlanResult::Written(_)) {
                self.replicas[n].recorder.record(work.0.component(), &notes, now);
            }
        }
    }

    /// A replica writes events.
    fn write_events(&mut self, n: usize) {
        let (ms, fault) = (self.fixture.ms, self.fixture.fault());
        let lost = || Error::Unknown("lost".to_owned());
        match self.replicas[n].recorder.next_request(ms) {
            None => {}
            Some(events::Request::Grant(ttl)) => {
                let lease = self.fixture.store.grant(ttl, ms);
                self.replicas[n].recorder.granted(if fault == 0 { Err(lost()) } else { Ok(lease) }, ms, ms);
            }
            Some(events::Request::Write(txn)) => {
                let answer = self.fixture.write("events", &txn);
                self.replicas[n].recorder.written(&if fault == 0 { Err(lost()) } else { answer }, ms);
            }
        }
    }

    /// All events are written and valid.
    fn check_events(&self) {
        assert!(self.replicas.iter().all(|replica| replica.recorder.waiting() == 0), "L4: somebody has more to tell");
        let range = Range { key: keys::EVENTS.into(), end: keys::prefix_end(keys::EVENTS).into(), ..Range::default() };
        for item in self.fixture.store.range(&range).expect("now").items {
            let event: EventObject = serde_json::from_slice(&item.value).expect("an event");
            assert!(event.count > 0 && item.lease != 0 && !event.reason.is_empty() && !event.message.is_empty());
            assert!(!event.involved_object.uid.is_empty(), "an event about nothing: {event:?}");
        }
    }
}

impl Simulation for Controllers {
    const STEPS: usize = 500;
    const IDLE_ROUNDS: usize = 300;

    fn new(setting: Setting) -> Self {
        let replicas = (0..REPLICAS as u64).map(Replica::new).collect();
        let (fixture, machines) = (Fixture::new(setting), Machines::new());
        Self {
            fixture,
            machines,
            kubectl: http::Users::new(),
            user: Self::user,
            focus: 0,
            created: REPLICAS as u64,
            replicas,
        }
    }

    fn fixture(&mut self) -> &mut Fixture {
        &mut self.fixture
    }

    fn step(&mut self) {
        let n = self.fixture.rng.below(REPLICAS as u64) as usize;
        let ms = self.fixture.rng.below(20);
        self.fixture.tick(ms);
        match self.fixture.rng.below(104) {
            100.. => self.kubectl.act(&mut self.fixture),
            0..6 => (self.user)(self),
            6..8 => self.fixture.arrive(),
            8..18 => {
                let machine = self.fixture.rng.below(nodes::MACHINES as u64) as usize;
                self.machines.agent(&mut self.fixture, machine, 2);
            }
            18..22 => nodes::bind(&mut self.fixture),
            22..24 => self.release_held(),
            24..46 => self.update_cache(n, 1),
            46..64 => self.plan(n),
            64..86 => self.deliver(n),
            86..88 => self.write_events(n),
            88..90 => self.machines.inject_fault(&mut self.fixture),
            90..93 => {
                self.fixture.log(|| format!("replica {n} crashes"));
                // Its transactions in flight may still reach the store.
                let late: Vec<(Task, Txn)> = std::mem::take(&mut self.replicas[n].busy)
                    .into_iter()
                    .filter_map(|(work, txns, _)| Some((work, txns.into_iter().next()?)))
                    .collect();
                self.created += 1;
                self.replicas[n] = Replica::new(self.created);
                for (work, txn) in late {
                    if self.fixture.rng.below(2) == 0 {
                        let _ = self.fixture.write(work.0.name(), &txn);
                    }
                }
            }
            93..96 => {
                self.fixture.compact();
            }
            96..98 => {
                self.replicas[n].reflector.relist();
                self.replicas[n].watcher.relists();
            }
            _ => self.fixture.ms += self.fixture.rng.below(6_000),
        }
    }

    fn heal(&mut self) {
        self.machines.heal(&mut self.fixture);
    }

    fn round(&mut self, idle: usize) -> bool {
        // Longer than the longest backoff.
        if idle == 100 {
            self.machines.wait(&mut self.fixture, 62);
        }
        self.fixture.tick(50);
        self.machines.all(&mut self.fixture);
        if idle == 0 {
            self.release_held();
            nodes::bind(&mut self.fixture);
        }
        for n in 0..REPLICAS {
            self.update_cache(n, usize::MAX);
            self.plan(n);
            self.deliver(n);
            self.write_events(n);
        }
        self.replicas.iter().all(|replica| replica.busy.is_empty())
    }

    fn check_final_state(&mut self) {
        self.machines.check_final_state(&self.fixture);
        self.check_events();
        http::check_final_state(&self.fixture.store);
        let pods = self.fixture.all::<Pod>();
        for deployment in self.fixture.all::<Deployment>() {
            let name = &deployment.metadata.name;
            let status = &deployment.status;
            let desired = deployment.desired_replicas();
            assert!(!deployment.metadata.is_terminating(), "L1: {name} should be deleted");
            let is_seen = status.observed_generation == deployment.metadata.generation;
            assert!(is_seen, "L1: nobody looked at {name} since it was changed");
            let numbers = (status.replicas, status.available_replicas, status.updated_replicas);
            assert!(numbers == (desired, desired, desired), "L1: {name} wants {desired} and has {numbers:?}");
            let image = &deployment.spec.template.spec.containers[0].image;
            let own = pods.iter().filter(|pod| pod.is_active() && pod.metadata.labels.get("app") == Some(name));
            let managed = own.filter(|pod| {
                pod.metadata.controller().is_some_and(|owner| owner.name.starts_with(&format!("{name}-")))
            });
            let right = managed.filter(|pod| pod.is_ready() && pod.spec.containers[0].image == *image);
            assert!(right.count() as i32 >= desired, "L1: {name} has too few pods with image {image}");

            let sets = self.fixture.all::<ReplicaSet>();
            let mut selected = sets.iter().filter(|set| set.metadata.labels.get("app") == Some(name));
            assert!(selected.all(|set| set.metadata.controller().is_some()), "L1: {name} leaves a ReplicaSet orphaned");
        }
        let is_there = self.fixture.stored::<Namespace>("", "a").is_some();
        for pod in pods {
            assert!(is_there, "L2: {} is in a deleted namespace", pod.metadata.name);
        }
    }
}

#[test]
fn all_controllers_converge_under_faults() {
    run_seeds(run::<Controllers>, 100, 500);
}
