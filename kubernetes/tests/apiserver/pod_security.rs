//! Pod Security: its warnings, and the changes of pods that it refuses.

use crate::fixture::{Client, PODS, named, with};
use serde_json::{Value, json};

const NAMESPACE: &str = "/api/v1/namespaces/default";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

const PRIVILEGED: &str = r#"would violate PodSecurity "baseline:latest": privileged"#;
const NONE: [&str; 0] = [];

/// Sends a creation or a merge patch, which must end with `code`. Returns the texts of its warnings.
async fn warnings(client: &Client, method: &str, path: &str, body: Value, code: u16) -> Vec<String> {
    let media_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let response = client.exchange(method, path, media_type, body.to_string()).await;
    assert_eq!(response.status().as_u16(), code, "{response:?}");

    let mut texts = Vec::new();
    for header in response.headers().get_all("warning") {
        let quoted = header.to_str().unwrap().strip_prefix("299 - ").unwrap();
        texts.push(serde_json::from_str::<String>(quoted).unwrap());
    }
    texts
}

fn label(mode: &str, level: &str) -> Value {
    let name = format!("pod-security.kubernetes.io/{mode}");
    json!({"metadata": {"labels": {name: level}}})
}

async fn set_level(client: &Client, mode: &str, level: &str) -> Vec<String> {
    warnings(client, "PATCH", NAMESPACE, label(mode, level), 200).await
}

fn plain_pod(name: &str) -> Value {
    with(named(name), json!({"spec": {"containers": [{"name": "c", "image": "i"}]}}))
}

fn privileged_spec() -> Value {
    json!({"containers": [{"name": "c", "image": "i", "securityContext": {"privileged": true}}]})
}

fn privileged_pod(name: &str) -> Value {
    with(named(name), json!({"spec": privileged_spec()}))
}

fn privileged_deployment(name: &str) -> Value {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": privileged_spec()});
    with(named(name), json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}}))
}

#[tokio::test]
async fn a_pod_below_the_level_of_warn_is_warned_of_when_it_is_created_or_gets_another_image() {
    let client = Client::start().await;
    assert_eq!(warnings(&client, "POST", PODS, privileged_pod("before"), 201).await, NONE);
    assert_eq!(set_level(&client, "warn", "baseline").await, NONE);

    assert_eq!(warnings(&client, "POST", PODS, plain_pod("plain"), 201).await, NONE);
    assert_eq!(warnings(&client, "POST", PODS, privileged_pod("a"), 201).await, [PRIVILEGED]);

    let path = format!("{PODS}/a");
    assert_eq!(warnings(&client, "PATCH", &path, json!({"metadata": {"labels": {"a": "b"}}}), 200).await, NONE);
    let mut containers = client.get(&path).await.1["spec"]["containers"].take();
    containers[0]["image"] = json!("other");
    assert_eq!(warnings(&client, "PATCH", &path, json!({"spec": {"containers": containers}}), 200).await, [PRIVILEGED]);
}

#[tokio::test]
async fn a_template_is_warned_of_but_not_through_a_subresource() {
    let client = Client::start().await;
    set_level(&client, "warn", "baseline").await;

    assert_eq!(warnings(&client, "POST", DEPLOYMENTS, privileged_deployment("a"), 201).await, [PRIVILEGED]);
    let scale = json!({"spec": {"replicas": 2}});
    assert_eq!(warnings(&client, "PATCH", &format!("{DEPLOYMENTS}/a/scale"), scale, 200).await, NONE);

    let spec = with(privileged_spec(), json!({"restartPolicy": "Never"}));
    let cron_job = json!({"spec": {"schedule": "@daily", "jobTemplate": {"spec": {"template": {"spec": spec}}}}});
    let cron_jobs = "/apis/batch/v1/namespaces/default/cronjobs";
    assert_eq!(warnings(&client, "POST", cron_jobs, with(named("a"), cron_job), 201).await, [PRIVILEGED]);
}

#[tokio::test]
async fn without_a_level_of_its_own_warn_follows_enforce() {
    let client = Client::start().await;
    assert_eq!(set_level(&client, "enforce", "baseline").await, NONE);

    assert_eq!(warnings(&client, "POST", DEPLOYMENTS, privileged_deployment("a"), 201).await, [PRIVILEGED]);
    assert_eq!(warnings(&client, "POST", PODS, privileged_pod("a"), 403).await, NONE);

    set_level(&client, "warn", "privileged").await;
    assert_eq!(warnings(&client, "POST", DEPLOYMENTS, privileged_deployment("b"), 201).await, NONE);
}

#[tokio::test]
async fn a_stricter_level_names_the_existing_pods_that_it_would_refuse() {
    let client = Client::start().await;
    client.create(PODS, plain_pod("plain")).await;
    client.create(PODS, with(plain_pod("host"), json!({"spec": {"hostPID": true}}))).await;
    for name in ["c", "a", "b"] {
        client.create(PODS, privileged_pod(name)).await;
    }

    let expected = [
        r#"existing pods in namespace "default" violate the new PodSecurity enforce level "baseline:latest""#,
        "a (and 2 other pods): privileged",
        "host: host namespaces",
    ];
    let dry_run = format!("{NAMESPACE}?dryRun=All");
    assert_eq!(warnings(&client, "PATCH", &dry_run, label("enforce", "baseline"), 200).await, expected);
    assert_eq!(set_level(&client, "enforce", "baseline").await, expected);

    let plain =
        "plain: allowPrivilegeEscalation != false, unrestricted capabilities, runAsNonRoot != true, seccompProfile";
    assert_eq!(set_level(&client, "enforce", "restricted").await.last().unwrap(), plain);

    // The same level, and a lower one, refuse no further pod.
    assert_eq!(set_level(&client, "enforce", "restricted").await, NONE);
    assert_eq!(set_level(&client, "enforce", "baseline").await, NONE);
}

#[tokio::test]
async fn an_existing_pod_cannot_get_an_image_or_a_profile_against_the_enforced_level() {
    let client = Client::start().await;
    warnings(&client, "POST", PODS, with(named("old"), json!({"spec": privileged_spec()})), 201).await;
    warnings(&client, "POST", PODS, plain_pod("plain"), 201).await;
    set_level(&client, "enforce", "baseline").await;

    let old = format!("{PODS}/old");
    let mut spec = client.get(&old).await.1["spec"].clone();
    spec["containers"][0]["image"] = json!("other");
    warnings(&client, "PATCH", &old, json!({"spec": spec}), 403).await;
    warnings(&client, "PATCH", &old, json!({"metadata": {"labels": {"a": "b"}}}), 200).await;

    let unconfined = json!({"container.apparmor.security.beta.kubernetes.io/c": "unconfined"});
    warnings(&client, "PATCH", &format!("{PODS}/plain"), json!({"metadata": {"annotations": unconfined}}), 403).await;
}
