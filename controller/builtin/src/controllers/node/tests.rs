//! The node controller on a store in memory, step by step.

use super::*;
use crate::controllers::dispatch::PlanResult;
use mechi_model::cache::ReflectorCache as _;
use mechi_model::keys::{self, Kind, prefix_end};
use mechi_model::kv::memory::Memory;
use mechi_model::kv::{Batch, Outcome};
use mechi_model::queue::Priority;
use mechi_model::types::pod::Pod;
use serde_json::{Value, json};

const CLUSTER: u64 = 0xfeed_beef_0123_4567;

/// A store, a cache of it, and a clock.
struct Rig {
    store: Memory,
    cache: Cache,
    now: Now,
    notes: Vec<super::super::Event>,
}

impl Rig {
    /// Ready nodes with heartbeats, one for each zone that is named.
    fn new(zones: &[&str]) -> Self {
        let store = Memory::new(CLUSTER);
        let now = Now { ms: 1_000_000, time: Time(1_800_000_000) };
        let mut rig = Self { store, cache: Cache::default(), now, notes: Vec::new() };
        rig.cache.replace(Default::default(), CLUSTER, 1);
        for (n, zone) in zones.iter().enumerate() {
            rig.put(&format!("nodes/n{n}"), &node(n, zone, "True"));
            rig.beat(n);
        }
        rig
    }

    fn write(&mut self, txn: &Txn) -> Outcome {
        let done = self.store.txn(txn).expect("it fits");
        self.update_cache();
        done
    }

    fn update_cache(&mut self) {
        let (key, end) = (keys::ROOT.into(), prefix_end(keys::ROOT).into());
        let batch: Batch = self.store.events(&key, &end, self.cache.at() + 1, usize::MAX).expect("not compacted");
        self.cache.apply(batch);
    }

    fn put(&mut self, key: &str, value: &Value) {
        self.write(&Txn::new().put(format!("{}{key}", keys::ROOT), value.to_string()));
    }

    fn beat(&mut self, n: usize) {
        self.write(&Txn::new().put(keys::heartbeat(&format!("n{n}")), "{}"));
    }

    fn silence(&mut self, n: usize) {
        self.write(&Txn::new().delete(keys::heartbeat(&format!("n{n}"))));
    }

    fn pod(&mut self, name: &str, node: usize, seconds: Option<i64>) {
        let toleration = |key: &str| {
            let mut one = json!({"key": key, "operator": "Exists", "effect": "NoExecute"});
            if let Some(seconds) = seconds {
                one["tolerationSeconds"] = json!(seconds);
            }
            one
        };
        let pod = json!({
            "metadata": {"name": name, "namespace": "a"},
            "spec": {
                "nodeName": format!("n{node}"), "terminationGracePeriodSeconds": 30, "containers": [{"name": "c"}],
                "tolerations": [toleration("node.kubernetes.io/not-ready"), toleration("node.kubernetes.io/unreachable")],
            },
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
        });
        self.put(&format!("pods/a/{name}"), &pod);
    }

    fn wait(&mut self, seconds: u64) {
        self.now.ms += seconds * 1_000;
        self.now.time.0 += seconds as i64;
    }

    fn plan(&self, n: usize) -> Plan {
        reconcile(&self.cache, &ObjectKey::new(Kind::Node, "", &format!("n{n}")), self.now, 0)
    }

    /// Reconciles nodes until there is nothing to write.
    fn settle(&mut self, nodes: &[usize]) {
        for _ in 0..50 {
            let plans: Vec<Plan> = nodes.iter().map(|n| self.plan(*n)).filter(|plan| !plan.is_empty()).collect();
            let Some(plan) = plans.into_iter().next() else { return };
            for txn in &plan.txns {
                assert!(matches!(self.write(txn), Outcome::Committed(_)));
            }
            self.notes.extend(plan.notes);
        }
        panic!("it does not settle");
    }

    fn taints(&self, n: usize) -> Vec<String> {
        let node = self.cache.get::<Node>("", &format!("n{n}")).expect("is there");
        node.spec.taints.iter().map(|taint| format!("{}:{}", taint.key, taint.effect)).collect()
    }

    fn get(&self, pod: &str) -> &Pod {
        self.cache.get::<Pod>("a", pod).expect("is there")
    }

    fn brake(&self, zone: &str) -> Brake {
        self.cache.coord(&keys::brake(zone)).map_or_else(Brake::default, |held| Brake::read(&held.value))
    }
}

