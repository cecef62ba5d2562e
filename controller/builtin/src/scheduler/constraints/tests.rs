//! Pods go where their constraints and preferences say, whatever else is in flight.

use super::super::fixture::{Bench, at, node, pod, with};
use super::super::profile::{PREFERRED, REQUIRED};
use crate::audit::Auditor;
use mechi_model::json::Json;
use mechi_model::keys::{self, ALL_BINDS, SPANNING_BINDS};
use mechi_model::kv::{Error, Outcome, Txn};
use serde_json::{Value, json};

/// Nodes n0, n1 and so on in these zones; without the label for an empty one.
fn nodes(zones: &[&str]) -> Vec<Value> {
    let one = |(n, zone): (usize, &&str)| {
        let mut labels = json!({"host": format!("n{n}")});
        labels.set("zone", Some(*zone).filter(|zone| !zone.is_empty()));
        with(node(&format!("n{n}"), "8"), "metadata.labels", labels)
    };
    zones.iter().enumerate().map(one).collect()
}

fn of_app(name: &str, app: &str, on: &str) -> Value {
    with(pod(name, 0, "0", on), "metadata.labels.app", app)
}

fn term(app: &str, key: &str) -> Value {
    json!({"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": key})
}

fn near(pod: Value, term: Value) -> Value {
    with(pod, &format!("spec.affinity.podAffinity.{REQUIRED}"), json!([term]))
}

fn apart(pod: Value, term: Value) -> Value {
    with(pod, &format!("spec.affinity.podAntiAffinity.{REQUIRED}"), json!([term]))
}

fn spread(pod: Value, key: &str, more: &[(&str, Value)]) -> Value {
    let constraint = with(with(term("web", key), "maxSkew", 1), "whenUnsatisfiable", "DoNotSchedule");
    let constraint = more.iter().fold(constraint, |all, (path, value)| with(all, path, value.clone()));
    with(pod, "spec.topologySpreadConstraints", json!([constraint]))
}

fn owned(pod: Value) -> Value {
    with(
        pod,
        "metadata.ownerReferences",
        json!([{"kind": "ReplicaSet", "name": "web", "uid": "u", "controller": true}]),
    )
}

/// Schedules replicas named p0, p1 and so on.
fn replicas(mut objects: Vec<Value>, count: usize, make: impl Fn(Value) -> Value) -> Bench {
    objects.extend((0..count).map(|n| make(of_app(&format!("p{n}"), "web", ""))));
    let mut bench = Bench::new(&objects);
    bench.work(0);
    bench
}

/// How many of so many replicas each node has.
fn counts<const NODES: usize>(bench: &Bench, count: usize) -> [usize; NODES] {
    std::array::from_fn(|at| (0..count).filter(|n| bench.node_of(&format!("p{n}")) == format!("n{at}")).count())
}

#[test]
fn a_node_must_meet_both_match_fields_and_match_expressions() {
    let field = |operator, name| json!([{"key": "metadata.name", "operator": operator, "values": [name]}]);
    let zone = |zone| json!([{"key": "zone", "operator": "In", "values": [zone]}]);
    for (terms, expected) in [
        (json!([{"matchFields": field("In", "n1"), "matchExpressions": zone("x")}]), [0, 4, 0]),
        (json!([{"matchFields": field("In", "n2")}]), [0, 0, 4]),
        (json!([{"matchFields": field("In", "n2"), "matchExpressions": zone("x")}]), [0, 0, 0]),
        (json!([{"matchFields": field("NotIn", "n0"), "matchExpressions": zone("x")}]), [0, 4, 0]),
        (json!([{"matchFields": field("In", "gone")}, {"matchFields": field("In", "n0")}]), [4, 0, 0]),
        (json!([{"matchFields": field("In", "gone")}, {"matchExpressions": zone("y")}]), [0, 0, 4]),
    ] {
        let path = format!("spec.affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms");
        let bench = replicas(nodes(&["x", "x", "y"]), 4, |pod| with(pod, &path, terms.clone()));
        assert_eq!(counts(&bench, 4), expected, "{terms}");
    }
}

#[test]
fn replicas_with_anti_affinity_get_a_node_each_and_the_last_waits_until_one_is_free() {
    let mut bench = replicas(nodes(&["x"; 3]), 4, |pod| apart(pod, term("web", "host")));
    assert_eq!(counts(&bench, 4), [1, 1, 1]);
    assert_eq!(
        bench.why("p3"),
        "0/3 nodes are available: 3 node(s) didn't match pod anti-affinity rules. preemption: 0/3 nodes are available: \
         3 No preemption victims found for incoming pod."
    );
    let free = bench.node_of("p0");
    bench.delete("p0");
    bench.work(1);
    bench.work(2_000);
    assert_eq!(bench.node_of("p3"), free);
}

