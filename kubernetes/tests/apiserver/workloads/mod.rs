//! The controllers of Jobs, CronJobs, StatefulSets, DaemonSets, Services and volumes, step by step. The tests play the
//! scheduler and the kubelet.

mod budgets;
mod deployments;
mod extremes;
mod restrictions;

use crate::fixture::{Client, PODS, SERVICES};
use mechi_controller::cache::{Cache, ReflectorCache as _};
use mechi_controller::controllers::Now;
use mechi_controller::controllers::dispatch::{Dispatcher, PlanResult};
use mechi_controller::controllers::reconciler::Reconciler;
use mechi_controller::json::Json;
use mechi_controller::keys::{ROOT, prefix_end};
use mechi_controller::kv::Range;
use mechi_controller::queue::Priority;
use mechi_controller::types::time::Time;
use serde_json::{Value, json};
use std::time::{SystemTime, UNIX_EPOCH};

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const CRON_JOBS: &str = "/apis/batch/v1/namespaces/default/cronjobs";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const REPLICA_SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";
const SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";
const DAEMONS: &str = "/apis/apps/v1/namespaces/default/daemonsets";

struct Plane {
    client: Client,
    /// The controllers' clock.
    seconds: i64,
    /// The messages of all warnings so far.
    warnings: Vec<String>,
}

impl Plane {
    async fn start() -> Self {
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;
        Self { client: Client::with_controllers().await, seconds, warnings: Vec::new() }
    }

    /// Runs all controllers but that of nodes until they write nothing more.
    fn settle(&mut self) {
        assert!((0..100).any(|_| self.step()), "the controllers do not come to rest");
    }

    /// Reconciles every object once. Returns whether nothing was written.
    fn step(&mut self) -> bool {
        let now = Now { ms: 0, time: Time(self.seconds) };
        self.client.kv.with(|store| {
            let all = Range { key: ROOT.into(), end: prefix_end(ROOT).into(), ..Range::default() };
            let (page, mut cache, mut staged) = (store.range(&all).unwrap(), Cache::default(), Default::default());
            cache.stage(&mut staged, 1, page.items);
            let changes = cache.replace(staged, 1, page.revision);
            let mut dispatcher =
                Dispatcher::new(Reconciler::ALL.iter().copied().filter(|one| *one != Reconciler::Node));
            dispatcher.changed(&cache, &changes, Priority::Review);
            while let Some((task, plan)) = dispatcher.next(&cache, now) {
                plan.txns.iter().for_each(|txn| drop(store.txn(txn).unwrap()));
                self.warnings.extend(plan.notes.into_iter().filter(|note| note.is_warning).map(|note| note.message));
                dispatcher.ended(&task, &PlanResult::Written(None), now);
            }
            store.revision() == page.revision
        })
    }

    fn wait(&mut self, seconds: i64) {
        self.seconds += seconds;
        self.settle();
    }

    async fn create(&mut self, collection: &str, spec: Value) {
        self.client.create(collection, json!({"metadata": {"name": "x"}, "spec": spec})).await;
        self.settle();
    }

    async fn patch(&mut self, path: &str, patch: Value) {
        let (code, answer) = self.client.patch(path, patch).await;
        assert_eq!(code, 200, "{answer}");
        self.settle();
    }

    async fn change(&mut self, collection: &str, spec: Value) {
        self.patch(&format!("{collection}/x"), json!({"spec": spec})).await;
    }

    async fn delete(&mut self, path: &str) {
        assert_eq!(self.client.delete(path).await.0, 200, "{path}");
        self.settle();
    }

    async fn status(&self, collection: &str) -> Value {
        self.client.get(&format!("{collection}/x")).await.1["status"].take()
    }

    async fn list(&self, collection: &str) -> Vec<Value> {
        self.client.get(collection).await.1.items("items").to_vec()
    }

    /// One field of each object, joined by spaces.
    async fn column(&self, collection: &str, pointer: &str) -> String {
        let field = |object: &Value| object.pointer(pointer).map_or("-".to_owned(), mechi_controller::json::shown);
        self.list(collection).await.iter().map(field).collect::<Vec<_>>().join(" ")
    }

