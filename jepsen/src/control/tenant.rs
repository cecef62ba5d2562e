//! The tenant: a user who fills a namespace and deletes it, over and over. Each time the namespace is recreated, it
//! must be empty.
//!
//! The content is a Secret, a ConfigMap that the Secret owns, and a custom resource. A create without a response may
//! take effect much later, even in the next namespace. So the tenant labels each object whose creation was
//! acknowledged, and looks only for labelled ones.

use super::api::Api;
use crate::plane::trace::Trace;
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::time::Duration;

const SHOP: &str = "/api/v1/namespaces/shop";
const SECRETS: &str = "/api/v1/namespaces/shop/secrets";
const CONFIG_MAPS: &str = "/api/v1/namespaces/shop/configmaps";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/shop/widgets";

/// The pause between two rounds.
const PAUSE: Duration = Duration::from_millis(500);

pub(super) async fn define_custom_resource(api: &Api) -> Result<()> {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let spec = json!({
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    });
    let crd = json!({"metadata": {"name": "widgets.example.com"}, "spec": spec});

    let outcome = api.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", crd).await;
    outcome.into_object().context("the CRD is not created")?;
    Ok(())
}

/// Runs until the future is dropped. Increments `filled` for each namespace that it has filled.
pub(super) async fn run(api: &Api, trace: &Trace, filled: &mut u64) {
    for round in 0..u64::MAX {
        if fill_namespace(api, trace, &format!("round-{round}")).await.is_some() {
            *filled += 1;
        }

        // The namespace may exist even if the round has failed.
        api.delete(SHOP).await;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Creates the namespace, checks that it is empty, and creates its objects. Returns `None` if any request fails.
async fn fill_namespace(api: &Api, trace: &Trace, name: &str) -> Option<()> {
    api.post("/api/v1/namespaces", json!({"metadata": {"name": "shop"}})).await.into_object()?;

    for path in [SECRETS, CONFIG_MAPS, WIDGETS] {
        let list = api.get(&format!("{path}?labelSelector=tenant")).await.into_object()?;
        if let Some(object) = list["items"].get(0) {
            trace.finding(format!("{path}/{} is back in a new namespace", object["metadata"]["name"]));
        }
    }

    let secret = create_and_label(api, SECRETS, name, json!({"metadata": {"name": name}})).await?;

    let owner = json!({"apiVersion": "v1", "kind": "Secret", "name": name, "uid": secret["metadata"]["uid"]});
    let config_map = json!({"metadata": {"name": name, "ownerReferences": [owner]}});
    create_and_label(api, CONFIG_MAPS, name, config_map).await?;

    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}});
    create_and_label(api, WIDGETS, name, widget).await?;
    Some(())
}

async fn create_and_label(api: &Api, path: &str, name: &str, object: Value) -> Option<Value> {
    let created = api.post(path, object).await.into_object()?;

    // With the uid, a patch that arrives late cannot label another object.
    let label = json!({"metadata": {"uid": created["metadata"]["uid"], "labels": {"tenant": ""}}});
    api.patch(&format!("{path}/{name}"), label).await.into_object()
}
