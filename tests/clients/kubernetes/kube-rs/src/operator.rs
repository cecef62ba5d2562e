//! An operator: each Greeting owns a ConfigMap with its text, and has a finalizer.

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::runtime::finalizer::{Error, Event, finalizer};
use kube::runtime::{Controller, watcher};
use kube::{Api, Client, CustomResource, Resource, ResourceExt};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, schemars::JsonSchema)]
#[kube(group = "test.example", version = "v1", kind = "Greeting", namespaced, status = "GreetingStatus")]
pub struct GreetingSpec {
    pub text: String,
}

#[derive(Clone, Debug, Deserialize, Serialize, schemars::JsonSchema)]
pub struct GreetingStatus {
    pub written: String,
}

async fn write(greeting: &Greeting, client: &Client) -> kube::Result<()> {
    let (name, text, own) = (greeting.name_any(), &greeting.spec.text, PatchParams::apply("greeter").force());
    let metadata = json!({"ownerReferences": [greeting.controller_owner_ref(&())]});
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"text": text}});
    Api::<ConfigMap>::default_namespaced(client.clone()).patch(&name, &own, &Patch::Apply(map)).await?;
    let status = json!({"apiVersion": "test.example/v1", "kind": "Greeting", "status": {"written": text}});
    Api::<Greeting>::default_namespaced(client.clone()).patch_status(&name, &own, &Patch::Apply(status)).await?;
    Ok(())
}

async fn reconcile(greeting: Arc<Greeting>, client: Arc<Client>) -> Result<Action, Error<kube::Error>> {
    let greetings = Api::default_namespaced((*client).clone());
    finalizer(&greetings, "test.example/greeter", greeting, |event| async {
        if let Event::Apply(greeting) = event {
            write(&greeting, &client).await?;
        }
        Ok(Action::await_change())
    })
    .await
}

pub async fn run(client: Client) {
    Controller::new(Api::<Greeting>::default_namespaced(client.clone()), watcher::Config::default())
        .owns(Api::<ConfigMap>::default_namespaced(client.clone()), watcher::Config::default().streaming_lists())
        .run(reconcile, |_, _, _| Action::requeue(Duration::from_millis(100)), Arc::new(client))
        .for_each(|_| async {})
        .await;
}
