//! Webhooks and APIServices behind a Service.

use super::mock::Mock;
use super::*;
use crate::fixture::{MAPS, SERVICES};
use axum::body::Body;
use axum::http::{Request, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use std::sync::atomic::Ordering::Relaxed;

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

fn denies(_: Request<()>, review: &Value) -> Response<Body> {
    Response::new(json!({"response": {"uid": review["request"]["uid"], "allowed": false}}).to_string().into())
}

fn service() -> Value {
    let ports = json!([{"name": "metrics", "port": 80}, {"name": "tls", "port": 443}]);
    json!({"metadata": {"name": "hook"}, "spec": {"selector": {"app": "hook"}, "ports": ports}})
}

/// Stores an EndpointSlice of the Service as a controller does, so its address may be loopback.
fn set_endpoint(admin: &Client, name: &str, port: u16, node: &str, is_ready: bool) {
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": name, "namespace": "default", "labels": {"kubernetes.io/service-name": "hook"}},
        "ports": [{"name": "metrics"}, {"name": "tls", "port": port}],
        "endpoints": [{"addresses": ["127.0.0.1"], "nodeName": node, "conditions": {"ready": is_ready}}],
    });
    let txn = Txn::new().put(format!("{ROOT}endpointslices.discovery.k8s.io/default/{name}"), slice.to_string());
    admin.kv.with(|store| store.txn(&txn).unwrap());
}

/// A webhook behind the Service `hook`, for ConfigMaps and some subresources of pods.
async fn register(admin: &Client) {
    let service = json!({"namespace": "default", "name": "hook", "path": "/check"});
    let hook = json!({
        "name": "hook.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": service, "caBundle": BASE64_STANDARD.encode(admin.api.authority())},
        "rules": [{
            "operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"],
            "resources": ["configmaps", "pods/exec", "pods/eviction"],
        }],
    });
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    admin.create(path, with(named("hook"), json!({"webhooks": [hook]}))).await;
}

#[tokio::test]
async fn a_webhook_is_called_at_a_ready_endpoint_that_has_the_services_name() {
    let admin = Client::accepting_unenforced().await;
    let (right, wrong) =
        (Mock::start(&admin, "hook.default.svc", denies).await, Mock::start(&admin, "127.0.0.1", denies).await);
    register(&admin).await;
    assert_refused(admin.post(MAPS, named("a")).await, 500, "service default/hook not found");
    admin.create(SERVICES, service()).await;
    admin.create(NODES, real_node("n", 1)).await;
    set_endpoint(&admin, "right", right.port, "n", false);
    assert_refused(admin.post(MAPS, named("a")).await, 500, "no endpoints available");
    set_endpoint(&admin, "wrong", wrong.port, "n", true);
    assert_refused(admin.post(MAPS, named("a")).await, 500, "certificate");
    set_endpoint(&admin, "right", right.port, "n", true);
    assert_refused(admin.post(MAPS, named("a")).await, 400, "denied the request");
    assert_eq!((right.last_request()["uri"].take(), wrong.last_request()), (json!("/check"), Value::Null));

    assert_refused(admin.get(&format!("{PODS}/a/exec?command=sh&command=-i")).await, 400, "denied the request");
    let request = right.last_request()["body"]["request"].take();
    let seen = json!([request["operation"], request["kind"]["kind"], request["name"], request["object"]["command"]]);
    assert_eq!(seen, json!(["CONNECT", "PodExecOptions", "a", ["sh", "-i"]]));

    assert_refused(admin.post(&format!("{PODS}/a/eviction"), named("a")).await, 400, "denied the request");
    let request = right.last_request()["body"]["request"].take();
    let seen = json!([request["operation"], request["kind"], request["object"]["apiVersion"]]);
    assert_eq!(seen, json!(["CREATE", {"group": "policy", "version": "v1", "kind": "Eviction"}, "policy/v1"]));
}

#[tokio::test]
async fn a_webhook_is_skipped_with_a_warning_only_if_all_its_pods_are_simulated() {
    let admin = Client::accepting_unenforced().await;
    let mock = Mock::start(&admin, "hook.default.svc", denies).await;
    let of_hook = |name, node| with(pod(name, node), json!({"metadata": {"labels": {"app": "hook"}}}));
    register(&admin).await;
    admin.create(SERVICES, service()).await;
    admin.create(NODES, simulated_node("s", 1)).await;
    assert_refused(admin.post(MAPS, named("a")).await, 500, "no endpoints available");
    admin.create(PODS, of_hook("waits", "")).await;
    admin.create(PODS, of_hook("simulated", "s")).await;
    set_endpoint(&admin, "one", mock.port, "s", true);
    let request = Request::post(MAPS).header("authorization", format!("Bearer {}", admin.token));
    let response = admin.api.handle(request.body(named("a").to_string().into()).unwrap()).await;
    let warning = response.headers()["warning"].to_str().unwrap();
    assert!(response.status() == 201 && warning.contains("is skipped") && warning.contains("simulated"), "{warning}");
    let strict = Client::start_on(admin.kv.clone(), Default::default()).await;
    assert_refused(strict.post(MAPS, named("b")).await, 500, "--accept-unenforced");
    // The waiting pod could now run.
    admin.create(NODES, real_node("n", 1)).await;
    assert_refused(admin.post(MAPS, named("b")).await, 500, "no endpoints available");
    set_endpoint(&admin, "one", mock.port, "deleted", true);
    assert_refused(admin.post(MAPS, named("b")).await, 500, "no endpoints available");
    assert_eq!(mock.connections.load(Relaxed), 0);
}

fn api_service() -> Value {
    json!({"metadata": {"name": "v1beta1.metrics.k8s.io"}, "spec": {
        "group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
        "service": {"namespace": "default", "name": "hook"}, "insecureSkipTLSVerify": true,
    }})
}

#[tokio::test]
async fn an_api_service_is_available_while_its_service_has_an_endpoint_and_stays_out_of_discovery() {
    let admin = Client::with_controllers().await;
    let (_served, groups) = (Served::start(&admin, None).await, admin.get("/apis").await);
    let created = admin.create(API_SERVICES, api_service()).await;
    assert_eq!(created["status"]["conditions"][0]["reason"], "ServiceNotFound");
    admin.create(SERVICES, service()).await;
    for (is_ready, status, reason) in [(true, "True", "Passed"), (false, "False", "MissingEndpoints")] {
        set_endpoint(&admin, "one", 1, "s", is_ready);
        until(reason, async || {
            let condition =
                &admin.get(&format!("{API_SERVICES}/v1beta1.metrics.k8s.io")).await.1["status"]["conditions"][0];
            condition["status"] == status && condition["reason"] == reason
        })
        .await;
        assert_eq!(admin.get("/apis").await, groups);
    }
}

#[tokio::test]
async fn an_invalid_api_service_is_refused() {
    let admin = Client::with_controllers().await;
    let cases = [
        (json!({"version": "v1"}), "metadata.name"),
        (json!({"group": null}), "only v1 may have an empty group"),
        (json!({"groupPriorityMinimum": 0}), "spec.groupPriorityMinimum"),
        (json!({"versionPriority": 1_001}), "spec.versionPriority"),
        (json!({"service": {"name": null}}), "spec.service.name"),
        (json!({"service": {"port": 70_000}}), "spec.service.port"),
        (json!({"service": null}), "local APIs may not have insecureSkipTLSVerify"),
        (json!({"caBundle": "AAAA"}), "may not be true if caBundle is present"),
    ];
    for (spec, why) in cases {
        assert_refused(admin.post(API_SERVICES, with(api_service(), json!({"spec": spec}))).await, 422, why);
    }
}
