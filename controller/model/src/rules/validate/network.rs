//! The rules of services, endpoints, ingresses and network policies that concern several fields.

use super::formats::{self, CIDR, parse_cidr, parse_ip};
use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::table::by_name;
use crate::rules::{defaults, names};
use ipnet::IpNet;
use serde_json::Value;
use std::collections::HashSet;
use std::net::IpAddr;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    service service_update external_ip external_name padded_cidr one_per_family ingress_class_annotation ingress_host
    not_an_address ingress_path port_range peer exceptions subset port_names slice_addresses kept_networks exact_cidr
};

fn service(spec: &Place<'_>) {
    service_ports(spec);

    let policy = spec.field("externalTrafficPolicy");
    policy.must(policy.is_null() || defaults::is_external(spec), "may only be set for externally-accessible services");

    cluster_ips(spec);
}

fn service_ports(spec: &Place<'_>) {
    let needs_names = spec.items("ports").len() > 1;
    let mut ports = HashSet::new();
    let mut node_ports = HashSet::new();
    for port in spec.each("ports") {
        if needs_names && !port.has("name") {
            port.field("name").report_missing();
        }

        let protocol = port.value.text("protocol");
        port.must_be_unique(&mut ports, (port.int("port"), protocol));

        let node_port = port.field("nodePort");
        if node_port.is_null() {
            continue;
        }
        if spec["type"] == "ClusterIP" {
            node_port.forbidden("may not be used when `type` is 'ClusterIP'");
        } else {
            node_port.must_be_unique(&mut node_ports, (node_port.as_int(), protocol));
        }
    }
}

fn cluster_ips(spec: &Place<'_>) {
    let addresses = spec.field("clusterIPs");
    if spec["type"] == "ExternalName" && spec.has("clusterIP") && addresses.is_null() {
        addresses.forbidden("may not be set for ExternalName services");
    }
    addresses.must(addresses.is_null() || addresses[0] == spec["clusterIP"], "first value must match `clusterIP`");

    match addresses.each_item().next() {
        // The service is headless.
        Some(first) if first.str() == "None" => {
            addresses.must(addresses.as_items().len() == 1, "'None' must be the first and only value");
            let needs_address = matches!(spec.text("type"), "NodePort" | "LoadBalancer");
            first.must(!needs_address, "may not be set to 'None' for this type of service");
        }
        _ => {
            for address in addresses.each_item() {
                formats::ip(&address);
            }
            one_per_family(&addresses);
        }
    }
}

/// An update must not change the cluster IP, load balancer class or health check port while the service still uses it.
fn service_update(spec: &Place<'_>) {
    let has_cluster_ip = |spec: &Value| spec["type"] != "ExternalName" && spec.has("clusterIP");
    if has_cluster_ip(spec) && has_cluster_ip(spec.old) && spec.field("clusterIP").is_changed() {
        let addresses = Value::from([spec["clusterIP"].clone()]);
        spec.field("clusterIPs[0]").with_value(&addresses).invalid("may not change once set");
    }

    if spec["type"] == "LoadBalancer" && spec.old["type"] == "LoadBalancer" {
        let class = spec.field("loadBalancerClass");
        class.must(!class.is_changed(), "may not change once set");
    }

    let health_port = spec.field("healthCheckNodePort");
    if !health_port.is_null() && !health_port.old.is_null() && health_port.is_changed() {
        health_port.forbidden("field is immutable");
    }
}

/// An address that other machines can reach.
fn external_ip(place: &Place<'_>) {
    formats::ip(place);

    let Some(address) = parse_ip(place.str()).map(|address| address.to_canonical()) else { return };
    let is_special = address.is_unspecified() || address.is_loopback() || is_link_local(address);
    place.must(!is_special, "may not be unspecified, or in the loopback or link-local range");
}

/// Whether an address is link-local, for unicast or for multicast.
fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local() || address.octets().starts_with(&[224, 0, 0]),
        IpAddr::V6(address) => address.is_unicast_link_local() || (address.segments()[0] & 0xff0f) == 0xff02,
    }
}

fn external_name(place: &Place<'_>) {
    place.check(place.str().strip_suffix('.').unwrap_or(place.str()), names::subdomain);
}

/// A network, which may have whitespace around it.
fn padded_cidr(place: &Place<'_>) {
    place.must(parse_cidr(place.str().trim()).is_some(), CIDR);
}

/// A list of addresses or networks has at most one of IPv4 and one of IPv6.
fn one_per_family(list: &Place<'_>) {
    let v6_count = list.as_items().iter().filter(|address| address.as_text().contains(':')).count();
    let v4_count = list.as_items().len() - v6_count;
    list.must(v4_count <= 1 && v6_count <= 1, "may specify no more than one for each IP family");
}

/// Validates an item of `subsets` in an Endpoints object.
fn subset(subset: &Place<'_>) {
    if !subset.has("addresses") && !subset.has("notReadyAddresses") {
        subset.required("must specify `addresses` or `notReadyAddresses`");
    }

    let needs_names = subset.items("ports").len() > 1;
    for port in subset.each("ports") {
        if needs_names && !port.has("name") {
            port.field("name").report_missing();
        }
    }
}

