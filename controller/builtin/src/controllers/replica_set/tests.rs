//! ReplicaSets that cannot create their pods, the names of pods, and deletions from a stale cache.

use super::*;
use crate::controllers::{deployment, reconciler::Reconciler};
use mechi_model::keys::{self, prefix_end};
use mechi_model::kv::memory::Memory;
use mechi_model::limits::{NAME_BEGIN_CHARS_MAX, OBJECT_BYTES_MAX, READ_BYTES_MAX};
use mechi_model::rules::resources::{DAEMON_SETS, STATEFUL_SETS};
use mechi_model::types::workload::Deployment;
use serde_json::{Value, json};

const CLUSTER: u64 = 0xfeed_beef_0123_4567;

/// A store and a cache of it.
struct Rig {
    store: Memory,
    cache: Cache,
    now: Now,
}

impl Rig {
    fn new() -> Self {
        let mut rig = Self { store: Memory::new(CLUSTER), cache: Cache::default(), now: Now::default() };
        rig.cache.replace(Default::default(), CLUSTER, 1);
        rig.put("namespaces/a", &json!({"metadata": {"name": "a"}, "status": {"phase": "Active"}}));
        rig
    }

    fn write(&mut self, txn: &Txn) {
        assert!(txn.fits(), "no store takes it");
        self.store.txn(txn).expect("it fits");
        let (key, end) = (keys::ROOT.into(), prefix_end(keys::ROOT).into());
        let batch = self.store.events(&key, &end, self.cache.at() + 1, usize::MAX).expect("not compacted");
        self.cache.apply(batch);
    }

    fn put(&mut self, key: &str, value: &Value) {
        self.write(&Txn::new().put(format!("{}{key}", keys::ROOT), value.to_string()));
    }

    fn change(&mut self, pod: &Stored<Pod>, change: fn(&mut Pod)) {
        let mut changed = pod.to_object();
        change(&mut changed);
        self.write(&writes::put(Some(pod), Some(&changed)));
    }

    /// Reconciles until there is nothing to write. Returns the events' reasons.
    fn settle(&mut self, key: &ObjectKey, reconcile: fn(&Cache, &ObjectKey, Now) -> Plan) -> Vec<&'static str> {
        let mut reasons = Vec::new();
        for _ in 0..50 {
            let plan = reconcile(&self.cache, key, self.now);
            reasons.extend(plan.notes.iter().map(|note| note.reason));
            if plan.is_empty() {
                return reasons;
            }
            plan.txns.iter().for_each(|txn| self.write(txn));
        }
        panic!("it does not come to rest: {reasons:?}");
    }
}

/// A ReplicaSet or Deployment of one pod, with so many additional bytes in its template.
fn workload(name: &str, more: usize) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "a"},
        "spec": {
            "replicas": 1, "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}, "annotations": {"more": "x".repeat(more)}},
                "spec": {"containers": [{"name": "c", "image": "i"}]},
            },
        },
    })
}

