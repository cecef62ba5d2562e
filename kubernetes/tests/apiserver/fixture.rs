//! An API server on a store in memory, a client without a connection, and the paths and objects that tests share.

use axum::body::{Body, to_bytes};
use axum::http::{Request, Response};
use bytes::Bytes;
use mechi_apiserver::{ApiServer, Options};
use mechi_controller::kv::Local;
use serde_json::{Value, json};
use std::sync::Arc;

pub(crate) const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
pub(crate) const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub(crate) const MAPS: &str = "/api/v1/namespaces/default/configmaps";
pub(crate) const NODES: &str = "/api/v1/nodes";
pub(crate) const PODS: &str = "/api/v1/namespaces/default/pods";
pub(crate) const SERVICES: &str = "/api/v1/namespaces/default/services";

#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) api: Arc<ApiServer>,
    pub(crate) kv: Local,
    pub(crate) token: String,
    /// Further headers of each request.
    pub(crate) headers: Vec<(&'static str, String)>,
}

impl Client {
    /// The administrator of a new server without controllers.
    pub(crate) async fn start() -> Self {
        Self::start_on(Local::new(1), Options::default()).await
    }

    /// The administrator of a new server that expects controllers; the test runs them.
    pub(crate) async fn with_controllers() -> Self {
        let mut options = Options::default();
        options.has_controllers = true;
        Self::start_on(Local::new(1), options).await
    }

    /// The administrator of a new server that expects controllers, and stores the objects that it does not enforce.
    pub(crate) async fn accepting_unenforced() -> Self {
        let mut options = Options::default();
        options.has_controllers = true;
        options.accepts_unenforced = true;
        Self::start_on(Local::new(1), options).await
    }

    pub(crate) async fn start_on(kv: Local, options: Options) -> Self {
        let api = ApiServer::start(kv.clone(), options).await.unwrap();
        Self { token: api.administrator_token("admin"), api, kv, headers: Vec::new() }
    }

    /// Returns the status code and the body.
    pub(crate) async fn send(&self, method: &str, path: &str, media_type: &str, body: impl Into<Body>) -> (u16, Value) {
        let (head, body) = self.exchange(method, path, media_type, body).await.into_parts();
        (head.status.as_u16(), serde_json::from_slice(&body).unwrap_or_default())
    }

    pub(crate) async fn exchange(
        &self,
        method: &str,
        path: &str,
        media_type: &str,
        body: impl Into<Body>,
    ) -> Response<Bytes> {
        let mut request = Request::builder().method(method).uri(path).header("content-type", media_type);
        for (name, value) in &self.headers {
            request = request.header(*name, value.as_bytes());
        }
        let request = request.header("authorization", format!("Bearer {}", self.token));
        let (head, body) = self.api.handle(request.body(body.into()).unwrap()).await.into_parts();
        Response::from_parts(head, to_bytes(body, usize::MAX).await.unwrap())
    }

    pub(crate) async fn get(&self, path: &str) -> (u16, Value) {
        self.send("GET", path, "", "").await
    }

    pub(crate) async fn post(&self, path: &str, object: Value) -> (u16, Value) {
        self.send("POST", path, "application/json", object.to_string()).await
    }

    /// Sends a merge patch.
    pub(crate) async fn patch(&self, path: &str, patch: Value) -> (u16, Value) {
        self.send("PATCH", path, "application/merge-patch+json", patch.to_string()).await
    }

    pub(crate) async fn delete(&self, path: &str) -> (u16, Value) {
        self.send("DELETE", path, "", "").await
    }

    /// Creates an object, which must succeed.
    pub(crate) async fn create(&self, path: &str, object: Value) -> Value {
        let (code, created) = self.post(path, object).await;
        assert_eq!(code, 201, "{created}");
        created
    }
}

pub(crate) fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

/// An object with the fields of another one added, as in a merge patch.
pub(crate) fn with(mut object: Value, more: Value) -> Value {
    json_patch::merge(&mut object, &more);
    object
}

#[track_caller]
pub(crate) fn assert_refused((code, status): (u16, Value), expected: u16, text: &str) {
    assert!(code == expected && status["message"].as_str().unwrap().contains(text), "{code} {status}");
}
