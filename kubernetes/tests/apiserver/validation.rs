//! The built-in kinds get Kubernetes' validation and defaults. `test_differential.py` compares with a real server.

use crate::fixture::{Client, with};
use mechi_controller::api::defaults::Defaults as _;
use mechi_controller::kv::{Kv as _, Txn};
use mechi_controller::types::pod::PodSpec;
use serde_json::{Value, json};

const CORE: &str = "/api/v1/namespaces/default";
const APPS: &str = "/apis/apps/v1/namespaces/default";
const BATCH: &str = "/apis/batch/v1/namespaces/default";

fn named(fields: Value) -> Value {
    with(json!({"metadata": {"name": "web"}}), fields)
}

fn template(container: Value) -> Value {
    let container = with(json!({"name": "web", "image": "web:1"}), container);
    json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container]}})
}

fn workload(template: &Value) -> Value {
    named(json!({"spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template}}))
}

fn once(template: &Value) -> Value {
    with(template.clone(), json!({"spec": {"restartPolicy": "Never"}}))
}

fn claim() -> Value {
    named(json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}))
}

/// The fields of a refusal, each with its reason.
#[track_caller]
fn causes((code, status): (u16, Value)) -> Vec<String> {
    assert_eq!(code, 422, "{status}");
    let text = |cause: &Value, field: &str| cause[field].as_str().unwrap().replace("FieldValue", "");
    let causes = status["details"]["causes"].as_array().unwrap();
    causes.iter().map(|cause| format!("{} {}", text(cause, "field"), text(cause, "reason"))).collect()
}

#[tokio::test]
async fn a_mistake_in_a_container_is_refused_in_every_workload() {
    let client = Client::start().await;
    let from_field = json!({"fieldRef": {"fieldPath": "metadata.name"}});
    for (container, cause) in [
        (json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]}), "volumeMounts[0].name NotFound"),
        (json!({"imagePullPolicy": "always"}), "imagePullPolicy NotSupported"),
        (json!({"env": [{"name": "A", "value": "a", "valueFrom": from_field}]}), "env[0].valueFrom Invalid"),
        (json!({"ports": [{"name": "a".repeat(16), "containerPort": 80}]}), "ports[0].name Invalid"),
        (json!({"livenessProbe": {"periodSeconds": 5}}), "livenessProbe Required"),
        (json!({"resources": {"limits": {"gpu": 1}}}), "resources.limits[gpu] Invalid"),
    ] {
        let template = template(container);
        let job = json!({"spec": {"template": once(&template)}});
        let scheduled = json!({"spec": {"schedule": "@daily", "jobTemplate": job}});
        for (collection, object, path) in [
            (format!("{CORE}/pods"), named(template.clone()), ""),
            (format!("{CORE}/podtemplates"), named(json!({"template": template})), "template."),
            (
                format!("{CORE}/replicationcontrollers"),
                named(json!({"spec": {"template": template}})),
                "spec.template.",
            ),
            (format!("{APPS}/replicasets"), workload(&template), "spec.template."),
            (format!("{APPS}/deployments"), workload(&template), "spec.template."),
            (format!("{APPS}/statefulsets"), workload(&template), "spec.template."),
            (format!("{APPS}/daemonsets"), workload(&template), "spec.template."),
            (format!("{BATCH}/jobs"), named(job.clone()), "spec.template."),
            (format!("{BATCH}/cronjobs"), named(scheduled), "spec.jobTemplate.spec.template."),
        ] {
            let found = causes(client.post(&collection, object).await);
            assert_eq!(found[0], format!("{path}spec.containers[0].{cause}"), "{collection}");
        }
    }
}

