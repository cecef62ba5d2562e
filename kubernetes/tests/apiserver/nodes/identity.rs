//! Certificates from the built-in signers, and what a kubelet may do with one.

use super::mock::{REQUESTS, certificates, decide, identity, signing_request, text};
use super::*;
use axum::body::Body;
use axum::http::Request;

const CLIENT: &str = "kube-apiserver-client";
const KUBELET: &str = "kube-apiserver-client-kubelet";

#[tokio::test]
async fn an_approved_request_gets_a_certificate_with_which_its_user_logs_in() {
    let admin = Client::with_controllers().await;
    let served = Served::start(&admin, None).await;
    let cases = [
        (KUBELET, "system:node:a", "system:nodes", "/api/v1/services", 200),
        (KUBELET, "system:node:a", "system:nodes", "/api/v1/secrets", 403),
        (CLIENT, "system:kube-proxy", "", "/apis/discovery.k8s.io/v1/endpointslices", 200),
        (CLIENT, "system:kube-proxy", "", "/api/v1/pods", 403),
    ];
    for (signer, user, group, path, expected) in cases {
        let own = identity(&admin, signing_request(signer, user, group, &[])).await;
        let (code, body) = text(served.send(Request::get(path).body(Body::empty()).unwrap(), Some(own)).await).await;
        assert_eq!(code, expected, "{user} {path}: {body}");
    }
    let request =
        with(signing_request(CLIENT, "jane", "dev ops", &[]).0, json!({"spec": {"expirationSeconds": 3_600}}));
    let own = certificates(&decide(&admin, request, "Approved", "").await).remove(0);
    assert_eq!((&*own.common_name, own.organizations.join(" ")), ("jane", "dev ops".to_owned()));
    assert_eq!(own.not_after - own.not_before, 3_900);
}

#[tokio::test]
async fn a_request_that_is_not_approved_or_breaks_its_signers_rules_gets_no_certificate() {
    let admin = Client::with_controllers().await;
    let good = || signing_request(CLIENT, "jane", "", &[]).0;
    let spec = |spec| with(good(), json!({"spec": spec}));
    let other = spec(json!({"signerName": "example.com/other"}));
    for (request, verdict, query) in
        [(good(), "Denied", ""), (good(), "Approved", "?dryRun=All"), (other, "Approved", "")]
    {
        let status = decide(&admin, request, verdict, query).await;
        assert!(status["certificate"].is_null() && status["conditions"][1].is_null(), "{status}");
    }
    let cases = [
        (signing_request(KUBELET, "jane", "system:nodes", &[]).0, "common name"),
        (signing_request(KUBELET, "system:node:a", "system:nodes system:masters", &[]).0, "organization"),
        (signing_request(KUBELET, "system:node:a", "system:nodes", &["a"]).0, "subjectAltNames are not allowed"),
        (signing_request("kubelet-serving", "system:node:a", "system:nodes", &[]).0, "is required"),
        (spec(json!({"usages": ["client auth", "cert sign"]})), "usages may only be"),
        (spec(json!({"usages": ["server auth"]})), "missing required usage"),
    ];
    for (request, why) in cases {
        let status = decide(&admin, request, "Approved", "").await;
        let message = status["conditions"][1]["message"].as_str().unwrap_or_default();
        assert!(status["certificate"].is_null() && message.contains(why), "{why}: {status}");
    }
    assert_refused(admin.post(REQUESTS, spec(json!({"request": "AAAA"}))).await, 422, "PEM block");
    assert_refused(admin.post(REQUESTS, signing_request(CLIENT, "x", "a system:masters", &[]).0).await, 403, "masters");
    let kubelet = kubelet_of(&admin, "a");
    let of_node = |name| signing_request(KUBELET, name, "system:nodes", &[]).0;
    assert_refused(kubelet.post(REQUESTS, of_node("system:node:b")).await, 403, "CN=system:node:a");
    let name = kubelet.create(REQUESTS, of_node("system:node:a")).await["metadata"]["name"].take();
    assert_eq!(kubelet.patch(&format!("{REQUESTS}/{}/approval", name.as_str().unwrap()), json!({})).await.0, 403);
}

