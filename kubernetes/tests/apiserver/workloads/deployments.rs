//! What Deployments and their ReplicaSets owe each other: annotations, settings, conditions, and adoption.

use super::*;

const REVISION: &str = "deployment.kubernetes.io/revision";
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

impl Plane {
    /// The ReplicaSet whose template has this image.
    async fn set_of(&self, image: &str) -> Value {
        let mut sets = self.list(REPLICA_SETS).await;
        sets.retain(|set| set.items("spec.template.spec.containers")[0]["image"] == image);
        assert_eq!(sets.len(), 1, "ReplicaSets of the image {image}");
        sets.remove(0)
    }

    async fn annotation_of(&self, image: &str, name: &str) -> Value {
        self.set_of(image).await.at("metadata.annotations")[name].clone()
    }

    async fn annotate(&mut self, annotations: Value) {
        self.patch(&format!("{DEPLOYMENTS}/x"), json!({"metadata": {"annotations": annotations}})).await;
    }

    /// Changes the image and its cause in one write, and lets the rollout of a single pod finish.
    async fn roll_out(&mut self, image: &str, cause: &str) {
        let patch = json!({"metadata": {"annotations": {CHANGE_CAUSE: cause}}, "spec": {"template": template(image)}});
        self.patch(&format!("{DEPLOYMENTS}/x"), patch).await;
        self.start_pods().await;
    }
}

/// `kubectl rollout history` reads the ReplicaSets' annotations, and `rollout undo` replaces the Deployment's by them.
#[tokio::test]
async fn each_replica_set_keeps_the_annotations_that_its_deployment_had_while_it_was_the_new_one() {
    let last_applied = "kubectl.kubernetes.io/last-applied-configuration";
    let mut plane = Plane::start().await;
    plane.create(DEPLOYMENTS, set(json!({}))).await;
    plane.start_pods().await;

    plane.annotate(json!({"team": "shop", CHANGE_CAUSE: "first", last_applied: "{}"})).await;
    plane.roll_out("2", "second").await;

    for (image, cause) in [("1", "first"), ("2", "second")] {
        assert_eq!(plane.annotation_of(image, CHANGE_CAUSE).await, cause);
        assert_eq!(plane.annotation_of(image, "team").await, "shop");
        assert_eq!(plane.annotation_of(image, REVISION).await, image);
        assert_eq!(plane.annotation_of(image, last_applied).await, Value::Null);
    }
}

#[tokio::test]
async fn a_rollback_lists_the_former_revisions_of_its_replica_set_even_while_paused() {
    let history = "deployment.kubernetes.io/revision-history";
    let mut plane = Plane::start().await;
    plane.create(DEPLOYMENTS, set(json!({}))).await;
    plane.start_pods().await;
    for image in ["2", "1", "2"] {
        plane.roll_out(image, "a change").await;
    }

    plane.change(DEPLOYMENTS, json!({"paused": true, "template": template("1")})).await;

    assert_eq!(plane.annotation_of("1", REVISION).await, "5");
    assert_eq!(plane.annotation_of("1", history).await, "1,3");
    assert_eq!(plane.annotation_of("2", history).await, "2");
    assert_eq!(plane.list(DEPLOYMENTS).await[0].at("metadata.annotations")[REVISION], "5");
    assert_eq!(plane.set_of("1").await.int("spec.replicas"), 0, "the pause holds the rollout back");
}

#[tokio::test]
async fn a_replica_set_drops_annotations_that_its_deployment_has_lost_only_when_they_no_longer_fit() {
    let large = "x".repeat(150 << 10);
    let mut plane = Plane::start().await;
    plane.create(DEPLOYMENTS, set(json!({}))).await;

    plane.annotate(json!({"first": large})).await;
    plane.annotate(json!({"first": null})).await;
    assert!(plane.annotation_of("1", "first").await == large);

    plane.annotate(json!({"second": large})).await;
    assert!(plane.annotation_of("1", "first").await.is_null());
    assert!(plane.annotation_of("1", "second").await == large);
    assert_eq!(plane.annotation_of("1", REVISION).await, "1");
}

#[tokio::test]
async fn a_change_of_min_ready_seconds_applies_to_the_present_pods() {
    let mut plane = Plane::start().await;
    plane.create(DEPLOYMENTS, set(json!({"minReadySeconds": 300}))).await;
    plane.start_pods().await;
    assert_eq!(plane.status(DEPLOYMENTS).await.int("availableReplicas"), 0);

    plane.change(DEPLOYMENTS, json!({"minReadySeconds": 0})).await;

    assert_eq!(plane.status(DEPLOYMENTS).await.int("availableReplicas"), 1);
}

