//! Each served kind that can forbid something is enforced, or else its objects are refused.

use super::{CLAIMS, DAEMONS, DEPLOYMENTS, Plane, VOLUMES, set, template};
use crate::fixture::{CRDS, Client, MAPS, PODS, assert_refused, named, with};
use mechi_apiserver::Options;
use mechi_controller::json::Json;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const FLAG: &str = "--accept-unenforced";

/// These are refused by every server.
const REFUSED: &str = "FlowSchema IPAddress LimitRange MutatingAdmissionPolicy MutatingAdmissionPolicyBinding \
    PriorityLevelConfiguration ResourceQuota ServiceCIDR ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding";

/// These restrict running pods, so a server without controllers stores them, as kube-apiserver does under envtest.
const REFUSED_WITH_CONTROLLERS: &str = "DeviceTaintRule NetworkPolicy";

/// These are enforced for clients, and refused if they cover a write of the controllers.
const WEBHOOKS: &str = "MutatingWebhookConfiguration ValidatingWebhookConfiguration";

/// [`assert_enforced`] has a case for each of these.
const ENFORCED: &str = "ClusterRole ClusterRoleBinding ConfigMap CustomResourceDefinition Namespace Node \
    PodDisruptionBudget Role RoleBinding Secret StorageClass";

/// These restrict only where a pod may run. The scheduler's own tests cover them.
const ENFORCED_BY_SCHEDULER: &str = "CSINode PersistentVolume PersistentVolumeClaim Pod RuntimeClass";

/// These ask for something, report something, or configure programs other than the control plane.
const FORBID_NOTHING: &str = "APIService CSIDriver CSIStorageCapacity CertificateSigningRequest ClusterTrustBundle \
    ControllerRevision CronJob DaemonSet Deployment DeviceClass EndpointSlice Endpoints Event HorizontalPodAutoscaler \
    Ingress IngressClass Job Lease LocalSubjectAccessReview PodCertificateRequest PodTemplate PriorityClass ReplicaSet \
    ReplicationController ResourceClaim ResourceClaimTemplate ResourceSlice SelfSubjectAccessReview SelfSubjectReview \
    SelfSubjectRulesReview Service ServiceAccount StatefulSet StorageVersionMigration SubjectAccessReview TokenReview \
    VolumeAttachment VolumeAttributesClass";

#[tokio::test]
async fn each_served_kind_that_can_forbid_something_is_enforced_or_refused() {
    let collections = collections(&Client::start().await).await;
    let classes = [REFUSED, REFUSED_WITH_CONTROLLERS, WEBHOOKS, ENFORCED, ENFORCED_BY_SCHEDULER, FORBID_NOTHING];
    let mut classified: Vec<&str> = classes.iter().flat_map(|class| class.split_whitespace()).collect();
    classified.sort_unstable();
    assert_eq!(collections.keys().collect::<Vec<_>>(), classified, "each served kind is in one class");

    for kind in REFUSED.split_whitespace() {
        let object = sample(kind);
        assert_refused_without_flag(&collections[kind], &object).await;
        assert_refused(Client::start().await.post(&collections[kind], object).await, 403, FLAG);
    }
    for kind in REFUSED_WITH_CONTROLLERS.split_whitespace() {
        let object = sample(kind);
        assert_refused_without_flag(&collections[kind], &object).await;
        Client::start().await.create(&collections[kind], object).await;
    }
    for kind in WEBHOOKS.split_whitespace() {
        assert_webhooks_are_enforced_or_refused(&collections[kind]).await;
    }
    for kind in ENFORCED.split_whitespace() {
        assert_enforced(kind, &collections).await;
    }
}

