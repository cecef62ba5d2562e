//! Simulates two schedulers that elect a leader, with crashes, pauses and delays. The auditor checks every revision,
//! and in the end every pod that fits must be bound.
//!
//! `MECHI_TEST_SEED=7` runs one seed and prints what happens.

#[path = "../simulation/mod.rs"]
mod simulation;
mod topology;
mod ablations;

use mechi_controller::api::change::{Deletion, UpdateScope};
use mechi_controller::audit::queues;
use mechi_controller::audit::watch::Watcher;
use mechi_controller::cache::{Reflector, ReflectorCache as _};
use mechi_controller::elect::{self, Elector};
use mechi_controller::kv::{Error, Outcome, Txn};
use mechi_controller::scheduler::cache::{CacheEvent, SchedulerCache};
use mechi_controller::scheduler::table::Needs;
use mechi_controller::scheduler::{COMPONENT, Scheduler, filter};
use mechi_controller::types::node::Node;
use mechi_controller::types::pod::Pod;
use serde_json::json;
use simulation::{Fixture, HOLD, Setting, Simulation, run, run_seeds};

const REPLICAS: usize = 2;

struct Replica {
    reflector: Reflector<SchedulerCache>,
    watcher: Watcher,
    cache: SchedulerCache,
    scheduler: Scheduler,
    elector: Elector,
    /// The fencing token since which it has listed everything.
    listed: Option<i64>,
    in_flight: Vec<(u64, Txn)>,
    paused_until_ms: u64,
}

impl Replica {
    fn new(name: u64) -> Self {
        Self {
            reflector: Reflector::default(),
            watcher: Watcher::default(),
            cache: SchedulerCache::default(),
            scheduler: Scheduler::default(),
            elector: Elector::new(COMPONENT, &format!("scheduler-{name}"), 3_000),
            listed: None,
            in_flight: Vec::new(),
            paused_until_ms: 0,
        }
    }
}

struct Schedulers {
    fixture: Fixture,
    replicas: Vec<Replica>,
    created: u64,
    /// A random action of a user or a node.
    user: fn(&mut Self),
    /// Whether a new leader lists everything before it acts.
    lists: bool,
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

    fn update_cache(&mut self, n: usize, revisions_max: usize) {
        let now = self.fixture.now();
        let replica = &mut self.replicas[n];
        let events =
            self.fixture.update_cache(&mut replica.reflector, &mut replica.cache, &mut replica.watcher, revisions_max);
        if let Some((mut events, _)) = events {
            if self.fixture.is_without("waits") {
                events.retain(|event| !matches!(event, CacheEvent::Waits { .. }));
            }
            replica.scheduler.cache_changed(&mut replica.cache, &events, now);
        }
        assert_eq!(used(&replica.cache), replica.cache.used_anew(), "what is used is not what its pods need");
        self.queues(n);
    }

    /// A replica's part in the election.
    fn elect(&mut self, n: usize) {
        let ms = self.fixture.ms;
        let fault = self.fixture.fault();
        let replica = &mut self.replicas[n];
        let held = replica.cache.election(COMPONENT).cloned();
        let ask = replica.elector.next_request(held.as_ref(), replica.cache.at(), ms);
        let lost = || Error::Unknown("lost".to_owned());
        match ask {
            None => {}
            Some(elect::Request::Grant(ttl)) => {
                let lease = self.fixture.store.grant(ttl, ms);
                replica.elector.granted(if fault == 0 { Err(lost()) } else { Ok(lease) }, ms, ms);
            }
            Some(elect::Request::KeepAlive(id)) => {
                let kept = if fault == 0 { Err(lost()) } else { self.fixture.store.keep_alive(id, ms) };
                replica.elector.kept_alive(kept, ms, ms);
            }
            Some(elect::Request::Campaign(txn)) => {
                let answer = self.fixture.write("elector", &txn);
                let answer = if fault == 0 { Err(lost()) } else { answer };
                self.fixture.log(|| format!("replica {n} campaigns: {answer:?}"));
                self.replicas[n].elector.campaigned(answer, ms);
            }
        }
        let replica = &mut self.replicas[n];
        let token = replica.elector.token();
        if token != replica.listed {
            // The new leader must not act on older data.
            replica.listed = token;
            replica.scheduler.reset(&mut replica.cache);
            replica.in_flight.clear();
            if token.is_some() && self.lists {
                replica.reflector.relist();
                replica.watcher.relists();
            }
        }
    }

    fn plan(&mut self, n: usize) {
        let now = self.fixture.now();
        let replica = &mut self.replicas[n];
        let Some(token) = replica.elector.active(self.fixture.ms) else { return };
        let is_caught_up = replica.cache.at() >= token || !self.lists;
        if replica.reflector.is_watching() && is_caught_up && replica.listed == Some(token) {
            let victims = replica.scheduler.victims();
            let bind = match &victims {
                // Reading the victims is a separate step, with other steps before and after it.
                Some(victims) => {
                    let read = self.fixture.read(victims);
                    let replica = &mut self.replicas[n];
                    replica.scheduler.preempt(&mut replica.cache, &read, token, now)
                }
                None => replica.scheduler.plan(&mut replica.cache, token, now),
            };
            self.replicas[n].in_flight.extend(bind);
            self.queues(n);
        }
    }

