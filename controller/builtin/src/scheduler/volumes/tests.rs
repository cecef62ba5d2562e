//! Pods wait for their claims and follow their volumes; a constraint that is not implemented keeps a pod Pending.

use super::super::fixture::{Bench, at, node, pod, with};
use super::super::profile::REQUIRED;
use super::*;
use mechi_model::kv::Outcome;

fn two_nodes() -> Vec<Value> {
    let labels = |name| json!({"host": name, "topology.kubernetes.io/zone": format!("zone-{name}")});
    ["n0", "n1"].map(|name| with(node(name, "8"), "metadata.labels", labels(name))).into()
}

fn object(kind: &str, name: &str) -> Value {
    json!({"kind": kind, "metadata": {"name": name}})
}

fn claim(name: &str) -> Value {
    with(object("PersistentVolumeClaim", name), "spec.storageClassName", "class")
}

fn bound_claim() -> Value {
    with(with(claim("data"), "spec.volumeName", "v"), "status.phase", "Bound")
}

fn late_class(provisioner: &str) -> Value {
    with(with(object("StorageClass", "class"), "volumeBindingMode", "WaitForFirstConsumer"), "provisioner", provisioner)
}

fn volume_on(node: &str) -> Value {
    let terms = json!([{"matchExpressions": [{"key": "host", "operator": "In", "values": [node]}]}]);
    with(object("PersistentVolume", "v"), "spec.nodeAffinity.required.nodeSelectorTerms", terms)
}

fn user(name: &str, claim: &str) -> Value {
    with(pod(name, 0, "1", ""), "spec.volumes", json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]))
}

fn scheduled(objects: &[Value]) -> Bench {
    let mut bench = Bench::new(&[&two_nodes(), objects].concat());
    bench.work(0);
    bench
}

#[test]
fn a_pod_waits_with_kubernetes_reason_until_its_claim_is_bound() {
    let terminating = with(bound_claim(), "metadata.deletionTimestamp", "2026-01-01T00:00:00Z");
    for (objects, why) in [
        (vec![], "persistentvolumeclaim \"data\" not found"),
        (vec![claim("data")], "pod has unbound immediate PersistentVolumeClaims"),
        (vec![terminating, volume_on("n1")], "persistentvolumeclaim \"data\" is being deleted"),
        (vec![bound_claim()], "persistentvolumeclaim \"data\" bound to non-existent persistentvolume \"v\""),
        (
            vec![claim("data"), late_class(NO_PROVISIONER)],
            "this scheduler does not implement the choice of an existing volume for persistentvolumeclaim \"data\"",
        ),
    ] {
        let mut bench = scheduled(&[objects, vec![user("p", "data")]].concat());
        let unhelpful = "preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling.";
        assert_eq!(bench.why("p"), format!("0/2 nodes are available: {why}. {unhelpful}"));
        bench.put(&volume_on("n1"));
        bench.put(&bound_claim());
        bench.work(1);
        bench.work(2_000);
        assert_eq!(bench.node_of("p"), "n1");
    }
}

#[test]
fn a_volumes_affinity_its_zone_and_its_drivers_limit_exclude_nodes() {
    let zoned = with(
        object("PersistentVolume", "v"),
        "metadata.labels",
        json!({"topology.kubernetes.io/zone": "zone-n1__far"}),
    );
    let of_driver = with(object("PersistentVolume", "v"), "spec.csi.driver", "disk");
    let limit = with(object("CSINode", "n0"), "spec.drivers", json!([{"name": "disk", "allocatable": {"count": 5}}]));
    for (volume, why) in
        [(volume_on("n1"), "PersistentVolume's node affinity"), (zoned, "volume zone"), (of_driver, "limit of CSI")]
    {
        let elsewhere = with(user("elsewhere", "data"), "spec.nodeSelector.host", "n0");
        let bench = scheduled(&[volume, limit.clone(), bound_claim(), user("p", "data"), user("q", "data"), elsewhere]);
        assert_eq!(["p", "q", "elsewhere"].map(|name| bench.node_of(name)), ["n1", "n1", ""]);
        assert!(bench.why("elsewhere").contains(why), "{}", bench.why("elsewhere"));
    }
}

#[test]
fn a_claim_for_one_pod_keeps_a_second_pod_pending() {
    let claim = with(bound_claim(), "spec.accessModes", json!(["ReadWriteOncePod"]));
    let bench = scheduled(&[object("PersistentVolume", "v"), claim, user("p", "data"), user("q", "data")]);
    assert!(!bench.node_of("p").is_empty());
    assert!(bench.why("q").contains("2 node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod"));
}

#[test]
fn a_bind_is_refused_if_the_claim_was_deleted_meanwhile() {
    let mut bench = Bench::new(&[two_nodes(), vec![volume_on("n1"), bound_claim(), user("p", "data")]].concat());
    let (_, txn) = bench.plan(at(0)).expect("a bind");
    bench.put(&with(bound_claim(), "metadata.deletionTimestamp", "2026-01-01T00:00:00Z"));
    assert!(matches!(bench.store.txn(&txn), Ok(Outcome::Refused { .. })));
}

