//! Simulates three replicas of the controllers, and machines that fail. Each replica has an election of its own, so all
//! act at once. The auditor checks every revision, and in the end the desired state must be reached.
//!
//! `MECHI_TEST_SEED=7` runs one seed and prints what happens.

#[path = "../../../controller/tests/simulation/mod.rs"]
mod simulation;
#[path = "../../../controller/tests/simulation/nodes.rs"]
mod nodes;
mod http;
mod workloads;
mod ablations;

use mechi_controller::api::change::{Deletion, UpdateScope};
use mechi_controller::controllers::reconciler::Reconciler;
use mechi_controller::controllers::role;
use mechi_controller::elect::Elector;
use mechi_controller::events::{self, Recorder};
use mechi_controller::keys::{self, Kind, ObjectKey};
use mechi_controller::kv::{Error, Guard, Range};
use mechi_controller::types::event::Event as EventObject;
use mechi_controller::types::meta::ObjectMeta;
use mechi_controller::types::node::{Namespace, Node};
use mechi_controller::types::pod::Pod;
use mechi_controller::types::resource::{Resource as _, Stored};
use mechi_controller::types::workload::{Deployment, ReplicaSet};
use mechi_runtime::metrics::Metrics;
use mechi_runtime::simulation::{Cluster, LEASE_MS};
use nodes::{LEAVE, Machines};
use serde_json::json;
use simulation::replicas::{Inspector, Probe};
use simulation::{Fixture, HOLD, Setting, Simulation, run, run_seeds};
use std::sync::Arc;

const REPLICAS: usize = 3;

struct Authors;

impl Inspector<role::Controllers> for Authors {
    fn author(&self, role: &role::Controllers, id: u64) -> &'static str {
        role.task_of(id).expect("it is in flight").0.name()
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
    cluster: Cluster,
    recorder: Recorder,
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

    /// A pod that a ReplicaSet's transaction in flight leaves alone while it deletes another.
    fn pod_that_a_plan_keeps(&mut self) -> Option<Stored<Pod>> {
        let plans = self.fixture.probes.on_their_way();
        let txn = &plans.iter().rfind(|plan| plan.by == "replicaset")?.txn;

        let pods = self.fixture.all::<Pod>();
        let is_written = |pod: &&Stored<Pod>| txn.write_of(pod.key().to_string().as_bytes()).is_some();
        let owner = pods.iter().find(is_written)?.metadata.controller();
        let kept = pods.iter().find(|pod| pod.is_active() && pod.metadata.controller() == owner && !is_written(pod));
        kept.filter(|_| self.fixture.rng.below(2) == 0).cloned()
    }