#[test]
fn a_bound_pods_anti_affinity_keeps_plain_pods_out_of_its_zone_only_in_its_namespaces() {
    let red = json!({"matchLabels": {"team": "red"}});
    for (scope, is_repelled) in [
        (json!({}), false),
        (json!({"namespaces": ["a"]}), true),
        (json!({"namespaces": ["c"], "namespaceSelector": red}), true),
        (json!({"namespaceSelector": {}}), true),
        (json!({"namespaceSelector": {"matchLabels": {"team": "blue"}}}), false),
    ] {
        let term = scope.entries("").fold(term("web", "zone"), |term, (name, value)| with(term, name, value.clone()));
        let mut objects = nodes(&["x", "x"]);
        objects.push(json!({"kind": "Namespace", "metadata": {"name": "a", "labels": {"team": "red"}}}));
        objects.push(with(apart(of_app("db", "db", "n0"), term), "metadata.namespace", "b"));
        let bench = replicas(objects, 1, |pod| pod);
        let why = "0/2 nodes are available: 2 node(s) didn't satisfy existing pods anti-affinity rules.";
        assert_eq!(
            (bench.node_of("p0").is_empty(), bench.why("p0").starts_with(why)),
            (is_repelled, is_repelled),
            "{scope}"
        );
    }
}

#[test]
fn match_label_keys_limit_an_anti_affinity_to_the_pods_own_revision() {
    let mut objects = nodes(&["x"]);
    objects.push(with(of_app("old", "web", "n0"), "metadata.labels.revision", "1"));
    let own = with(term("web", "host"), "matchLabelKeys", json!(["revision"]));
    let bench = replicas(objects, 2, |pod| apart(with(pod, "metadata.labels.revision", "2"), own.clone()));
    assert_eq!(counts(&bench, 2), [1]);
}

#[test]
fn a_pod_with_affinity_waits_for_its_peer_unless_it_is_the_first_of_its_kind() {
    let mut bench = replicas(nodes(&["x", "y", ""]), 3, |pod| near(pod, term("db", "zone")));
    assert!(bench.why("p0").starts_with("0/3 nodes are available: 3 node(s) didn't match pod affinity rules."));
    bench.put(&of_app("db", "db", "n1"));
    bench.work(1);
    bench.work(2_000);
    assert_eq!(counts(&bench, 3), [0, 3, 0]);
    let bench = replicas(nodes(&["x", "y", ""]), 5, |pod| owned(near(pod, term("web", "zone"))));
    assert!(matches!(counts(&bench, 5), [5, 0, 0] | [0, 5, 0]));
}

#[test]
fn a_hard_spread_constraint_follows_its_skew_its_domains_and_its_policies() {
    let placed = |zones: &[&str], more: &[(&str, Value)], change: fn(Value) -> Value| {
        let mut objects = nodes(zones);
        objects[2].set("spec.taints", json!([{"key": "k", "effect": "NoSchedule"}]));
        counts::<3>(&replicas(objects, 6, |pod| change(spread(pod, "zone", more))), 6)
    };
    let tolerant = |pod| with(pod, "spec.tolerations", json!([{"operator": "Exists"}]));
    let selective = |pod| with(pod, "spec.nodeSelector.zone", "x");
    let zones = ["x", "y", "z"];
    assert_eq!(placed(&zones, &[], tolerant), [2, 2, 2]);
    assert_eq!(placed(&["x", "y", ""], &[], tolerant), [3, 3, 0]);
    assert_eq!(placed(&zones, &[("minDomains", json!(4))], tolerant), [1, 1, 1]);
    // The tainted node's empty zone is the minimum.
    assert_eq!(placed(&zones, &[("maxSkew", json!(2))], |pod| pod), [2, 2, 0]);
    assert_eq!(placed(&zones, &[("nodeTaintsPolicy", json!("Honor"))], |pod| pod), [3, 3, 0]);
    assert_eq!(placed(&zones, &[], selective), [6, 0, 0]);
    assert_eq!(placed(&zones, &[("nodeAffinityPolicy", json!("Ignore"))], selective), [1, 0, 0]);
    let bench = replicas(nodes(&["x", ""]), 2, |pod| spread(pod, "zone", &[("minDomains", json!(2))]));
    let why = "0/2 nodes are available: 1 node(s) didn't match pod topology spread constraints, 1 node(s) didn't match \
               pod topology spread constraints (missing required label).";
    assert!(bench.why("p1").starts_with(why), "{}", bench.why("p1"));
}

