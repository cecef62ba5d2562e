//! Simulates two schedulers that elect a leader, with crashes, pauses and delays. The auditor checks every revision,
//! and in the end every pod that fits must be bound.
//!
//! `MECHI_TEST_SEED=7` runs one seed and prints what happens.

#[path = "../simulation/mod.rs"]
mod simulation;
mod topology;
mod ablations;

use mechi_controller::api::change::{Deletion, UpdateScope};
use mechi_controller::audit::{Finding, queues};
use mechi_controller::cache::{Reflector, Request};
use mechi_controller::elect::Elector;
use mechi_controller::keys::{self, ROOT, prefix_end};
use mechi_controller::kv::{Error, Outcome, Txn};
use mechi_controller::scheduler::cache::{CacheEvent, SchedulerCache};
use mechi_controller::scheduler::table::Needs;
use mechi_controller::scheduler::{COMPONENT, Scheduler, filter, role};
use mechi_controller::types::node::Node;
use mechi_controller::types::pod::Pod;
use mechi_runtime::metrics::Metrics;
use mechi_runtime::simulation::{Cluster, LEASE_MS};
use serde_json::json;
use simulation::replicas::{Inspector, Probe};
use simulation::{Fixture, HOLD, Setting, Simulation, run, run_seeds};
use std::sync::{Arc, Mutex};

const REPLICAS: usize = 2;

/// A copy of the leader's state.
struct Leader {
    scheduler: Scheduler,
    cache: SchedulerCache,
}

#[derive(Default)]
struct Order {
    is_wanted: bool,
    leader: Option<Leader>,
}

/// Checks a scheduler's queues and sums, and copies its state on demand.
#[derive(Clone)]
struct Checks {
    drops_new_pods: bool,
    order: Arc<Mutex<Order>>,
}

impl Inspector<role::Scheduler> for Checks {
    fn author(&self, _: &role::Scheduler, _: u64) -> &'static str {
        "scheduler"
    }

    fn is_idle(&self, role: &role::Scheduler) -> bool {
        role.engine().unfinished() == 0
    }

    fn filter(&self, events: &mut Vec<CacheEvent>) {
        events.retain(|event| !(self.drops_new_pods && matches!(event, CacheEvent::Waits { .. })));
    }

    fn check(&self, role: &role::Scheduler, cache: &SchedulerCache) -> Vec<Finding> {
        assert_eq!(used(cache), cache.used_anew(), "what is used is not what its pods need");

        // At rest, only the leader takes steps.
        let mut order = self.order.lock().expect("no run goes on after a panic");
        if order.is_wanted {
            order.leader = Some(Leader { scheduler: role.engine().clone(), cache: cache.clone() });
        }
        queues::waiting(cache, role.engine())
    }
}

struct Schedulers {
    fixture: Fixture,
    cluster: Cluster,
    order: Arc<Mutex<Order>>,
    /// A random action of a user or a node.
    user: fn(&mut Self),
}

impl Schedulers {
    /// A user creates or deletes pods that need only resources and ports, or a node changes.
    fn user(&mut self) {
        match self.fixture.rng.below(12) {
            0..5 => {
                let (name, cpu, priority) =
                    (self.fixture.rng.below(12), 1 + self.fixture.rng.below(3), self.fixture.rng.below(3));
                let policy = if self.fixture.rng.below(4) == 0 { "Never" } else { "PreemptLowerPriority" };
                let tolerates = self.fixture.rng.below(3) == 0;
                let finalizers = if self.fixture.rng.below(4) == 0 { json!([HOLD]) } else { json!([]) };
                let ports = if self.fixture.rng.below(5) == 0 {
                    json!([{"containerPort": 80, "hostPort": 80}])
                } else {
                    json!([])
                };
                self.fixture
                    .log(|| format!("a user makes pod p{name} with {cpu} cores, priority {priority}, {policy}"));
                let tolerations = if tolerates { json!([{"operator": "Exists"}]) } else { json!([]) };
                self.fixture.make::<Pod>(json!({
                    "metadata": {"name": format!("p{name}"), "namespace": "a", "finalizers": finalizers},
                    "spec": {
                        "priority": priority, "preemptionPolicy": policy, "tolerations": tolerations,
                        "containers": [{"name": "c", "image": "i", "ports": ports, "resources": {"requests": {"cpu": cpu.to_string()}}}],
                    },
                }));
            }
            5 | 6 => {
                if let Some(pod) = self.fixture.pick::<Pod>() {
                    self.fixture.log(|| format!("a user deletes pod {}", pod.metadata.name));
                    let grace = Some(if self.fixture.rng.below(2) == 0 { 0 } else { 30 });
                    self.fixture.delete(&pod, &Deletion { grace, ..Deletion::default() });
                }
            }
            7 | 8 => {
                let (name, cpu) = (self.fixture.rng.below(4), 1 + self.fixture.rng.below(6));
                self.fixture.log(|| format!("node n{name} registers with {cpu} cores"));
                self.fixture.make::<Node>(json!({
                    "metadata": {"name": format!("n{name}")},
                    "status": {"capacity": {"cpu": cpu.to_string(), "memory": "8Gi", "pods": "4"}},
                }));
            }
            9 => {
                if let Some(node) = self.fixture.pick::<Node>() {
                    self.fixture.log(|| format!("node {} is deleted", node.metadata.name));
                    // Its pods end with it.
                    for pod in self.fixture.all::<Pod>().iter().filter(|pod| pod.spec.node_name == node.metadata.name) {
                        self.fixture.delete(pod, &Deletion { grace: Some(0), ..Deletion::default() });
                    }
                    self.fixture.delete(&node, &Deletion::default());
                }
            }
            10 => {
                if let Some(node) = self.fixture.pick::<Node>() {
                    let cordon = !node.spec.unschedulable;
                    self.fixture.log(|| format!("node {} takes nothing new: {cordon}", node.metadata.name));
                    self.fixture.modify(&node, UpdateScope::Spec, |new| new.spec.unschedulable = cordon);
                }
            }
            _ => {
                if let Some(pod) = self.fixture.pick::<Pod>().filter(|pod| !pod.spec.node_name.is_empty()) {
                    self.fixture.log(|| format!("pod {} is over", pod.metadata.name));
                    self.fixture.modify(&pod, UpdateScope::Status, |new| "Succeeded".clone_into(&mut new.status.phase));
                }
            }
        }
    }