#[tokio::test]
async fn a_stored_object_that_is_not_enforced_can_be_read_and_deleted_but_gets_no_new_rules() {
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let path = format!("{quotas}/a");
    let earlier = Client::accepting_unenforced().await;
    let quota = json!({"metadata": {"name": "a", "finalizers": ["a.test/b"]}, "spec": {"hard": {"pods": "2"}}});
    earlier.create(quotas, quota).await;

    let client = Client::start_on(earlier.kv.clone(), Options::default()).await;
    assert_refused(client.patch(&path, json!({"spec": {"hard": {"pods": "1"}}})).await, 403, FLAG);
    assert_eq!(client.delete(&path).await.0, 200);
    assert_eq!(client.get(&path).await.1.text("spec.hard.pods"), "2");
    assert_eq!(client.patch(&path, json!({"metadata": {"finalizers": null}})).await.0, 200);
    assert_eq!(client.get(&path).await.0, 404);
}

/// The path of each kind that discovery lists, in the namespace `default` if it has one.
async fn collections(client: &Client) -> BTreeMap<String, String> {
    let mut roots = vec!["/api/v1".to_owned()];
    for group in client.get("/apis").await.1.items("groups") {
        roots.extend(group.items("versions").iter().map(|version| format!("/apis/{}", version.text("groupVersion"))));
    }

    let mut collections = BTreeMap::new();
    for root in roots {
        let (_, list) = client.get(&root).await;
        for resource in list.items("resources").iter().filter(|resource| !resource.text("name").contains('/')) {
            let namespace = if resource.is("namespaced") { "/namespaces/default" } else { "" };
            let path = format!("{root}{namespace}/{}", resource.text("name"));
            collections.insert(resource.text("kind").to_owned(), path);
        }
    }
    collections
}

/// A valid object of a kind that is refused.
fn sample(kind: &str) -> Value {
    let spec = match kind {
        "ServiceCIDR" => json!({"cidrs": ["10.1.0.0/16"]}),
        _ => json!({}),
    };
    with(named("rule"), json!({"spec": spec}))
}

async fn assert_refused_without_flag(collection: &str, object: &Value) {
    let client = Client::with_controllers().await;
    let refusal = client.post(collection, object.clone()).await;
    assert_refused(refusal.clone(), 403, "\"rule\" is forbidden: mechi-control would not enforce");
    assert_refused(refusal, 403, FLAG);
    assert_eq!(client.get(&format!("{collection}/rule")).await.0, 404);

    let accepting = Client::accepting_unenforced().await;
    let response = accepting.exchange("POST", collection, "application/json", object.to_string()).await;
    assert_eq!(response.status(), 201, "{response:?}");
    assert!(response.headers()["warning"].to_str().unwrap().contains("does not enforce it"), "{response:?}");
}

/// A configuration whose webhook cannot be called, since its Service is missing.
fn webhook(operation: &str, resource: &str, failure_policy: &str) -> Value {
    let hook = json!({
        "name": "a.test.example", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "failurePolicy": failure_policy, "clientConfig": {"service": {"namespace": "default", "name": "none"}},
        "rules": [{"operations": [operation], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]}],
    });
    with(named("rule"), json!({"webhooks": [hook]}))
}

async fn assert_webhooks_are_enforced_or_refused(collection: &str) {
    let bypassed =
        [("CREATE", "pods"), ("*", "*"), ("UPDATE", "*/status"), ("CREATE", "pods/binding"), ("DELETE", "things")];
    for (operation, resource) in bypassed {
        assert_refused_without_flag(collection, &webhook(operation, resource, "Fail")).await;
        Client::with_controllers().await.create(collection, webhook(operation, resource, "Ignore")).await;
    }
    Client::with_controllers().await.create(collection, webhook("UPDATE", "things", "Fail")).await;

    // No controller creates a Deployment, and an update cannot widen the webhook.
    let client = Client::with_controllers().await;
    client.create(collection, webhook("CREATE", "deployments", "Fail")).await;
    let deployment = with(named("a"), json!({"spec": set(json!({}))}));
    assert_refused(client.post(DEPLOYMENTS, deployment).await, 500, "failed calling webhook");
    let widened = client.patch(&format!("{collection}/rule"), webhook("CREATE", "pods", "Fail")).await;
    assert_refused(widened, 403, "covers CREATE of pods");

    let envtest = Client::start().await;
    envtest.create(collection, webhook("CREATE", "pods", "Fail")).await;
    assert_refused(envtest.post(PODS, with(template("1"), named("a"))).await, 500, "failed calling webhook");
}