#[test]
fn preferences_choose_among_feasible_nodes_and_forbid_none() {
    let weighted = |kind: &str, term: Value| {
        let path = format!("spec.affinity.{kind}.{PREFERRED}");
        move |pod| with(pod, &path, json!([{"weight": 10, "podAffinityTerm": term}]))
    };
    let three = || nodes(&["x", "y", "z"]);
    let and = |more: Value| [three(), vec![more]].concat();
    assert_eq!(counts(&replicas(three(), 9, owned), 9), [3, 3, 3]);
    assert_eq!(counts(&replicas(three(), 9, weighted("podAntiAffinity", term("web", "host"))), 9), [3, 3, 3]);
    let soft = |pod| spread(pod, "zone", &[("whenUnsatisfiable", json!("ScheduleAnyway"))]);
    assert_eq!(counts(&replicas(three(), 9, soft), 9), [3, 3, 3]);
    assert_eq!(counts(&replicas(nodes(&[""]), 2, soft), 2), [2]);
    let to_db = weighted("podAffinity", term("db", "zone"));
    assert_eq!(counts(&replicas(and(of_app("db", "db", "n1")), 9, to_db), 9), [0, 9, 0]);
    let host = weighted("podAffinity", term("web", "zone"))(of_app("db", "db", "n2"));
    assert_eq!(counts(&replicas(and(host), 9, |pod| pod), 9), [0, 0, 9]);
    let in_y = json!({"key": "zone", "operator": "In", "values": ["y"]});
    let zone = json!([{"weight": 1, "preference": {"matchExpressions": [in_y]}}]);
    let to_zone = |pod| with(pod, &format!("spec.affinity.nodeAffinity.{PREFERRED}"), zone.clone());
    let [x, y, z] = counts(&replicas(three(), 12, to_zone), 12);
    assert_eq!((y, x + z), (10, 2), "a node holds ten");
    let mut disliked = nodes(&["x", "y"]);
    disliked[0].set("spec.taints", json!([{"key": "k", "effect": "PreferNoSchedule"}]));
    assert_eq!(counts(&replicas(disliked, 12, |pod| pod), 12), [2, 10]);
}

#[test]
fn replicas_are_spread_over_zones_before_nodes() {
    let mut objects = nodes(&["x", "x", "x", "x", "x", "y"]);
    for node in &mut objects {
        node["metadata"]["labels"]["topology.kubernetes.io/zone"] = node.at("metadata.labels.zone").clone();
    }
    let counts = counts::<6>(&replicas(objects, 5, owned), 5);
    assert!(counts[5] == 2 && counts[..5].iter().all(|count| *count <= 1), "{counts:?}");
}

#[test]
fn replicas_are_spread_evenly_although_some_nodes_have_binds_in_flight() {
    let mut bench = Bench::new(&nodes(&["x"; 3]));
    let mut in_flight = Vec::new();
    for n in 0..6 {
        bench.put(&owned(of_app(&format!("p{n}"), "web", "")));
        in_flight.extend(if n == 1 || n == 5 { bench.plan(at(0)) } else { None });
    }
    for (id, txn) in in_flight {
        let answer = bench.store.txn(&txn);
        bench.scheduler.answered(&mut bench.cache, id, answer, at(0));
    }
    bench.work(0);
    assert_eq!(counts(&bench, 6), [2, 2, 2]);
}

#[test]
fn a_pod_whose_constraints_span_nodes_is_never_in_flight_beside_other_binds() {
    let mut bench = Bench::new(&[nodes(&["x"; 3]), vec![of_app("db", "db", "")]].concat());
    let (id, txn) = bench.plan(at(0)).expect("a bind");
    bench.put(&near(of_app("web", "web", ""), term("db", "zone")));
    assert!(bench.plan(at(0)).is_none(), "the bind of its peer may still fail");
    let answer = bench.store.txn(&txn);
    bench.scheduler.answered(&mut bench.cache, id, answer, at(0));
    assert!(bench.plan(at(0)).is_some());
    bench.put(&of_app("plain", "plain", ""));
    assert!(bench.plan(at(0)).is_none());
}