    fn deliver(&mut self, n: usize) {
        let in_flight = self.replicas[n].in_flight.len() as u64;
        if in_flight == 0 {
            return;
        }
        let which = self.fixture.rng.below(in_flight) as usize;
        let (id, txn) = self.replicas[n].in_flight.remove(which);
        let answer = self.fixture.deliver("scheduler", &txn);
        self.fixture.log(|| format!("replica {n} writes {} things: {answer:?}", txn.writes().len()));
        let now = self.fixture.now();
        let replica = &mut self.replicas[n];
        if let Some(again) = replica.scheduler.answered(&mut replica.cache, id, answer, now) {
            replica.in_flight.push((id, again));
        }
        self.queues(n);
        self.notes(n);
    }

    /// Checks S11.
    fn queues(&mut self, n: usize) {
        let replica = &self.replicas[n];
        self.fixture.found.extend(queues::waiting(&replica.cache, &replica.scheduler));
    }

    /// Checks that the events are true.
    fn notes(&mut self, n: usize) {
        for note in self.replicas[n].scheduler.take_events() {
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
    const STEPS: usize = 600;
    // Together longer than the longest wait of an unschedulable pod, a minute.
    const IDLE_ROUNDS: usize = 150;

    fn new(setting: Setting) -> Self {
        let replicas = (0..REPLICAS as u64).map(Replica::new).collect();
        let fixture = Fixture::new(setting);
        Self { lists: !fixture.is_without("list"), fixture, replicas, created: REPLICAS as u64, user: Self::user }
    }

    fn fixture(&mut self) -> &mut Fixture {
        &mut self.fixture
    }

    fn step(&mut self) {
        let n = self.fixture.rng.below(REPLICAS as u64) as usize;
        let ms = self.fixture.rng.below(20);
        self.fixture.tick(ms);
        let what = self.fixture.rng.below(100);
        if self.replicas[n].paused_until_ms > self.fixture.ms && (12..85).contains(&what) {
            return;
        }
        match what {
            0..10 => (self.user)(self),
            10..12 => self.stop(),
            12..14 => self.fixture.arrive(),
            14..35 => self.update_cache(n, 1),
            35..45 => self.elect(n),
            45..62 => self.plan(n),
            62..85 => self.deliver(n),
            85..88 => {
                self.fixture.log(|| format!("replica {n} is killed"));
                let late: Vec<Txn> = self.replicas[n].in_flight.drain(..).map(|(_, txn)| txn).collect();
                self.created += 1;
                self.replicas[n] = Replica::new(self.created);
                for txn in late {
                    if self.fixture.rng.below(2) == 0 {
                        let _ = self.fixture.write("scheduler", &txn);
                    }
                }
            }
            88..91 => self.replicas[n].paused_until_ms = self.fixture.ms + self.fixture.rng.below(6_000),
            91..94 => {
                self.fixture.compact();
            }
            94..96 => {
                self.replicas[n].reflector.relist();
                self.replicas[n].watcher.relists();
            }
            _ => self.fixture.ms += self.fixture.rng.below(1_500),
        }
    }

    fn round(&mut self, idle: usize) -> bool {
        // Less than a third of the lease's TTL.
        self.fixture.tick(if idle > 50 { 700 } else { 50 });
        self.stop();
        for n in 0..REPLICAS {
            self.update_cache(n, usize::MAX);
            self.elect(n);
            self.plan(n);
            self.deliver(n);
        }
        self.replicas.iter().all(|replica| replica.in_flight.is_empty() && replica.scheduler.victims().is_none())
    }

    fn check_final_state(&mut self) {
        let leader = self.replicas.iter_mut().find(|replica| replica.elector.token().is_some());
        let leader = leader.expect("L3: somebody leads");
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
    let mut simulation = Schedulers::new(Setting { seed: 0, is_verbose: false, without: None });
    simulation.fixture.quiet = true;
    simulation.fixture.make::<Node>(
        json!({"metadata": {"name": "n0"}, "status": {"capacity": {"cpu": "6", "memory": "8Gi", "pods": "4"}}}),
    );
    let pod = |name: &str| json!({"metadata": {"name": name, "namespace": "a"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    simulation.fixture.make::<Pod>(pod("first"));
    for _ in 0..3 {
        simulation.update_cache(0, usize::MAX);
        simulation.elect(0);
    }
    simulation.update_cache(0, usize::MAX);
    simulation.plan(0);
    assert_eq!(simulation.replicas[0].in_flight.len(), 1, "the first bind is on its way");
    simulation.fixture.make::<Pod>(pod("second"));
    simulation.update_cache(0, usize::MAX);
    simulation.plan(0);
    assert_eq!(simulation.replicas[0].in_flight.len(), 1, "nobody else is placed there meanwhile");

    let (id, _) = simulation.replicas[0].in_flight.remove(0);
    let node = simulation.fixture.stored::<Node>("", "n0").expect("is there");
    simulation.fixture.delete(&node, &Deletion::default());
    let now = simulation.fixture.now();
    let replica = &mut simulation.replicas[0];
    let lost = Err(Error::Unavailable("lost".to_owned()));
    assert!(replica.scheduler.answered(&mut replica.cache, id, lost, now).is_none());
    simulation.plan(0);
    for (id, txn) in std::mem::take(&mut simulation.replicas[0].in_flight) {
        let answer = simulation.fixture.write("scheduler", &txn);
        assert!(
            matches!(answer, Ok(Outcome::Refused { .. })),
            "the cache does not have the deletion of the node: {answer:?}"
        );
        let replica = &mut simulation.replicas[0];
        assert!(replica.scheduler.answered(&mut replica.cache, id, answer, now).is_none());
    }
    assert_eq!(simulation.fixture.auditor.findings(), []);
}
