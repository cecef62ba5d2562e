//! The subresource `proxy`. The node's network of pods is loopback, where the mocks listen.

use super::mock::{Mock, text};
use super::*;
use crate::fixture::SERVICES;
use axum::body::Body;
use axum::http::{Request, Response};
use std::sync::atomic::Ordering::Relaxed;

fn moved(_: Request<()>, _: &Value) -> Response<Body> {
    Response::builder().status(302).header("location", "/login").body("moved".into()).unwrap()
}

/// A pod at 127.0.0.1, and a Service of the same name whose endpoint names that pod.
async fn add_pod(admin: &Client, name: &str, node: &str, port: u16, more: Value) {
    let containers = json!([{"name": "c", "image": "i", "ports": [{"containerPort": port}]}]);
    admin.create(PODS, with(with(pod(name, node), json!({"spec": {"containers": containers}})), more)).await;
    admin.patch(&format!("{PODS}/{name}/status"), json!({"status": {"podIP": "127.0.0.1"}})).await;
    admin.create(SERVICES, with(named(name), json!({"spec": {"ports": [{"name": "web", "port": 80}]}}))).await;
    let slice = json!({
        "metadata": {"name": name, "namespace": "default", "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4", "ports": [{"name": "web", "port": port}],
        "endpoints": [{"addresses": ["127.0.0.1"], "targetRef": {"kind": "Pod", "name": name}}],
    });
    let txn = Txn::new().put(format!("{ROOT}endpointslices.discovery.k8s.io/default/{name}"), slice.to_string());
    admin.kv.with(|store| store.txn(&txn).unwrap());
}

fn on_loopback(node: Value) -> Value {
    with(node, json!({"spec": {"podCIDR": "127.0.0.0/24"}}))
}

#[tokio::test]
async fn a_request_reaches_a_pod_without_credentials_and_its_redirect_is_not_followed() {
    let admin = Client::with_controllers().await;
    let mock = Mock::start(&admin, "any.example", moved).await;
    admin.create(NODES, on_loopback(real_node("n", 1))).await;
    add_pod(&admin, "a", "n", mock.port, json!({})).await;
    let headers = vec![("impersonate-user", "ann".into()), ("impersonate-group", "system:masters".into())];
    let user = Client { headers, ..admin };
    for target in [format!("{PODS}/https:a:"), format!("{SERVICES}/https:a:web"), format!("{SERVICES}/https:a:80")] {
        let response = user.exchange("PUT", &format!("{target}/proxy/x//a%2Fb/?y=1"), "text/x", "7").await;
        assert_eq!((response.status().as_u16(), &response.body()[..]), (302, &b"moved"[..]));
        assert_eq!(response.headers()["location"], format!("{target}/proxy/login"));
        let headers =
            format!(r#"{{"content-type": "text/x", "host": "127.0.0.1:{}", "content-length": "1"}}"#, mock.port);
        assert_eq!(
            mock.last_request(),
            json!({"client": null, "method": "PUT", "uri": "/x//a%2Fb/?y=1", "headers": headers, "body": 7})
        );
    }
}

#[tokio::test]
async fn a_pod_is_reached_over_plain_http_by_default() {
    let (admin, socket) =
        (Client::with_controllers().await, tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    admin.create(NODES, on_loopback(real_node("n", 1))).await;
    add_pod(&admin, "a", "n", socket.local_addr().unwrap().port(), json!({})).await;
    let echo = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async move {
        Response::builder().body(Body::from(json!(request.uri().path()).to_string()))
    });
    tokio::spawn(async move {
        let stream = hyper_util::rt::TokioIo::new(socket.accept().await.unwrap().0);
        hyper::server::conn::http1::Builder::new().serve_connection(stream, echo).await
    });
    assert_eq!(admin.get(&format!("{PODS}/a/proxy")).await, (200, json!("/")));
}

#[tokio::test]
async fn an_address_that_does_not_belong_to_a_real_node_gets_no_connection() {
    let admin = Client::with_controllers().await;
    let mock = Mock::start(&admin, "127.0.0.1", moved).await;
    admin.create(NODES, with(real_node("n", 1), json!({"spec": {"podCIDR": "127.0.1.0/24"}}))).await;
    admin.create(NODES, on_loopback(simulated_node("s", mock.port))).await;
    for (name, node, spec, why) in [
        ("outside", "n", json!({}), "not allowed"),
        ("host", "n", json!({"hostNetwork": true}), "not allowed"),
        ("simulated", "s", json!({}), "simulated node"),
        ("unbound", "", json!({}), "no node"),
    ] {
        add_pod(&admin, name, node, mock.port, json!({"spec": spec})).await;
        assert_refused(admin.get(&format!("{PODS}/{name}/proxy/")).await, 400, why);
        assert_refused(admin.get(&format!("{SERVICES}/{name}:web/proxy/")).await, 503, why);
    }
    admin.delete(&format!("{PODS}/unbound")).await;
    assert_refused(admin.get(&format!("{SERVICES}/unbound:web/proxy/")).await, 503, "is no pod");
    assert_refused(admin.get(&format!("{NODES}/n:{}/proxy/", mock.port)).await, 400, "only the kubelet's port");
    assert_refused(admin.get(&format!("{NODES}/s/proxy/")).await, 400, "is simulated");
    assert_eq!(mock.connections.load(Relaxed), 0);
}

#[tokio::test]
async fn the_proxy_of_a_node_needs_the_verb_of_its_method_and_create_for_an_upgrade() {
    let admin = Client::with_controllers().await;
    let mock = Mock::start(&admin, "127.0.0.1", super::kubelet::kubelet).await;
    admin.create(NODES, real_node("n", mock.port)).await;
    let (path, rbac) = (format!("{NODES}/n/proxy/containerLogs/default/a/c"), "/apis/rbac.authorization.k8s.io/v1");
    let mut reader = Client { headers: vec![("impersonate-user", "ann".into())], ..admin.clone() };
    assert_refused(reader.get(&path).await, 403, "nodes/proxy");
    let rules = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["nodes/proxy"]}]);
    admin.create(&format!("{rbac}/clusterroles"), with(named("r"), json!({"rules": rules}))).await;
    let binding =
        json!({"roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "User", "name": "ann"}]});
    admin.create(&format!("{rbac}/clusterrolebindings"), with(named("r"), binding)).await;
    assert_eq!(&reader.exchange("GET", &format!("{path}?watch=1"), "", "").await.body()[..], b"started\n");
    assert_refused(reader.post(&path, json!({})).await, 403, "cannot create");
    reader.headers.push(("upgrade", "websocket".into()));
    assert_refused(reader.get(&path).await, 403, "cannot create");
    assert_eq!(mock.connections.load(Relaxed), 1);

    let served = Served::start(&admin, None).await;
    let request = Request::get(format!("{NODES}/n/proxy/exec")).header("connection", "Upgrade");
    let request = request.header("upgrade", "SPDY/3.1").body(Body::empty()).unwrap();
    assert_eq!(text(served.send(request, None).await).await.0, 101);
}
