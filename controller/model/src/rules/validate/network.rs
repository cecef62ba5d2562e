//! The rules of services, endpoints, ingresses and network policies that concern several fields.

use super::formats::{self, CIDR, parse_cidr, parse_ip};
use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::table::by_name;
use crate::rules::{defaults, names};
use serde_json::Value;
use std::collections::HashSet;
use std::net::IpAddr;

pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    service service_update external_ip external_name padded_cidr one_per_family ingress_class_annotation ingress_host
    not_an_address ingress_path port_range peer exceptions subset port_names slice_addresses kept_networks exact_cidr
};

fn service(spec: &Place<'_>) {
    let (mut ports, mut node_ports) = (HashSet::new(), HashSet::new());
    for port in spec.each("ports") {
        let key = |field| (port.int(field), port.value.text("protocol"));
        if spec.items("ports").len() > 1 && !port.has("name") {
            port.field("name").required("");
        }
        port.once(&mut ports, key("port"));
        if port.has("nodePort") && spec["type"] == "ClusterIP" {
            port.field("nodePort").forbidden("may not be used when `type` is 'ClusterIP'");
        } else if port.has("nodePort") {
            port.field("nodePort").once(&mut node_ports, key("nodePort"));
        }
    }
    let policy = spec.field("externalTrafficPolicy");
    policy.must(policy.is_null() || defaults::is_external(spec), "may only be set for externally-accessible services");
    let addresses = spec.field("clusterIPs");
    if spec["type"] == "ExternalName" && spec.has("clusterIP") && addresses.is_null() {
        addresses.forbidden("may not be set for ExternalName services");
    }
    addresses.must(addresses.is_null() || addresses[0] == spec["clusterIP"], "first value must match `clusterIP`");
    if addresses[0] != "None" {
        addresses.each("").for_each(|address| formats::ip(&address));
        return one_per_family(&addresses);
    }
    addresses.must(addresses.items("").len() == 1, "'None' must be the first and only value");
    for first in addresses.each("").take(1) {
        first.must(
            !matches!(spec.text("type"), "NodePort" | "LoadBalancer"),
            "may not be set to 'None' for this type of service",
        );
    }
}

fn service_update(spec: &Place<'_>) {
    let both = |holds: fn(&Value) -> bool| holds(spec) && holds(spec.old);
    if both(|spec| spec["type"] != "ExternalName" && spec.has("clusterIP")) && spec.field("clusterIP").is_changed() {
        let addresses = Value::from([spec["clusterIP"].clone()]);
        spec.field("clusterIPs[0]").showing(&addresses).invalid("may not change once set");
    }
    if both(|spec| spec["type"] == "LoadBalancer") {
        let class = spec.field("loadBalancerClass");
        class.must(!class.is_changed(), "may not change once set");
    }
    if both(|spec| spec.has("healthCheckNodePort")) && spec.field("healthCheckNodePort").is_changed() {
        spec.field("healthCheckNodePort").forbidden("field is immutable");
    }
}

fn external_ip(at: &Place<'_>) {
    formats::ip(at);
    let is_local = |address: IpAddr| match address {
        IpAddr::V4(address) => address.is_link_local() || address.octets().starts_with(&[224, 0, 0]),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.segments()[0] & 0xff0f == 0xff02,
    };
    let is_special = |address: IpAddr| address.is_unspecified() || address.is_loopback() || is_local(address);
    at.must(
        !parse_ip(at.str()).is_some_and(|address| is_special(address.to_canonical())),
        "may not be unspecified, or in the loopback or link-local range",
    );
}

fn external_name(at: &Place<'_>) {
    at.check(at.str().strip_suffix('.').unwrap_or(at.str()), names::subdomain);
}

fn padded_cidr(at: &Place<'_>) {
    at.must(parse_cidr(at.str().trim()).is_some(), CIDR);
}

/// A list of addresses or networks.
fn one_per_family(list: &Place<'_>) {
    let mut families = HashSet::new();
    let is_valid = list.items("").iter().all(|address| families.insert(address.text("").contains(':')));
    list.must(is_valid, "may specify no more than one for each IP family");
}

fn subset(subset: &Place<'_>) {
    if !subset.has("addresses") && !subset.has("notReadyAddresses") {
        subset.required("must specify `addresses` or `notReadyAddresses`");
    }
    for port in subset.each("ports").filter(|port| subset.items("ports").len() > 1 && !port.has("name")) {
        port.field("name").required("");
    }
}

/// Only one port of a slice may have the empty name.
fn port_names(ports: &Place<'_>) {
    let mut seen = HashSet::new();
    ports.each("").for_each(|port| port.field("name").once(&mut seen, port.value.text("name")));
}

