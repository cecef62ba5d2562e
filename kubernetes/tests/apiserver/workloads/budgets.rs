//! Evictions, and the status of PodDisruptionBudgets.

use super::*;
use crate::fixture::{CRDS, assert_refused, named, with};

const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

fn pod() -> Value {
    json!({"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

fn budget(spec: Value) -> Value {
    with(json!({"selector": {"matchLabels": {"app": "db"}}}), spec)
}

impl Plane {
    /// Three ready pods of a workload, under a budget.
    async fn with_budget(collection: &str, spec: Value) -> Self {
        let mut plane = Self::start().await;
        plane.create(collection, budget(json!({"replicas": 3, "template": pod()}))).await;
        for _ in 0..3 {
            plane.start_pods().await;
        }
        plane.create(BUDGETS, budget(spec)).await;
        plane
    }

    async fn add_pod(&mut self, name: &str, metadata: Value) {
        self.client.create(PODS, with(with(pod(), named(name)), json!({"metadata": metadata}))).await;
        self.start_pods().await;
    }

    async fn running(&self) -> Vec<String> {
        let pods = self.list(&format!("{PODS}?fieldSelector=status.phase=Running")).await;
        pods.iter().map(|pod| pod.name().to_owned()).collect()
    }

    async fn evict(&self, name: &str) -> (u16, Value) {
        self.client.post(&format!("{PODS}/{name}/eviction"), named(name)).await
    }

    /// The expected, desired and healthy pods, the allowed disruptions, and the reason.
    async fn counts(&self) -> String {
        let status = self.status(BUDGETS).await;
        let counts =
            ["expectedPods", "desiredHealthy", "currentHealthy", "disruptionsAllowed"].map(|it| status.int(it));
        format!("{counts:?} {}", status["conditions"][0].text("reason"))
    }
}

#[tokio::test]
async fn of_three_pods_that_cannot_be_replaced_a_budget_lets_one_go() {
    for collection in [DEPLOYMENTS, SETS] {
        let mut plane = Plane::with_budget(collection, json!({"maxUnavailable": 1})).await;
        assert_eq!(plane.counts().await, "[3, 2, 3, 1] SufficientPods");
        let labels = json!({"pod-security.kubernetes.io/enforce": "restricted"});
        plane.patch("/api/v1/namespaces/default", json!({"metadata": {"labels": labels}})).await;
        let mut responses = Vec::new();
        for name in plane.running().await {
            responses.push(plane.evict(&name).await);
            plane.settle();
        }
        assert_eq!(responses.iter().map(|(code, _)| *code).collect::<Vec<_>>(), [201, 429, 429]);
        let message = "The disruption budget x needs 2 healthy pods and has 2 currently";
        assert_eq!(responses[1].1["details"], json!({"causes": [{"reason": "DisruptionBudget", "message": message}]}));
        assert_eq!(plane.counts().await, "[3, 2, 2, 0] InsufficientPods");
    }
}

#[tokio::test]
async fn an_eviction_charges_the_budget_before_the_controller_sees_it_unless_it_is_a_dry_run() {
    let mut plane = Plane::with_budget(SETS, json!({"minAvailable": "50%"})).await;
    assert_eq!(plane.client.post(&format!("{PODS}/x-0/eviction?dryRun=All"), named("x-0")).await.0, 201);
    assert_refused(plane.client.post(&format!("{PODS}/x-0/eviction"), named("x-1")).await, 400, "does not match");
    plane.patch(&format!("{PODS}/x-0"), json!({"metadata": {"finalizers": ["a.io/keep"]}})).await;
    assert_eq!([plane.evict("x-0").await.0, plane.evict("x-1").await.0, plane.evict("x-0").await.0], [201, 429, 201]);
    assert_eq!(plane.counts().await, "[3, 2, 3, 0] InsufficientPods");
    assert!(plane.status(BUDGETS).await.has("disruptedPods.x-0"));
    let evicted = plane.client.get(&format!("{PODS}/x-0")).await.1;
    assert_eq!(evicted.condition("DisruptionTarget")["reason"], "EvictionByEvictionAPI");
    plane.settle();
    assert!(!plane.status(BUDGETS).await.has("disruptedPods"));
}

#[tokio::test]
async fn a_disrupted_pod_that_stays_counts_again_after_two_minutes_and_its_successor_at_once() {
    let mut plane = Plane::start().await;
    plane.add_pod("a", json!({})).await;
    plane.create(BUDGETS, budget(json!({"minAvailable": 0}))).await;
    let disrupted = json!({"status": {"disruptedPods": {"a": Time(plane.seconds)}}});
    plane.patch(&format!("{BUDGETS}/x/status"), disrupted).await;
    plane.wait(119);
    assert_eq!(plane.counts().await, "[1, 0, 0, 0] InsufficientPods");
    plane.wait(1);
    assert_eq!(plane.counts().await, "[1, 0, 1, 1] SufficientPods");
    plane.seconds -= 120;
    assert_eq!(plane.evict("a").await.0, 201);
    plane.add_pod("a", json!({})).await;
    assert_eq!(plane.counts().await, "[1, 0, 1, 1] SufficientPods");
}

#[tokio::test]
async fn an_unready_pod_goes_only_if_the_budget_is_met_or_its_policy_always_allows_that() {
    for (spec, expected) in [
        (json!({"minAvailable": 2}), 201),
        (json!({"minAvailable": 3}), 429),
        (json!({"minAvailable": 3, "unhealthyPodEvictionPolicy": "AlwaysAllow"}), 201),
    ] {
        let mut plane = Plane::with_budget(SETS, spec).await;
        plane.patch(&format!("{PODS}/x-0/status"), json!({"status": {"conditions": null}})).await;
        assert_eq!([plane.evict("x-1").await.0, plane.evict("x-0").await.0], [429, expected]);
    }
}

#[tokio::test]
async fn only_a_pod_that_does_not_run_goes_under_a_stale_budget_or_under_two() {
    let mut plane = Plane::with_budget(SETS, json!({"minAvailable": 0})).await;
    plane.client.patch(&format!("{BUDGETS}/x"), json!({"spec": {"minAvailable": 1}})).await;
    let (code, refusal) = plane.evict("x-0").await;
    assert_eq!((code, refusal.int("details.retryAfterSeconds")), (429, 10), "{refusal}");
    plane.client.create(BUDGETS, with(named("all"), json!({"spec": {"selector": {}}}))).await;
    plane.settle();
    assert_refused(plane.evict("x-0").await, 500, "more than one PodDisruptionBudget");
    plane.client.create(PODS, with(pod(), named("pending"))).await;
    assert_eq!(plane.evict("pending").await.0, 201);
}

#[tokio::test]
async fn a_budget_expects_the_scale_of_a_custom_owner_and_allows_nothing_without_one() {
    let mut plane = Plane::start().await;
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema});
    let names = json!({"plural": "dbs", "kind": "Db"});
    let spec = json!({"group": "a.io", "scope": "Namespaced", "names": names, "versions": [version]});
    plane.client.create(CRDS, with(named("dbs.a.io"), json!({"spec": spec}))).await;
    let owner = with(named("db"), json!({"spec": {"size": 5}}));
    let uid = plane.client.create("/apis/a.io/v1/namespaces/default/dbs", owner).await["metadata"]["uid"].take();
    let owner = json!({"apiVersion": "a.io/v1", "kind": "Db", "name": "db", "uid": uid, "controller": true});
    plane.add_pod("a", json!({"ownerReferences": [owner]})).await;
    plane.create(BUDGETS, budget(json!({"maxUnavailable": "100%"}))).await;
    assert_eq!((plane.counts().await, plane.evict("a").await.0), ("[0, 0, 0, 0] SyncFailed".to_owned(), 429));
    assert!(plane.warnings[0].ends_with("dbs.a.io does not implement the scale subresource"), "{:?}", plane.warnings);
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"});
    let versions = [with(version, json!({"subresources": {"scale": scale}}))];
    plane.patch(&format!("{CRDS}/dbs.a.io"), json!({"spec": {"versions": versions}})).await;
    assert_eq!(plane.counts().await, "[5, 0, 1, 1] SufficientPods");
}
