//! The same schedulers in worlds with zones, two namespaces, and pods with affinity, anti-affinity and topology spread.
//! A plain model of the constraints judges binds and waiting pods.

use super::Schedulers;
use super::simulation::replicas::Planned;
use super::simulation::{Fixture, Setting, Simulation, run, run_seeds};
use mechi_controller::api::change::{Deletion, UpdateScope};
use mechi_controller::json::Json;
use mechi_controller::keys::{Kind, ObjectKey};
use mechi_controller::kv::{Error, Outcome, Txn, Write};
use mechi_controller::types::node::{Namespace, Node};
use mechi_controller::types::pod::Pod;
use mechi_controller::types::selector::Labels;
use serde_json::{Value, json};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// The pods that a node holds; they request nothing else.
const PODS_PER_NODE: usize = 3;

/// The key of the only pod with a claim.
const CLAIM_USER: &str = "/mechi-control/pods/a/user";

pub(crate) struct Topologies(Schedulers);

fn one_of<T: Copy>(fixture: &mut Fixture, all: &[T]) -> T {
    all[fixture.rng.below(all.len() as u64) as usize]
}

fn app(fixture: &mut Fixture) -> Value {
    json!({"app": one_of(fixture, &["x", "y"])})
}

fn term(fixture: &mut Fixture) -> Value {
    let key = one_of(fixture, &["host", "zone", "zone"]);
    let mut term = json!({"labelSelector": {"matchLabels": app(fixture)}, "topologyKey": key});
    match fixture.rng.below(4) {
        0 => term["namespaces"] = json!(["a", "b"]),
        1 => term["namespaceSelector"] = json!({"matchLabels": {"team": "red"}}),
        _ => {}
    }
    term
}

fn make_pod(fixture: &mut Fixture, priority: u64) {
    let (name, namespace) = (format!("p{}", fixture.rng.below(12)), one_of(fixture, &["a", "a", "a", "b"]));
    let mut spec = json!({"priority": priority, "containers": [{"name": "c", "image": "i"}]});
    for _ in 0..fixture.rng.below(3) {
        match fixture.rng.below(6) {
            0..3 => spec.push(&format!("affinity.podAntiAffinity.{REQUIRED}"), term(fixture)),
            3 => spec.push(&format!("affinity.podAffinity.{REQUIRED}"), term(fixture)),
            _ => {
                let constraint = json!({
                    "labelSelector": {"matchLabels": app(fixture)}, "topologyKey": one_of(fixture, &["host", "zone"]),
                    "maxSkew": 1, "minDomains": one_of(fixture, &[1, 1, 3]), "whenUnsatisfiable": "DoNotSchedule",
                });
                spec["topologySpreadConstraints"] = json!([constraint]);
            }
        }
    }
    let pod = json!({"metadata": {"name": name, "namespace": namespace, "labels": app(fixture)}, "spec": spec});
    fixture.log(|| format!("a user makes {pod}"));
    fixture.make::<Pod>(pod);
}

fn make_node(fixture: &mut Fixture) {
    let name = format!("n{}", fixture.rng.below(5));
    let mut labels = json!({"host": name});
    labels.set("zone", one_of(fixture, &[Some("east"), Some("east"), Some("west"), None]));
    fixture.log(|| format!("a node registers with {labels}"));
    let capacity = json!({"cpu": "4", "memory": "8Gi", "pods": PODS_PER_NODE.to_string()});
    fixture.make::<Node>(json!({"metadata": {"name": name, "labels": labels}, "status": {"capacity": capacity}}));
}

/// Gives a label the other of two values.
fn flip(labels: &mut Labels, name: &str, [one, other]: [&str; 2]) {
    let new = if labels.get(name).is_some_and(|old| old == one) { other } else { one };
    labels.insert(name.to_owned(), new.to_owned());
}

fn user(fixture: &mut Fixture) {
    let (what, pod, node) = (fixture.rng.below(16), fixture.pick::<Pod>(), fixture.pick::<Node>());
    match (what, pod, node) {
        (0..4 | 9..13, Some(pod), _) => {
            fixture.log(|| format!("a user deletes pod {}", pod.metadata.name));
            let grace = Some(one_of(fixture, &[0, 30]));
            fixture.delete(&pod, &Deletion { grace, ..Deletion::default() });
        }
        (4, Some(pod), _) => {
            fixture.modify(&pod, UpdateScope::Spec, |new| flip(&mut new.metadata.labels, "app", ["x", "y"]))
        }
        (5, _, Some(node)) => {
            fixture.modify(&node, UpdateScope::Spec, |new| flip(&mut new.metadata.labels, "zone", ["east", "west"]));
        }
        // Its pods stay, and count again if a node of that name registers.
        (6, _, Some(node)) => fixture.delete(&node, &Deletion::default()),
        (7, ..) => {
            let namespace = fixture.pick::<Namespace>().expect("there are two");
            fixture
                .modify(&namespace, UpdateScope::Spec, |new| flip(&mut new.metadata.labels, "team", ["red", "blue"]));
        }
        (8, ..) => make_node(fixture),
        _ => {
            for _ in 0..=fixture.rng.below(3) {
                let priority = fixture.rng.below(3);
                make_pod(fixture, priority);
            }
        }
    }
}