/// The nodes `a` and `b`. Each has a pod of its name, which uses objects whose names begin with it.
async fn two_nodes() -> (Client, Client) {
    let admin = Client::with_controllers().await;
    for name in ["a", "b"] {
        let reference = |kind: &str| json!({"name": format!("{name}-{kind}")});
        let container = json!({
            "name": "init", "image": "i", "envFrom": [{"configMapRef": reference("env")}],
            "env": [{"name": "A", "valueFrom": {"secretKeyRef": with(reference("env"), json!({"key": "k"}))}}],
        });
        let volumes = json!([
            {"name": "s", "secret": {"secretName": format!("{name}-volume")}},
            {"name": "p", "projected": {"sources": [{"secret": reference("projected")}]}},
            {"name": "d", "persistentVolumeClaim": {"claimName": name}},
        ]);
        let spec = json!({
            "serviceAccountName": name, "initContainers": [container], "volumes": volumes,
            "imagePullSecrets": [reference("pull")],
        });
        let secret = |kind| with(reference(kind), json!({"namespace": "default"}));
        let volume = json!({"spec": {
            "capacity": {"storage": "1"}, "accessModes": ["ReadWriteOnce"],
            "claimRef": {"namespace": "default", "name": name},
            "csi": {
                "driver": "d", "volumeHandle": "h", "nodePublishSecretRef": secret("csi"),
                "controllerPublishSecretRef": secret("controller"),
            },
        }});
        admin.create("/api/v1/persistentvolumes", with(named(name), volume)).await;
        admin.create(ACCOUNTS, named(name)).await;
        admin.create(PODS, with(pod(name, name), json!({"spec": spec}))).await;
        kubelet_of(&admin, name).create(NODES, real_node(name, 1)).await;
        kubelet_of(&admin, name).create(LEASES, lease(name, 40, 0)).await;
    }
    (kubelet_of(&admin, "a"), admin)
}

#[tokio::test]
async fn a_kubelet_reads_only_what_its_own_node_and_pods_use() {
    let (kubelet, admin) = two_nodes().await;
    let within = |path: &str| format!("/api/v1/namespaces/default/{path}");
    let used = "pods/NODE secrets/NODE-env secrets/NODE-volume secrets/NODE-projected secrets/NODE-pull \
        secrets/NODE-csi configmaps/NODE-env persistentvolumeclaims/NODE serviceaccounts/NODE \
        secrets?fieldSelector=metadata.name=NODE-env";
    let others = "/api/v1/nodes/NODE /api/v1/nodes?fieldSelector=metadata.name=NODE /api/v1/persistentvolumes/NODE \
        /api/v1/pods?fieldSelector=spec.nodeName=NODE /apis/storage.k8s.io/v1/csinodes/NODE";
    let paths = used.split(' ').map(within).chain(others.split(' ').map(str::to_owned));
    for path in paths.chain([format!("{LEASES}/NODE")]) {
        let [own, other] = ["a", "b"].map(|name| path.replace("NODE", name));
        assert!(matches!(kubelet.get(&own).await.0, 200 | 404), "{own}");
        assert_eq!(kubelet.get(&other).await.0, 403, "{other}");
    }
    let never =
        ["secrets", "secrets/a-controller", "configmaps/a-volume", "pods/a/log", "pods?fieldSelector=spec.nodeName!=a"];
    let elsewhere = [NODES, "/api/v1/pods", "/api/v1/namespaces/kube-system/secrets/a-env"];
    for path in never.map(within).into_iter().chain(elsewhere.map(str::to_owned)) {
        assert_eq!(kubelet.get(&path).await.0, 403, "{path}");
    }
    let without_group = Client { headers: kubelet.headers[..1].to_vec(), ..admin.clone() };
    assert_eq!(without_group.get("/api/v1/nodes/a").await.0, 403);
    admin.delete(&format!("{PODS}/a?gracePeriodSeconds=0")).await;
    assert_refused(kubelet.get(&within("secrets/a-env")).await, 403, "no relationship found between node 'a'");
}