#[test]
fn claims_that_wait_for_their_consumers_get_nodes_that_respect_the_pods_anti_affinity() {
    let term = json!([{"labelSelector": {}, "topologyKey": "host"}]);
    let apart = |name| with(user(name, name), &format!("spec.affinity.podAntiAffinity.{REQUIRED}"), term.clone());
    let mut bench =
        scheduled(&[late_class("local"), claim("p"), claim("q"), claim("r"), apart("p"), apart("q"), apart("r")]);
    let selected = |bench: &Bench, name| {
        let (_, claim) = bench.cache.objects.get(CLAIMS, "a", name).expect("it is there");
        claim.at("metadata.annotations")[SELECTED_NODE].text("").to_owned()
    };
    let [p, q, r] = ["p", "q", "r"].map(|name| selected(&bench, name));
    assert!(!p.is_empty() && !q.is_empty() && p != q && r.is_empty(), "{p} {q} {r}");
    bench.work(100_000);
    assert_eq!((bench.pod("p").status.nominated_node_name, bench.scheduler.counters().bound), (p.clone(), 0));
    assert!(bench.why("p").contains(&provisioning_message(&p)), "{}", bench.why("p"));
    bench.put(&volume_on(&p));
    bench.put(&with(bound_claim(), "metadata.name", "p"));
    bench.work(100_001);
    bench.work(120_000);
    assert_eq!(bench.node_of("p"), p);
}

#[test]
fn a_new_volume_is_provisioned_only_in_the_allowed_topologies() {
    let allowed = json!([{"matchLabelExpressions": [{"key": "host", "values": ["n1"]}]}]);
    let class = with(late_class("local"), "allowedTopologies", allowed);
    let bench = scheduled(&[class, claim("p"), claim("q"), user("p", "p"), user("q", "q")]);
    assert_eq!(["p", "q"].map(|name| bench.pod(name).status.nominated_node_name), ["n1", "n1"]);
}

#[test]
fn a_pod_with_more_claims_than_a_transaction_guards_does_not_block_others() {
    let names: Vec<String> = (0..130).map(|n| format!("c{n}")).collect();
    let volumes: Value =
        names.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})).collect();
    let mut objects: Vec<Value> =
        names.iter().map(|name| with(bound_claim(), "metadata.name", name.as_str())).collect();
    objects.extend([volume_on("n1"), with(pod("p", 0, "1", ""), "spec.volumes", volumes), pod("q", 0, "1", "")]);
    let bench = scheduled(&objects);
    assert!(bench.why("p").contains("exceed a transaction of 128 operations") && !bench.node_of("q").is_empty());
}

#[test]
fn a_constraint_that_is_not_implemented_keeps_the_pod_pending_with_that_reason() {
    let class = |name, path, value| with(object("RuntimeClass", name), path, value);
    let classes = [
        class("plain", "handler", json!("runc")),
        class("picky", "scheduling.nodeSelector", json!({"host": "n1"})),
        class("heavy", "overhead.podFixed", json!({"cpu": "1"})),
        claim("p-foreign"),
    ];
    let spread = json!({"topologyKey": "host", "maxSkew": 1});
    for (spec, why) in [
        (json!({"resourceClaims": [{"name": "gpu"}]}), "does not implement spec.resourceClaims."),
        (json!({"schedulingGroup": {"podGroupName": "g"}}), "does not implement spec.schedulingGroup."),
        (json!({"volumes": [{"name": "v", "iscsi": {}}]}), "does not implement spec.volumes[0].iscsi."),
        (json!({"volumes": [{"name": "v", "ephemeral": {}}]}), "to create the persistentvolumeclaim \"p-v\"."),
        (json!({"volumes": [{"name": "foreign", "ephemeral": {}}]}), "(pod is not owner)"),
        (json!({"runtimeClassName": "gone"}), "RuntimeClass \"gone\" not found."),
        (json!({"runtimeClassName": "picky"}), "does not implement scheduling.nodeSelector of RuntimeClass"),
        (json!({"runtimeClassName": "heavy"}), "does not implement overhead of RuntimeClass"),
        (json!({"affinity": {"podAntiAffinity": {REQUIRED: "all"}}}), "cannot unmarshal string"),
        (json!({"topologySpreadConstraints": vec![spread; 101]}), "has 101 terms"),
        (json!({"runtimeClassName": "plain", "resourceClaims": [], "volumes": [{"name": "v", "emptyDir": {}}]}), ""),
        (json!({"runtimeClassName": "picky", "nodeSelector": {"host": "n1"}}), ""),
    ] {
        let pod = spec
            .entries("")
            .fold(pod("p", 0, "1", ""), |pod, (name, value)| with(pod, &format!("spec.{name}"), value.clone()));
        let bench = scheduled(&[&classes[..], &[pod]].concat());
        assert!(bench.why("p").contains(why), "{spec}: {}", bench.why("p"));
        assert_eq!(bench.node_of("p").is_empty(), !why.is_empty(), "{spec}");
    }
}