fn slice_addresses(addresses: &Place<'_>) {
    for address in addresses.each("") {
        let (text, parsed) = (address.str(), parse_ip(address.str()));
        match addresses.root().text("addressType") {
            "FQDN" => {
                let name = text.strip_suffix('.').unwrap_or(text);
                external_name(&address);
                let has_labels = name.contains('.') && name.split('.').all(|part| formats::passes(part, names::label));
                address.must(has_labels, "should be a domain with at least two labels separated by dots");
            }
            family @ ("IPv4" | "IPv6") => {
                external_ip(&address);
                let is_of_family = parsed.is_none_or(|parsed| parsed.to_canonical().is_ipv4() == (family == "IPv4"));
                addresses.showing(address.value).must(is_of_family, &format!("must be an {family} address"));
                let is_canonical = family == "IPv4" || parsed.is_none_or(|parsed| parsed.to_string() == text);
                address.must(is_canonical, "must be in canonical form");
            }
            _ => {}
        }
    }
}

/// An update may only add the network of the other family.
fn kept_networks(spec: &Place<'_>) {
    let networks = spec.field("cidrs");
    networks.must(networks.items("").len() >= networks.old.items("").len(), "field is immutable");
    for (network, old) in networks.each("").zip(networks.old.items("")) {
        network.must(*network == *old, "field is immutable");
    }
}

/// Newer fields want a network in its canonical form, without the bits of a host.
fn exact_cidr(at: &Place<'_>) {
    let is_exact = |(address, bits): (IpAddr, u32)| {
        let number = match address {
            IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
            IpAddr::V6(address) => address.to_bits(),
        };
        number.checked_shl(bits).unwrap_or(0) == 0 && at.str() == format!("{}/{bits}", address.to_canonical())
    };
    at.must(parse_cidr(at.str()).is_some_and(is_exact), CIDR);
}

fn ingress_class_annotation(ingress: &Place<'_>) {
    let (annotation, class) =
        (ingress.key("metadata.annotations", "kubernetes.io/ingress.class"), ingress.at("spec.ingressClassName"));
    annotation.must(
        annotation.is_null() || class.is_null() || *annotation == *class,
        "must match `ingressClassName` when both are specified",
    );
}

fn ingress_host(at: &Place<'_>) {
    at.check(&at.str().strip_prefix("*.").map_or(at.str().to_owned(), |rest| format!("x.{rest}")), names::subdomain);
}

fn not_an_address(at: &Place<'_>) {
    at.must(parse_ip(at.str()).is_none(), "must be a DNS name, not an IP address");
}

fn ingress_path(rule: &Place<'_>) {
    let path = rule.field("path");
    match rule.text("pathType") {
        "Exact" | "Prefix" => {
            formats::absolute(&path);
            for part in ["//", "/./", "/../", "%2f", "%2F"].into_iter().filter(|part| path.str().contains(part)) {
                path.invalid(&format!("must not contain '{part}'"));
            }
            path.must(!path.str().ends_with("/.") && !path.str().ends_with("/.."), "cannot end with '/.' or '/..'");
        }
        "ImplementationSpecific" if !path.is_null() => formats::absolute(&path),
        _ => {}
    }
}

fn port_range(range: &Place<'_>) {
    let end = range.field("endPort");
    match range["port"].as_i64() {
        _ if end.is_null() => {}
        Some(first) => end.must(end.int("") >= first, "must be greater than or equal to `port`"),
        None => end.invalid("may only be specified when `port` is a number"),
    }
}

fn peer(peer: &Place<'_>) {
    match (peer.has("ipBlock"), peer.has("podSelector") || peer.has("namespaceSelector")) {
        (false, false) => peer.required("must specify a peer"),
        (true, true) => peer.forbidden("may not specify both ipBlock and another peer"),
        _ => {}
    }
}

fn exceptions(block: &Place<'_>) {
    let Some((network, bits)) = parse_cidr(block.text("cidr")) else { return };
    let prefix = |address: IpAddr| match address {
        IpAddr::V4(address) => (4, u128::from(address.to_bits().checked_shr(32 - bits.min(32)).unwrap_or(0))),
        IpAddr::V6(address) => (6, address.to_bits().checked_shr(128 - bits).unwrap_or(0)),
    };
    for exception in block.each("except") {
        let is_within = |(address, own)| own > bits && prefix(address) == prefix(network);
        exception.must(parse_cidr(exception.str()).is_none_or(is_within), "must be a strict subset of `cidr`");
    }
}