    /// A node stops a terminating pod, or a user removes its finalizer.
    fn stop(&mut self) {
        let terminating: Vec<_> =
            self.fixture.all::<Pod>().into_iter().filter(|pod| pod.metadata.is_terminating()).collect();
        if terminating.is_empty() {
            return;
        }
        let pod = &terminating[self.fixture.rng.below(terminating.len() as u64) as usize];
        if pod.metadata.finalizers.is_empty() {
            self.fixture.log(|| format!("{} has stopped", pod.metadata.name));
            self.fixture.delete(pod, &Deletion { grace: Some(0), ..Deletion::default() });
        } else {
            self.fixture.release(pod);
        }
    }

    fn wait(&mut self, ms: u64) {
        self.fixture.wait(&mut self.cluster, ms);
        self.check_events();
    }

    /// Checks that the events are true.
    fn check_events(&mut self) {
        let events = std::mem::take(&mut self.fixture.probes.lock().events);
        for note in events.into_iter().flat_map(|(_, events)| events) {
            let about = note.about.expect("it is about a pod");
            let pod = self.fixture.stored::<Pod>("a", about.key.name()).filter(|pod| pod.metadata.uid == about.uid);
            let Some(pod) = pod else { continue };
            match note.reason {
                "Scheduled" => {
                    let bound = format!("Successfully assigned a/{} to {}", pod.metadata.name, pod.spec.node_name);
                    assert_eq!(note.message, bound);
                }
                "Preempted" => assert!(pod.metadata.is_terminating(), "{} stays: {}", pod.metadata.name, note.message),
                _ => {}
            }
        }
    }
}

impl Simulation for Schedulers {
    const STEPS: usize = 100;
    // Together longer than the longest wait of an unschedulable pod, a minute.
    const IDLE_ROUNDS: usize = 150;

    fn new(setting: Setting) -> Self {
        let mut fixture = Fixture::new(setting);
        let mut cluster = fixture.cluster();
        let checks = Checks { drops_new_pods: fixture.is_without("waits"), order: Arc::default() };
        for number in 0..REPLICAS {
            let (probes, checks) = (fixture.probes.clone(), checks.clone());
            cluster.start(move || {
                let role = role::Scheduler::new(probes.sink(), Arc::new(Metrics::off()));
                let elector = Elector::new(COMPONENT, &format!("scheduler-{number}"), LEASE_MS);
                (Probe { role, inspector: checks.clone(), probes: probes.clone() }, elector)
            });
        }
        Self { fixture, cluster, order: checks.order, user: Self::user }
    }

    fn fixture(&mut self) -> &mut Fixture {
        &mut self.fixture
    }

    fn step(&mut self) {
        self.fixture.wait_for_race(&mut self.cluster);
        self.check_events();

        match self.fixture.rng.below(7) {
            0..5 => (self.user)(self),
            5 => self.stop(),
            _ => self.fixture.arrive(),
        }
    }

    fn round(&mut self, idle: usize) -> bool {
        self.wait(if idle > 50 { 700 } else { 50 });
        self.stop();
        !self.cluster.is_busy()
    }

