//! A fleet on the store in memory.

use super::*;
use crate::audit::journals::Journals;
use mechi_model::cache::{Reflector, Request};
use mechi_model::client::change::{self, Deletion};
use mechi_model::client::read;
use mechi_model::json::Json;
use mechi_model::keys;
use mechi_model::kv::memory::Memory;
use mechi_model::types::meta::ObjectMeta;
use mechi_model::types::node::{Namespace, Node};
use mechi_model::types::quantity::Quantity;
use mechi_model::types::time::Time;
use serde_json::{Value, json};

struct World {
    store: Memory,
    reflector: Reflector<Cache>,
    cache: Cache,
    fleet: Fleet,
    ms: u64,
}

impl World {
    fn new(nodes: usize, script: &str) -> Self {
        let capacity = [("cpu", "8"), ("memory", "32Gi"), ("pods", "110")];
        let capacity = capacity.map(|(name, amount)| (name.to_owned(), amount.parse::<Quantity>().expect("an amount")));
        let script = script.parse().expect("a script");
        let make = NodeTemplate { capacity: capacity.into(), script, ..NodeTemplate::default() };
        let fleet = Fleet::new(make, (0..nodes).map(|n| format!("n{n}")));
        let mut world =
            Self { store: Memory::new(7), reflector: Reflector::default(), cache: Cache::default(), fleet, ms: 0 };
        let namespace = json!({"metadata": {"name": "a"}});
        let namespace: Namespace = read(namespace.to_string().as_bytes(), true).expect("a namespace");
        let (_, txn) = change::make(namespace, "a".to_owned(), None, &[], Time(0)).expect("a namespace");
        world.store.txn(&txn).expect("written");
        world.lease(HEARTBEAT_TTL_MS);
        world
    }

    fn lease(&mut self, ttl_ms: u64) {
        for group in 0..self.fleet.groups() {
            let lease = self.store.grant(ttl_ms, self.ms);
            self.fleet.leased(group, lease);
        }
    }

    fn now(&self) -> Now {
        Now { ms: self.ms, time: Time(1_800_000_000 + (self.ms / 1_000) as i64) }
    }

    fn update_cache(&mut self) {
        let changes = match self.reflector.next_request(&self.cache) {
            Request::List(range) => self.reflector.listed(&mut self.cache, self.store.range(&range)).ok().flatten(),
            Request::Watch(from) => {
                let (key, end) = (keys::ROOT.into(), keys::prefix_end(keys::ROOT).into());
                let events = self.store.events(&key, &end, from, usize::MAX);
                self.reflector.watched(&mut self.cache, events).ok()
            }
        };
        if let Some(changes) = changes {
            self.fleet.changed(&self.cache, &changes);
        }
    }

    /// Lets time pass, and does everything that is due.
    fn pass(&mut self, ms: u64) {
        let until = self.ms + ms;
        while self.ms <= until {
            self.update_cache();
            let now = self.now();
            while let Some((id, txn)) = self.fleet.plan(&self.cache, now) {
                let answer = self.store.txn(&txn);
                self.fleet.answered(id, &answer, now);
            }
            self.ms += 10;
        }
    }

    fn bind(&mut self, name: &str, node: &str, script: Option<&str>) {
        let annotations = script.map(|script| (script::ANNOTATION.to_owned(), script.to_owned()));
        let mut pod: Pod = read(
            json!({"spec": {"containers": [{"name": "c", "image": "i"}], "nodeName": node}}).to_string().as_bytes(),
            true,
        )
        .expect("a pod");
        pod.metadata = ObjectMeta {
            name: name.to_owned(),
            namespace: "a".to_owned(),
            annotations: annotations.into_iter().collect(),
            ..Default::default()
        };
        mechi_model::client::defaults::Defaults::fill_in(&mut pod);
        self.store.txn(&Txn::new().put(pod.key().to_string(), pod.to_stored())).expect("written");
    }

    fn pod(&self, name: &str) -> Option<Stored<Pod>> {
        let key = ObjectKey::new(Kind::Pod, "a", name).to_string();
        self.store.get(key.as_bytes()).map(|item| Stored::read(7, item).expect("a pod"))
    }

    fn phase(&self, name: &str) -> (String, bool, i32) {
        let pod = self.pod(name).expect("it is there");
        (pod.status.phase.clone(), pod.is_ready(), pod.restarts())
    }
}