    /// A user takes a name that a controller is about to use, for an object that is terminating at once and kept by a
    /// finalizer.
    fn take_name(&mut self) {
        let plans = self.fixture.probes.on_their_way();
        let guards = plans.iter().rev().flat_map(|plan| plan.txn.guards());
        let absent = guards.filter(|guard| matches!(guard, Guard::Absent { .. }));
        let Some(key) = absent.filter_map(|guard| ObjectKey::parse(guard.key())).next() else { return };

        let name = key.name();
        let metadata = json!({"name": name, "namespace": "a", "finalizers": [HOLD]});
        let spec = json!({"containers": [{"name": "c", "image": "1"}]});
        self.fixture.log(|| format!("a user takes the name {name}"));
        if key.kind == Kind::Pod && self.fixture.stored::<Pod>("a", name).is_none() {
            self.fixture.make::<Pod>(json!({"metadata": metadata, "spec": spec}));
            if let Some(pod) = self.fixture.stored::<Pod>("a", name) {
                self.fixture.delete(&pod, &Deletion::default());
            }
        } else if key.kind == Kind::ReplicaSet && self.fixture.stored::<ReplicaSet>("a", name).is_none() {
            self.fixture.make::<ReplicaSet>(json!({"metadata": metadata, "spec": {
                "replicas": 0, "selector": {"matchLabels": {"app": "none"}},
                "template": {"metadata": {"labels": {"app": "none"}}, "spec": spec},
            }}));
            if let Some(set) = self.fixture.stored::<ReplicaSet>("a", name) {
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

    /// Records the controllers' events, and writes some.
    fn write_events(&mut self) {
        let (now, fault) = (self.fixture.now(), self.fixture.fault());
        for (component, events) in std::mem::take(&mut self.fixture.probes.lock().events) {
            self.recorder.record(component, &events, now);
        }

        let lost = || Error::Unknown("lost".to_owned());
        match self.recorder.next_request(now.ms) {
            None => {}
            Some(events::Request::Grant(ttl)) => {
                let lease = self.fixture.store.grant(ttl, now.ms);
                self.recorder.granted(if fault == 0 { Err(lost()) } else { Ok(lease) }, now.ms, now.ms);
            }
            Some(events::Request::Write(txn)) => {
                let answer = self.fixture.write("events", &txn);
                self.recorder.written(&if fault == 0 { Err(lost()) } else { answer }, now.ms);
            }
        }
    }

    /// All events are written and valid.
    fn check_events(&self) {
        assert!(self.recorder.waiting() == 0, "L4: somebody has more to tell");
        let range = Range { key: keys::EVENTS.into(), end: keys::prefix_end(keys::EVENTS).into(), ..Range::default() };
        for item in self.fixture.store.range(&range).expect("now").items {
            let event: EventObject = serde_json::from_slice(&item.value).expect("an event");
            assert!(event.count > 0 && item.lease != 0 && !event.reason.is_empty() && !event.message.is_empty());
            assert!(!event.involved_object.uid.is_empty(), "an event about nothing: {event:?}");
        }
    }
}

impl Simulation for Controllers {
    const STEPS: usize = 160;
    const IDLE_ROUNDS: usize = 300;

    fn new(setting: Setting) -> Self {
        let mut fixture = Fixture::new(setting);
        let mut cluster = fixture.cluster();
        for number in 0..REPLICAS {
            let probes = fixture.probes.clone();
            cluster.start(move || {
                let role = role::Controllers::new(Reconciler::ALL.to_vec(), probes.sink(), Arc::new(Metrics::off()));
                let elector = Elector::new(&format!("controllers-{number}"), "", LEASE_MS);
                (Probe { role, inspector: Authors, probes: probes.clone() }, elector)
            });
        }

        let (machines, kubectl, recorder) = (Machines::new(), http::Users::new(), Recorder::new("controllers"));
        Self { fixture, machines, kubectl, user: Self::user, focus: 0, cluster, recorder }
    }

    fn fixture(&mut self) -> &mut Fixture {
        &mut self.fixture
    }

    fn step(&mut self) {
        self.fixture.wait_for_race(&mut self.cluster);
        match self.fixture.rng.below(32) {
            0..4 => self.kubectl.act(&mut self.fixture),
            4..10 => (self.user)(self),
            10..12 => self.fixture.arrive(),
            12..22 => {
                let machine = self.fixture.rng.below(nodes::MACHINES as u64) as usize;
                self.machines.agent(&mut self.fixture, machine, 2);
            }
            22..26 => nodes::bind(&mut self.fixture),
            26..28 => self.release_held(),
            28..30 => self.write_events(),
            _ => self.machines.inject_fault(&mut self.fixture),
        }
    }

    fn heal(&mut self) {
        self.machines.heal(&mut self.fixture);
    }

    fn round(&mut self, idle: usize) -> bool {
        // These rounds together are longer than the longest backoff.
        let ms = if (100..131).contains(&idle) { 2_000 } else { 50 };
        self.fixture.wait(&mut self.cluster, ms);
        self.machines.all(&mut self.fixture);
        if idle == 0 {
            self.release_held();
            nodes::bind(&mut self.fixture);
        }

        self.write_events();
        !self.cluster.is_busy()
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
