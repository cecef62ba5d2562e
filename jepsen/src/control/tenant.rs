//! A user of kubectl: through the API server it creates a namespace with a Secret and a dependent ConfigMap, and deletes
//! the namespace, over and over. A namespace that it has just created must be empty.

use super::trace::Trace;
use crate::limits::REQUEST_MAX;
use mechi_controller::apiserver::{ApiServer, body, http};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const NAMESPACES: &str = "/api/v1/namespaces";
const SHOP: &str = "/api/v1/namespaces/shop";

/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(500);

/// Runs until it is dropped.
pub(super) async fn run(api: Arc<ApiServer>, trace: Arc<Trace>) {
    for round in 0_u64.. {
        // A failed request ends the round; the deletion is due in any case.
        fill(&api, &trace, round).await;
        send(&api, "DELETE", SHOP, &json!({})).await;
        sleep(PAUSE).await;
    }
}

async fn fill(api: &Arc<ApiServer>, trace: &Trace, round: u64) -> Option<Value> {
    send(api, "POST", NAMESPACES, &json!({"metadata": {"name": "shop"}})).await?;
    let (secrets, maps) = (format!("{SHOP}/secrets"), format!("{SHOP}/configmaps"));
    for path in [&secrets, &maps] {
        if let Some(object) = send(api, "GET", path, &Value::Null).await?["items"].get(0) {
            trace.finding(format!("{path}/{} is back in a new namespace", object["metadata"]["name"]));
        }
    }
    let name = format!("round-{round}");
    let secret = send(api, "POST", &secrets, &json!({"metadata": {"name": name}})).await?;
    let owner = json!({"apiVersion": "v1", "kind": "Secret", "name": name, "uid": secret["metadata"]["uid"]});
    send(api, "POST", &maps, &json!({"metadata": {"name": name, "ownerReferences": [owner]}})).await
}

/// The response's body; `None` unless the request succeeded in time.
async fn send(api: &Arc<ApiServer>, method: &str, path: &str, object: &Value) -> Option<Value> {
    let token = format!("Bearer {}", api.administrator_token("tenant"));
    let request = http::Request::builder().method(method).uri(path).header("authorization", token);
    let response = timeout(REQUEST_MAX, api.handle(request.body(object.to_string().into()).ok()?)).await.ok()?;
    let response = Some(response).filter(|response| response.status().is_success())?;
    serde_json::from_slice(&body::to_bytes(response.into_body(), usize::MAX).await.ok()?).ok()
}
