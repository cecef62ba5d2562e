//! Sends requests to a real cluster.

use super::inventory::Inventory;
use crate::call::Call;
use crate::faults::inject::{Cluster, VERSION};
use crate::limits::{ANSWER_BYTES_MAX, REQUEST_MAX};
use anyhow::Context as _;
use axum::body::{Body, to_bytes};
use axum::http::{Request, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::time::timeout;

/// The connection to a cluster's API server.
pub trait Transport: Send + Sync {
    /// Adds the user's credentials to a request, sends it, and returns when the response's head has arrived.
    fn send(&self, request: Request<Body>) -> BoxFuture<'_, anyhow::Result<Response<Body>>>;
}

/// A real cluster, and the objects that the runs of a replay have written there.
pub struct RealCluster {
    transport: Box<dyn Transport>,
    inventory: Mutex<Inventory>,
    /// Writes in flight share this lock, so the cleanup can wait until they are recorded.
    pub(super) in_flight: RwLock<()>,
}

impl RealCluster {
    /// Checks that the cluster answers and accepts the user, and notes which objects exist already.
    pub async fn connect(transport: impl Transport + 'static) -> anyhow::Result<Self> {
        let cluster = Self { transport: Box::new(transport), inventory: Mutex::default(), in_flight: RwLock::new(()) };
        cluster.call("GET", "/api/v1/namespaces/default", &Value::Null).await?;

        let census = cluster.census().await.context("list all objects, to protect them from the cleanup")?;
        cluster.inventory().ownership.preexisting = census.into_iter().map(|object| object.uid).collect();
        Ok(cluster)
    }

    pub(super) fn inventory(&self) -> MutexGuard<'_, Inventory> {
        self.inventory.lock().expect("no thread panics while it has the lock")
    }

    /// Sends a request, and returns the response's body as a stream.
    pub(super) async fn send(&self, request: Request<Body>) -> Result<Response<Body>> {
        let sent = timeout(REQUEST_MAX, self.transport.send(request)).await.map_err(bad_gateway)?;
        let mut response = sent.map_err(bad_gateway)?;

        // These describe only the connection to the cluster.
        response.headers_mut().remove("connection");
        response.headers_mut().remove("transfer-encoding");
        Ok(response)
    }

    /// Sends a request, and reads the whole response.
    pub(super) async fn exchange(&self, request: Request<Body>) -> Result<Response<Bytes>> {
        let (head, body) = self.send(request).await?.into_parts();
        let body = timeout(REQUEST_MAX, to_bytes(body, ANSWER_BYTES_MAX)).await.map_err(bad_gateway)?;
        Ok(Response::from_parts(head, body.map_err(bad_gateway)?))
    }

    /// Sends a request of the proxy itself. The body may be null, and a PATCH is a merge patch.
    pub(super) async fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let media_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let body = if body.is_null() { Body::empty() } else { body.to_string().into() };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", media_type)
            .header("user-agent", "mechi-control");

        let response = self.exchange(request.body(body).map_err(bad_gateway)?).await?;
        outcome(&response).map(|(_, object)| object)
    }

    /// Sends a write with a precondition. Returns `None` if the object has changed, or is gone.
    pub(super) async fn call_guarded(&self, method: &str, path: &str, body: &Value) -> Result<Option<Value>> {
        match self.call(method, path, body).await {
            Err(status) if matches!(status.code, 404 | 409) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    pub(super) async fn get(&self, path: &str) -> Result<Option<Value>> {
        match self.call("GET", path, &Value::Null).await {
            Err(status) if status.code == 404 => Ok(None),
            outcome => outcome.map(Some),
        }
    }
}

impl Cluster for RealCluster {
    async fn stored(&self, call: &Call) -> Result<Option<Value>> {
        self.get(&path_of(call, &call.name)).await
    }

    /// Forces a new resource version by adding a `managedFields` entry, since Kubernetes ignores a write that changes
    /// nothing. A label or an annotation would be copied by controllers, and could raise the generation.
    async fn rewrite(&self, call: &Call, stored: &Value) -> Result<bool> {
        let version = stored.text(VERSION);
        let mut managers = stored.items("metadata.managedFields").to_vec();
        managers.push(json!({
            "manager": format!("mechi-control-{version}"), "operation": "Update", "apiVersion": stored["apiVersion"],
            "fieldsType": "FieldsV1", "fieldsV1": {"f:metadata": {"f:annotations": {"f:mechi-conflict": {}}}},
        }));

        // Record it first, since this future is dropped if the client dies.
        self.inventory().record_change(call, stored);
        let patch = json!({"metadata": {"resourceVersion": version, "managedFields": managers}});
        let patched = self.call_guarded("PATCH", &path_of(call, &call.name), &patch).await?;
        Ok(patched.is_some_and(|patched| patched.text(VERSION) != version))
    }

    fn fail_node(&self, name: &str, _: Option<Duration>) {
        tracing::warn!(node = name, "a fault cannot kill the node of a real cluster");
    }
}

/// The path of an object in the call's collection, or of that collection if `name` is empty.
pub(super) fn path_of(call: &Call, name: &str) -> String {
    let root = if call.resource.group.is_empty() { "api" } else { "apis" };
    let mut path = format!("/{root}/{}", call.resource.api_version());

    let scope = if call.namespace.is_empty() { "" } else { "namespaces" };
    for segment in [scope, &call.namespace, &call.resource.plural, name] {
        if !segment.is_empty() {
            path += &format!("/{}", utf8_percent_encode(segment, NON_ALPHANUMERIC));
        }
    }
    path
}

/// Returns the code and the object of a successful response, or the status of any other.
pub(super) fn outcome(response: &Response<Bytes>) -> Result<(u16, Value)> {
    let code = response.status();
    let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    if code.is_success() {
        return Ok((code.as_u16(), body));
    }

    // Replace control characters, so that the server's message cannot inject terminal escape sequences.
    let message = format!("{code}: {}", body.text("message").replace(char::is_control, " "));
    Err(Status::new(code.as_u16(), body.text("reason"), message))
}

pub(super) fn bad_gateway(cause: impl Display) -> Status {
    Status::new(502, "BadGateway", format!("the cluster has not answered: {cause:#}"))
}
