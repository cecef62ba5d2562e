//! What `failing` says about real pods, workloads and claims.

use super::mock::Mock;
use super::*;
use axum::http::Response;

/// Creates an object, and writes its status. Returns its uid.
pub(super) async fn create_with_status(admin: &Client, path: &str, object: Value, status: Value) -> Value {
    let mut metadata = admin.create(path, object).await["metadata"].take();
    let path = format!("{path}/{}/status", metadata["name"].as_str().unwrap());
    let (code, response) = admin.patch(&path, json!({"status": status})).await;
    assert_eq!(code, 200, "{response}");
    metadata["uid"].take()
}

/// The entry of an object; null if it is not listed.
async fn entry(client: &Client, object: &str) -> Value {
    let (_, list) = client.get("/mechi/failing").await;
    list["items"].as_array().unwrap().iter().find(|item| item["object"] == object).cloned().unwrap_or_default()
}

/// Checks that the reason contains a text; with an empty one, that the object is not listed.
async fn assert_reason(admin: &Client, object: &str, text: &str) {
    let entry = entry(admin, object).await;
    let reason = entry["reason"].as_str().unwrap_or_default();
    assert!(reason.contains(text) && entry.is_null() == text.is_empty(), "{object}: {entry}");
}

fn container(state: Value, last: Value) -> Value {
    json!([{"name": "c", "restartCount": 4, "state": state, "lastState": last}])
}

#[tokio::test]
async fn a_real_pod_is_explained_by_its_containers_and_events() {
    let admin = Client::with_controllers().await;
    let mock = Mock::start(&admin, "127.0.0.1", |_, _| Response::new("".into())).await;
    admin.create(NODES, real_node("n", mock.port)).await;
    let waits = |reason| json!({"waiting": {"reason": reason, "message": "because"}});
    let ended = |reason, code| json!({"terminated": {"reason": reason, "exitCode": code}});
    let (looping, none) = (waits("CrashLoopBackOff"), json!({}));
    let cases = [
        (waits("ImagePullBackOff"), none.clone(), "", "ImagePullBackOff: container c lacks its image i: because"),
        (waits("CreateContainerConfigError"), none.clone(), "", "CreateContainerConfigError: container c: because"),
        (waits("ContainerCreating"), none.clone(), "FailedMount no secret", "FailedMount: no secret"),
        (looping.clone(), ended("Error", 3), "", "CrashLoopBackOff, 4 restarts: container c exited with code 3"),
        (looping.clone(), ended("OOMKilled", 137), "", "killed for memory (OOMKilled) at its limit of 32Mi"),
        (looping, ended("Error", 137), "Unhealthy Liveness probe failed: 500", "code 137; Liveness probe failed: 500"),
        (
            json!({"running": {}}),
            none,
            "Unhealthy Readiness probe failed: 503",
            "not ready: Readiness probe failed: 503",
        ),
    ];
    let containers = json!([{"name": "c", "image": "i", "resources": {"limits": {"memory": "32Mi"}}}]);
    for (n, (state, last, event, text)) in cases.into_iter().enumerate() {
        let name = format!("p{n}");
        let object = with(pod(&name, "n"), json!({"spec": {"containers": containers}}));
        let uid = create_with_status(&admin, PODS, object, json!({"containerStatuses": container(state, last)})).await;
        if let Some((reason, message)) = event.split_once(' ') {
            let about = json!({"namespace": "default", "uid": uid, "fieldPath": "spec.containers{c}"});
            let event = json!({"type": "Warning", "reason": reason, "message": message, "involvedObject": about});
            admin.create(EVENTS, with(named(&name), event)).await;
        }
        assert_reason(&admin, &format!("pod/{name}"), text).await;
    }
}

