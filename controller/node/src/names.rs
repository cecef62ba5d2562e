//! The cluster's DNS records, computed from Services and EndpointSlices as Kubernetes' specification for DNS has them.

use super::client::Objects;
use super::layout::DOMAIN;
use super::limits::RECORDS_MAX;
use mechi_model::json::Json;
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

pub(super) const SERVICE_FIELDS: &[&str] = &["spec.clusterIP", "spec.externalName", "spec.type", "spec.ports"];
pub(super) const SLICE_FIELDS: &[&str] = &["metadata.labels", "endpoints", "ports"];

/// The records of a name. A name without any does not exist.
pub(super) type Records = BTreeSet<Record>;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Record {
    A(Ipv4Addr),
    Cname(String),
    Srv(u16, String),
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

/// The address of which a name such as `4.3.2.1.in-addr.arpa` is the reverse.
pub(super) fn reversed(name: &str) -> Option<Ipv4Addr> {
    let address: Ipv4Addr = name.strip_suffix(".in-addr.arpa")?.parse().ok()?;
    Some(Ipv4Addr::from_bits(address.to_bits().swap_bytes()))
}

impl Zone<'_> {
    /// `name` is in lower case, without a final dot.
    pub(super) fn records(&self, name: &str) -> Records {
        if let Some(address) = reversed(name) {
            return self.names_of(address);
        }
        let labels: Vec<&str> = name.strip_suffix(DOMAIN).unwrap_or_default().split_terminator('.').collect();
        let found = match labels[..] {
            [address, _, "pod"] => address.replace('-', ".").parse().ok().map(|address| [Record::A(address)].into()),
            [ref before @ .., service, namespace, "svc"] => self.of_service(before, service, namespace),
            _ => None,
        };
        found.unwrap_or_default().into_iter().take(RECORDS_MAX).collect()
    }

    fn of_service(&self, before: &[&str], name: &str, namespace: &str) -> Option<Records> {
        let service = self.services.get(&format!("{namespace}/{name}"))?;
        if service.text("spec.type") == "ExternalName" {
            let target = service.text("spec.externalName").trim_end_matches('.');
            return before.is_empty().then(|| [Record::Cname(target.to_owned())].into());
        }
        let (own, endpoints) = (format!("{name}.{namespace}.svc.{DOMAIN}"), self.endpoints(name, namespace));
        // Clients of a headless Service connect to its endpoints.
        let targets: Vec<(String, Ipv4Addr, &[Value])> = match service.text("spec.clusterIP").parse() {
            Ok(address) => vec![(own, address, service.items("spec.ports"))],
            Err(_) => endpoints.iter().map(|one| (format!("{}.{own}", one.host), one.address, one.ports)).collect(),
        };
        let servers = |is_asked: &dyn Fn(&Value) -> bool| -> Records {
            let all = targets.iter().flat_map(|(target, _, ports)| ports.iter().map(move |port| (target, port)));
            let record = |(target, port): (&String, &Value)| Record::Srv(port.int("port") as u16, target.clone());
            all.filter(|(_, port)| is_asked(port)).map(record).collect()
        };
        Some(match *before {
            [] => targets.iter().map(|(_, address, _)| Record::A(*address)).chain(servers(&|_| true)).collect(),
            [host] => endpoints.iter().filter(|one| one.host == host).map(|one| Record::A(one.address)).collect(),
            [port, protocol] => {
                let (port, protocol) = (port.strip_prefix('_')?, protocol.strip_prefix('_')?);
                servers(&|one| one.text("name") == port && one.text("protocol").eq_ignore_ascii_case(protocol))
            }
            _ => return None,
        })
    }

    fn endpoints(&self, service: &str, namespace: &str) -> Vec<Endpoint<'_>> {
        // The digit 0 follows the slash.
        let slices = self.slices.range(format!("{namespace}/")..format!("{namespace}0")).map(|(_, slice)| slice);
        slices.filter(|slice| service_of(slice) == service).flat_map(ready_endpoints).collect()
    }

    fn names_of(&self, address: Ipv4Addr) -> Records {
        let (text, mut names) = (address.to_string(), Vec::new());
        for (key, _) in self.services.iter().filter(|(_, service)| service.text("spec.clusterIP") == text) {
            names.extend(key.split_once('/').map(|(namespace, name)| format!("{name}.{namespace}")));
        }
        for (key, slice) in self.slices {
            let namespace = key.split('/').next().unwrap_or_default();
            let own = ready_endpoints(slice).filter(|one| one.address == address);
            names.extend(own.map(|one| format!("{}.{}.{namespace}", one.host, service_of(slice))));
        }
        names.iter().take(RECORDS_MAX).map(|name| Record::Ptr(format!("{name}.svc.{DOMAIN}"))).collect()
    }
}

fn service_of(slice: &Value) -> &str {
    slice["metadata"]["labels"]["kubernetes.io/service-name"].as_str().unwrap_or_default()
}

fn ready_endpoints(slice: &Value) -> impl Iterator<Item = Endpoint<'_>> {
    slice.items("endpoints").iter().filter(|one| *one.at("conditions.ready") != false).filter_map(|one| {
        let address = one["addresses"][0].as_str()?;
        let host = one["hostname"].as_str().map_or_else(|| address.replace('.', "-"), str::to_owned);
        Some(Endpoint { host, address: address.parse().ok()?, ports: slice.items("ports") })
    })
}