    /// The names of the pods that have not started.
    async fn pending(&self) -> Vec<String> {
        let pods = self.list(PODS).await.into_iter().filter(|pod| pod["status"]["phase"] == "Pending");
        pods.map(|pod| pod.name().to_owned()).collect()
    }

    /// Makes the pods ready that have not started.
    async fn start_pods(&mut self) {
        let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": Time(self.seconds)}]);
        for name in self.pending().await {
            let status = json!({"status": {"phase": "Running", "conditions": ready}});
            self.client.patch(&format!("{PODS}/{name}/status"), status).await;
        }
        self.settle();
    }

    /// Ends the first pod that has not started.
    async fn exit(&mut self, code: i32) {
        let state = json!({"terminated": {"exitCode": code, "finishedAt": Time(self.seconds)}});
        let phase = if code == 0 { "Succeeded" } else { "Failed" };
        let status = json!({"status": {"phase": phase, "containerStatuses": [{"name": "c", "state": state}]}});
        self.patch(&format!("{PODS}/{}/status", self.pending().await[0]), status).await;
    }

    async fn add_node(&mut self, name: &str, labels: Value, taints: Value) {
        let node = json!({"metadata": {"name": name, "labels": labels}, "spec": {"taints": taints}});
        self.client.create("/api/v1/nodes", node).await;
        self.settle();
    }
}

fn template(image: &str) -> Value {
    json!({"metadata": {"labels": {"app": "x"}}, "spec": {"containers": [{"name": "c", "image": image}]}})
}

fn job(mut spec: Value) -> Value {
    spec.set("template", template("1"));
    spec.set("template.spec.restartPolicy", "Never");
    spec
}

fn set(mut spec: Value) -> Value {
    spec.set("template", template("1"));
    spec.set("selector.matchLabels.app", "x");
    spec
}

fn end(status: &Value) -> String {
    let last = status.items("conditions").last().unwrap_or(&Value::Null);
    format!("{} {}", last.text("type"), last.text("reason"))
}

const IMAGE: &str = "/spec/containers/0/image";
const NAME: &str = "/metadata/name";

#[tokio::test]
async fn a_job_runs_its_completions_within_its_parallelism_and_expires() {
    let mut plane = Plane::start().await;
    plane.create(JOBS, job(json!({"parallelism": 2, "completions": 3, "ttlSecondsAfterFinished": 60}))).await;
    for active in [2, 2, 1] {
        assert_eq!(plane.pending().await.len(), active);
        plane.exit(0).await;
        // A counted pod may go; its result stays.
        let done = plane.list(PODS).await.into_iter().find(|pod| pod["status"]["phase"] == "Succeeded").unwrap();
        plane.delete(&format!("{PODS}/{}", done.name())).await;
    }
    let status = plane.status(JOBS).await;
    assert_eq!((end(&status).as_str(), status.int("succeeded")), ("Complete CompletionsReached", 3));
    plane.wait(59);
    assert_eq!(plane.column(JOBS, NAME).await, "x");
    plane.wait(1);
    assert_eq!(plane.column(JOBS, NAME).await, "");
}

#[tokio::test]
async fn a_job_waits_longer_after_each_failure_and_fails_beyond_its_limit() {
    let mut plane = Plane::start().await;
    plane.create(JOBS, job(json!({"backoffLimit": 2}))).await;
    for seconds in [10, 20] {
        plane.exit(1).await;
        plane.wait(seconds - 1);
        assert_eq!(plane.pending().await.len(), 0);
        plane.wait(1);
    }
    plane.exit(1).await;
    let status = plane.status(JOBS).await;
    assert_eq!((end(&status).as_str(), status.int("failed")), ("Failed BackoffLimitExceeded", 3));
}

