//! What `kubectl get` shows of the built-in kinds.

use super::failing::create_with_status;
use super::*;

/// The cells of an object between its name and its age.
async fn row(admin: &Client, path: &str) -> String {
    let client = Client { headers: vec![("accept", "application/json;as=Table".to_owned())], ..admin.clone() };
    let table = client.get(path).await.1;
    let cells =
        table["columnDefinitions"].as_array().unwrap().iter().zip(table["rows"][0]["cells"].as_array().unwrap());
    let cells = cells.skip(1).take_while(|(column, _)| column["name"] != "Age");
    cells.map(|(_, cell)| mechi_controller::json::shown(cell)).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_table_shows_the_status_of_pods_workloads_and_claims() {
    let admin = Client::with_controllers().await;
    let containers = json!([{"name": "c", "image": "i"}]);
    let template = |policy| {
        let spec = json!({"restartPolicy": policy, "containers": containers});
        json!({"template": {"metadata": {"labels": {"a": "b"}}, "spec": spec}})
    };
    let (job, daemons) =
        (template("Never"), with(template("Always"), json!({"selector": {"matchLabels": {"a": "b"}}})));
    let cron = json!({"schedule": "@daily", "jobTemplate": {"spec": job}});
    let pod = json!({"containers": containers, "initContainers": [{"name": "init", "image": "i"}]});
    let init = |state| json!({"initContainerStatuses": [{"name": "init", "state": state}]});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}});
    let claim = with(claim, json!({"volumeName": "v", "storageClassName": "s"}));
    let bound = json!({"phase": "Bound", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}});
    let cases = [
        ("api", "pods", &pod, init(json!({"running": {}})), "0/1 Init:0/1 0"),
        ("api", "pods", &pod, init(json!({"waiting": {"reason": "CrashLoopBackOff"}})), "0/1 Init:CrashLoopBackOff 0"),
        ("api", "pods", &pod, init(json!({"terminated": {"exitCode": 0}})), "0/1 Pending 0"),
        ("apis/batch", "jobs", &job, json!({"active": 1}), "Running 0/1 "),
        ("apis/batch", "cronjobs", &cron, json!({}), "@daily <none> False 0 <none>"),
        ("apis/apps", "daemonsets", &daemons, json!({"desiredNumberScheduled": 2}), "2 0 0 0 0 <none>"),
        ("api", "persistentvolumeclaims", &claim, bound, "Bound v 1Gi RWO s <unset>"),
    ];
    for (n, (group, plural, spec, status, expected)) in cases.into_iter().enumerate() {
        let path = format!("/{group}/v1/namespaces/default/{plural}");
        create_with_status(&admin, &path, with(named(&format!("o{n}")), json!({"spec": spec})), status).await;
        assert_eq!(row(&admin, &format!("{path}/o{n}")).await, expected);
    }
}

#[tokio::test]
async fn a_table_names_the_first_three_endpoints() {
    let (admin, path) = (Client::with_controllers().await, "/api/v1/namespaces/default/endpoints");
    let ports = json!([{"name": "a", "port": 1}, {"name": "b", "port": 2}]);
    let subset = json!({"addresses": [{"ip": "192.0.2.1"}, {"ip": "192.0.2.2"}], "ports": ports});
    admin.create(path, with(named("a"), json!({"subsets": [subset]}))).await;
    assert_eq!(row(&admin, &format!("{path}/a")).await, "192.0.2.1:1,192.0.2.2:1,192.0.2.1:2 + 1 more...");
    let slice = json!({"addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": ["192.0.2.1"]}]});
    admin.create(SLICES, with(named("a"), slice)).await;
    assert_eq!(row(&admin, &format!("{SLICES}/a")).await, "IPv4 1,2 192.0.2.1");
}

/// The status of a container that has been restarted so often.
fn container_status(name: &str, restarts: u32, state: Value) -> Value {
    let runs = state.get("running").is_some();
    json!({"name": name, "restartCount": restarts, "ready": runs, "started": runs, "state": state})
}

#[tokio::test]
async fn a_table_counts_sidecars_always_and_other_init_containers_until_they_are_done() {
    let admin = Client::with_controllers().await;
    let spec = json!({
        "initContainers": [{"name": "side", "image": "i", "restartPolicy": "Always"}, {"name": "init", "image": "i"}],
        "containers": [{"name": "c", "image": "i"}],
    });
    let running = || json!({"running": {}});
    let crashing = || json!({"waiting": {"reason": "CrashLoopBackOff"}});
    let succeeded = || json!({"terminated": {"exitCode": 0, "reason": "Completed"}});

    let initializing = json!({
        "initContainerStatuses": [container_status("side", 1, running()), container_status("init", 2, crashing())],
    });
    let initialized = |sidecar_state| {
        json!({
            "phase": "Running",
            "conditions": [{"type": "Initialized", "status": "True"}],
            "initContainerStatuses": [
                container_status("side", 1, sidecar_state),
                container_status("init", 2, succeeded()),
            ],
            "containerStatuses": [container_status("c", 4, running())],
        })
    };

    let cases = [
        (json!({}), "0/2 Pending 0"),
        (initializing, "1/2 Init:CrashLoopBackOff 3"),
        (initialized(running()), "2/2 Running 5"),
        (initialized(crashing()), "1/2 Init:CrashLoopBackOff 5"),
    ];
    for (n, (status, expected)) in cases.into_iter().enumerate() {
        create_with_status(&admin, PODS, with(named(&format!("p{n}")), json!({"spec": spec})), status).await;
        assert_eq!(row(&admin, &format!("{PODS}/p{n}")).await, expected);
    }
}