#[test]
fn nodes_register_once_in_batches_with_their_heartbeats() {
    let mut world = World::new(120, "");
    world.pass(50);
    let nodes: Vec<_> = world.cache.all::<Node>().collect();
    assert_eq!((nodes.len(), world.fleet.counters().registered), (120, 120));
    assert!(nodes.iter().all(|node| node.is_ready() && !node.status.allocatable.is_empty()));
    assert!(nodes.iter().all(|node| world.cache.coord(&keys::heartbeat(&node.metadata.name)).is_some()));
    assert!(world.fleet.counters().committed <= 4, "{:?}", world.fleet.counters());
    // At rest nothing is written.
    let revision = world.store.revision();
    world.pass(60_000);
    assert_eq!(world.store.revision(), revision);
    // A deleted node does not register again.
    let node = world.cache.get::<Node>("", "n7").expect("is there");
    let txn = change::delete(node, &Deletion::default(), Time(0)).expect("may").expect("is there");
    world.store.txn(&txn).expect("written");
    world.pass(1_000);
    assert_eq!(world.cache.all::<Node>().count(), 119);
}

#[test]
fn a_node_replaces_a_lost_lease_and_becomes_ready_again() {
    let mut world = World::new(3, "");
    world.pass(50);
    world.ms += 20_000;
    world.store.expire(world.ms);
    world.update_cache();
    assert!(world.cache.coord(&keys::heartbeat("n1")).is_none());
    let node = world.cache.get::<Node>("", "n1").expect("is there");
    let mut new = node.to_object();
    let unknown = mechi_model::types::meta::Condition {
        r#type: "Ready".to_owned(),
        status: "Unknown".to_owned(),
        ..Default::default()
    };
    mechi_model::types::meta::set_condition(&mut new.status.conditions, unknown, Time(0));
    let txn = change::update(node, new, change::UpdateScope::Status).expect("may").expect("differs");
    world.store.txn(&txn).expect("written");
    world.lease(HEARTBEAT_TTL_MS);
    world.pass(50);
    assert!(world.cache.coord(&keys::heartbeat("n1")).is_some());
    assert!(world.cache.get::<Node>("", "n1").is_some_and(|node| node.is_ready()));
}

#[test]
fn a_node_returns_at_its_time_and_starts_the_pods_that_it_missed_unless_it_was_killed_for_good() {
    let mut world = World::new(3, "start=0ms,ready=0ms");
    world.pass(50);
    let until_ms = world.ms + 1_000;
    let kills = [
        world.fleet.kill_until("n0", until_ms),
        world.fleet.kill_until("n1", until_ms),
        world.fleet.kill("n1"),
        world.fleet.kill("n2"),
    ];
    for txn in kills {
        world.store.txn(&txn.expect("the node exists")).expect("written");
    }
    assert!(world.fleet.kill_until("n2", until_ms).is_none());
    let nodes = ["n0", "n1", "n2"];
    nodes.iter().for_each(|node| world.bind(node, node, None));
    let alive =
        |world: &World| nodes.map(|node| (world.cache.coord(&keys::heartbeat(node)).is_some(), world.phase(node).1));
    world.pass(900);
    assert_eq!((alive(&world), world.fleet.due_ms()), ([(false, false); 3], Some(until_ms)));
    world.pass(200);
    assert_eq!(alive(&world), [(true, true), (false, false), (false, false)]);
}

#[test]
fn pods_go_through_the_stages_of_their_script() {
    let mut world = World::new(2, "start=100ms,ready=200ms,stop=300ms");
    world.pass(50);
    world.bind("p", "n0", None);
    world.bind("elsewhere", "another", None);
    world.bind("never", "n1", Some("ready=never"));
    world.bind("fails", "n1", Some("start=0ms,ready=0ms,fail=1s"));
    world.bind("crashes", "n1", Some("crash=1s"));
    world.bind("nonsense", "n1", Some("ready=soon"));
    world.pass(50);
    assert_eq!(world.phase("p").0, "Pending");
    assert_eq!(world.phase("fails"), ("Running".to_owned(), true, 0));
    assert_eq!(world.phase("nonsense").0, "Failed");
    assert!(world.pod("nonsense").expect("is there").status.message.contains("ready=soon"));
    world.pass(100);
    assert_eq!(world.phase("p"), ("Running".to_owned(), false, 0));
    world.pass(200);
    assert_eq!(world.phase("p"), ("Running".to_owned(), true, 0));
    world.pass(1_500);
    assert_eq!(world.phase("fails").0, "Failed");
    assert_eq!(world.phase("never"), ("Running".to_owned(), false, 0));
    assert_eq!(world.phase("crashes"), ("Running".to_owned(), false, 1));
    world.pass(30_000);
    // Restarts come after one, two, four and eight seconds.
    let (_, _, restarts) = world.phase("crashes");
    assert!((4..7).contains(&restarts), "{restarts}");
    assert_eq!(world.phase("elsewhere").0, "Pending");
    assert_eq!(world.phase("p"), ("Running".to_owned(), true, 0));

    let pod = world.pod("p").expect("is there");
    let txn = change::delete(&pod, &Deletion::default(), Time(1_800_000_000)).expect("may").expect("is there");
    world.store.txn(&txn).expect("written");
    world.pass(200);
    assert!(world.pod("p").is_some_and(|pod| pod.metadata.is_terminating()));
    world.pass(200);
    assert!(world.pod("p").is_none());
}