fn node(n: usize, zone: &str, ready: &str) -> Value {
    json!({
        "metadata": {"name": format!("n{n}"), "labels": {"topology.kubernetes.io/zone": zone}, "creationTimestamp": Time(1_800_000_000).to_string()},
        "status": {"conditions": [{"type": "Ready", "status": ready}, {"type": "MemoryPressure", "status": "False"}]},
    })
}

const NO_SCHEDULE: &str = "node.kubernetes.io/unreachable:NoSchedule";
const NO_EXECUTE: &str = "node.kubernetes.io/unreachable:NoExecute";

#[test]
fn a_healthy_node_causes_no_write() {
    let rig = Rig::new(&["", ""]);
    assert_eq!(rig.plan(0), Plan::default());
}

#[test]
fn a_silent_node_becomes_unknown_and_its_pods_are_evicted_after_their_toleration() {
    let mut rig = Rig::new(&["", "", ""]);
    rig.pod("soon", 0, Some(30));
    rig.pod("never", 0, None);
    rig.pod("elsewhere", 1, Some(0));
    rig.silence(0);
    rig.settle(&[0, 1]);
    let held = rig.cache.get::<Node>("", "n0").expect("is there");
    let ready = health::ready_condition(held).expect("a condition");
    assert_eq!((ready.status.as_str(), ready.reason.as_str()), ("Unknown", "NodeStatusUnknown"));
    assert_eq!(ready.message, "Kubelet stopped posting node status.");
    assert!(held.status.conditions.iter().all(|condition| condition.status == "Unknown"));
    assert_eq!(rig.taints(0), [NO_SCHEDULE, NO_EXECUTE]);
    assert!(!rig.get("soon").is_ready() && !rig.get("never").is_ready() && rig.get("elsewhere").is_ready());
    assert!(rig.get("soon").is_active());
    assert_eq!(rig.plan(0).again_ms, Some(rig.now.ms + 30_000));

    rig.wait(29);
    rig.settle(&[0]);
    assert!(rig.get("soon").is_active());
    rig.wait(1);
    rig.settle(&[0]);
    let soon = rig.get("soon");
    // The pod stays until the node's agent has stopped it.
    assert_eq!(soon.metadata.deletion_timestamp, Some(Time(rig.now.time.0 + 30)));
    let why = soon.status.conditions.iter().find(|condition| condition.r#type == "DisruptionTarget").expect("why");
    assert_eq!((why.status.as_str(), why.reason.as_str()), ("True", "DeletionByTaintManager"));
    assert!(rig.get("never").is_active() && rig.get("elsewhere").is_active());
    let event: Vec<&str> = rig.notes.iter().map(|note| note.reason).collect();
    assert_eq!(event, ["NodeNotReady", "NodeNotReady", "NodeNotReady", "TaintManagerEviction"]);
    assert_eq!(rig.notes[0].message, "Node n0 status is now: NodeNotReady");
    assert_eq!(rig.notes[3].message, "Marking for deletion Pod a/soon");
}

#[test]
fn a_returning_node_loses_its_taints_and_keeps_its_pods() {
    let mut rig = Rig::new(&["", "", ""]);
    rig.pod("p", 0, Some(30));
    rig.silence(0);
    rig.settle(&[0]);
    rig.wait(20);
    // The heartbeat alone does not make the node ready.
    rig.beat(0);
    rig.settle(&[0]);
    assert_eq!(rig.taints(0), [NO_SCHEDULE, NO_EXECUTE]);
    let taints = rig.cache.get::<Node>("", "n0").expect("is there").spec.taints.clone();
    let mut back = node(0, "", "True");
    back["spec"]["taints"] = serde_json::to_value(taints).expect("taints");
    rig.put("nodes/n0", &back);
    rig.settle(&[0]);
    rig.wait(3_600);
    rig.settle(&[0]);
    assert_eq!(rig.taints(0), [""; 0]);
    assert!(rig.get("p").is_active());
}

#[test]
fn a_plan_from_before_a_new_heartbeat_is_refused() {
    let mut rig = Rig::new(&["", "", ""]);
    rig.silence(0);
    let late = rig.plan(0);
    rig.beat(0);
    assert!(matches!(rig.write(&late.txns[0]), Outcome::Refused { .. }));
    rig.silence(0);
    rig.pod("p", 0, Some(0));
    rig.settle(&[0, 1]);
    assert!(!rig.get("p").is_active(), "nothing else kept it");
}

#[test]
fn nodes_of_a_zone_are_tainted_one_at_a_time() {
    let mut rig = Rig::new(&["", "", "", "", ""]);
    rig.silence(0);
    rig.silence(1);
    let both = [rig.plan(0), rig.plan(1)];
    assert!(both.iter().all(|plan| plan.txns.len() == 1));
    rig.settle(&[0]);
    rig.settle(&[1]);
    assert_eq!((rig.taints(0).len(), rig.taints(1).len()), (2, 1));
    assert_eq!(rig.plan(1).again_ms, Some(rig.now.ms + 10_000));
    rig.wait(10);
    rig.settle(&[1]);
    assert_eq!(rig.taints(1), [NO_SCHEDULE, NO_EXECUTE]);
}

#[test]
fn two_controllers_cannot_taint_two_nodes_at_once() {
    let mut rig = Rig::new(&["", "", "", "", ""]);
    for n in [0, 1] {
        rig.silence(n);
        let mark = rig.plan(n);
        rig.write(&mark.txns[0]);
    }
    let (one, other) = (rig.plan(0), rig.plan(1));
    assert!(matches!(rig.write(&one.txns[0]), Outcome::Committed(_)));
    assert!(matches!(rig.write(&other.txns[0]), Outcome::Refused { .. }));
}

#[test]
fn evictions_stop_while_most_of_a_zone_is_lost_and_tolerations_restart() {
    let mut rig = Rig::new(&["", "", "", ""]);
    rig.pod("p", 0, Some(30));
    rig.silence(0);
    rig.silence(1);
    rig.settle(&[0]);
    assert_eq!(rig.taints(0), [NO_SCHEDULE, NO_EXECUTE], "half of them may be lost");
    rig.silence(2);
    rig.settle(&[2, 1, 0]);
    assert_eq!(rig.brake(":").state, Disruption::PartialDisruption);
    assert!(rig.brake(":").stopped);
    assert_eq!([0, 1, 2].map(|n| rig.taints(n)), [[NO_SCHEDULE], [NO_SCHEDULE], [NO_SCHEDULE]]);
    let event = rig.notes.iter().find(|note| note.reason == "EvictionStopped").expect("it is reported");
    assert_eq!(event.message, "Zone \":\" is now in state PartialDisruption: 3 of 4 nodes are not ready");
    rig.wait(3_600);
    rig.settle(&[0, 1, 2, 3]);
    assert!(rig.get("p").is_active());

    rig.beat(2);
    rig.put("nodes/n2", &node(2, "", "True"));
    rig.settle(&[2, 3, 0, 1]);
    assert!(!rig.brake(":").stopped);
    assert_eq!(rig.taints(0), [NO_SCHEDULE, NO_EXECUTE]);
    rig.wait(29);
    rig.settle(&[0, 1]);
    assert!(rig.get("p").is_active());
    rig.wait(1);
    rig.settle(&[0]);
    assert!(!rig.get("p").is_active());
}

#[test]
fn a_fully_lost_zone_is_evicted_only_while_another_zone_is_healthy() {
    let mut rig = Rig::new(&["a", "a", "b", "b"]);
    rig.silence(0);
    rig.silence(1);
    rig.settle(&[0, 1]);
    assert_eq!(rig.brake(":a").state, Disruption::FullDisruption);
    assert_eq!(rig.taints(0), [NO_SCHEDULE, NO_EXECUTE]);
    rig.silence(2);
    rig.silence(3);
    rig.settle(&[0, 1, 2, 3]);
    assert!(rig.brake(":a").stopped && rig.brake(":b").stopped);
    assert_eq!([0, 1, 2, 3].map(|n| rig.taints(n).len()), [1; 4]);
}

#[test]
fn a_new_leader_evicts_no_pod_for_the_time_of_a_heartbeat() {
    let mut rig = Rig::new(&["", "", ""]);
    rig.pod("p", 0, Some(0));
    rig.silence(0);
    let key = ObjectKey::new(Kind::Node, "", "n0");
    let until = rig.now.ms + 10_000;
    for _ in 0..5 {
        let plan = reconcile(&rig.cache, &key, rig.now, until);
        plan.txns.iter().for_each(|txn| drop(rig.write(txn)));
    }
    assert_eq!(rig.taints(0), [NO_SCHEDULE]);
    assert_eq!(reconcile(&rig.cache, &key, rig.now, until).again_ms, Some(until));
    // Nor from a node that already has the taint.
    let taint = rig.plan(0);
    rig.write(&taint.txns[0]);
    assert!(reconcile(&rig.cache, &key, rig.now, until).is_empty());
    rig.settle(&[0]);
    assert!(!rig.get("p").is_active());
}

#[test]
fn pods_of_a_deleted_node_are_deleted_unless_it_returned() {
    let mut rig = Rig::new(&["", ""]);
    rig.pod("p", 0, Some(30));
    rig.write(&Txn::new().delete("/mechi-control/nodes/n0"));
    let late = rig.plan(0);
    rig.put("nodes/n0", &node(0, "", "True"));
    assert!(matches!(rig.write(&late.txns[0]), Outcome::Refused { .. }));
    rig.write(&Txn::new().delete("/mechi-control/nodes/n0"));
    rig.settle(&[0]);
    assert!(rig.cache.get::<Pod>("a", "p").is_none());
}

#[test]
fn a_new_node_without_a_heartbeat_becomes_unknown_after_a_minute() {
    let mut rig = Rig::new(&[]);
    rig.put("nodes/n0", &json!({"metadata": {"name": "n0", "creationTimestamp": rig.now.time.to_string()}}));
    assert_eq!(rig.plan(0), Plan { again_ms: Some(rig.now.ms + 60_000), ..Plan::default() });
    rig.wait(60);
    rig.settle(&[0]);
    let held = rig.cache.get::<Node>("", "n0").expect("is there");
    assert_eq!(health::ready_condition(held).expect("a condition").reason, "NodeStatusNeverUpdated");
    assert_eq!(rig.taints(0), [NO_SCHEDULE], "all there is is lost");
}

#[test]
fn conditions_and_cordons_become_taints() {
    let mut rig = Rig::new(&["", "", ""]);
    let mut sick = node(0, "", "False");
    sick["spec"] = json!({"unschedulable": true, "taints": [{"key": "own", "effect": "NoSchedule"}]});
    sick["status"]["conditions"][1]["status"] = json!("True");
    rig.put("nodes/n0", &sick);
    rig.settle(&[0]);
    let ours =
        ["not-ready:NoSchedule", "memory-pressure:NoSchedule", "unschedulable:NoSchedule", "not-ready:NoExecute"];
    let ours: Vec<String> = ours.iter().map(|taint| format!("node.kubernetes.io/{taint}")).collect();
    assert_eq!(rig.taints(0), [&["own:NoSchedule".to_owned()], &ours[..]].concat());
    // The NoExecute taint gets the key of the new reason, and keeps its time.
    let since = no_execute_taint(rig.cache.get::<Node>("", "n0").expect("is there")).expect("a taint").time_added;
    rig.wait(3);
    rig.silence(0);
    rig.settle(&[0]);
    let now = no_execute_taint(rig.cache.get::<Node>("", "n0").expect("is there")).expect("a taint").clone();
    assert_eq!((now.key.as_str(), now.time_added), ("node.kubernetes.io/unreachable", since));
}

#[test]
fn a_users_no_execute_taint_evicts_at_once_despite_the_brake() {
    let mut rig = Rig::new(&[""]);
    rig.pod("p", 0, None);
    rig.pod("q", 0, None);
    let mut drained = node(0, "", "True");
    drained["spec"] = json!({"taints": [{"key": "k", "effect": "NoExecute"}]});
    rig.put("nodes/n0", &drained);
    let plan = rig.plan(0);
    assert_eq!(plan.notes.len(), 2);
    rig.settle(&[0]);
    assert!(!rig.get("p").is_active() && !rig.get("q").is_active());
}

#[test]
fn a_late_write_of_a_disruption_is_corrected_although_all_nodes_are_ready() {
    let (mut rig, mut dispatcher) = (Rig::new(&["", ""]), crate::controllers::fixture::dispatcher());
    (0..2).for_each(|n| rig.silence(n));
    rig.settle(&[0, 1]);
    let stale = rig.cache.coord(&keys::brake(":")).expect("it was written").value.clone();
    for n in 0..2 {
        rig.beat(n);
        rig.put(&format!("nodes/n{n}"), &node(n, "", "True"));
    }
    rig.settle(&[0, 1]);
    dispatcher.changed(&rig.cache, &Default::default(), Priority::Review);
    while let Some((task, plan)) = dispatcher.next(&rig.cache, rig.now) {
        assert!(plan.is_empty());
        dispatcher.ended(&task, &PlanResult::Written(None), rig.now);
    }

    rig.write(&Txn::new().put(keys::brake(":"), stale));
    assert_eq!(rig.brake(":").state, Disruption::FullDisruption);
    let changes = mechi_model::cache::Changes { objects: Vec::new(), coords: vec![keys::Coord::Brake(":".to_owned())] };
    dispatcher.changed(&rig.cache, &changes, Priority::Change);
    let (_, plan) = dispatcher.next(&rig.cache, rig.now).expect("a node is reconciled");
    plan.txns.iter().for_each(|txn| drop(rig.write(txn)));
    assert_eq!(rig.brake(":").state, Disruption::Normal);
}