    fn check_final_state(&mut self) {
        self.order.lock().expect("no run goes on after a panic").is_wanted = true;
        self.wait(LEASE_MS);
        let leader =
            self.order.lock().expect("no run goes on after a panic").leader.take().expect("L3: somebody leads");
        assert!((leader.scheduler.unfinished(), leader.cache.assumed()) == (0, 0), "L4: something is still on its way");
        let [active, _, _, in_hand] = leader.scheduler.queues().lengths();
        assert!((active, in_hand) == (0, 0), "L4: somebody waits for nothing");
        let (mut waiting, mut bound) = (0, 0);
        for pod in self.fixture.all::<Pod>().iter().filter(|pod| pod.is_active()) {
            if !pod.spec.node_name.is_empty() {
                bound += 1;
                continue;
            }
            waiting += 1;
            let needs = Needs::of(&pod.spec);
            let reasons = leader.cache.table().reasons(&pod.spec, &needs);
            let sentence = filter::sentence(leader.cache.table().len(), &reasons);
            let against: usize = leader.cache.table().clone().best(&pod.spec, &needs, 0).map_or(0, |_| 1);
            assert!(against == 0, "L3: {} fits somewhere and waits", pod.metadata.name);
            let nominated = &pod.status.nominated_node_name;
            assert!(nominated.is_empty(), "L3: {} waits for room on {nominated}, and nobody goes", pod.metadata.name);
            if let Some(node) = self.fixture.can_preempt(pod) {
                panic!("L3: {} waits, and less urgent ones could go from {node}", pod.metadata.name);
            }
            let sentence = match (pod.spec.preemption_policy.as_str(), leader.cache.table().len()) {
                (_, 0) => sentence,
                ("Never", _) => format!("{sentence} preemption: not eligible due to preemptionPolicy=Never."),
                (_, nodes) => format!("{sentence} preemption: 0/{nodes} nodes are available: "),
            };
            let condition = pod.status.conditions.iter().find(|condition| condition.r#type == "PodScheduled");
            let condition = condition.unwrap_or_else(|| panic!("L3: {} does not say why it waits", pod.metadata.name));
            assert!(
                condition.message.starts_with(&sentence),
                "L3: {} says {:?}, and it is {sentence:?}",
                pod.metadata.name,
                condition.message
            );
        }
        let (waits, binds, _) = leader.cache.counts();
        assert!(waits == waiting && binds >= bound, "L4: {waits} of {waiting} wait, {binds} of {bound} are bound");
    }
}

fn used(cache: &SchedulerCache) -> std::collections::BTreeMap<String, mechi_controller::scheduler::amounts::Amounts> {
    let all = cache.table().names();
    let used =
        all.map(|name| (name.clone(), cache.table().used(cache.table().index_of(name).expect("is there")).clone()));
    used.filter(|(_, used)| used.pods != 0).collect()
}

#[test]
fn schedulers_converge_under_faults_without_overcommitting_nodes() {
    run_seeds(run::<Schedulers>, 150, 1_000);
}

/// The first of two binds is lost, and the node's deletion rewrites its allocation key. A second bind with a predicted
/// version would match that version.
#[test]
fn a_bind_after_a_lost_one_does_not_match_its_version() {
    let mut fixture = Fixture::new(Setting { seed: 0, is_verbose: false, without: None });
    fixture.quiet = true;
    let Ok(Outcome::Committed(token)) = fixture.write("elector", &Txn::new().put(keys::election(COMPONENT), "one"))
    else {
        panic!("it leads");
    };
    let now = fixture.now();
    let (mut scheduler, mut cache, mut reflector) =
        (Scheduler::default(), SchedulerCache::default(), Reflector::default());
    let mut add_pod = |fixture: &mut Fixture, name: &str| {
        let spec = json!({"containers": [{"name": "c", "image": "i"}]});
        fixture.make::<Pod>(json!({"metadata": {"name": name, "namespace": "a"}, "spec": spec}));

        let events = match reflector.next_request(&cache) {
            Request::List(range) => {
                reflector.listed(&mut cache, fixture.store.range(&range)).map(Option::unwrap_or_default)
            }
            Request::Watch(from) => {
                reflector.watched(&mut cache, fixture.store.events(&ROOT.into(), &prefix_end(ROOT).into(), from, 10))
            }
        };
        scheduler.cache_changed(&mut cache, &events.expect("nothing is compacted"), now);
        scheduler.plan(&mut cache, token, now)
    };

    let capacity = json!({"cpu": "6", "memory": "8Gi", "pods": "4"});
    fixture.make::<Node>(json!({"metadata": {"name": "n0"}, "status": {"capacity": capacity}}));
    let (first, _) = add_pod(&mut fixture, "first").expect("the first bind is on its way");
    assert!(add_pod(&mut fixture, "second").is_none(), "nobody else is placed there meanwhile");

    let node = fixture.stored::<Node>("", "n0").expect("is there");
    fixture.delete(&node, &Deletion::default());
    assert!(scheduler.answered(&mut cache, first, Err(Error::Unavailable("lost".to_owned())), now).is_none());
    while let Some((_, txn)) = scheduler.plan(&mut cache, token, now) {
        let answer = fixture.write("scheduler", &txn);
        assert!(matches!(answer, Ok(Outcome::Refused { .. })), "the cache lacks the deletion of the node: {answer:?}");
    }
    assert_eq!(fixture.auditor.findings(), []);
}
