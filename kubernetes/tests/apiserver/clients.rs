//! What kubectl and other tools rely on: the details of errors, warnings, and the parts of the API that they ask for.

use crate::fixture::{CRDS, Client, MAPS, assert_refused, named, with};
use mechi_controller::json::Json;
use serde_json::{Value, json};

async fn warnings(client: &Client, method: &str, path: &str, media_type: &str, body: &str) -> Vec<String> {
    let response = client.exchange(method, path, media_type, body.to_owned()).await;
    assert!(response.status().is_success(), "{response:?}");
    response
        .headers()
        .get_all("warning")
        .iter()
        .map(|text| str::from_utf8(text.as_bytes()).unwrap().replace('\\', ""))
        .collect()
}

#[tokio::test]
async fn every_404_has_details() {
    let client = Client::start().await;
    for path in ["/api/v1/namespaces/default/pods/a/ephemeralcontainers", "/apis/none/v1", "/none", "/api/v1/nodes/a"] {
        let (code, status) = client.get(path).await;
        assert!(code == 404 && status["details"].is_object(), "{path}: {status}");
    }
}

#[tokio::test]
async fn a_duplicate_field_is_refused_warned_of_or_ignored_as_the_client_asks() {
    let client = Client::start().await;
    client.create(MAPS, named("a")).await;
    let json = |name| format!(r#"{{"metadata": {{"name": "{name}"}}, "data": {{"x": "1", "x": "2"}}}}"#);
    let yaml = |name| format!("metadata: {{name: {name}}}\ndata:\n  <<: {{x: '0'}}\n  x: '1'\n  x: '2'");
    let (in_json, in_yaml) = (r#"duplicate field "data.x""#, r#"line 5: key "x" already set in map"#);
    for (method, name, media_type, body, finding) in [
        ("POST", "", "application/json", json("b"), in_json),
        ("POST", "", "application/yaml", yaml("b"), in_yaml),
        ("PUT", "/a", "application/json", json("a"), in_json),
        ("PATCH", "/a", "application/merge-patch+json", json("a"), in_json),
        ("PATCH", "/a", "application/apply-patch+yaml", yaml("a"), in_yaml),
    ] {
        let path = |mode| format!("{MAPS}{name}?dryRun=All&fieldManager=m&fieldValidation={mode}");
        assert_refused(client.send(method, &path("Strict"), media_type, body.clone()).await, 400, finding);
        assert_eq!(warnings(&client, method, &path("Warn"), media_type, &body).await, [format!("299 - \"{finding}\"")]);
        assert_eq!(warnings(&client, method, &path("Ignore"), media_type, &body).await, [""; 0]);
    }

    let (path, body) = (format!("{MAPS}?dryRun=All"), r#"{"metadata": {"name": "b"}, "größe": 1}"#);
    assert_eq!(warnings(&client, "POST", &path, "application/json", body).await, [r#"299 - "unknown field "größe"""#]);
}

#[tokio::test]
async fn a_kind_that_is_not_enforced_is_stored_with_a_warning() {
    let (plane, envtest) = (Client::accepting_unenforced().await, Client::start().await);
    let target =
        json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}, "maxReplicas": 2});
    for (version, plural, spec, expected) in [
        ("apis/networking.k8s.io/v1", "networkpolicies", json!({}), [1, 0]),
        ("apis/autoscaling/v2", "horizontalpodautoscalers", target, [1, 0]),
        ("apis/policy/v1", "poddisruptionbudgets", json!({}), [0, 0]),
    ] {
        let (path, body) = (format!("/{version}/namespaces/default/{plural}"), with(named("a"), json!({"spec": spec})));
        for (client, expected) in [&plane, &envtest].into_iter().zip(expected) {
            let found = warnings(client, "POST", &path, "application/json", &body.to_string()).await;
            assert_eq!(found.iter().filter(|text| text.contains("does not enforce it")).count(), expected, "{plural}");
        }
    }
}

#[tokio::test]
async fn a_page_counts_the_remaining_objects_of_its_revision_unless_it_has_a_selector() {
    let client = Client::start().await;
    for name in ["a", "b", "c", "d", "e"] {
        client.create(MAPS, named(name)).await;
    }
    let page = async |query: String| client.get(&format!("{MAPS}?limit=2&{query}")).await.1["metadata"].take();
    let first = page(String::new()).await;
    client.create(MAPS, named("f")).await;
    let second = page(format!("continue={}", first.text("continue"))).await;
    let (last, selected) =
        (page(format!("continue={}", second.text("continue"))).await, page("labelSelector=!x".into()).await);
    let counts = [first, second, last, selected].map(|page| page["remainingItemCount"].as_i64());
    assert_eq!(counts, [Some(3), Some(1), None, None]);
}

#[tokio::test]
async fn an_update_of_an_autoscaler_through_v1_keeps_what_only_v2_has() {
    let client = Client::start().await;
    let [v1, v2] = ["v1", "v2"].map(|it| format!("/apis/autoscaling/{it}/namespaces/default/horizontalpodautoscalers"));
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"});
    let (metric, average) =
        (json!({"name": "m", "selector": {}}), json!({"type": "AverageValue", "averageValue": "3"}));
    let used = |percent| json!({"type": "Utilization", "averageUtilization": percent});
    let cpu = |percent| json!({"type": "Resource", "resource": {"name": "cpu", "target": used(percent)}});
    let mut metrics = vec![
        json!({"type": "Pods", "pods": {"metric": metric, "target": average}}),
        json!({"type": "Object", "object": {"describedObject": target, "metric": metric, "target": average}}),
        json!({"type": "External", "external": {"metric": metric, "target": {"type": "Value", "value": "2"}}}),
        cpu(70),
    ];
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 3, "metrics": metrics, "behavior": {}});
    let created = client.create(&v2, with(named("a"), json!({"spec": spec}))).await;
    let change = |percent| json!({"spec": {"targetCPUUtilizationPercentage": percent}});
    assert_refused(client.patch(&format!("{v1}/a"), change(0)).await, 422, "averageUtilization");
    let (code, changed) = client.patch(&format!("{v1}/a"), change(50)).await;
    assert_eq!((code, changed.text("apiVersion"), changed.has("spec.metrics")), (200, "autoscaling/v1", false));
    metrics[3] = cpu(50);
    let stored = client.get(&format!("{v2}/a")).await.1;
    assert_eq!(stored["spec"], with(created["spec"].clone(), json!({"metrics": metrics})));
    assert_eq!(stored["metadata"]["annotations"], Value::Null);
}