#[tokio::test]
async fn policies_and_deadlines_end_a_job() {
    let rule = |action: &str| json!({"rules": [{"action": action, "onExitCodes": {"operator": "In", "values": [42]}}]});
    let indexed = json!({"completionMode": "Indexed", "completions": 2, "parallelism": 2});
    let with = |path: &str, value: Value| {
        let mut spec = indexed.clone();
        spec.set(path, value);
        spec
    };
    for (spec, codes, expected) in [
        (json!({"podFailurePolicy": rule("FailJob")}), &[1, 42][..], "Failed PodFailurePolicy"),
        (json!({"podFailurePolicy": rule("Ignore"), "backoffLimit": 0}), &[42, 0], "Complete CompletionsReached"),
        (json!({"activeDeadlineSeconds": 90}), &[1], "Failed DeadlineExceeded"),
        (json!({"parallelism": 2}), &[0, 1], "Complete CompletionsReached"),
        (with("backoffLimitPerIndex", json!(1)), &[1, 1, 0], "Failed FailedIndexes"),
        (with("successPolicy", json!({"rules": [{"succeededIndexes": "0"}]})), &[0], "Complete SuccessPolicy"),
    ] {
        let mut plane = Plane::start().await;
        plane.create(JOBS, job(spec.clone())).await;
        for code in codes {
            plane.exit(*code).await;
            plane.wait(50);
        }
        plane.wait(50);
        assert_eq!((end(&plane.status(JOBS).await).as_str(), plane.pending().await.len()), (expected, 0), "{spec}");
    }
}

#[tokio::test]
async fn a_suspended_job_stops_its_pods_without_a_failure_and_resumes_the_open_indexes() {
    let mut plane = Plane::start().await;
    plane.create(JOBS, job(json!({"completionMode": "Indexed", "completions": 3, "parallelism": 2}))).await;
    plane.exit(0).await;
    plane.change(JOBS, json!({"suspend": true})).await;
    assert_eq!(plane.column(PODS, "/spec/hostname").await, "x-0");
    plane.change(JOBS, json!({"suspend": false})).await;
    assert_eq!(plane.column(PODS, "/spec/hostname").await, "x-0 x-1 x-2");
    let status = plane.status(JOBS).await;
    assert_eq!((status.text("completedIndexes"), status.int("failed"), status.int("active")), ("0", 0, 2));
    // The pods of a deleted Job lose their finalizer, although nobody counts them.
    plane.delete(&format!("{JOBS}/x?propagationPolicy=Background")).await;
    assert_eq!(plane.column(PODS, NAME).await, "");
}

#[tokio::test]
async fn a_cron_job_follows_its_concurrency_policy_and_skips_missed_times() {
    for (policy, jobs, is_first_kept) in [("Allow", 2, true), ("Forbid", 1, true), ("Replace", 1, false)] {
        let mut plane = Plane::start().await;
        let spec =
            json!({"schedule": "@every 1h", "concurrencyPolicy": policy, "jobTemplate": {"spec": job(json!({}))}});
        plane.create(CRON_JOBS, spec).await;
        assert_eq!(plane.column(JOBS, NAME).await, "");
        plane.wait(5_400);
        let first = plane.column(JOBS, NAME).await;
        plane.wait(1_000 * 3_600);
        let names = plane.column(JOBS, NAME).await;
        assert_eq!((names.split(' ').count(), names.contains(&first)), (jobs, is_first_kept), "{policy}");
        assert_eq!(plane.status(CRON_JOBS).await.items("active").len(), jobs);
    }
}

#[tokio::test]
async fn a_deployment_that_is_scaled_during_a_rollout_keeps_the_proportion_of_its_sets() {
    let mut plane = Plane::start().await;
    let rolling = json!({"maxSurge": 3, "maxUnavailable": 2});
    plane.create(DEPLOYMENTS, set(json!({"replicas": 10, "strategy": {"rollingUpdate": rolling}}))).await;
    plane.start_pods().await;
    plane.change(DEPLOYMENTS, json!({"template": template("2")})).await;
    for (replicas, expected) in [(10, [8, 5]), (15, [11, 7])] {
        plane.change(DEPLOYMENTS, json!({"replicas": replicas})).await;
        let mut sets = plane.list(REPLICA_SETS).await;
        sets.sort_by_key(|set| set.items("spec.template.spec.containers")[0].text("image").to_owned());
        assert_eq!(sets.iter().map(|set| set.int("spec.replicas")).collect::<Vec<_>>(), expected);
    }
}

