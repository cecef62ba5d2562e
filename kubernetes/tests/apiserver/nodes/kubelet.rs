//! Logs and upgraded connections, with a mock of a kubelet.

use super::mock::{Mock, text};
use super::*;
use axum::body::Body;
use axum::http::{Request, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Has a short log for the pod `a`, and echoes on a connection that is upgraded to SPDY.
pub(super) fn kubelet(mut request: Request<()>, _: &Value) -> Response<Body> {
    let response = Response::builder();
    let response = match (request.uri().path(), request.headers().get("upgrade").map(|name| name.to_str().unwrap())) {
        ("/containerLogs/default/a/c", _) => response.body("started\n".into()),
        ("/containerLogs/default/moved/c", _) => response.status(302).header("location", "/other").body(Body::empty()),
        (_, None) => response.status(400).body("container \"c\" is waiting to start\n".into()),
        (_, Some("SPDY/3.1")) => {
            let upgrade = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let (mut from, mut to) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
                tokio::io::copy(&mut from, &mut to).await.unwrap();
                to.shutdown().await.unwrap();
            });
            let response = response.status(101).header("connection", "Upgrade").header("upgrade", "SPDY/3.1");
            response.header("x-stream-protocol-version", "v4.channel.k8s.io").body(Body::empty())
        }
        (_, Some(_)) => response.status(403).body(Body::empty()),
    };
    response.unwrap()
}

/// The pod `a` on a node with this kubelet.
async fn cluster(admin: &Client, kubelet: &Mock) -> Served {
    admin.create(NODES, real_node("n", kubelet.port)).await;
    admin.create(PODS, pod("a", "n")).await;
    Served::start(admin, None).await
}

fn get(path: &str) -> Request<Body> {
    Request::get(format!("{PODS}/{path}")).body(Body::empty()).unwrap()
}

fn upgrade(path: &str, protocol: &str) -> Request<Body> {
    let request = Request::post(format!("{PODS}/{path}")).header("connection", "Upgrade").header("upgrade", protocol);
    let request = request.header("sec-websocket-protocol", "base64url.bearer.authorization.k8s.io.hunter2, v5");
    request.header("x-stream-protocol-version", "v4.channel.k8s.io").body(Body::empty()).unwrap()
}

#[tokio::test]
async fn a_log_comes_from_the_kubelet_to_a_user_that_the_kubelet_accepts() {
    let admin = Client::with_controllers().await;
    let mock = Mock::start(&admin, "127.0.0.1", kubelet).await;
    let served = cluster(&admin, &mock).await;
    assert_eq!(text(served.send(get("a/log?tailLines=3&other=1"), None).await).await, (200, "started\n".to_owned()));
    let seen = mock.last_request();
    assert_eq!(seen["uri"], "/containerLogs/default/a/c?tailLines=3");
    let attributes = json!({"verb": "create", "resource": "nodes", "subresource": "proxy", "name": "n"});
    let review = json!({"spec": {"user": seen["client"], "resourceAttributes": attributes}});
    let review = kubelet_of(&admin, "n").create("/apis/authorization.k8s.io/v1/subjectaccessreviews", review).await;
    assert_eq!(review["status"]["allowed"], true, "{review}");

    let two = json!({"spec": {"containers": [{"name": "c", "image": "i"}, {"name": "d", "image": "i"}]}});
    for object in [with(pod("two", "n"), two), pod("moved", "n"), pod("unbound", ""), pod("orphan", "gone")] {
        admin.create(PODS, object).await;
    }
    let cases = [
        ("two/log", 400, "choose one of: [c d]"),
        ("two/log?container=../x", 400, "container ../x is not valid for pod two"),
        ("two/log?container=c", 400, "is waiting to start"),
        ("moved/log", 500, "answered 302"),
        ("orphan/log", 404, "nodes \"gone\" not found"),
        ("unbound/exec", 400, "does not have a host assigned"),
        ("a/exec?command=ls", 400, "Upgrade request required"),
    ];
    for (path, code, why) in cases {
        assert_refused(admin.get(&format!("{PODS}/{path}")).await, code, why);
    }
}

#[tokio::test]
async fn a_kubelet_whose_certificate_is_of_another_ca_or_address_gets_no_request() {
    let (admin, stranger) = (Client::with_controllers().await, Client::with_controllers().await);
    for (name, issuer, host) in [("ca", &stranger, "127.0.0.1"), ("address", &admin, "127.0.0.2")] {
        let mock = Mock::start(issuer, host, kubelet).await;
        admin.create(NODES, real_node(name, mock.port)).await;
        admin.create(PODS, pod(name, name)).await;
        assert_refused(admin.get(&format!("{PODS}/{name}/log")).await, 503, "certificate");
        assert_eq!(mock.last_request(), Value::Null);
    }
}

