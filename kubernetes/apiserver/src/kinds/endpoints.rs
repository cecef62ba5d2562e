//! Reads the endpoints of a Service, and publishes the API's own endpoints in the Service `kubernetes`.

use crate::ApiServer;
use crate::call::Call;
use crate::patch::Patch;
use mechi_model::json::Json;
use mechi_model::rules::fixed::RELAY;
use mechi_model::rules::resources::{self, SLICES};
use mechi_model::rules::status::Result;
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr, SocketAddrV4};

const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// A ready endpoint of a Service.
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    /// The name of the endpoint's node; empty if unknown.
    pub(crate) node: String,
    /// The name in the endpoint's `targetRef`, normally a pod; empty if unknown.
    pub(crate) pod: String,
}

impl Endpoint {
    /// Reads an endpoint of an EndpointSlice. Returns `None` if it is not ready, or if it has no IP address.
    fn if_ready(endpoint: &Value, port: u16) -> Option<Self> {
        // An endpoint without the condition counts as ready.
        if *endpoint.at("conditions.ready") == false {
            return None;
        }

        let ip: IpAddr = endpoint["addresses"][0].as_str()?.parse().ok()?;
        Some(Self {
            address: SocketAddr::new(ip, port),
            node: endpoint.text("nodeName").to_owned(),
            pod: endpoint.text("targetRef.name").to_owned(),
        })
    }
}

impl ApiServer {
    /// Reads the Service that a `ServiceReference` names.
    pub(crate) async fn service(&self, reference: &Value) -> Result<Option<Value>> {
        let services = resources::named("services");
        let stored = self.read(&services, reference.text("namespace"), reference.text("name")).await?;
        Ok(stored.map(|stored| stored.object))
    }

    /// Returns the ready endpoints that serve a TCP port of a Service, or `None` if the Service has no such port.
    pub(crate) async fn ready_endpoints(&self, service: &Value, port: i64) -> Result<Option<Vec<Endpoint>>> {
        let is_wanted = |candidate: &&Value| candidate.int("port") == port && candidate["protocol"] == "TCP";
        let Some(service_port) = service.items("spec.ports").iter().find(is_wanted) else { return Ok(None) };

        let mut ready = Vec::new();
        for slice in self.read_all(&resources::named(SLICES), service.namespace()).await? {
            if slice.at("metadata.labels")[SERVICE_LABEL] != service.name() {
                continue;
            }
            let Some(target) = target_port(&slice, service_port.text("name")) else { continue };

            ready.extend(slice.items("endpoints").iter().filter_map(|endpoint| Endpoint::if_ready(endpoint, target)));
        }
        Ok(Some(ready))
    }

    /// Points the Service `kubernetes` to `servers`, the API addresses that pods can reach. If there are none and
    /// controllers run, it points to `RELAY`, where each node forwards connections to the API.
    pub(crate) async fn publish_endpoints(&self, servers: &[SocketAddrV4]) -> Result<()> {
        let servers: &[_] = match servers {
            [] if self.has_controllers => &[RELAY],
            _ => servers,
        };

        // An EndpointSlice uses the same port for all addresses, so publish only the servers on the first server's
        // port.
        let Some(port) = servers.first().map(SocketAddrV4::port) else { return Ok(()) };
        let ips: Vec<String> =
            servers.iter().filter(|server| server.port() == port).map(|server| server.ip().to_string()).collect();
        let ports = json!([{"name": "https", "port": port, "protocol": "TCP"}]);

        let endpoints: Value = ips.iter().map(|ip| json!({"addresses": [ip], "conditions": {"ready": true}})).collect();
        let slice = json!({
            "metadata": {"labels": {SERVICE_LABEL: "kubernetes"}},
            "addressType": "IPv4",
            "ports": ports,
            "endpoints": endpoints,
        });
        self.publish_own(SLICES, slice).await?;

        let addresses: Value = ips.iter().map(|ip| json!({"ip": ip})).collect();
        let legacy_endpoints = json!({
            "metadata": {"labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
            "subsets": [{"addresses": addresses, "ports": ports}],
        });
        self.publish_own("endpoints", legacy_endpoints).await
    }

    /// Creates the object `default/kubernetes` of a resource, or updates it if anything other than its metadata
    /// differs.
    async fn publish_own(&self, resource: &str, object: Value) -> Result<()> {
        let call = Call::own(resources::named(resource), "default", "kubernetes");
        let Some(old) = self.read(&call.resource, &call.namespace, &call.name).await? else {
            self.create(&call, object).await?;
            return Ok(());
        };

        // With an empty path, `entries` reads the value itself instead of one of its fields.
        let differs = object.entries("").any(|(name, new)| name != "metadata" && old.object[name] != *new);
        if differs {
            self.update(&call, &Patch::Merge(object)).await?;
        }
        Ok(())
    }
}

/// Returns the port to which an EndpointSlice maps the Service's port of this name.
fn target_port(slice: &Value, name: &str) -> Option<u16> {
    let port = slice.items("ports").iter().find(|port| port.text("name") == name)?;
    u16::try_from(port["port"].as_i64()?).ok()
}