#[tokio::test]
async fn an_owner_of_a_version_that_is_not_served_keeps_its_dependent() {
    let mut plane = Plane::start().await;
    for (name, version) in [("old", "apps/v1beta2"), ("served", "apps/v1")] {
        let owner = json!({"apiVersion": version, "kind": "Deployment", "name": "gone", "uid": "1"});
        let metadata = json!({"name": name, "ownerReferences": [owner]});
        plane.client.create(SERVICES, json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}})).await;
    }
    plane.settle();
    assert_eq!(plane.column(SERVICES, NAME).await, "kubernetes old");
}

#[tokio::test]
async fn a_deleted_namespace_keeps_its_other_objects_until_its_pods_are_gone() {
    let (mut plane, shop) = (Plane::start().await, "/api/v1/namespaces/shop");
    plane.client.create("/api/v1/namespaces", json!({"metadata": {"name": "shop"}})).await;
    plane.client.create(&format!("{shop}/configmaps"), json!({"metadata": {"name": "x"}})).await;
    let metadata = json!({"name": "x", "finalizers": ["example.com/hold"]});
    plane.client.create(&format!("{shop}/pods"), json!({"metadata": metadata, "spec": template("1")["spec"]})).await;
    plane.delete(shop).await;
    assert!(plane.client.get(&format!("{shop}/pods/x")).await.1.is_terminating());
    assert_eq!(plane.client.get(&format!("{shop}/configmaps/x")).await.0, 200);
    let (_, namespace) = plane.client.get(shop).await;
    assert_eq!(namespace.condition("NamespaceDeletionContentFailure")["status"], "False");
    assert!(namespace.condition("NamespaceFinalizersRemaining").text("message").contains("example.com/hold in 1"));
    plane.patch(&format!("{shop}/pods/x"), json!({"metadata": {"finalizers": null}})).await;
    assert_eq!(plane.client.get(shop).await.0, 404);
}

#[tokio::test]
async fn a_stateful_set_starts_in_order_rolls_down_to_its_partition_and_keeps_its_claims() {
    let mut plane = Plane::start().await;
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    plane
        .create(SETS, set(json!({"replicas": 3, "volumeClaimTemplates": [{"metadata": {"name": "d"}, "spec": claim}]})))
        .await;
    for name in ["x-0", "x-1", "x-2"] {
        assert_eq!(plane.pending().await, [name]);
        plane.start_pods().await;
    }
    plane.change(SETS, json!({"template": template("2"), "updateStrategy": {"rollingUpdate": {"partition": 1}}})).await;
    for images in ["1 1 2", "1 2 2", "1 2 2"] {
        assert_eq!(plane.column(PODS, IMAGE).await, images);
        plane.start_pods().await;
    }
    plane.delete(&format!("{PODS}/x-0")).await;
    assert_eq!(plane.column(PODS, IMAGE).await, "1 2 2");
    plane.start_pods().await;
    plane.change(SETS, json!({"replicas": 2})).await;
    plane.change(SETS, json!({"replicas": 1, "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}})).await;
    assert_eq!(plane.column(CLAIMS, NAME).await, "d-x-0 d-x-2");
}

#[tokio::test]
async fn a_parallel_stateful_set_rolls_although_its_lowest_pod_is_not_ready() {
    let mut plane = Plane::start().await;
    plane.create(SETS, set(json!({"replicas": 3, "podManagementPolicy": "Parallel"}))).await;
    plane.start_pods().await;
    let not_ready = json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}});
    plane.patch(&format!("{PODS}/x-0/status"), not_ready).await;

    plane.change(SETS, json!({"template": template("2")})).await;
    for images in ["2 1 1", "2 1 2", "2 2 2"] {
        assert_eq!(plane.column(PODS, IMAGE).await, images);
        plane.start_pods().await;
    }
}