/// The ports of an EndpointSlice must have distinct names. The tables' `unique` rule would allow several empty names.
fn port_names(ports: &Place<'_>) {
    let mut seen = HashSet::new();
    for port in ports.each_item() {
        port.field("name").must_be_unique(&mut seen, port.value.text("name"));
    }
}

/// The addresses of an EndpointSlice are of its `addressType`.
fn slice_addresses(addresses: &Place<'_>) {
    let address_type = addresses.root().text("addressType");
    for address in addresses.each_item() {
        match address_type {
            "FQDN" => slice_domain(&address),
            "IPv4" | "IPv6" => slice_ip(addresses, &address, address_type),
            _ => {}
        }
    }
}

fn slice_domain(address: &Place<'_>) {
    external_name(address);

    let name = address.str().strip_suffix('.').unwrap_or(address.str());
    let has_labels = name.contains('.') && name.split('.').all(|part| names::passes(part, names::label));
    address.must(has_labels, "should be a domain with at least two labels separated by dots");
}

fn slice_ip(addresses: &Place<'_>, address: &Place<'_>, family: &str) {
    external_ip(address);
    let Some(parsed) = parse_ip(address.str()) else { return };

    let own_family = if parsed.to_canonical().is_ipv4() { "IPv4" } else { "IPv6" };
    addresses.with_value(address.value).must(own_family == family, &format!("must be an {family} address"));
    if family == "IPv6" {
        address.must(parsed.to_string() == address.str(), "must be in canonical form");
    }
}

/// An update may append a network to `cidrs`, but must not change or remove an existing one.
fn kept_networks(spec: &Place<'_>) {
    let networks = spec.field("cidrs");
    networks.must(networks.as_items().len() >= networks.old.as_items().len(), "field is immutable");
    for (network, old) in networks.each_item().zip(networks.old.as_items()) {
        network.must(*network == *old, "field is immutable");
    }
}

/// A network must be in canonical form, with all host bits zero. Kubernetes requires this only in its newer fields.
fn exact_cidr(place: &Place<'_>) {
    let canonical = |network: IpNet| format!("{}/{}", network.network().to_canonical(), network.prefix_len());
    place.must(parse_cidr(place.str()).is_some_and(|network| place.str() == canonical(network)), CIDR);
}

fn ingress_class_annotation(ingress: &Place<'_>) {
    let annotation = ingress.key("metadata.annotations", "kubernetes.io/ingress.class");
    let class = ingress.at("spec.ingressClassName");
    if !annotation.is_null() && !class.is_null() {
        annotation.must(annotation.value == class, "must match `ingressClassName` when both are specified");
    }
}

/// A host may begin with a wildcard, which stands for one label.
fn ingress_host(place: &Place<'_>) {
    match place.str().strip_prefix("*.") {
        Some(domain) => place.check(&format!("x.{domain}"), names::subdomain),
        None => place.check(place.str(), names::subdomain),
    }
}

fn not_an_address(place: &Place<'_>) {
    place.must(parse_ip(place.str()).is_none(), "must be a DNS name, not an IP address");
}

fn ingress_path(rule: &Place<'_>) {
    let path = rule.field("path");
    match rule.text("pathType") {
        "Exact" | "Prefix" => {
            formats::absolute(&path);
            for part in ["//", "/./", "/../", "%2f", "%2F"] {
                if path.str().contains(part) {
                    path.invalid(&format!("must not contain '{part}'"));
                }
            }
            path.must(!path.str().ends_with("/.") && !path.str().ends_with("/.."), "cannot end with '/.' or '/..'");
        }
        "ImplementationSpecific" if !path.is_null() => formats::absolute(&path),
        _ => {}
    }
}

fn port_range(range: &Place<'_>) {
    let end = range.field("endPort");
    if end.is_null() {
        return;
    }
    match range["port"].as_i64() {
        Some(first) => end.must(end.as_int() >= first, "must be greater than or equal to `port`"),
        None => end.invalid("may only be specified when `port` is a number"),
    }
}

/// A peer in a NetworkPolicy has either an IP block or selectors.
fn peer(peer: &Place<'_>) {
    let has_block = peer.has("ipBlock");
    let has_selector = peer.has("podSelector") || peer.has("namespaceSelector");
    if has_block && has_selector {
        peer.forbidden("may not specify both ipBlock and another peer");
    } else if !has_block && !has_selector {
        peer.required("must specify a peer");
    }
}

/// The exceptions of an IP block lie within its network.
fn exceptions(block: &Place<'_>) {
    let Some(network) = parse_cidr(block.text("cidr")) else { return };
    for exception in block.each("except") {
        if let Some(excepted) = parse_cidr(exception.str()) {
            let is_strict_subset = network.contains(&excepted) && excepted.prefix_len() > network.prefix_len();
            exception.must(is_strict_subset, "must be a strict subset of `cidr`");
        }
    }
}
