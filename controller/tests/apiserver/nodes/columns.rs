//! What `kubectl get` shows of real pods, workloads, endpoints and claims.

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