#[tokio::test]
async fn a_stateful_set_adopts_the_pods_that_its_predecessor_has_orphaned() {
    let mut plane = Plane::start().await;
    let spec = set(json!({"replicas": 2, "podManagementPolicy": "Parallel"}));
    plane.create(SETS, spec.clone()).await;
    plane.start_pods().await;
    let before = plane.column(PODS, "/metadata/uid").await;
    plane.delete(&format!("{SETS}/x?propagationPolicy=Orphan")).await;
    plane.create(SETS, spec).await;
    assert_eq!(
        (plane.column(PODS, "/metadata/uid").await, plane.status(SETS).await.int("updatedReplicas")),
        (before, 2)
    );
}

#[tokio::test]
async fn a_daemon_set_follows_taints_and_rolls_within_its_limits() {
    for (surge, unavailable, counts) in [(0, 1, [2, 2, 2]), (1, 0, [3, 3, 2])] {
        let mut plane = Plane::start().await;
        for (name, key) in
            [("a", "node.kubernetes.io/unschedulable"), ("b", "node.kubernetes.io/pid-pressure"), ("c", "other")]
        {
            plane.add_node(name, json!({}), json!([{"key": key, "effect": "NoSchedule"}])).await;
        }
        let rolling = json!({"maxSurge": surge, "maxUnavailable": unavailable});
        plane.create(DAEMONS, set(json!({"updateStrategy": {"rollingUpdate": rolling}}))).await;
        plane.start_pods().await;
        plane.change(DAEMONS, json!({"template": template("2")})).await;
        for (count, pending) in counts.into_iter().zip([1, 1, 0]) {
            assert_eq!((plane.list(PODS).await.len(), plane.pending().await.len()), (count, pending), "{rolling}");
            plane.start_pods().await;
        }
        assert_eq!(plane.column(PODS, IMAGE).await, "2 2");
        plane.delete("/api/v1/nodes/a").await;
        assert_eq!((plane.list(PODS).await.len(), plane.status(DAEMONS).await.int("numberAvailable")), (1, 1));
    }
}

#[tokio::test]
async fn the_pods_of_every_controller_are_admitted_like_a_users() {
    for collection in [JOBS, SETS, DAEMONS, DEPLOYMENTS] {
        let mut plane = Plane::start().await;
        plane.add_node("a", json!({}), json!([])).await;
        let level = |level: &str| json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}});
        plane.patch("/api/v1/namespaces/default", level("restricted")).await;
        let mut spec = if collection == JOBS { job(json!({})) } else { set(json!({})) };
        spec.set("template.spec.priorityClassName", "high");
        spec.set("template.spec.serviceAccountName", "robot");
        plane.create(collection, spec).await;
        plane.patch("/api/v1/namespaces/default", level("baseline")).await;
        for why in ["violates PodSecurity", "no PriorityClass with name high"] {
            assert!(plane.warnings.iter().any(|warning| warning.contains(why)), "{collection}: {:?}", plane.warnings);
        }
        let class = json!({"metadata": {"name": "high"}, "value": 7});
        plane.client.create("/apis/scheduling.k8s.io/v1/priorityclasses", class).await;
        plane.settle();
        assert!(plane.warnings.iter().any(|warning| warning.contains("serviceaccount \"robot\" not found")));
        plane.client.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "robot"}})).await;
        plane.settle();
        assert_eq!(plane.column(PODS, "/spec/priority").await, "7");
        assert!(plane.column(PODS, "/spec/volumes/0/name").await.starts_with("kube-api-access-"));
    }
}