#[tokio::test]
async fn a_table_shows_the_hosts_and_addresses_of_an_ingress() {
    let admin = Client::start().await;
    let path = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    let backend = json!({"service": {"name": "s", "port": {"number": 80}}});

    admin.create(path, with(named("a"), json!({"spec": {"defaultBackend": backend}}))).await;
    assert_eq!(row(&admin, &format!("{path}/a")).await, "<none> *  80");

    let rules = ["a.test", "b.test", "c.test", "d.test"].map(|host| json!({"host": host}));
    let spec = json!({"ingressClassName": "web", "rules": rules, "tls": [{"secretName": "s"}]});
    let status = json!({"loadBalancer": {"ingress": [{"hostname": "lb.test"}, {"ip": "192.0.2.1"}]}});
    create_with_status(&admin, path, with(named("b"), json!({"spec": spec})), status).await;
    let expected = "web a.test,b.test,c.test + 1 more... 192.0.2.1,lb.test 80, 443";
    assert_eq!(row(&admin, &format!("{path}/b")).await, expected);
}

#[tokio::test]
async fn a_table_shows_the_targets_of_an_autoscaler_in_both_versions() {
    let admin = Client::start().await;
    let path = |version: &str| format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers");
    let metric = |name: &str, part: Value| json!({"type": "Resource", "resource": with(json!({"name": name}), part)});
    let cpu = metric("cpu", json!({"target": {"type": "Utilization", "averageUtilization": 80}}));
    let memory = metric("memory", json!({"target": {"type": "AverageValue", "averageValue": "1Gi"}}));
    let autoscaler = |name: &str, metrics: Value| {
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        with(named(name), json!({"spec": {"scaleTargetRef": target, "maxReplicas": 5, "metrics": metrics}}))
    };

    let used = metric("cpu", json!({"current": {"averageUtilization": 12, "averageValue": "1"}}));
    let status = json!({"currentReplicas": 2, "desiredReplicas": 2, "currentMetrics": [used]});
    create_with_status(&admin, &path("v2"), autoscaler("a", json!([cpu])), status).await;
    for version in ["v1", "v2"] {
        assert_eq!(row(&admin, &format!("{}/a", path(version))).await, "Deployment/web cpu: 12%/80% 1 5 2");
    }

    let target = json!({"type": "AverageValue", "averageValue": "30"});
    let queue = json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": target}});
    admin.create(&path("v2"), autoscaler("b", json!([memory, queue, cpu]))).await;
    let expected = "Deployment/web memory: <unknown>/1Gi, <unknown>/30 (avg) + 1 more... 1 5 0";
    assert_eq!(row(&admin, &format!("{}/b", path("v2"))).await, expected);
}

#[tokio::test]
async fn a_table_shows_the_settings_of_less_common_kinds() {
    let admin = Client::accepting_unenforced().await;
    let selector = json!({"podSelector": {"matchLabels": {"a": "b"}}});
    let owner = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "d", "uid": "u", "controller": true});
    let revision = json!({"metadata": {"ownerReferences": [owner]}, "revision": 3, "data": {"a": 1}});
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});

    let cases = [
        ("apis/scheduling.k8s.io/v1/priorityclasses", json!({"value": 7}), "7 false"),
        ("apis/node.k8s.io/v1/runtimeclasses", json!({"handler": "runc"}), "runc"),
        ("apis/networking.k8s.io/v1/ingressclasses", json!({"spec": {"controller": "a.test/b"}}), "a.test/b <none>"),
        ("apis/networking.k8s.io/v1/namespaces/default/networkpolicies", json!({"spec": selector}), "a=b"),
        ("apis/apps/v1/namespaces/default/controllerrevisions", revision, "daemonset.apps/d 3"),
        ("api/v1/namespaces/default/podtemplates", json!({"template": template}), "c i a=b"),
        ("apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", json!({}), "0"),
    ];
    for (path, fields, expected) in cases {
        admin.create(&format!("/{path}"), with(named("a"), fields)).await;
        assert_eq!(row(&admin, &format!("/{path}/a")).await, expected, "{path}");
    }

    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let status = json!({"hard": {"pods": "9", "limits.cpu": "2", "cpu": "1"}, "used": {"pods": "4"}});
    create_with_status(&admin, quotas, named("a"), status).await;
    assert_eq!(row(&admin, &format!("{quotas}/a")).await, "cpu: 0/1, pods: 4/9 limits.cpu: 0/2");
}