#[test]
fn a_concurrently_changed_pod_does_not_delay_the_rest_of_its_batch() {
    let mut world = World::new(1, "start=0ms,ready=0ms");
    world.pass(50);
    (0..50).for_each(|n| world.bind(&format!("p{n}"), "n0", None));
    world.update_cache();
    // The fleet's cache does not have this change when the batch is written.
    world.bind("p7", "n0", Some("ready=never"));
    let now = world.now();
    let (id, txn) = world.fleet.plan(&world.cache, now).expect("there is something to do");
    assert_eq!(txn.writes().len(), 50);
    let answer = world.store.txn(&txn);
    assert!(matches!(answer, Ok(Outcome::Refused { .. })));
    world.fleet.answered(id, &answer, now);
    let (id, txn) = world.fleet.plan(&world.cache, now).expect("the other nodes continue");
    assert_eq!(txn.writes().len(), 49);
    let answer = world.store.txn(&txn);
    world.fleet.answered(id, &answer, now);
    world.pass(100);
    assert_eq!(world.phase("p6"), ("Running".to_owned(), true, 0));
    assert_eq!(world.phase("p7"), ("Running".to_owned(), false, 0));
}

#[test]
fn the_journal_records_every_start_and_end_of_a_container() {
    let mut world = World::new(2, "start=100ms,ready=0ms,stop=100ms");
    world.fleet = std::mem::take(&mut world.fleet).with_journal();
    let mut journals = Journals::default();
    let mut runs = |world: &mut World| {
        for entry in world.fleet.take_journal() {
            assert_eq!(journals.line(&entry.node, &entry.line), None, "{entry:?}");
        }
        (journals.runs("n0").count(), journals.runs("n1").count(), journals.lines())
    };
    world.pass(50);
    world.bind("p", "n0", None);
    world.bind("fails", "n1", Some("start=0ms,fail=1s"));
    world.pass(50);
    assert_eq!(runs(&mut world), (0, 1, 3));
    world.pass(1_500);
    assert_eq!(runs(&mut world), (1, 0, 5));

    // A new process takes over: its journal begins with a boot, and then has the running pods.
    let make = NodeTemplate {
        script: "start=100ms,ready=0ms,stop=100ms".parse().expect("a script"),
        ..NodeTemplate::default()
    };
    world.fleet = Fleet::new(make, ["n0".to_owned(), "n1".to_owned()]).with_journal();
    (world.reflector, world.cache) = (Reflector::default(), Cache::default());
    world.lease(HEARTBEAT_TTL_MS);
    world.pass(50);
    assert_eq!(runs(&mut world), (1, 0, 8));

    let pod = world.pod("p").expect("is there");
    let txn = change::delete(&pod, &Deletion::default(), Time(1_800_000_000)).expect("may").expect("is there");
    world.store.txn(&txn).expect("written");
    world.pass(300);
    assert_eq!(runs(&mut world), (0, 0, 9));
}

impl World {
    /// Stores a pod on a node with a restart policy and further fields.
    fn put_pod(&mut self, name: &str, node: &str, policy: &str, more: &[(&str, Value)]) {
        let mut pod = json!({
            "metadata": {"name": name, "namespace": "a"}, "status": {"phase": "Pending"},
            "spec": {"containers": [{"name": "c", "image": "i"}], "nodeName": node, "restartPolicy": policy},
        });
        more.iter().for_each(|(path, value)| pod.set(path, value.clone()));
        self.store
            .txn(&Txn::new().put(ObjectKey::new(Kind::Pod, "a", name).to_string(), pod.to_string()))
            .expect("written");
    }