#[tokio::test]
async fn a_service_lists_its_pods_by_port_or_mirrors_a_users_endpoints() {
    let slices =
        "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io/service-name=x";
    let endpoints = "/api/v1/namespaces/default/endpoints?fieldSelector=metadata.name=x";
    let mut plane = Plane::start().await;
    plane.create(SERVICES, json!({"selector": {"app": "x"}, "ports": [{"port": 80, "targetPort": "web"}]})).await;
    for (name, port, ready) in [("a", 81, "True"), ("b", 81, "False"), ("c", 82, "True")] {
        let mut pod = template("1");
        pod.set("metadata.name", name);
        pod["spec"]["containers"][0]["ports"] = json!([{"name": "web", "containerPort": port}]);
        plane.client.create(PODS, pod).await;
        let status = json!({"podIP": format!("10.1.0.{}", name.as_bytes()[0]), "conditions": [{"type": "Ready", "status": ready}]});
        plane.patch(&format!("{PODS}/{name}/status"), json!({"status": status})).await;
    }
    let mut found = plane.list(slices).await;
    found.sort_by_key(|slice| slice["ports"][0].int("port"));
    let readiness = |slice: &Value| slice.items("endpoints").iter().map(|one| one.is("conditions.ready")).collect();
    assert_eq!(found.iter().map(readiness).collect::<Vec<Vec<bool>>>(), [vec![true, false], vec![true]]);
    assert_eq!(plane.column(endpoints, "/subsets/0/notReadyAddresses/0/targetRef/name").await, "b");

    plane.change(SERVICES, json!({"selector": null})).await;
    let subsets = json!([{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"port": 83}]}]);
    plane.patch("/api/v1/namespaces/default/endpoints/x", json!({"subsets": subsets})).await;
    assert_eq!(plane.column(slices, "/endpoints/0/addresses/0").await, "192.0.2.1");
    plane.delete(&format!("{SERVICES}/x")).await;
    assert_eq!((plane.list(slices).await.len(), plane.list(endpoints).await.len()), (0, 0));
}

#[tokio::test]
async fn a_service_replaces_the_slices_that_its_predecessor_has_orphaned_and_keeps_a_users() {
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let of_service = format!("{slices}?labelSelector=kubernetes.io/service-name=x");
    let spec = json!({"selector": {"app": "x"}, "ports": [{"port": 80}]});
    let mut plane = Plane::start().await;
    plane.create(SERVICES, spec.clone()).await;
    let metadata = json!({"name": "by-user", "labels": {"kubernetes.io/service-name": "x"}});
    plane.client.create(slices, json!({"metadata": metadata, "addressType": "IPv4", "endpoints": []})).await;

    plane.delete(&format!("{SERVICES}/x?propagationPolicy=Orphan")).await;
    assert_eq!(plane.column(&of_service, "/metadata/ownerReferences/0/kind").await, "- -");
    plane.create(SERVICES, spec).await;

    assert_eq!(plane.column(&of_service, "/metadata/ownerReferences/0/kind").await, "- Service");
    assert_eq!(plane.list(&of_service).await[0].name(), "by-user");
}