#[tokio::test]
async fn typical_mistakes_of_charts_are_refused_with_their_fields() {
    let (client, plain) = (Client::start().await, template(json!({})));
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let scheduled =
        |more| with(json!({"spec": {"schedule": "@daily", "jobTemplate": {"spec": {"template": once(&plain)}}}}), more);
    for (collection, object, cause) in [
        (format!("{BATCH}/jobs"), json!({"spec": {"template": plain}}), "spec.template.spec.restartPolicy Required"),
        (format!("{BATCH}/cronjobs"), scheduled(json!({"spec": {"schedule": "0 24 * * *"}})), "spec.schedule Invalid"),
        (format!("{BATCH}/cronjobs"), scheduled(json!({"spec": {"timeZone": "Europe/Bonn"}})), "spec.timeZone Invalid"),
        (
            format!("{APPS}/statefulsets"),
            with(workload(&plain), json!({"spec": {"selector": {"matchLabels": {"app": "db"}}}})),
            "spec.template.metadata.labels Invalid",
        ),
        (
            "/apis/networking.k8s.io/v1/namespaces/default/ingresses".to_owned(),
            json!({"spec": {"rules": [{"http": {"paths": [{"path": "/", "backend": backend}]}}]}}),
            "spec.rules[0].http.paths[0].pathType Required",
        ),
        (
            format!("{CORE}/persistentvolumeclaims"),
            json!({"spec": {"accessModes": ["ReadWriteOnce"]}}),
            "spec.resources[storage] Required",
        ),
        (
            format!("{CORE}/services"),
            json!({"spec": {"ports": [{"port": 80, "nodePort": 30080}]}}),
            "spec.ports[0].nodePort Forbidden",
        ),
        (
            format!("{CORE}/secrets"),
            json!({"type": "kubernetes.io/tls", "stringData": {"tls.crt": "a"}}),
            "data[tls.key] Required",
        ),
    ] {
        assert_eq!(causes(client.post(&collection, named(object)).await), [cause]);
    }
}

#[tokio::test]
async fn a_change_of_an_immutable_field_is_refused_and_another_change_is_not() {
    let (client, plain) = (Client::start().await, template(json!({})));
    let class = "/apis/storage.k8s.io/v1/storageclasses".to_owned();
    for (collection, object, change, cause) in [
        (format!("{CORE}/pods"), plain.clone(), json!({"spec": {"hostname": "other"}}), "spec Forbidden"),
        (format!("{APPS}/statefulsets"), workload(&plain), json!({"spec": {"serviceName": "other"}}), "spec Forbidden"),
        (
            format!("{BATCH}/jobs"),
            json!({"spec": {"template": once(&plain)}}),
            json!({"spec": {"template": {"spec": {"hostname": "other"}}}}),
            "spec.template Invalid",
        ),
        (format!("{CORE}/persistentvolumeclaims"), claim(), json!({"spec": {"volumeMode": "Block"}}), "spec Forbidden"),
        (class, json!({"provisioner": "disks"}), json!({"parameters": {"type": "ssd"}}), "parameters Forbidden"),
    ] {
        client.create(&collection, named(object)).await;
        let path = format!("{collection}/web");
        assert_eq!(causes(client.patch(&path, change).await), [cause]);
        assert_eq!(client.patch(&path, json!({"metadata": {"labels": {"a": "b"}}})).await.0, 200, "{path}");
    }
}

#[tokio::test]
async fn a_claim_a_class_and_a_replication_controller_get_their_defaults() {
    let client = Client::start().await;
    let claim = client.create(&format!("{CORE}/persistentvolumeclaims"), claim()).await;
    assert_eq!(claim["metadata"]["finalizers"], json!(["kubernetes.io/pvc-protection"]));
    let class = client.create("/apis/storage.k8s.io/v1/storageclasses", named(json!({"provisioner": "disks"}))).await;
    assert_eq!([&class["reclaimPolicy"], &class["volumeBindingMode"]], ["Delete", "Immediate"]);
    let controller = named(json!({"spec": {"template": template(json!({}))}}));
    let controller = client.create(&format!("{CORE}/replicationcontrollers"), controller).await;
    assert_eq!([&controller["spec"]["selector"], &controller["metadata"]["labels"]], [&json!({"app": "web"}); 2]);
}

/// Stores a StatefulSet without validation, and returns its path.
async fn store_unchecked(client: &Client, containers: Value) -> String {
    let metadata = json!({"namespace": "default", "uid": "1", "finalizers": ["old", "example.com/keep"]});
    let more = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata});
    let set = with(workload(&with(template(json!({})), json!({"spec": {"containers": containers}}))), more);
    client.kv.txn(&Txn::new().put("/mechi-control/statefulsets.apps/default/web", set.to_string())).await.unwrap();
    format!("{APPS}/statefulsets/web")
}