fn failure(conditions: &[Condition]) -> Option<(&str, &str)> {
    let failure = conditions.iter().find(|condition| condition.r#type == REPLICA_FAILURE)?;
    Some((failure.status.as_str(), failure.reason.as_str()))
}

#[test]
fn a_replica_failure_is_reported_once_and_cleared_after_a_success() {
    let mut rig = Rig::new();
    let key = ObjectKey::new(Kind::ReplicaSet, "a", "web");
    // The API refuses an object of this size, but another program may have written it.
    rig.put("replicasets/a/web", &workload("web", READ_BYTES_MAX / 2));
    assert_eq!(rig.settle(&key, reconcile), [FAILED_CREATE]);
    let conditions = |rig: &Rig| rig.cache.get::<ReplicaSet>("a", "web").expect("is there").status.conditions.clone();
    assert_eq!(failure(&conditions(&rig)), Some(("True", FAILED_CREATE)));
    assert_eq!(rig.settle(&key, reconcile), [""; 0], "one event");

    let mut smaller = workload("web", 0);
    smaller["status"] = json!({"conditions": conditions(&rig)});
    rig.put("replicasets/a/web", &smaller);
    assert_eq!(rig.settle(&key, reconcile), ["SuccessfulCreate"]);
    assert_eq!(failure(&conditions(&rig)).map(|(status, _)| status), Some("False"));
}

#[test]
fn the_largest_accepted_objects_fit_into_the_controllers_transactions() {
    let mut rig = Rig::new();
    let most = OBJECT_BYTES_MAX - workload("web", 0).to_string().len();
    rig.put("deployments/a/web", &workload("web", most));
    let key = ObjectKey::new(Kind::Deployment, "a", "web");
    assert_eq!(rig.settle(&key, deployment::reconcile), ["ScalingReplicaSet"]);
    let set = rig.cache.all::<ReplicaSet>().next().expect("was made").key();
    assert_eq!(rig.settle(&set, reconcile), ["SuccessfulCreate"]);

    // Ten more revisions of that size, then all of them with a pod: one transaction cannot scale them all down.
    for n in 0..10 {
        let mut next = rig.cache.get::<Deployment>("a", "web").expect("is there").to_object();
        next.spec.template.metadata.annotations.insert("n".to_owned(), n.to_string());
        rig.write(&Txn::new().put(key.to_string(), next.to_stored()));
        rig.settle(&key, deployment::reconcile);
    }
    let sets: Vec<ReplicaSet> = rig.cache.all::<ReplicaSet>().map(|set| set.to_object()).collect();
    for mut set in sets {
        set.spec.replicas = Some(1);
        rig.write(&Txn::new().put(set.key().to_string(), set.to_stored()));
    }
    let mut scaled = rig.cache.get::<Deployment>("a", "web").expect("is there").to_object();
    scaled.spec.replicas = Some(0);
    rig.write(&Txn::new().put(key.to_string(), scaled.to_stored()));
    rig.settle(&key, deployment::reconcile);
    assert!(rig.cache.all::<ReplicaSet>().all(|set| set.desired_replicas() == 0), "one was not told");
    assert_eq!(rig.cache.all::<ReplicaSet>().count(), 11);
}

#[test]
fn a_deployment_shows_the_replica_failure_of_its_replica_set() {
    let mut rig = Rig::new();
    rig.put("deployments/a/web", &workload("web", 0));
    let key = ObjectKey::new(Kind::Deployment, "a", "web");
    rig.settle(&key, deployment::reconcile);
    let message = |rig: &Rig| {
        let deployment = rig.cache.get::<Deployment>("a", "web").expect("is there");
        failure(&deployment.status.conditions).map(|(status, _)| status.to_owned())
    };
    assert_eq!(message(&rig), None);
    for (status, expected) in [("True", Some("True")), ("False", None)] {
        let mut set = rig.cache.all::<ReplicaSet>().next().expect("was made").to_object();
        set.status.conditions = vec![Condition {
            r#type: REPLICA_FAILURE.to_owned(),
            status: status.to_owned(),
            reason: FAILED_CREATE.to_owned(),
            ..Default::default()
        }];
        rig.write(&Txn::new().put(set.key().to_string(), set.to_stored()));
        rig.settle(&key, deployment::reconcile);
        assert_eq!(message(&rig).as_deref(), expected);
    }
}

#[test]
fn a_long_name_is_cut_in_the_names_of_pods() {
    let mut rig = Rig::new();
    let name = "a".repeat(200);
    rig.put(&format!("replicasets/a/{name}"), &workload(&name, 0));
    rig.settle(&ObjectKey::new(Kind::ReplicaSet, "a", &name), reconcile);
    let pod = rig.cache.all::<Pod>().next().expect("was made");
    assert_eq!(pod.metadata.name.len(), NAME_BEGIN_CHARS_MAX + 5);
    assert!(pod.metadata.name.starts_with(&name[..NAME_BEGIN_CHARS_MAX]), "{}", pod.metadata.name);
}

/// Plans to delete one of two ready pods, changes the other, and then commits. Returns whether the pod was deleted.
fn deletes_despite(
    resource: &str,
    reconcile: fn(&Cache, &ObjectKey, Now) -> Plan,
    change: Option<fn(&mut Pod)>,
) -> bool {
    let (mut rig, key) = (Rig::new(), ObjectKey::of_resource(resource, "a", "web"));
    let mut owner = workload("web", 0);
    owner["metadata"]["uid"] = json!("owner");
    owner["spec"]["replicas"] = json!(2);
    rig.write(&Txn::new().put(key.to_string(), owner.to_string()));
    for node in ["n0", "n1"] {
        rig.put(&format!("nodes/{node}"), &json!({"metadata": {"name": node}}));
        rig.settle(&key, reconcile);
        let mut pod = rig.cache.all::<Pod>().find(|pod| !pod.is_ready()).expect("a new pod").to_object();
        pod.spec.node_name = node.to_owned();
        let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        pod.status = serde_json::from_value(status).expect("a status");
        rig.write(&Txn::new().put(pod.key().to_string(), pod.to_stored()));
    }
    match resource {
        "replicasets" => owner["spec"]["replicas"] = json!(1),
        _ => owner["spec"]["template"]["spec"]["containers"][0]["image"] = json!("next"),
    }
    rig.write(&Txn::new().put(key.to_string(), owner.to_string()));
    for _ in 0..10 {
        let plan = reconcile(&rig.cache, &key, rig.now);
        let Some(victim) = plan.notes.iter().find_map(|note| note.message.strip_prefix("Deleted pod: ")) else {
            plan.txns.iter().for_each(|txn| rig.write(txn));
            continue;
        };
        if let Some(change) = change {
            let kept = rig.cache.all::<Pod>().find(|pod| pod.metadata.name != victim).expect("two").clone();
            rig.change(&kept, change);
        }
        plan.txns.iter().for_each(|txn| rig.write(txn));
        return !rig.cache.get::<Pod>("a", victim).is_some_and(|pod| pod.is_active());
    }
    panic!("{resource}: no pod is deleted");
}

fn assert_keeps_the_last_ready_pod(resource: &str, reconcile: fn(&Cache, &ObjectKey, Now) -> Plan) {
    assert!(deletes_despite(resource, reconcile, None));
    let losses: [fn(&mut Pod); 4] = [
        |pod| pod.metadata.deletion_timestamp = Some(Time(1)),
        |pod| pod.status.phase = "Failed".to_owned(),
        |pod| pod.status.conditions.clear(),
        |pod| pod.metadata.labels.clear(),
    ];
    assert_eq!(losses.map(|loss| deletes_despite(resource, reconcile, Some(loss))), [false; 4]);
}

#[test]
fn a_scale_down_is_refused_if_a_remaining_pod_was_lost() {
    assert_keeps_the_last_ready_pod("replicasets", reconcile);
}

#[test]
fn a_large_scale_down_is_refused_for_the_loss_of_any_pod_but_not_for_a_bind() {
    let bind: fn(&mut Pod) = |pod| pod.spec.node_name = "n0".to_owned();
    let fail: fn(&mut Pod) = |pod| pod.status.phase = "Failed".to_owned();

    for change in [bind, fail] {
        let (mut rig, key) = (Rig::new(), ObjectKey::new(Kind::ReplicaSet, "a", "web"));
        let mut set = workload("web", 0);
        set["metadata"]["uid"] = json!("owner");
        for replicas in [500, 499] {
            rig.settle(&key, reconcile);
            set["spec"]["replicas"] = json!(replicas);
            rig.put("replicasets/a/web", &set);
        }

        let txn = reconcile(&rig.cache, &key, rig.now).txns.remove(0);
        let is_kept = |pod: &&Stored<Pod>| txn.write_of(pod.key().to_string().as_bytes()).is_none();
        let kept = rig.cache.all::<Pod>().filter(is_kept).last().expect("499 are kept").clone();
        rig.change(&kept, change);
        rig.write(&txn);
        assert_eq!(rig.cache.all::<Pod>().filter(|pod| pod.is_active()).count(), 499);
    }
}

#[test]
fn a_stateful_sets_update_is_refused_if_a_remaining_pod_was_lost() {
    assert_keeps_the_last_ready_pod(STATEFUL_SETS, |cache, key, now| {
        Reconciler::StatefulSet.reconcile(cache, key, now, 0)
    });
}

#[test]
fn a_daemon_sets_update_is_refused_if_a_remaining_pod_was_lost() {
    assert_keeps_the_last_ready_pod(DAEMON_SETS, |cache, key, now| Reconciler::DaemonSet.reconcile(cache, key, now, 0));
}