#[tokio::test]
async fn a_claim_gets_the_smallest_volume_that_suits_it_or_one_of_the_simulated_class() {
    let mut plane = Plane::start().await;
    for (name, size, mode) in
        [("a", "9Gi", "ReadWriteOnce"), ("b", "3Gi", "ReadWriteOnce"), ("c", "2Gi", "ReadOnlyMany")]
    {
        let spec = json!({"capacity": {"storage": size}, "accessModes": [mode], "hostPath": {"path": "/v"}});
        plane.client.create(VOLUMES, json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    let claim = |size: &str| json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
    plane.create(CLAIMS, claim("2Gi")).await;
    assert_eq!(plane.column(VOLUMES, "/status/phase").await, "Available Bound Available");
    plane.delete(&format!("{CLAIMS}/x")).await;
    plane.create(CLAIMS, claim("10Gi")).await;
    assert_eq!(plane.column(VOLUMES, "/status/phase").await, "Available Released Available");

    plane.add_node("a", json!({"mechi.dev/simulated": "true"}), json!([])).await;
    plane.change(CLAIMS, claim("20Gi")).await;
    assert_eq!(plane.status(CLAIMS).await.text("capacity.storage"), "20Gi");
    plane.delete(&format!("{CLAIMS}/x")).await;
    assert_eq!(plane.column(VOLUMES, NAME).await, "a b c");
}

#[tokio::test]
async fn the_claim_of_an_ephemeral_volume_comes_and_goes_with_its_pod() {
    let mut plane = Plane::start().await;
    plane.add_node("a", json!({"mechi.dev/simulated": "true"}), json!([])).await;
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let mut spec = template("1")["spec"].take();
    spec.set("volumes", json!([{"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}]));
    plane.create(PODS, spec).await;
    assert_eq!(plane.column(VOLUMES, "/spec/claimRef/name").await, "x-scratch");
    plane.delete(&format!("{PODS}/x")).await;
    assert_eq!(plane.column(VOLUMES, NAME).await, "");
}

#[tokio::test]
async fn the_claim_of_an_ephemeral_volume_stays_until_its_pod_has_stopped() {
    let mut plane = Plane::start().await;
    plane.add_node("a", json!({"mechi.dev/simulated": "true"}), json!([])).await;
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let mut spec = template("1")["spec"].take();
    spec.set("nodeName", "a");
    spec.set("volumes", json!([{"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}]));
    plane.create(PODS, spec).await;
    let volume = plane.column(VOLUMES, NAME).await;
    assert!(volume.starts_with("pvc-"), "{volume}");

    for deleted in [format!("{CLAIMS}/x-scratch"), format!("{PODS}/x?propagationPolicy=Foreground")] {
        plane.delete(&deleted).await;
        assert_eq!(plane.column(VOLUMES, NAME).await, volume, "after the deletion of {deleted}");
    }

    // The node confirms that the pod has stopped.
    plane.delete(&format!("{PODS}/x?gracePeriodSeconds=0")).await;
    for collection in [PODS, CLAIMS, VOLUMES] {
        assert_eq!(plane.column(collection, NAME).await, "", "{collection}");
    }
}

#[tokio::test]
async fn a_surging_daemon_set_waits_before_it_replaces_a_pod_that_its_node_has_rejected() {
    let mut plane = Plane::start().await;
    plane.add_node("a", json!({}), json!([])).await;
    plane
        .create(DAEMONS, set(json!({"updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}})))
        .await;
    plane.start_pods().await;
    plane.change(DAEMONS, json!({"template": template("2")})).await;
    plane.exit(1).await;
    assert_eq!(plane.pending().await.len(), 0);
    plane.wait(10);
    assert_eq!((plane.pending().await.len(), plane.list(PODS).await.len()), (1, 2));
}

#[tokio::test]
async fn a_job_releases_and_replaces_a_pod_that_has_lost_its_label() {
    let mut plane = Plane::start().await;
    plane.create(JOBS, job(json!({}))).await;
    let path = format!("{PODS}/{}", plane.pending().await[0]);
    plane.patch(&path, json!({"metadata": {"labels": {"batch.kubernetes.io/controller-uid": null}}})).await;
    let (_, pod) = plane.client.get(&path).await;
    assert!(!pod.has("metadata.ownerReferences") && !pod.has("metadata.finalizers"), "{pod}");
    assert_eq!(plane.pending().await.len(), 2);
}

#[tokio::test]
async fn failing_never_advises_to_remove_the_protection_of_a_volume_in_use() {
    let mut plane = Plane::start().await;
    plane.add_node("a", json!({"mechi.dev/simulated": "true"}), json!([])).await;
    plane.create(CLAIMS, json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}})).await;
    let mut spec = template("1")["spec"].take();
    spec.set("nodeName", "a");
    spec.set("volumes", json!([{"name": "v", "persistentVolumeClaim": {"claimName": "x"}}]));
    plane.create(PODS, spec).await;
    plane.delete(&format!("{CLAIMS}/x")).await;
    plane.delete(VOLUMES).await;
    let reasons = plane.column("/mechi/failing", "/reason").await;
    assert!(reasons.contains("a pod still uses it") && reasons.contains("bound to the claim default/x"), "{reasons}");
    assert!(!plane.column("/mechi/failing", "/next").await.contains("kubectl edit"));
}