#[tokio::test]
async fn an_update_may_keep_and_move_an_old_error_but_not_add_one() {
    let client = Client::start().await;
    let wrong = |name| json!({"name": name, "image": "web", "imagePullPolicy": "always"});
    let path = store_unchecked(&client, json!([wrong("a")])).await;
    let containers = |list| json!({"spec": {"template": {"spec": {"containers": list}}}});
    assert_eq!(client.patch(&path, json!({"spec": {"replicas": 2}})).await.0, 200);
    assert_eq!(client.patch(&path, containers(json!([{"name": "b", "image": "web"}, wrong("a")]))).await.0, 200);
    let twice = causes(client.patch(&path, containers(json!([wrong("a"), wrong("c")]))).await);
    assert_eq!(twice, ["spec.template.spec.containers[1].imagePullPolicy NotSupported"]);
    assert_eq!(client.delete(&path).await.0, 200);
    assert_eq!(client.patch(&path, json!({"metadata": {"finalizers": ["old"]}})).await.0, 200);
    assert_eq!(client.patch(&path, json!({"metadata": {"finalizers": null}})).await.0, 200);
    assert_eq!(client.get(&path).await.0, 404);
}

#[tokio::test]
async fn countless_old_errors_hide_no_new_one_and_block_no_deletion() {
    let client = Client::start().await;
    let path = store_unchecked(&client, json!([{"name": "a", "image": "web", "env": vec![json!({}); 10_000]}])).await;
    let hidden = json!({"spec": {"updateStrategy": {"type": "Sometimes"}}});
    assert_eq!(client.patch(&path, hidden).await.0, 422);
    assert_eq!(client.patch(&path, json!({"metadata": {"finalizers": null}})).await.0, 200);
}

#[tokio::test]
async fn a_service_that_changes_its_type_loses_what_the_old_type_needed() {
    let client = Client::start().await;
    let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 80}]});
    let created = client.create(&format!("{CORE}/services"), named(json!({"spec": spec}))).await;
    assert_eq!([&created["spec"]["ports"][0]["nodePort"], &created["spec"]["healthCheckNodePort"]], [30_000, 30_001]);
    let (code, changed) = client.patch(&format!("{CORE}/services/web"), json!({"spec": {"type": "ClusterIP"}})).await;
    let lost = json!({
        "type": "ClusterIP", "externalTrafficPolicy": null, "healthCheckNodePort": null,
        "allocateLoadBalancerNodePorts": null, "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}],
    });
    assert_eq!((code, &changed["spec"]), (200, &with(created["spec"].clone(), lost)));
}

#[tokio::test]
async fn the_refusal_of_a_secret_shows_none_of_its_values() {
    let data = json!({".dockerconfigjson": "hunter2", "bad key": "hunter2"});
    let secret = named(json!({"type": "kubernetes.io/dockerconfigjson", "stringData": data}));
    let (code, status) = Client::start().await.post(&format!("{CORE}/secrets"), secret).await;
    assert!(!["hunter2", "aHVudGVyMg"].iter().any(|value| status.to_string().contains(value)), "{status}");
    assert_eq!(causes((code, status)), ["data[bad key] Invalid", "data[.dockerconfigjson] Invalid"]);
}

#[tokio::test]
async fn a_template_of_an_earlier_release_equals_the_same_template_of_this_one() {
    let given = json!({
        "resources": {"limits": {"cpu": "1"}}, "ports": [{"containerPort": 80}],
        "livenessProbe": {"httpGet": {"port": 80}},
    });
    let created =
        Client::start().await.create(&format!("{APPS}/deployments"), workload(&template(given.clone()))).await;
    let earlier =
        template(with(given, json!({"resources": {"requests": {"cpu": "1"}}, "livenessProbe": {"periodSeconds": 10}})));
    let [new, old] = [&created["spec"]["template"], &earlier].map(|template| {
        let mut spec: PodSpec = serde_json::from_value(template["spec"].clone()).unwrap();
        spec.fill_in();
        spec
    });
    assert_eq!(new, old);
}