#[tokio::test]
async fn a_followed_log_arrives_before_its_end_and_ends_at_the_kubelet_with_its_client() {
    let (admin, alive) = (Client::with_controllers().await, Arc::new(()));
    let weak = Arc::downgrade(&alive);
    let mock = Mock::start(&admin, "127.0.0.1", move |_, _| {
        let held = weak.upgrade();
        let lines = stream::iter([Ok::<_, Infallible>(Bytes::from("first\n"))]).chain(stream::pending());
        Response::new(Body::from_stream(lines.inspect(move |_| _ = &held)))
    })
    .await;
    let _served = cluster(&admin, &mock).await;
    let mut request = get("a/log?follow=true");
    request.headers_mut().insert("authorization", format!("Bearer {}", admin.token).parse().unwrap());
    let mut lines = admin.api.handle(request).await.into_body().into_data_stream();
    assert_eq!((&lines.next().await.unwrap().unwrap()[..], Arc::strong_count(&alive)), (&b"first\n"[..], 2));
    drop(lines);
    until("the kubelet has stopped", async || Arc::strong_count(&alive) == 1).await;
}

#[tokio::test]
async fn an_upgraded_connection_carries_bytes_both_ways_and_none_of_the_clients_credentials() {
    let admin = Client::with_controllers().await;
    let mock = Mock::start(&admin, "127.0.0.1", kubelet).await;
    let served = cluster(&admin, &mock).await;
    assert_eq!(served.send(upgrade("a/exec?command=sh", "websocket"), None).await.status(), 500);
    let cases = [
        (
            "exec?command=sh&command=a%20%26b&stdin=true&tty=false",
            "/exec/default/a/c?input=1&command=sh&command=a+%26b",
        ),
        ("attach?stdout=1&stderr=true&container=c", "/attach/default/a/c?output=1&error=1"),
        ("portforward?ports=80", "/portForward/default/a?port=80"),
    ];
    for (path, expected) in cases {
        let response = served.send(upgrade(&format!("a/{path}"), "SPDY/3.1"), None).await;
        assert_eq!(response.headers()["x-stream-protocol-version"], "v4.channel.k8s.io");
        let (mut from, mut to) = tokio::io::split(TokioIo::new(hyper::upgrade::on(response).await.unwrap()));
        let (sent, mut received): (Vec<u8>, _) = ((0..=250).cycle().take(1 << 20).collect(), vec![0; 1 << 20]);
        let write = async {
            to.write_all(&sent).await?;
            to.flush().await
        };
        tokio::try_join!(write, from.read_exact(&mut received)).unwrap();
        to.shutdown().await.unwrap();
        assert!(sent == received && from.read(&mut [0]).await.unwrap() == 0);
        let seen = mock.last_request();
        let headers = seen["headers"].as_str().unwrap();
        assert_eq!(seen["uri"], expected);
        assert!(headers.contains("\"v5\"") && !headers.contains("hunter2") && !headers.contains("Bearer"), "{headers}");
    }
}

#[tokio::test]
async fn a_user_who_may_only_get_cannot_run_a_command() {
    let admin = Client::with_controllers().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules = json!({"rules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["*"]}]});
    admin.create(&format!("{rbac}/clusterroles"), with(named("reader"), rules)).await;
    let binding =
        json!({"roleRef": {"kind": "ClusterRole", "name": "reader"}, "subjects": [{"kind": "User", "name": "r"}]});
    admin.create(&format!("{rbac}/clusterrolebindings"), with(named("reader"), binding)).await;
    let reader = Client { headers: vec![("impersonate-user", "r".to_owned())], ..admin };
    assert_refused(reader.get(&format!("{PODS}/a/exec?command=sh")).await, 403, "cannot create resource \"pods/exec\"");
}

#[tokio::test]
async fn a_simulated_node_is_never_called_and_its_log_says_so() {
    let admin = Client::with_controllers().await;
    let (mock, served) = (Mock::start(&admin, "127.0.0.1", kubelet).await, Served::start(&admin, None).await);
    admin.create(NODES, simulated_node("s", mock.port)).await;
    admin.create(PODS, pod("a", "s")).await;
    for (path, expected) in [("log", 200), ("exec", 400), ("attach", 400), ("portforward", 400)] {
        let (code, body) = text(served.send(get(&format!("a/{path}")), None).await).await;
        assert!(code == expected && body.contains("simulated node s, which runs no containers"), "{code} {body}");
    }
    assert_eq!(mock.connections.load(Relaxed), 0);
}