#[tokio::test]
async fn a_crash_loop_has_its_last_lines_escaped_for_a_user_who_may_read_them() {
    let admin = Client::with_controllers().await;
    let log = format!("0\n1\n2\n\x1b[2J\u{9b}\u{202e}\rx\n{}\npanic: \"é\"\n", "a".repeat(1_000));
    let mock = Mock::start(&admin, "127.0.0.1", move |_, _| Response::new(log.clone().into())).await;
    admin.create(NODES, real_node("n", mock.port)).await;
    let crashed = container(json!({"waiting": {"reason": "CrashLoopBackOff"}}), json!({"terminated": {"exitCode": 1}}));
    let spec = json!({"containers": [{"name": "d", "image": "i"}], "initContainers": [{"name": "c", "image": "i"}]});
    create_with_status(
        &admin,
        PODS,
        with(pod("a", "n"), json!({"spec": spec})),
        json!({"initContainerStatuses": crashed}),
    )
    .await;
    let found = entry(&admin, "pod/a").await;
    assert_eq!(found["log"], json!(["1", "2", r"\u{1b}[2J\u{9b}\u{202e}\rx", "a".repeat(300) + "…", "panic: \"é\""]));
    assert_eq!(found["next"], "kubectl logs pod/a -n default -c c --previous");
    assert!(mock.last_request()["uri"].as_str().unwrap().starts_with("/containerLogs/default/a/c?previous=true"));

    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules = json!({"rules": [{"verbs": ["get"], "nonResourceURLs": ["/mechi/failing"]}]});
    admin.create(&format!("{rbac}/clusterroles"), with(named("r"), rules)).await;
    let binding = json!({"roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "User", "name": "r"}]});
    admin.create(&format!("{rbac}/clusterrolebindings"), with(named("r"), binding)).await;
    let seen = entry(&Client { headers: vec![("impersonate-user", "r".to_owned())], ..admin.clone() }, "pod/a").await;
    assert_eq!((&seen["reason"], &seen["log"]), (&found["reason"], &Value::Null));

    admin.patch("/api/v1/nodes/n/status", json!({"status": {"addresses": null}})).await;
    assert!(entry(&admin, "pod/a").await["log"][0].as_str().unwrap().starts_with("(the log cannot be read"));
}

#[tokio::test]
async fn workloads_and_claims_are_judged_by_their_status() {
    let admin = Client::with_controllers().await;
    let spec = |policy| json!({"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]});
    let template = |policy| json!({"metadata": {"labels": {"a": "b"}}, "spec": spec(policy)});
    let set = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template("Always")});
    let two = with(set.clone(), json!({"replicas": 2}));
    let partitioned = with(two.clone(), json!({"updateStrategy": {"rollingUpdate": {"partition": 1}}}));
    let half = json!({
        "observedGeneration": 1, "replicas": 2, "readyReplicas": 2, "availableReplicas": 2, "updatedReplicas": 1,
    });
    let job = json!({"template": template("Never")});
    let cron = json!({"schedule": "* * * * *", "jobTemplate": {"spec": job}});
    let ran = |time| json!({"lastScheduleTime": "2026-01-01T00:01:00Z", "lastSuccessfulTime": time});
    let claim = json!({
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}, "storageClassName": "fast",
    });
    let failed = json!({"conditions": [{"type": "FailureTarget", "status": "True", "message": "too often"}]});
    let cases = [
        ("apis/apps", "statefulset", &two, json!({}), "no controller has observed generation 1"),
        ("apis/apps", "statefulset", &two, half.clone(), "2 of 2 pods are available, 1 are outdated"),
        ("apis/apps", "statefulset", &partitioned, half, ""),
        ("apis/apps", "daemonset", &set, json!({"observedGeneration": 1, "desiredNumberScheduled": 3}), "0 of 3 pods"),
        ("apis/apps", "daemonset", &set, json!({"observedGeneration": 1}), ""),
        ("apis/batch", "job", &job, failed, "Failed: too often"),
        ("apis/batch", "job", &job, json!({"failed": 2, "active": 1}), "2 of its pods have failed"),
        ("apis/batch", "job", &job, json!({"active": 1}), ""),
        ("apis/batch", "cronjob", &cron, ran("2026-01-01T00:00:05Z"), "its last Job has not succeeded"),
        ("apis/batch", "cronjob", &cron, ran("2026-01-01T00:01:05Z"), ""),
        ("apis/batch", "cronjob", &cron, json!({}), ""),
        ("api", "persistentvolumeclaim", &claim, json!({}), "there is no StorageClass fast"),
        ("api", "persistentvolumeclaim", &claim, json!({"phase": "Bound"}), ""),
    ];
    for (n, (group, kind, spec, status, text)) in cases.into_iter().enumerate() {
        let (path, name) = (format!("/{group}/v1/namespaces/default/{kind}s"), format!("o{n}"));
        create_with_status(&admin, &path, with(named(&name), json!({"spec": spec})), status).await;
        assert_reason(&admin, &format!("{kind}/{name}"), text).await;
    }
}

#[tokio::test]
async fn a_deployment_without_a_failing_pod_is_explained_by_its_pause_its_wait_or_its_dependents() {
    let (admin, path) = (Client::with_controllers().await, "/apis/apps/v1/namespaces/default/deployments");
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    for (name, paused, updated, text) in
        [("paused", true, 0, "is paused"), ("slow", false, 1, "minReadySeconds is 500")]
    {
        let selector = json!({"matchLabels": {"a": "b"}});
        let spec = json!({"paused": paused, "minReadySeconds": 500, "selector": selector, "template": template});
        let status = json!({"replicas": 1, "readyReplicas": 1, "updatedReplicas": updated});
        create_with_status(&admin, path, json!({"metadata": {"name": name}, "spec": spec}), status).await;
        assert_reason(&admin, &format!("deployment/{name}"), text).await;
    }
    admin.delete(&format!("{path}/slow?propagationPolicy=Foreground")).await;
    assert_reason(&admin, "deployment/slow", "waits for the deletion of its dependents").await;
}