#[tokio::test]
async fn a_replica_failure_ends_when_the_refused_pods_are_no_longer_wanted() {
    let mut plane = Plane::start().await;
    let mut spec = set(json!({}));
    spec.set("template.spec.priorityClassName", "missing");
    plane.create(DEPLOYMENTS, spec).await;
    assert_eq!(plane.list(DEPLOYMENTS).await[0].condition("ReplicaFailure")["status"], "True");

    plane.change(DEPLOYMENTS, json!({"template": {"spec": {"priorityClassName": null}}})).await;
    plane.start_pods().await;

    let deployment = plane.list(DEPLOYMENTS).await.remove(0);
    assert_eq!(deployment.condition("Progressing")["reason"], "NewReplicaSetAvailable");
    assert_eq!(*deployment.condition("ReplicaFailure"), Value::Null);
}

#[tokio::test]
async fn a_deployment_adopts_the_replica_sets_that_its_predecessor_has_orphaned() {
    let mut plane = Plane::start().await;
    plane.create(DEPLOYMENTS, set(json!({}))).await;
    plane.start_pods().await;
    plane.roll_out("2", "second").await;
    let pod = plane.column(PODS, "/metadata/uid").await;
    plane.delete(&format!("{DEPLOYMENTS}/x?propagationPolicy=Orphan")).await;

    let mut spec = set(json!({}));
    spec.set("template", template("2"));
    plane.create(DEPLOYMENTS, spec).await;

    let deployment = plane.list(DEPLOYMENTS).await.remove(0);
    let uid = deployment.text("metadata.uid");
    assert_eq!(plane.column(REPLICA_SETS, "/metadata/ownerReferences/0/uid").await, format!("{uid} {uid}"));
    assert_eq!(plane.column(PODS, "/metadata/uid").await, pod);
    assert_eq!(deployment.at("metadata.annotations")[REVISION], "2");

    plane.roll_out("3", "third").await;
    assert_eq!(plane.column(PODS, IMAGE).await, "3");
}

#[tokio::test]
async fn a_deployment_takes_over_only_the_replica_sets_that_it_selects_and_no_other_owner_controls() {
    let mut plane = Plane::start().await;
    let holder =
        plane.client.create(SERVICES, json!({"metadata": {"name": "holder"}, "spec": {"clusterIP": "None"}})).await;
    let uid = holder.text("metadata.uid");
    let controller = json!({"apiVersion": "v1", "kind": "Service", "name": "holder", "uid": uid, "controller": true});
    for metadata in [
        json!({"name": "free", "labels": {"app": "x"}}),
        json!({"name": "other", "labels": {"app": "y"}}),
        json!({"name": "owned", "labels": {"app": "x"}, "ownerReferences": [controller]}),
    ] {
        plane.client.create(REPLICA_SETS, json!({"metadata": metadata, "spec": set(json!({}))})).await;
    }

    let mut spec = set(json!({}));
    spec.set("template", template("2"));
    plane.create(DEPLOYMENTS, spec).await;
    plane.start_pods().await;

    let owners = plane.column(REPLICA_SETS, "/metadata/ownerReferences/0/kind").await;
    assert_eq!(owners, "Deployment - Service Deployment");
    assert_eq!(plane.column(REPLICA_SETS, "/spec/replicas").await, "0 1 1 1");
}

#[tokio::test]
async fn a_deployment_releases_and_replaces_a_replica_set_that_has_lost_its_label() {
    let mut plane = Plane::start().await;
    plane.create(DEPLOYMENTS, set(json!({}))).await;
    let released = format!("{REPLICA_SETS}/{}", plane.set_of("1").await.name());

    plane.patch(&released, json!({"metadata": {"labels": {"app": "debug"}}})).await;

    assert!(!plane.client.get(&released).await.1.has("metadata.ownerReferences"));
    assert_eq!(plane.column(REPLICA_SETS, "/spec/replicas").await, "1 1");
}

/// The controller adds the hash label to each ReplicaSet, so this selector matches none of them.
#[tokio::test]
async fn a_deployment_keeps_a_replica_set_that_its_selector_could_never_match() {
    let mut plane = Plane::start().await;
    let mut spec = set(json!({}));
    spec.set("selector.matchExpressions", json!([{"key": "pod-template-hash", "operator": "DoesNotExist"}]));
    spec.set("replicas", 0);

    plane.create(DEPLOYMENTS, spec).await;

    assert_eq!(plane.column(REPLICA_SETS, "/metadata/ownerReferences/0/kind").await, "Deployment");
}