#[tokio::test]
async fn a_namespace_refuses_the_pods_below_its_security_level() {
    let client = Client::start().await;
    let hardened = json!({
        "allowPrivilegeEscalation": false, "runAsNonRoot": true, "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    });
    for (level, expected) in
        [("privileged", [201, 201, 201]), ("baseline", [403, 201, 201]), ("restricted", [403, 403, 201])]
    {
        let metadata = json!({"name": level, "labels": {"pod-security.kubernetes.io/enforce": level}});
        client.create("/api/v1/namespaces", json!({"metadata": metadata})).await;
        for (context, code) in [&json!({"privileged": true}), &json!({}), &hardened].into_iter().zip(expected) {
            let pod = named(template(json!({"securityContext": context})));
            let found = client.post(&format!("/api/v1/namespaces/{level}/pods?dryRun=All"), pod).await;
            assert_eq!(found.0, code, "{level}: {}", found.1);
        }
    }
    let misspelt = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "strict"}}});
    let found = causes(client.patch("/api/v1/namespaces/baseline", misspelt).await);
    assert_eq!(found, ["metadata.labels[pod-security.kubernetes.io/enforce] Invalid"]);
}

#[tokio::test]
async fn an_update_without_a_name_is_refused() {
    let client = Client::start().await;
    client.create("/api/v1/namespaces/default/configmaps", json!({"metadata": {"name": "a"}})).await;
    let (code, status) =
        client.send("PUT", "/api/v1/namespaces/default/configmaps/a", "application/json", r#"{"data": {}}"#).await;
    assert_eq!(code, 400, "{status}");
}

#[tokio::test]
async fn a_slice_that_an_earlier_release_stored_gets_a_protocol_and_stays_writable() {
    let (client, slices) = (Client::start().await, "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices");
    let slice = named(json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {"namespace": "default"},
        "addressType": "IPv4", "ports": [{"port": 5432}], "endpoints": [{"addresses": ["127.0.0.1"]}],
    }));
    assert_eq!(causes(client.post(slices, slice.clone()).await), ["endpoints[0].addresses[0] Invalid"]);
    let key = "/mechi-control/endpointslices.discovery.k8s.io/default/web";
    client.kv.txn(&Txn::new().put(key, slice.to_string())).await.unwrap();
    let path = format!("{slices}/web");
    assert_eq!(client.get(&path).await.1["ports"], json!([{"name": "", "port": 5432, "protocol": "TCP"}]));
    assert_eq!(client.patch(&path, json!({"metadata": {"labels": {"a": "b"}}})).await.0, 200);
    assert_eq!(client.delete(&path).await.0, 200);
}

#[tokio::test]
async fn a_micro_time_needs_six_digits_and_is_read_with_six_also_if_an_earlier_release_stored_it() {
    let (client, leases) = (Client::start().await, "/apis/coordination.k8s.io/v1/namespaces/default/leases");
    let lease = |time: &str| named(json!({"metadata": {"namespace": "default"}, "spec": {"renewTime": time}}));
    let key = "/mechi-control/leases.coordination.k8s.io/default/web";
    for (fraction, read) in [("", "000000"), (".5", "500000"), (".123456789", "123456")] {
        let lease = lease(&format!("2020-01-01T02:00:00{fraction}+02:00"));
        assert_eq!(client.post(leases, lease.clone()).await.0, 400);
        client.kv.txn(&Txn::new().put(key, lease.to_string())).await.unwrap();
        let (code, patched) = client.patch(&format!("{leases}/web"), json!({"metadata": {"labels": {"a": "b"}}})).await;
        assert_eq!((code, &patched["spec"]["renewTime"]), (200, &json!(format!("2020-01-01T00:00:00.{read}Z"))));
        client.delete(&format!("{leases}/web")).await;
    }
    let created = client.create(leases, lease("2020-01-01T02:00:00.000001+02:00")).await;
    assert_eq!(created["spec"]["renewTime"], "2020-01-01T00:00:00.000001Z");
}
