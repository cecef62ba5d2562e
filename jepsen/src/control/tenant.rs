//! A user who creates a namespace with a Secret, a dependent ConfigMap and a custom resource, and deletes the
//! namespace, over and over. A namespace that it has just created must be empty.

use super::api::Api;
use super::trace::Trace;
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::time::Duration;

const SHOP: &str = "/api/v1/namespaces/shop";
const SECRETS: &str = "/api/v1/namespaces/shop/secrets";
const CONFIG_MAPS: &str = "/api/v1/namespaces/shop/configmaps";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/shop/widgets";

/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(500);

/// Defines the custom resource.
pub(super) async fn prepare(api: &Api) -> Result<()> {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let spec = json!({
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    });
    let crd = json!({"metadata": {"name": "widgets.example.com"}, "spec": spec});
    let created = api.send("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", crd).await;
    created.done().map(drop).context("the CRD is not created")
}

/// Runs until it is dropped; counts the namespaces that it has filled.
pub(super) async fn run(api: &Api, trace: &Trace, filled: &mut u64) {
    for round in 0_u64.. {
        // A failed request ends the round; the deletion is due in any case.
        *filled += u64::from(fill(api, trace, &format!("round-{round}")).await.is_some());
        api.send("DELETE", SHOP, Value::Null).await;
        tokio::time::sleep(PAUSE).await;
    }
}

async fn fill(api: &Api, trace: &Trace, name: &str) -> Option<Value> {
    api.send("POST", "/api/v1/namespaces", json!({"metadata": {"name": "shop"}})).await.done()?;
    for path in [SECRETS, CONFIG_MAPS, WIDGETS] {
        let found = api.send("GET", &format!("{path}?labelSelector=tenant"), Value::Null).await.done()?;
        // A request without a response may create its object late, so only acknowledged ones have the label.
        if let Some(object) = found["items"].get(0) {
            trace.finding(format!("{path}/{} is back in a new namespace", object["metadata"]["name"]));
        }
    }
    let create = async |path: &str, object: Value| {
        let uid = api.send("POST", path, object).await.done()?["metadata"]["uid"].clone();
        let label = json!({"metadata": {"uid": uid, "labels": {"tenant": ""}}});
        api.send("PATCH", &format!("{path}/{name}"), label).await.done()
    };
    let secret = create(SECRETS, json!({"metadata": {"name": name}})).await?;
    let owner = json!({"apiVersion": "v1", "kind": "Secret", "name": name, "uid": secret["metadata"]["uid"]});
    create(CONFIG_MAPS, json!({"metadata": {"name": name, "ownerReferences": [owner]}})).await?;
    create(WIDGETS, json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}})).await
}