    fn put_node(&mut self, node: &Value) {
        let key = ObjectKey::new(Kind::Node, "", node.name()).to_string();
        self.store.txn(&Txn::new().put(key, node.to_string())).expect("written");
    }

    fn node(&self, name: &str) -> &Stored<Node> {
        self.cache.get("", name).expect("it is there")
    }

    fn node_lease(&self, name: &str) -> Option<Value> {
        let item = self.store.get(lease::key(name).to_string().as_bytes())?;
        Some(serde_json::from_slice(&item.value).expect("JSON"))
    }

    fn create_lease_namespace(&mut self) {
        let namespace: Namespace = read(br#"{"metadata": {"name": "kube-node-lease"}}"#, true).expect("a namespace");
        let (_, txn) = change::make(namespace, "l".to_owned(), None, &[], Time(0)).expect("a namespace");
        self.store.txn(&txn).expect("written");
    }

    fn exit_code(&self, name: &str) -> Option<i32> {
        let pod = self.pod(name).expect("it is there");
        let status = &pod.status.container_statuses[0];
        status.state.terminated.as_ref().or(status.last_state.terminated.as_ref()).map(|ended| ended.exit_code)
    }
}

fn of_job() -> (&'static str, Value) {
    let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j", "controller": true});
    ("metadata.ownerReferences", json!([owner]))
}

fn scripted(script: &str) -> (&'static str, Value) {
    ("metadata.annotations", json!({script::ANNOTATION: script}))
}

#[test]
fn new_nodes_and_those_of_an_earlier_version_get_a_kubelets_labels_which_a_user_may_then_remove() {
    let mut world = World::new(2, "");
    world.fleet.template.labels.insert("disk".to_owned(), "ssd".to_owned());
    world.put_node(&json!({
        "metadata": {"name": "n1"},
        "status": {
            "nodeInfo": {"kubeletVersion": "mechi-fake-0.1.0"},
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        },
    }));
    world.pass(100);
    for name in ["n0", "n1"] {
        let (node, label) = (world.node(name), |label: &str| world.node(name).metadata.labels[label].as_str());
        let names = ["kubernetes.io/os", "beta.kubernetes.io/os", HOSTNAME, SIMULATED, "disk"];
        assert_eq!(names.map(label), ["linux", "linux", name, "true", "ssd"]);
        assert_eq!(label("kubernetes.io/arch"), node.status.node_info.architecture);
        assert!(node.is_ready() && addresses::of_node(node).is_some() && node.status.addresses.len() == 2, "{node:?}");
    }
    let mut bare = json!(world.node("n0").to_object());
    bare.set("metadata.labels.disk", Value::Null);
    world.put_node(&bare);
    world.pass(100);
    assert!(!world.node("n0").metadata.labels.contains_key("disk"));
}

#[test]
fn a_real_node_with_the_name_of_a_simulated_one_and_its_pods_are_left_alone() {
    let mut world = World::new(2, "start=0ms");
    world.create_lease_namespace();
    world.put_node(&json!({"metadata": {"name": "n0"}, "status": {"nodeInfo": {"kubeletVersion": "v1.34.3"}}}));
    world.bind("early", "n0", None);
    world.pass(100);
    // A kubelet takes over a node that was simulated.
    let mut taken = json!(world.node("n1").to_object());
    taken.set("status.daemonEndpoints.kubeletEndpoint.Port", 10_250);
    world.put_node(&taken);
    world.bind("late", "n1", None);
    world.pass(100);
    assert_eq!([world.phase("early").0, world.phase("late").0], ["Pending", "Pending"]);
    assert!(["n0", "n1"].iter().all(|name| world.cache.coord(&keys::heartbeat(name)).is_none()));
    assert!(world.node("n0").metadata.labels.is_empty() && world.node_lease("n0").is_none());
    world.store.txn(&Txn::new().delete(world.node("n0").key().to_string())).expect("written");
    let revision = world.store.revision();
    world.pass(40_000);
    assert_eq!(world.store.revision(), revision);
}

#[test]
fn beside_a_real_node_only_a_pod_that_names_the_taint_is_simulated() {
    let mut world = World::new(2, "start=0ms");
    let bind_tolerant = |world: &mut World, name: &str, toleration: Value| {
        world.bind(name, "n1", None);
        let mut pod = world.pod(name).expect("it is there").to_object();
        pod.spec.tolerations.push(serde_json::from_value(toleration).expect("a toleration"));
        world.store.txn(&Txn::new().put(pod.key().to_string(), pod.to_stored())).expect("written");
    };
    let is_tainted = |world: &World| ["n0", "n1"].map(|name| world.node(name).spec.taints == [node::taint()]);
    world.bind("earlier", "n0", None);
    world.pass(200);
    assert_eq!((&*world.phase("earlier").0, is_tainted(&world)), ("Running", [false; 2]));

    // These pods are bound before the fleet has seen the real node, and so before any taint.
    let real = json!({"metadata": {"name": "real"}, "status": {"nodeInfo": {"kubeletVersion": "v1.34.3"}}});
    world.put_node(&real);
    world.bind("raced", "n0", None);
    bind_tolerant(&mut world, "tolerates-all", json!({"operator": "Exists"}));
    bind_tolerant(&mut world, "asks", json!({"key": SIMULATED, "operator": "Exists"}));
    world.pass(500);

    let expected = [("earlier", "Failed"), ("raced", "Failed"), ("tolerates-all", "Pending"), ("asks", "Running")];
    for (name, phase) in expected {
        let status = world.pod(name).expect("it is there").to_object().status;
        assert_eq!((&*status.phase, status.reason == "NotSimulated"), (phase, name != "asks"), "{name}");
    }
    assert_eq!(is_tainted(&world), [true; 2]);

    world.store.txn(&Txn::new().delete(world.node("real").key().to_string())).expect("written");
    bind_tolerant(&mut world, "later", json!({"operator": "Exists"}));
    world.pass(500);
    assert_eq!((&*world.phase("later").0, is_tainted(&world)), ("Pending", [true; 2]));
}

#[test]
fn a_node_owns_a_lease_that_it_renews_in_time_until_it_is_killed() {
    let mut world = World::new(2, "");
    world.pass(50);
    world.create_lease_namespace();
    world.pass(50);
    let first = world.node_lease("n0").expect("it is there");
    assert_eq!(first.items("metadata.ownerReferences")[0].text("uid"), world.node("n0").metadata.uid);
    let spec = json!({"holderIdentity": "n0", "leaseDurationSeconds": 40, "renewTime": "2027-01-15T08:00:00.000000Z"});
    assert_eq!(first["spec"], spec);
    let revision = world.store.revision();
    world.fleet.kill("n0");
    world.pass(91_000);
    let renewed: Time = world.node_lease("n1").expect("it is there").text("spec.renewTime").parse().expect("a time");
    assert!(world.now().time.0 - renewed.0 <= 30);
    assert_eq!((world.node_lease("n0"), world.store.revision()), (Some(first), revision + 3));
    world.store.txn(&Txn::new().delete(lease::key("n1").to_string())).expect("written");
    world.pass(50);
    assert!(world.node_lease("n1").is_some());
}

#[test]
fn a_large_fleet_renews_three_leases_a_second() {
    let mut world = World::new(300, "");
    world.create_lease_namespace();
    world.pass(500);
    let versions = |world: &World| -> i64 {
        let version =
            |n| world.store.get(lease::key(&format!("n{n}")).to_string().as_bytes()).expect("a Lease").version;
        (0..300).map(version).sum()
    };
    let before = versions(&world);
    world.pass(10_000);
    assert!((27..=33).contains(&(versions(&world) - before)), "{}", versions(&world) - before);
}

#[test]
fn pods_that_were_created_together_get_distinct_addresses_and_a_duplicate_is_replaced() {
    let mut world = World::new(2, "start=0ms");
    let pod = |n: usize| {
        let spec = json!({"containers": [{"name": "c", "image": "i"}], "nodeName": format!("n{}", n % 2)});
        json!({"metadata": {"name": format!("p{n}"), "namespace": "a"}, "spec": spec}).to_string()
    };
    let key = |n| ObjectKey::new(Kind::Pod, "a", &format!("p{n}")).to_string();
    world.store.txn(&(0..100).fold(Txn::new(), |txn, n| txn.put(key(n), pod(n)))).expect("written");
    world.put_pod("host", "n0", "Always", &[("spec.hostNetwork", json!(true))]);
    world.pass(100);
    let address = |world: &World, name: &str| world.pod(name).expect("it is there").status.pod_ip.clone();
    let first = address(&world, "p0");
    // Another fleet has drawn the same address.
    world.put_pod("twin", "n1", "Always", &[("status", json!({"phase": "Running", "podIP": first}))]);
    world.pass(100);
    let host = |name: &str| addresses::of_node(world.node(name)).expect("an address").to_string();
    let pods = (0..100).map(|n| address(&world, &format!("p{n}")));
    let all: std::collections::BTreeSet<_> = pods.chain([host("n0"), host("n1"), address(&world, "twin")]).collect();
    assert!(all.len() == 103 && all.iter().all(|one| addresses::parse(one).is_some()), "{all:?}");
    assert_eq!((address(&world, "p0"), address(&world, "host")), (first, host("n0")));
    assert_eq!(world.pod("p1").expect("it is there").status.host_ip, host("n1"));
}

#[test]
fn pods_of_jobs_and_hooks_succeed_and_others_only_by_script() {
    let mut world = World::new(1, "");
    let init = json!([{"name": "setup", "image": "i"}, {"name": "proxy", "image": "i", "restartPolicy": "Always"}]);
    world.put_pod("job", "n0", "OnFailure", &[of_job(), ("spec.initContainers", init)]);
    world.put_pod("hook", "n0", "Never", &[("metadata.annotations", json!({"helm.sh/hook": "test"}))]);
    world.put_pod("asked", "n0", "Never", &[scripted("succeed=200ms")]);
    world.put_pod("plain", "n0", "Never", &[]);
    world.put_pod("kept", "n0", "Never", &[of_job(), scripted("succeed=never")]);
    world.put_pod("server", "n0", "Always", &[scripted("succeed=0ms")]);
    let init_codes = |world: &World| -> Vec<Option<i32>> {
        let statuses = &world.pod("job").expect("it is there").status.init_container_statuses.clone();
        statuses.iter().map(|one| one.state.terminated.as_ref().map(|ended| ended.exit_code)).collect()
    };
    world.pass(200);
    assert_eq!(init_codes(&world), [Some(0), None]);
    world.pass(2_000);
    assert_eq!(init_codes(&world), [Some(0), Some(0)]);
    for name in ["job", "hook", "asked"] {
        assert_eq!((world.phase(name), world.exit_code(name)), (("Succeeded".to_owned(), false, 0), Some(0)), "{name}");
    }
    for name in ["plain", "kept", "server"] {
        assert_eq!(world.phase(name), ("Running".to_owned(), true, 0), "{name}");
    }
}

#[test]
fn a_failed_container_has_its_scripts_exit_code_and_is_restarted_only_on_failure() {
    let mut world = World::new(1, "");
    world.put_pod("never", "n0", "Never", &[of_job(), scripted("fail=1s,exit=42")]);
    world.put_pod("crash", "n0", "Never", &[of_job(), scripted("crash=1s")]);
    world.put_pod("again", "n0", "OnFailure", &[of_job(), scripted("fail=1s,exit=3")]);
    (0..20).for_each(|n| world.put_pod(&format!("flaky{n}"), "n0", "OnFailure", &[of_job(), scripted("fail=0ms@30%")]));
    world.pass(4_000);
    let end = |name| (world.phase(name).0, world.phase(name).2, world.exit_code(name));
    assert_eq!(end("never"), ("Failed".to_owned(), 0, Some(42)));
    assert_eq!(end("crash"), ("Failed".to_owned(), 0, Some(1)));
    assert_eq!(end("again"), ("Running".to_owned(), 2, Some(3)));
    world.pass(70_000);
    let flaky: Vec<_> = (0..20).map(|n| world.phase(&format!("flaky{n}"))).collect();
    assert!(flaky.iter().all(|one| one.0 == "Succeeded") && flaky.iter().any(|one| one.2 > 0), "{flaky:?}");
}

#[test]
fn a_deleted_pod_of_a_job_shows_its_end_while_a_finalizer_holds_it() {
    let mut world = World::new(1, "");
    let held = ("metadata.finalizers", json!(["batch.kubernetes.io/job-tracking"]));
    world.put_pod("p", "n0", "Never", &[of_job(), scripted("succeed=never"), held]);
    world.pass(500);
    let txn = change::delete(&world.pod("p").expect("is there"), &Deletion::default(), world.now().time);
    world.store.txn(&txn.expect("may").expect("is there")).expect("written");
    world.pass(500);
    assert_eq!((world.phase("p").0.as_str(), world.exit_code("p")), ("Failed", Some(143)));
    assert_eq!(world.pod("p").expect("is there").metadata.deletion_grace_period_seconds, Some(0));
}
