//! Calls webhooks: `admission` changes or refuses writes, `conversion` converts between versions.

pub(crate) mod admission;
mod conversion;

use super::ApiServer;
use super::https::Target;
use super::kinds::endpoints::Endpoint;
use super::kinds::nodes::is_simulated;
use super::limits::WEBHOOK_ENDPOINTS_MAX;
use super::selector;
use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::BoxFuture;
use mechi_model::identity;
use mechi_model::json::Json;
use mechi_model::rules::resources;
use serde_json::{Value, json};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

/// The error for a webhook Service that cannot answer, because its pods are on simulated nodes.
#[derive(Debug, thiserror::Error)]
#[error("the pods of service {0} are on simulated nodes, which run no containers")]
struct Simulated(String);

/// The type of the object that wraps a webhook's request and its response.
#[derive(Clone, Copy)]
struct ReviewType {
    api_version: &'static str,
    kind: &'static str,
}

/// A host and a port.
type Address = (String, u16);

impl ApiServer {
    /// Wraps a request in a review object, sends it, and returns the response. `client` is the webhook's
    /// `clientConfig`.
    async fn call_webhook(
        &self,
        client: &Value,
        timeout: Duration,
        review_type: ReviewType,
        request: &Value,
    ) -> Result<Value> {
        let (url, addresses) = match client["url"].as_str() {
            Some(url) => (url.to_owned(), Vec::new()),
            None => {
                let service = &client["service"];
                let port = service["port"].as_i64().unwrap_or(443);
                (service_url(service, port), self.resolve_boxed(service, port).await?)
            }
        };

        let mut review = json!({"apiVersion": review_type.api_version, "kind": review_type.kind, "request": request});
        review.set("request.uid", identity::random_uid());

        let target = Target { url: &url, authority: client.text("caBundle"), token: None, timeout };
        let mut answer = target.send_to(&addresses, Some(&review)).await?;
        ensure!(answer.at("response.uid") == review.at("request.uid"), "response.uid is not the request's");
        Ok(answer["response"].take())
    }

    /// Boxes the future of [`Self::resolve`], whose type would otherwise be recursive: it reads objects, and a read may
    /// call a conversion webhook.
    fn resolve_boxed<'a>(&'a self, reference: &'a Value, port: i64) -> BoxFuture<'a, Result<Vec<Address>>> {
        Box::pin(self.resolve(reference, port))
    }

    /// Returns at least one address at which a Service answers.
    async fn resolve(&self, reference: &Value, port: i64) -> Result<Vec<Address>> {
        let name = format!("{}/{}", reference.text("namespace"), reference.text("name"));
        let service = self.service(reference).await?.with_context(|| format!("service {name} not found"))?;
        if service.text("spec.type") == "ExternalName" {
            return Ok(vec![(service.text("spec.externalName").to_owned(), port.try_into()?)]);
        }

        let Some(ready) = self.ready_endpoints(&service, port).await? else {
            bail!("service {name} has no port {port}");
        };
        let addresses = self.choose_addresses(ready).await?;
        if !addresses.is_empty() {
            return Ok(addresses);
        }

        if self.has_only_simulated_pods(&service).await? {
            bail!(Simulated(name));
        }
        bail!("no endpoints available for service {name}")
    }

    /// Chooses up to [`WEBHOOK_ENDPOINTS_MAX`] endpoints at random, skipping endpoints on simulated nodes.
    async fn choose_addresses(&self, mut endpoints: Vec<Endpoint>) -> Result<Vec<Address>> {
        let random = RandomState::new();
        endpoints.sort_by_cached_key(|endpoint| random.hash_one(endpoint.address));

        let mut addresses = Vec::new();
        for Endpoint { address, node, .. } in endpoints {
            // A simulated pod's address is made up, so connecting to it could reach an unrelated machine.
            let is_real = node.is_empty() || self.node(&node).await?.is_some_and(|node| !is_simulated(&node));
            if is_real {
                addresses.push((address.ip().to_string(), address.port()));
            }
            if addresses.len() == WEBHOOK_ENDPOINTS_MAX {
                break;
            }
        }
        Ok(addresses)
    }

    /// Whether a Service has pods, and all of them are simulated. An unscheduled pod counts as simulated if every node
    /// is.
    async fn has_only_simulated_pods(&self, service: &Value) -> Result<bool> {
        let has_selector = service.entries("spec.selector").next().is_some();
        if !has_selector {
            return Ok(false);
        }

        let selector = json!({"matchLabels": service.at("spec.selector")});
        let mut pods = self.read_all(&resources::named("pods"), service.namespace()).await?;
        pods.retain(|pod| selector::selects(&selector, pod));

        for pod in &pods {
            let possible_nodes = match pod.text("spec.nodeName") {
                "" => self.read_all(&resources::named("nodes"), "").await?,
                name => self.node(name).await?.into_iter().collect(),
            };
            if possible_nodes.is_empty() || !possible_nodes.iter().all(is_simulated) {
                return Ok(false);
            }
        }
        Ok(!pods.is_empty())
    }
}

fn service_url(reference: &Value, port: i64) -> String {
    format!("https://{}.{}.svc:{port}{}", reference.text("name"), reference.text("namespace"), reference.text("path"))
}