/// Shows that an object of this kind forbids something.
async fn assert_enforced(kind: &str, collections: &BTreeMap<String, String>) {
    let mut plane = Plane::start().await;
    let client = plane.client.clone();
    let collection = &collections[kind];
    let path = format!("{collection}/x");

    match kind {
        "Role" | "RoleBinding" | "ClusterRole" | "ClusterRoleBinding" => {
            let role = kind.trim_end_matches("Binding");
            let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list"]}]);
            client.create(&collections[role], with(named("x"), json!({"rules": rules}))).await;
            let binding = json!({"roleRef": {"kind": role, "name": "x"}, "subjects": [{"kind": "User", "name": "u"}]});
            client.create(&collections[&format!("{role}Binding")], with(named("x"), binding)).await;

            let user = Client { headers: vec![("impersonate-user", "u".to_owned())], ..client.clone() };
            assert_eq!((user.get(MAPS).await.0, user.get(PODS).await.0), (200, 403));
            client.delete(&path).await;
            assert_eq!(user.get(MAPS).await.0, 403);
        }
        "ConfigMap" | "Secret" => {
            client.create(collection, with(named("x"), json!({"immutable": true}))).await;
            assert_refused(client.patch(&path, json!({"data": {"a": "YQ=="}})).await, 422, "immutable");
        }
        "CustomResourceDefinition" => {
            let schema = json!({"type": "object", "properties": {"size": {"type": "integer", "maximum": 1}}});
            let spec = json!({
                "group": "a.test", "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
            });
            client.create(CRDS, with(named("things.a.test"), json!({"spec": spec}))).await;
            let thing = with(named("x"), json!({"size": 2}));
            assert_refused(client.post("/apis/a.test/v1/things", thing).await, 422, "size");
        }
        "Namespace" => {
            let labels = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}});
            plane.patch(&format!("{collection}/default"), labels).await;
            assert_refused(client.post(PODS, with(template("1"), named("a"))).await, 403, "PodSecurity");
            plane.create(DEPLOYMENTS, set(json!({}))).await;
            assert!(plane.list(PODS).await.is_empty() && plane.warnings.concat().contains("PodSecurity"));
        }
        "Node" => {
            plane.add_node("tainted", json!({}), json!([{"key": "a", "effect": "NoSchedule"}])).await;
            plane.add_node("free", json!({}), json!([])).await;
            plane.create(DAEMONS, set(json!({}))).await;
            assert_eq!(plane.list(PODS).await.len(), 1);
        }
        "PodDisruptionBudget" => {
            client.create(PODS, with(template("1"), named("a"))).await;
            plane.start_pods().await;
            plane.create(collection, json!({"minAvailable": 1, "selector": {}})).await;
            assert_refused(client.post(&format!("{PODS}/a/eviction"), named("a")).await, 429, "disruption budget");
        }
        "StorageClass" => assert_only_a_class_with_expansion_lets_a_claim_grow(collection).await,
        _ => panic!("{kind} has no case"),
    }
}

async fn assert_only_a_class_with_expansion_lets_a_claim_grow(classes: &str) {
    for (class, expected) in [("", 403), ("missing", 403), ("fixed", 403), ("growing", 200)] {
        let mut plane = Plane::start().await;
        for name in ["fixed", "growing"] {
            let fields = json!({"provisioner": "a.test/b", "allowVolumeExpansion": name == "growing"});
            plane.client.create(classes, with(named(name), fields)).await;
        }
        let common = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": class});
        let size = |size: &str| json!({"resources": {"requests": {"storage": size}}});
        let volume = json!({"capacity": {"storage": "1Gi"}, "hostPath": {"path": "/v"}});
        plane.create(VOLUMES, with(common.clone(), volume)).await;
        plane.create(CLAIMS, with(common, size("1Gi"))).await;
        assert_eq!(plane.status(CLAIMS).await["phase"], "Bound");

        let (code, answer) = plane.client.patch(&format!("{CLAIMS}/x"), json!({"spec": size("2Gi")})).await;
        assert_eq!(code, expected, "{class}: {answer}");
    }
}