#[tokio::test]
async fn a_kubelet_writes_only_the_objects_of_its_own_node() {
    let (kubelet, admin) = two_nodes().await;
    for (name, is_allowed) in [("b", false), ("a", true)] {
        let uid = admin.get(&format!("{PODS}/{name}")).await.1["metadata"]["uid"].take();
        let bound = json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid}}});
        let event = with(named(name), json!({"source": {"host": name}, "involvedObject": {"namespace": "default"}}));
        admin.create(EVENTS, event.clone()).await;
        let responses = [
            kubelet.patch(&format!("{NODES}/{name}"), json!({"metadata": {"annotations": {"a": "b"}}})).await,
            kubelet.patch(&format!("{NODES}/{name}/status"), json!({})).await,
            kubelet.patch(&format!("{LEASES}/{name}"), lease(name, 40, 1)).await,
            kubelet.post("/apis/storage.k8s.io/v1/csinodes", named(name)).await,
            kubelet.post(EVENTS, with(event, named("new"))).await,
            kubelet.patch(&format!("{EVENTS}/{name}"), json!({"count": 2, "source": {"host": "a"}})).await,
            kubelet.post(&format!("{ACCOUNTS}/{name}/token"), bound).await,
            kubelet.patch(&format!("{PODS}/{name}/status"), json!({"status": {"phase": "Running"}})).await,
            kubelet.post(&format!("{PODS}/{name}/eviction"), named(name)).await,
            kubelet.delete(&format!("{PODS}/{name}")).await,
        ];
        for (code, response) in responses {
            assert!(if is_allowed { code < 300 } else { code == 403 }, "{name}: {code} {response}");
        }
    }
    assert_refused(kubelet.post(NODES, named("c")).await, 403, "is not allowed to modify node \"c\"");
    assert_refused(kubelet.post(LEASES, named("c")).await, 403, "can only write its Lease");
    assert_refused(kubelet.post(&format!("{ACCOUNTS}/a/token"), json!({})).await, 403, "not bound to a pod");
    assert_eq!(kubelet.delete("/api/v1/nodes/a").await.0, 403);
}

#[tokio::test]
async fn a_kubelet_cannot_draw_pods_or_secrets_to_its_node() {
    let (kubelet, admin) = two_nodes().await;
    let label = |name: &str| json!({"metadata": {"labels": {name: "x"}}});
    admin
        .patch(
            "/api/v1/nodes/a",
            with(label("k8s.io/a"), json!({"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}})),
        )
        .await;
    for path in ["/api/v1/nodes/a", "/api/v1/nodes/a/status"] {
        for name in ["node-role.kubernetes.io/control-plane", "a.node-restriction.kubernetes.io/b", "kubernetes.io/a"] {
            assert_refused(kubelet.patch(path, label(name)).await, 403, name);
        }
        assert_refused(kubelet.patch(path, json!({"metadata": {"labels": null}})).await, 403, "k8s.io/a");
        for name in ["kubernetes.io/hostname", "node.kubernetes.io/a", "example.com/a", "notk8s.io/a", "a"] {
            assert_eq!(kubelet.patch(path, label(name)).await.0, 200, "{name}");
        }
    }
    assert_refused(kubelet.patch("/api/v1/nodes/a", json!({"spec": {"taints": null}})).await, 403, "taints");
    assert_refused(kubelet.patch(&format!("{PODS}/a/status"), label("app")).await, 403, "labels");

    let uid = admin.get("/api/v1/nodes/a").await.1["metadata"]["uid"].take();
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "a", "uid": uid, "controller": true});
    let metadata = json!({"annotations": {"kubernetes.io/config.mirror": "x"}, "ownerReferences": [owner]});
    let mirror = |patch| with(with(pod("mirror", "a"), json!({"metadata": metadata})), patch);
    let token = json!([{"name": "t", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]);
    let cases = [
        (json!({"metadata": {"annotations": null}}), "only create mirror pods"),
        (json!({"metadata": {"ownerReferences": null}}), "owner reference"),
        (json!({"spec": {"nodeName": "b"}}), "spec.nodeName"),
        (json!({"spec": {"imagePullSecrets": [{"name": "b-pull"}]}}), "reference secrets"),
        (json!({"spec": {"serviceAccount": "b"}}), "reference serviceaccounts"),
        (json!({"spec": {"volumes": token}}), "reference serviceaccounts"),
    ];
    for (patch, why) in cases {
        assert_refused(kubelet.post(PODS, mirror(patch)).await, 403, why);
    }
    let uid = kubelet.create(PODS, mirror(json!({}))).await["metadata"]["uid"].take();
    admin.create(ACCOUNTS, named("default")).await;
    let bound = json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "mirror", "uid": uid}}});
    assert_eq!(kubelet.post(&format!("{ACCOUNTS}/default/token"), bound).await.0, 403);
}