/// The nodes, the namespaces and the bound pods, as JSON.
#[derive(Clone)]
struct Model {
    nodes: Vec<Value>,
    namespaces: Vec<Value>,
    pods: Vec<Value>,
}

impl Model {
    fn of(fixture: &Fixture) -> Self {
        let cache = fixture.auditor.cache();
        let bound = cache.all::<Pod>().filter(|pod| cache.get::<Node>("", &pod.spec.node_name).is_some());
        Self {
            nodes: cache.all::<Node>().map(|node| json!(**node)).collect(),
            namespaces: cache.all::<Namespace>().map(|namespace| json!(**namespace)).collect(),
            pods: bound.map(|pod| json!(**pod)).collect(),
        }
    }

    fn domain(&self, node: &str, term: &Value) -> Option<&str> {
        self.nodes.iter().find(|one| one.name() == node)?.at("metadata.labels")[term.text("topologyKey")].as_str()
    }

    fn is_near(&self, node: &str, other: &Value, term: &Value) -> bool {
        self.domain(node, term).is_some_and(|own| self.domain(other.text("spec.nodeName"), term) == Some(own))
    }

    fn selects(&self, holder: &Value, term: &Value, pod: &Value) -> bool {
        let is_red = |one: &Value| one.name() == pod.namespace() && one.text("metadata.labels.team") == "red";
        let is_in_scope = match term.has("namespaceSelector") {
            true => self.namespaces.iter().any(is_red),
            false => term.has("namespaces") || holder.namespace() == pod.namespace(),
        };
        is_in_scope && term.at("labelSelector.matchLabels.app") == pod.at("metadata.labels.app")
    }

    fn is_attracted(&self, pod: &Value, node: &str) -> bool {
        let terms = pod.at("spec.affinity.podAffinity").items(REQUIRED);
        let is_selected = |other: &&Value| terms.iter().all(|term| self.selects(pod, term, other));
        let has_domain =
            |other: &&Value| terms.iter().any(|term| self.domain(other.text("spec.nodeName"), term).is_some());
        let selected: Vec<&Value> = self.pods.iter().filter(is_selected).filter(has_domain).collect();
        let is_first = selected.is_empty() && is_selected(&pod);
        let holds = |term| is_first || selected.iter().any(|other| self.is_near(node, other, term));
        terms.iter().all(|term| self.domain(node, term).is_some() && holds(term))
    }

    fn is_spread(&self, pod: &Value, node: &str, constraint: &Value) -> bool {
        let count = |node: &str| {
            let counts = |other: &&Value| !other.is_terminating() && self.selects(pod, constraint, other);
            self.pods.iter().filter(counts).filter(|other| self.is_near(node, other, constraint)).count() as i64
        };
        let domain = |node: &Value| Some((self.domain(node.name(), constraint)?, count(node.name())));
        let domains: std::collections::BTreeMap<&str, i64> = self.nodes.iter().filter_map(domain).collect();
        let least = domains.values().min().filter(|_| domains.len() as i64 >= constraint.int("minDomains"));
        let after = count(node) + i64::from(self.selects(pod, constraint, pod));
        self.domain(node, constraint).is_some() && after - least.unwrap_or(&0) <= constraint.int("maxSkew")
    }

    fn fits(&self, pod: &Value, node: &str) -> bool {
        let repels = |holder: &Value, selected: &Value, other: &Value| {
            let mut terms = holder.at("spec.affinity.podAntiAffinity").items(REQUIRED).iter();
            terms.any(|term| self.selects(holder, term, selected) && self.is_near(node, other, term))
        };
        self.pods.iter().filter(|other| other.text("spec.nodeName") == node).count() < PODS_PER_NODE
            && self.pods.iter().all(|other| !repels(pod, other, other) && !repels(other, pod, other))
            && self.is_attracted(pod, node)
            && pod.items("spec.topologySpreadConstraints").iter().all(|one| self.is_spread(pod, node, one))
    }

    /// Checks the binds of a transaction, one after the other.
    fn check(mut self, txn: &Txn) {
        for write in txn.writes() {
            let Write::Put { key, value, .. } = write else { continue };
            let pod: Value = serde_json::from_slice(value).unwrap_or_default();
            let node = pod.text("spec.nodeName");
            if ObjectKey::parse(key).is_some_and(|key| key.kind == Kind::Pod)
                && !node.is_empty()
                && !pod.is_terminating()
            {
                assert!(self.fits(&pod, node), "L3: {} is bound to {node} against a constraint", pod.name());
                self.pods.push(pod);
            }
        }
    }
}

