//! Calls webhooks: `admission` changes or refuses writes, `conversion` converts between versions.

pub(crate) mod admission;
mod conversion;

use super::ApiServer;
use super::https::Target;
use super::kinds::nodes::is_simulated;
use super::limits::WEBHOOK_ENDPOINTS_MAX;
use super::selector;
use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::BoxFuture;
use mechi_model::identity;
use mechi_model::json::Json;
use mechi_model::objects::resources;
use serde_json::{Value, json};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

/// The error for a Service that cannot answer, because its pods run no programs.
#[derive(Debug, thiserror::Error)]
#[error("the pods of service {0} are on simulated nodes, which run no containers")]
struct Simulated(String);

impl ApiServer {
    /// Sends a request within a review of this kind, and returns the response.
    async fn call_webhook(
        &self,
        client: &Value,
        timeout: Duration,
        (api_version, kind): (&str, &str),
        request: &Value,
    ) -> Result<Value> {
        let (url, addresses) = match (client["url"].as_str(), &client["service"]) {
            (Some(url), _) => (url.to_owned(), Vec::new()),
            (None, service) => {
                let [name, namespace, path] = ["name", "namespace", "path"].map(|field| service.text(field));
                let port = service["port"].as_i64().unwrap_or(443);
                (format!("https://{name}.{namespace}.svc:{port}{path}"), self.resolve_boxed(service, port).await?)
            }
        };
        let mut review = json!({"apiVersion": api_version, "kind": kind, "request": request});
        review.set("request.uid", identity::random_uid());
        let target = Target { url: &url, authority: client.text("caBundle"), token: None, timeout };
        let mut answer = target.send_to(&addresses, Some(&review)).await?;
        ensure!(answer.at("response.uid") == review.at("request.uid"), "response.uid is not the request's");
        Ok(answer["response"].take())
    }

    /// The future of a read contains that of a conversion webhook, which must not contain that of a read again.
    fn resolve_boxed<'a>(&'a self, reference: &'a Value, port: i64) -> BoxFuture<'a, Result<Vec<(String, u16)>>> {
        Box::pin(self.resolve(reference, port))
    }

    /// Some hosts and ports at which a Service answers; at least one.
    async fn resolve(&self, reference: &Value, port: i64) -> Result<Vec<(String, u16)>> {
        let name = format!("{}/{}", reference.text("namespace"), reference.text("name"));
        let service = self.service(reference).await?.with_context(|| format!("service {name} not found"))?;
        if service.text("spec.type") == "ExternalName" {
            return Ok(vec![(service.text("spec.externalName").to_owned(), port.try_into()?)]);
        }
        let ready = self.ready_endpoints(&service, port).await?;
        let mut ready = ready.with_context(|| format!("service {name} has no port {port}"))?;
        let shuffle = RandomState::new();
        ready.sort_by_cached_key(|endpoint| shuffle.hash_one(endpoint.address));
        let mut found = Vec::new();
        for endpoint in ready {
            // The address of a simulated pod may belong to any machine.
            if endpoint.node.is_empty() || self.node(&endpoint.node).await?.is_some_and(|node| !is_simulated(&node)) {
                found.push((endpoint.address.ip().to_string(), endpoint.address.port()));
            }
            if found.len() == WEBHOOK_ENDPOINTS_MAX {
                break;
            }
        }
        if !found.is_empty() {
            Ok(found)
        } else if self.has_only_simulated_pods(&service).await? {
            bail!(Simulated(name))
        } else {
            bail!("no endpoints available for service {name}")
        }
    }

    /// Whether a Service has pods, and each is on a simulated node or waits for a node while all are simulated.
    async fn has_only_simulated_pods(&self, service: &Value) -> Result<bool> {
        if service.entries("spec.selector").next().is_none() {
            return Ok(false);
        }
        let selector = json!({"matchLabels": service.at("spec.selector")});
        let mut pods = self.read_all(&resources::named("pods"), service.namespace()).await?;
        pods.retain(|pod| selector::selects(&selector, pod));
        for pod in &pods {
            let nodes = match pod.text("spec.nodeName") {
                "" => self.read_all(&resources::named("nodes"), "").await?,
                name => self.node(name).await?.into_iter().collect(),
            };
            if nodes.is_empty() || !nodes.iter().all(is_simulated) {
                return Ok(false);
            }
        }
        Ok(!pods.is_empty())
    }
}