/// Pods that must not share their zone are pinned to its two nodes. The scheduler takes the first bind for lost, and it
/// arrives before or after the second. Returns whether both were committed, and what the auditor says.
fn race(is_repeller_first: bool, is_late: bool, without: &str) -> (bool, Vec<&'static str>) {
    let pinned = |pod, node| with(pod, "spec.nodeSelector.host", node);
    let mut pods =
        [pinned(apart(of_app("db", "db", ""), term("web", "zone")), "n0"), pinned(of_app("web", "web", ""), "n1")];
    pods.rotate_left(usize::from(!is_repeller_first));
    let mut bench = Bench::new(&[nodes(&["x", "x"]), vec![pods[0].clone()]].concat());
    let (id, first) = bench.plan(at(0)).expect("a bind");
    bench.put(&with(pods[1].clone(), "spec.priority", 1));
    bench.scheduler.answered(&mut bench.cache, id, Err(Error::Unavailable("lost".to_owned())), at(0));
    let (_, second) = bench.plan(at(0)).expect("a bind");
    // The second transaction also says why the first pod waits, and that guard would hide the one under test.
    let is_kept = |key: &[u8]| {
        key != without.as_bytes() && key != super::super::fixture::key(pods[0].name()).to_string().as_bytes()
    };
    let strip = |txn: &Txn, is_kept: &dyn Fn(&[u8]) -> bool| {
        let guards = txn.guards().iter().filter(|guard| is_kept(guard.key())).cloned().fold(Txn::new(), Txn::guard);
        txn.writes().iter().filter(|write| is_kept(write.key())).cloned().fold(guards, Txn::write)
    };
    let mut txns = [strip(&first, &|key| key != without.as_bytes()), strip(&second, &is_kept)];
    txns.rotate_left(usize::from(is_late));
    let committed = txns.map(|txn| matches!(bench.store.txn(&txn), Ok(Outcome::Committed(_))));
    let mut auditor = Auditor::begin(7, Vec::new(), 1);
    let history = bench.store.events(&keys::ROOT.into(), &keys::prefix_end(keys::ROOT).into(), 2, usize::MAX);
    auditor.see(history.expect("nothing is compacted"));
    // The bench has no namespace.
    (committed == [true; 2], auditor.findings().iter().map(|one| one.rule).filter(|rule| *rule != "S4").collect())
}

#[test]
fn a_bind_that_does_not_know_of_one_in_its_zone_is_refused_and_the_auditor_finds_it_without_the_guard() {
    for (is_repeller_first, is_late) in [(true, false), (true, true), (false, false), (false, true)] {
        assert_eq!(race(is_repeller_first, is_late, ""), (false, vec![]));
        let needed = if is_repeller_first == is_late { ALL_BINDS } else { SPANNING_BINDS };
        assert_eq!(race(is_repeller_first, is_late, needed), (true, vec!["S15"]), "{is_repeller_first} {is_late}");
    }
}

#[test]
fn preemption_removes_only_the_pod_that_repels_and_its_replacement_stays_out() {
    let urgent = with(apart(of_app("urgent", "web", ""), term("db", "zone")), "spec.priority", 10);
    let bound = vec![of_app("db", "db", "n0"), of_app("other", "other", "n0"), urgent];
    let mut bench = Bench::new(&[nodes(&["x", "x"]), bound].concat());
    bench.work(0);
    let is_terminating = |bench: &Bench, name| bench.pod(name).metadata.is_terminating();
    assert_eq!((is_terminating(&bench, "db"), is_terminating(&bench, "other")), (true, false));
    assert_eq!((bench.node_of("urgent").as_str(), bench.pod("urgent").status.nominated_node_name.as_str()), ("", "n0"));
    bench.delete("db");
    bench.put(&of_app("db-2", "db", ""));
    bench.work(1);
    bench.work(10_000);
    assert_eq!((bench.node_of("urgent").is_empty(), bench.node_of("db-2").is_empty()), (false, true));
}

#[test]
fn nothing_is_preempted_if_the_conflict_is_on_two_nodes_or_the_victim_is_needed() {
    let urgent = with(of_app("urgent", "web", ""), "spec.priority", 10);
    let two = vec![of_app("db", "db", "n0"), of_app("db-2", "db", "n1"), apart(urgent.clone(), term("db", "zone"))];
    let full = with(of_app("db", "db", "n0"), "spec.containers", pod("", 0, "8", "")["spec"]["containers"].take());
    let hungry = with(urgent, "spec.containers", pod("", 0, "1", "")["spec"]["containers"].take());
    for pods in [two, vec![full, near(hungry, term("db", "host"))]] {
        let mut bench = Bench::new(&[nodes(&["x", "x"]), pods].concat());
        bench.work(0);
        assert_eq!((bench.scheduler.counters().preempting, bench.node_of("urgent").as_str()), (0, ""));
    }
}

#[test]
fn every_one_of_many_unschedulable_pods_says_why() {
    let bench = replicas(nodes(&["x"]), 300, |pod| near(pod, term("db", "zone")));
    assert!((0..300).all(|n| bench.why(&format!("p{n}")).contains("pod affinity rules")));
}