/// Executes a scheduler's transaction. The model judges it if it was planned with nothing in flight and nothing missed.
fn on_arrival(fixture: &mut Fixture, planned: &Planned) -> Result<Outcome, Error> {
    if planned.alone_at == Some(fixture.store.revision()) {
        Model::of(fixture).check(&planned.txn);
    }

    let Some(lost) = fixture.held.take() else {
        let loses_track = !fixture.quiet && fixture.rng.below(4) == 0;
        return if loses_track { lose_track(fixture, &planned.txn) } else { fixture.write("scheduler", &planned.txn) };
    };

    let is_late = fixture.rng.below(2) == 0;
    let before = is_late.then(|| fixture.write("scheduler", &planned.txn));
    let _ = fixture.write("scheduler", &lost);
    let outcome = before.unwrap_or_else(|| fixture.write("scheduler", &planned.txn));
    let _ = fixture.write("user", &Txn::new().delete(CLAIM_USER));
    outcome
}

/// The response to a transaction is lost and its retry fails, so the scheduler takes it for not applied. It arrives
/// before or after the next one. That one has urgent new pods and not the lost ones, whose versions would refuse it: a
/// pod whose volume needs a node ends it.
fn lose_track(fixture: &mut Fixture, txn: &Txn) -> Result<Outcome, Error> {
    for _ in 0..2 {
        if let Some(pod) = fixture.pick::<Pod>() {
            fixture.delete(&pod, &Deletion { grace: Some(0), ..Deletion::default() });
        }
        make_pod(fixture, 3);
    }
    let _ = fixture.write("user", &pod_with_new_claim());

    fixture.held = Some(txn.clone());
    Err(Error::Unavailable("its retry".to_owned()))
}

/// Writes [`CLAIM_USER`], its claim, and a class that waits for the claim's consumer.
fn pod_with_new_claim() -> Txn {
    let class = json!({"metadata": {"name": "late"}, "provisioner": "p", "volumeBindingMode": "WaitForFirstConsumer"});
    let claim = json!({"metadata": {"name": "data", "namespace": "a"}, "spec": {"storageClassName": "late"}});
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let pod = json!({"metadata": {"name": "user", "namespace": "a"}, "spec": {"priority": 3, "volumes": volumes}});
    Txn::new()
        .put("/mechi-control/storageclasses.storage.k8s.io/late", class.to_string())
        .put("/mechi-control/persistentvolumeclaims/a/data", claim.to_string())
        .put(CLAIM_USER, pod.to_string())
}

impl Simulation for Topologies {
    const STEPS: usize = 80;
    const IDLE_ROUNDS: usize = Schedulers::IDLE_ROUNDS;

    fn new(setting: Setting) -> Self {
        let mut inner = Schedulers { user: |inner| user(&mut inner.fixture), ..Schedulers::new(setting) };
        inner.fixture.on_arrival = on_arrival;
        inner.fixture.quiet = true;
        inner.fixture.make::<Namespace>(json!({"metadata": {"name": "b", "labels": {"team": "red"}}}));
        (0..5).for_each(|_| make_node(&mut inner.fixture));
        inner.fixture.quiet = false;
        Self(inner)
    }

    fn fixture(&mut self) -> &mut Fixture {
        &mut self.0.fixture
    }

    fn step(&mut self) {
        self.0.step();
    }

    fn heal(&mut self) {
        let _ = self.0.fixture.write("user", &Txn::new().delete(CLAIM_USER));
    }

    fn round(&mut self, idle: usize) -> bool {
        self.0.round(idle)
    }

    fn check_final_state(&mut self) {
        let model = Model::of(&self.0.fixture);
        for pod in self.0.fixture.all::<Pod>().iter().filter(|pod| pod.spec.node_name.is_empty()) {
            let (pod, name) = (json!(**pod), &pod.metadata.name);
            assert!(pod.condition("PodScheduled")["reason"] == "Unschedulable", "L3: {name} does not say why it waits");
            assert!(!pod.has("status.nominatedNodeName"), "L3: {name} stays nominated");
            for node in model.nodes.iter().map(Json::name) {
                assert!(!model.fits(&pod, node), "L3: {name} fits on {node} and waits");
                let mut without = model.clone();
                let priority = |pod: &Value| pod.int("spec.priority");
                without.pods.retain(|other| other.text("spec.nodeName") != node || priority(other) >= priority(&pod));
                let helps = model.is_attracted(&pod, node) && without.fits(&pod, node);
                assert!(!helps, "L3: {name} waits, and less urgent ones could go from {node}");
            }
        }
    }
}

#[test]
fn schedulers_keep_constraints_that_span_nodes_under_faults_and_bind_every_pod_that_fits() {
    run_seeds(run::<Topologies>, 100, 1_000);
}
