//! The tokens of service accounts.

use super::*;
use crate::fixture::{NODES, PODS};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;

const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

fn claims(client: &Client) -> Value {
    serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(client.token.split('.').nth(1).unwrap()).unwrap()).unwrap()
}

fn pod(account: &str) -> Value {
    let containers = json!([{"name": "c", "image": "i"}]);
    let spec = json!({"serviceAccountName": account, "nodeName": "x", "containers": containers});
    json!({"metadata": {"name": "x"}, "spec": spec})
}

fn bound_to(kind: &str) -> Value {
    json!({"boundObjectRef": {"apiVersion": "v1", "kind": kind, "name": "x"}})
}

async fn review(admin: &Client, token: &str, audiences: &[&str]) -> Value {
    let review = json!({"spec": {"token": token, "audiences": audiences}});
    admin.create("/apis/authentication.k8s.io/v1/tokenreviews", review).await["status"].take()
}

#[tokio::test]
async fn a_pods_token_has_the_claims_and_the_user_of_kubernetes() {
    let admin = Client::start().await;
    let uid = async |path, object| admin.create(path, object).await["metadata"]["uid"].take();
    let (account, node) = (uid(ACCOUNTS, named("robot")).await, uid(NODES, named("x")).await);
    let pod = uid(PODS, pod("robot")).await;
    let robot = robot(&admin, bound_to("Pod")).await;
    let (claims, name) = (claims(&robot), "system:serviceaccount:default:robot");
    let (now, id) = (claims["iat"].as_i64().unwrap(), claims["jti"].as_str().unwrap());
    let expected = json!({
        "iss": ISSUER, "aud": [ISSUER], "sub": name, "jti": id, "iat": now, "nbf": now, "exp": now + 3_600,
        "kubernetes.io": {
            "namespace": "default", "serviceaccount": {"name": "robot", "uid": account},
            "pod": {"name": "x", "uid": pod}, "node": {"name": "x", "uid": node},
        },
    });
    assert_eq!(claims, expected);
    let user = json!({
        "username": name, "uid": account,
        "groups": ["system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"],
        "extra": {
            "authentication.kubernetes.io/credential-id": [format!("JTI={id}")],
            "authentication.kubernetes.io/pod-name": ["x"], "authentication.kubernetes.io/pod-uid": [pod],
            "authentication.kubernetes.io/node-name": ["x"], "authentication.kubernetes.io/node-uid": [node],
        },
    });
    let expected = json!({"authenticated": true, "audiences": [ISSUER], "user": user});
    assert_eq!(review(&admin, &robot.token, &[]).await, expected);
    admin.delete(&format!("{NODES}/x")).await;
    assert_eq!(identity(&robot).await, user);
}

#[tokio::test]
async fn a_token_is_valid_only_for_its_audiences() {
    let admin = Client::start().await;
    let other = robot(&admin, json!({"audiences": ["x", "y"]})).await;
    let both = robot(&admin, json!({"audiences": ["x", ISSUER]})).await;
    assert_eq!((other.get("/api").await.0, both.get("/api").await.0), (401, 200));
    assert_eq!(review(&admin, &other.token, &["z", "y", "x"]).await["audiences"], json!(["y", "x"]));
    let error = r#"[invalid bearer token, token audiences ["x" "y"] is invalid for the target audiences ["z"]]"#;
    assert_eq!(review(&admin, &other.token, &["z"]).await, json!({"error": error, "user": {}}));
    assert_eq!(review(&admin, &other.token, &[]).await["authenticated"], Value::Null);
    assert_eq!(review(&admin, &admin.token, &["x"]).await["error"], "invalid bearer token");
    assert_eq!(review(&admin, &admin.token, &[]).await["authenticated"], true);
}

#[tokio::test]
async fn a_token_ends_when_its_object_is_deleted_or_replaced() {
    let admin = Client::start().await;
    for (collection, object, spec) in [
        (ACCOUNTS, named("robot"), json!({})),
        (PODS, pod("robot"), bound_to("Pod")),
        (SECRETS, named("x"), bound_to("Secret")),
        (NODES, named("x"), bound_to("Node")),
    ] {
        admin.create(collection, object.clone()).await;
        let robot = robot(&admin, spec).await;
        assert_eq!(robot.get("/api").await.0, 200);
        let name = object["metadata"]["name"].as_str().unwrap();
        admin.delete(&format!("{collection}/{name}?gracePeriodSeconds=0")).await;
        assert_eq!(robot.get("/api").await.0, 401, "{collection}");
        admin.create(collection, object).await;
        assert_eq!(robot.get("/api").await.0, 401, "{collection}");
    }
}

#[tokio::test]
async fn a_finalizer_keeps_a_token_valid_only_for_a_minute() {
    let admin = Client::start().await;
    admin.create(SECRETS, json!({"metadata": {"name": "x", "finalizers": ["a.io/b"]}})).await;
    let robot = robot(&admin, bound_to("Secret")).await;
    let (_, mut secret) = admin.delete(&format!("{SECRETS}/x")).await;
    for (deleted, code) in [("2200-01-01T00:00:00Z", 200), ("2020-01-01T00:00:00Z", 401)] {
        secret["metadata"]["deletionTimestamp"] = json!(deleted);
        admin.kv.txn(&Txn::new().put("/mechi-control/secrets/default/x", secret.to_string())).await.unwrap();
        assert_eq!(robot.get("/api").await.0, code);
    }
}

#[tokio::test]
async fn a_wrong_request_gets_no_token() {
    let admin = Client::start().await;
    admin.create(ACCOUNTS, named("robot")).await;
    admin.create(PODS, pod("other")).await;
    admin.create(SECRETS, named("x")).await;
    let path = format!("{ACCOUNTS}/robot/token");
    for (spec, code, text) in [
        (json!({"expirationSeconds": 599}), 422, "less than 10 minutes"),
        (json!({"expirationSeconds": (1_i64 << 32) + 1}), 422, "larger than 2^32 seconds"),
        (json!({"audiences": "x"}), 400, "cannot be handled as a TokenRequest"),
        (bound_to("ConfigMap"), 400, "cannot bind token to object of type /v1, Kind=ConfigMap"),
        (bound_to("Pod"), 400, "pod running with different serviceaccount name"),
        (bound_to("Node"), 404, r#"nodes "x" not found"#),
        (json!({"boundObjectRef": {"kind": "Secret"}}), 400, "no valid name"),
        (json!({"boundObjectRef": {"kind": "Secret", "name": "x", "uid": "1"}}), 409, "does not match the UID"),
    ] {
        assert_refused(admin.post(&path, json!({"spec": spec})).await, code, text);
    }
    assert_refused(admin.post(&path, named("other")).await, 422, "must match the service account name");
    assert_refused(admin.post(&path, json!({"metadata": {"uid": "1"}})).await, 409, "UID of the service account");
}
