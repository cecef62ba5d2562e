//! Tests the operator, and with it kube-rs' watcher, reflector, controller, finalizer and server-side apply.

mod operator;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Patch, PatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::wait::await_condition;
use kube::{Api, Client, Config, CustomResourceExt};
use operator::{Greeting, GreetingSpec};
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<()> {
    let observer = Kubeconfig::read_from(std::env::var("MECHI_OBSERVER_KUBECONFIG")?)?;
    let test = Client::try_from(Config::from_custom_kubeconfig(observer, &KubeConfigOptions::default()).await?)?;
    Api::<CustomResourceDefinition>::all(test.clone()).create(&Default::default(), &Greeting::crd()).await?;
    tokio::spawn(operator::run(Client::try_default().await?));
    tokio::time::timeout(Duration::from_secs(120), check(test)).await.context("the operator did not finish")?
}

async fn check(client: Client) -> Result<()> {
    let (greetings, maps) = (Api::<Greeting>::default_namespaced(client.clone()), Api::default_namespaced(client));
    for text in ["hello", "goodbye"] {
        let greeting = Greeting::new("a", GreetingSpec { text: text.to_owned() });
        greetings.patch("a", &PatchParams::apply("test"), &Patch::Apply(greeting)).await?;
        let is_written = |found: Option<&Greeting>| {
            found.and_then(|found| found.status.as_ref()).is_some_and(|status| status.written == text)
        };
        await_condition(greetings.clone(), "a", is_written).await?;
    }
    // The operator replaces a ConfigMap that is deleted.
    maps.delete("a", &Default::default()).await?;
    let has_text =
        |map: Option<&ConfigMap>| map.and_then(|map| map.data.as_ref()).is_some_and(|data| data["text"] == "goodbye");
    await_condition(maps.clone(), "a", has_text).await?;
    anyhow::ensure!(greetings.delete("a", &Default::default()).await?.is_left(), "the finalizer holds it");
    await_condition(maps, "a", |map: Option<&ConfigMap>| map.is_none()).await?;
    Ok(())
}
