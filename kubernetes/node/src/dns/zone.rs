//! Computes the cluster's DNS records from Services and EndpointSlices, following Kubernetes' DNS specification.
//!
//! | name, before `.cluster.local` | records |
//! | --- | --- |
//! | `SERVICE.NAMESPACE.svc` | the addresses and ports of the Service, or its alias |
//! | `HOST.SERVICE.NAMESPACE.svc` | the address of one endpoint |
//! | `_PORT._PROTOCOL.SERVICE.NAMESPACE.svc` | one named port |
//! | `1-2-3-4.NAMESPACE.pod` | the address in the name |

use crate::layout::DOMAIN;
use crate::limits::RECORDS_MAX;
use crate::mirror::Objects;
use mechi_model::json::Json;
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

// The fields that this module reads. The node's local copies of the objects (see `mirror`) keep only these.
pub(crate) const SERVICE_FIELDS: &[&str] = &["spec.clusterIP", "spec.externalName", "spec.type", "spec.ports"];
pub(crate) const SLICE_FIELDS: &[&str] = &["metadata.labels", "endpoints", "ports"];

/// The records of a name. A name without any does not exist.
pub(super) type Records = BTreeSet<Record>;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Record {
    A(Ipv4Addr),
    Cname(String),
    Srv { port: u16, target: String },
    Ptr(String),
}

pub(super) struct Zone<'a> {
    pub(super) services: &'a Objects,
    pub(super) slices: &'a Objects,
}

/// A ready endpoint.
struct Endpoint<'a> {
    /// Its `hostname`, or its address with dashes.
    host: String,
    address: Ipv4Addr,
    ports: &'a [Value],
}

/// Where the clients of a Service connect: its cluster IP, or one of its endpoints if the Service is headless.
struct Target<'a> {
    /// The full domain name.
    name: String,
    address: Ipv4Addr,
    ports: &'a [Value],
}

/// The address in a name such as `4.3.2.1.in-addr.arpa`, which has its bytes in reverse order.
pub(super) fn address_of_reverse_name(name: &str) -> Option<Ipv4Addr> {
    let reversed: Ipv4Addr = name.strip_suffix(".in-addr.arpa")?.parse().ok()?;
    Some(Ipv4Addr::from_bits(reversed.to_bits().swap_bytes()))
}

impl Zone<'_> {
    /// Returns the records of a name. The name must be in lower case, without a final dot.
    pub(super) fn records(&self, name: &str) -> Records {
        if let Some(address) = address_of_reverse_name(name) {
            return self.reverse_records(address);
        }

        let labels: Vec<&str> = name.strip_suffix(DOMAIN).unwrap_or_default().split_terminator('.').collect();
        let records = match labels[..] {
            [address, _namespace, "pod"] => pod_records(address),
            [ref prefix @ .., service, namespace, "svc"] => self.service_records(prefix, service, namespace),
            _ => None,
        };
        records.unwrap_or_default().into_iter().take(RECORDS_MAX).collect()
    }

    /// The records of a Service, or of a name below it. `prefix` has the labels before the Service's name.
    fn service_records(&self, prefix: &[&str], name: &str, namespace: &str) -> Option<Records> {
        let service = self.services.get(&format!("{namespace}/{name}"))?;
        if service.text("spec.type") == "ExternalName" {
            let target = service.text("spec.externalName").trim_end_matches('.');
            return prefix.is_empty().then(|| Records::from([Record::Cname(target.to_owned())]));
        }

        let endpoints = self.endpoints(name, namespace);
        let targets = targets(service, format!("{name}.{namespace}.svc.{DOMAIN}"), &endpoints);
        match *prefix {
            [] => {
                let mut records = port_records(&targets, |_| true);
                records.extend(targets.iter().map(|target| Record::A(target.address)));
                Some(records)
            }
            [host] => {
                let named = endpoints.iter().filter(|endpoint| endpoint.host == host);
                Some(named.map(|endpoint| Record::A(endpoint.address)).collect())
            }
            [port_name, protocol] => {
                let port_name = port_name.strip_prefix('_')?;
                let protocol = protocol.strip_prefix('_')?;
                Some(port_records(&targets, |port| {
                    port.text("name") == port_name && port.text("protocol").eq_ignore_ascii_case(protocol)
                }))
            }
            _ => None,
        }
    }

    fn endpoints(&self, service: &str, namespace: &str) -> Vec<Endpoint<'_>> {
        // The range covers exactly the keys that begin with `NAMESPACE/`, because `0` follows `/` in ASCII.
        let slices = self.slices.range(format!("{namespace}/")..format!("{namespace}0")).map(|(_, slice)| slice);
        slices.filter(|slice| service_of(slice) == service).flat_map(ready_endpoints).collect()
    }

    /// Returns a PTR record for each Service and endpoint whose IP is `address`.
    fn reverse_records(&self, address: Ipv4Addr) -> Records {
        let mut names = Vec::new();

        let address_text = address.to_string();
        for (key, service) in self.services {
            if service.text("spec.clusterIP") == address_text
                && let Some((namespace, name)) = key.split_once('/')
            {
                names.push(format!("{name}.{namespace}"));
            }
        }

        for (key, slice) in self.slices {
            let namespace = key.split('/').next().unwrap_or_default();
            for endpoint in ready_endpoints(slice).filter(|endpoint| endpoint.address == address) {
                names.push(format!("{}.{}.{namespace}", endpoint.host, service_of(slice)));
            }
        }

        names.iter().take(RECORDS_MAX).map(|name| Record::Ptr(format!("{name}.svc.{DOMAIN}"))).collect()
    }
}

/// The record of a label such as `10-244-1-4`. It does not depend on whether such a pod exists.
fn pod_records(label: &str) -> Option<Records> {
    let address = label.replace('-', ".").parse().ok()?;
    Some(Records::from([Record::A(address)]))
}

fn targets<'a>(service: &'a Value, service_name: String, endpoints: &[Endpoint<'a>]) -> Vec<Target<'a>> {
    if let Ok(address) = service.text("spec.clusterIP").parse() {
        return vec![Target { name: service_name, address, ports: service.items("spec.ports") }];
    }
    endpoints
        .iter()
        .map(|endpoint| Target {
            name: format!("{}.{service_name}", endpoint.host),
            address: endpoint.address,
            ports: endpoint.ports,
        })
        .collect()
}

/// An SRV record for each wanted port of each target.
fn port_records(targets: &[Target<'_>], is_wanted: impl Fn(&Value) -> bool) -> Records {
    let mut records = Records::new();
    for target in targets {
        for port in target.ports.iter().filter(|port| is_wanted(port)) {
            records.insert(Record::Srv { port: port.int("port") as u16, target: target.name.clone() });
        }
    }
    records
}

fn service_of(slice: &Value) -> &str {
    slice["metadata"]["labels"]["kubernetes.io/service-name"].as_str().unwrap_or_default()
}

/// Returns the ready IPv4 endpoints of a slice. An endpoint without a `ready` condition counts as ready.
fn ready_endpoints(slice: &Value) -> impl Iterator<Item = Endpoint<'_>> {
    let ready = slice.items("endpoints").iter().filter(|endpoint| *endpoint.at("conditions.ready") != false);
    ready.filter_map(|endpoint| {
        let address = endpoint["addresses"][0].as_str()?;
        let host = endpoint["hostname"].as_str().map_or_else(|| address.replace('.', "-"), str::to_owned);
        Some(Endpoint { host, address: address.parse().ok()?, ports: slice.items("ports") })
    })
}