#[tokio::test]
async fn openapi_v2_has_each_referenced_schema_and_refuses_nothing_that_a_crd_allows() {
    const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
    let client = Client::start().await;
    let fields = json!({
        "size": {"type": "integer", "default": 1, "minimum": 1},
        "note": {"type": "string", "nullable": true},
        "any": {"type": "object", "properties": {"a": {"type": "string"}}, PRESERVE: true},
    });
    let schema = json!({"type": "object", "properties": fields, "required": ["note", "size"]});
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    let names = json!({"plural": "dbs", "kind": "Db"});
    let spec = json!({"group": "a.io", "scope": "Cluster", "names": names, "versions": [version]});
    client.create(CRDS, with(named("dbs.a.io"), json!({"spec": spec}))).await;
    let document = client.get("/openapi/v2").await.1;
    let (definitions, text) = (&document["definitions"], document.to_string());
    let references: Vec<_> = text.split("\"#/definitions/").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert!(references.len() > 500 && references.iter().all(|name| definitions[name].is_object()));
    let expected = json!({
        "type": "object", "required": ["size"],
        "x-kubernetes-group-version-kind": [{"group": "a.io", "version": "v1", "kind": "Db"}],
        "properties": {
            "size": {"type": "integer", "minimum": 1}, "note": {}, "any": {PRESERVE: true},
        },
    });
    let common = json!({"properties": {"apiVersion": null, "kind": null, "metadata": null}});
    assert!(definitions["io.a.v1.Db"].text("properties.metadata.$ref").ends_with("meta.v1.ObjectMeta"));
    assert_eq!(with(definitions["io.a.v1.Db"].clone(), common), expected);

    let tag = client.exchange("GET", "/openapi/v2", "", "").await.headers()["etag"].to_str().unwrap().to_owned();
    let caching = Client { headers: vec![("if-none-match", tag)], ..client.clone() };
    assert_eq!(caching.get("/openapi/v2").await.0, 304);
    client.patch(&format!("{CRDS}/dbs.a.io"), json!({"spec": {"names": {"shortNames": ["d"]}}})).await;
    assert_eq!(caching.get("/openapi/v2").await.0, 200);
}
