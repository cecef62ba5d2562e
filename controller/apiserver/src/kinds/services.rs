//! Gives services their cluster IPs and node ports.

use crate::ApiServer;
use crate::call::Call;
use mechi_model::json::Json;
use mechi_model::kv::Txn;
use mechi_model::objects::FieldError;
use mechi_model::objects::status::{Result, Status};
use mechi_model::objects::write::unchanged;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

/// Every allocation compares and rewrites this key, so two services never get the same address or port.
const ALLOCATION: &str = "/mechi-control/_coord/services";

const NODE_PORTS: RangeInclusive<i64> = 30_000..=32_767;

/// The addresses of services, as numbers.
pub(crate) type Addresses = RangeInclusive<u32>;

/// The usable addresses of a network such as `10.0.0.0/24`.
pub(crate) fn addresses(network: &str) -> Option<Addresses> {
    let (address, bits) = network.split_once('/')?;
    let size = 1_u32 << (32 - bits.parse::<u32>().ok().filter(|bits| (8..=30).contains(bits))?);
    let first = address.parse::<Ipv4Addr>().ok()?.to_bits() & !(size - 1);
    Some(first + 1..=first + (size - 2))
}

type Allocated = std::result::Result<(), FieldError>;

impl ApiServer {
    pub(super) async fn prepare_service(&self, call: &Call, new: &mut Value, old: Option<&Value>) -> Result<Txn> {
        if new.text("spec.type") == "ExternalName" || old.is_some_and(|old| old["spec"] == new["spec"]) {
            return Ok(Txn::new());
        }
        let allocation = self.read_key(ALLOCATION, 0).await?.map_or(0, |item| item.modified);
        let mut others = self.read_all(&call.resource, "").await?;
        others.retain(|other| (other.namespace(), other.name()) != (new.namespace(), new.name()));
        let (spec, old) = (&mut new["spec"], old.map_or(&Value::Null, |old| &old["spec"]));
        let allocated = self.allocate_address(spec, old, &others).and_then(|()| choose_families(spec, old));
        let allocated = allocated.and_then(|()| allocate_ports(spec, old, &others));
        allocated.map_err(|error| Status::invalid(&call.resource, new.name(), &[error]))?;
        Ok(unchanged(ALLOCATION.to_owned(), allocation).put(ALLOCATION, ""))
    }

    fn allocate_address(&self, spec: &mut Value, old: &Value, others: &[Value]) -> Allocated {
        let used: HashSet<&str> = others.iter().map(|other| other.text("spec.clusterIP")).collect();
        let is_free = |address: &Ipv4Addr| {
            self.service_addresses.contains(&address.to_bits()) && !used.contains(&*address.to_string())
        };
        let address = match (spec.text("clusterIP"), old.text("clusterIP")) {
            ("", "") if spec.has("clusterIPs") => {
                let why = "must be empty when `clusterIP` is not specified";
                return Err(FieldError::invalid("spec.clusterIPs", &spec["clusterIPs"], why));
            }
            ("", "") => {
                self.service_addresses.clone().map(Ipv4Addr::from_bits).find(is_free).map(|free| free.to_string())
            }
            (wanted, "") if wanted != "None" => wanted.parse().ok().filter(is_free).map(|free| free.to_string()),
            ("", given) | (given, _) => Some(given.to_owned()),
        };
        let why = "failed to allocate IP: it is in use or outside of the range of services, or the range is full";
        let address = address.ok_or_else(|| FieldError::invalid("spec.clusterIPs", json!([spec["clusterIP"]]), why))?;
        // A client that knows only the older field leaves the list as it was.
        if !spec.has("clusterIPs") || spec["clusterIPs"] == old["clusterIPs"] {
            spec.set("clusterIPs", json!([address]));
        }
        spec.set("clusterIP", address);
        Ok(())
    }
}

/// The cluster has only IPv4. A headless service without a selector needs no address, and may have any family.
fn choose_families(spec: &mut Value, old: &Value) -> Allocated {
    let is_free = spec["clusterIP"] == "None" && !spec.has("selector");
    if old.has("ipFamilyPolicy") && (is_free || old["ipFamilyPolicy"] != "RequireDualStack") {
        spec.fill("ipFamilyPolicy", old["ipFamilyPolicy"].clone());
    }
    spec.fill("ipFamilyPolicy", if is_free { "RequireDualStack" } else { "SingleStack" });
    spec.fill("ipFamilies", json!(["IPv4"]));
    let is_single = spec["ipFamilyPolicy"] == "SingleStack";
    if is_single && spec["ipFamilies"] == old["ipFamilies"] {
        spec.set("ipFamilies", json!([old["ipFamilies"][0]]));
    }
    let families = spec.texts("ipFamilies");
    let refuse = |field: &str, why| Err(FieldError::invalid(format!("spec.{field}"), &spec[field], why));
    if is_single && (families.len() > 1 || spec.items("clusterIPs").len() > 1) {
        return refuse("ipFamilyPolicy", "must be 'RequireDualStack' or 'PreferDualStack' for two families");
    } else if !is_free && spec["ipFamilyPolicy"] == "RequireDualStack" {
        return refuse("ipFamilyPolicy", "this cluster is not configured for dual-stack services");
    } else if !is_free && (families.contains(&"IPv6") || spec.items("clusterIPs").len() > 1) {
        return refuse("ipFamilies", "IPv6 is not configured on this cluster");
    } else if let (&[only], true) = (&families[..], is_free && !is_single) {
        spec.push("ipFamilies", if only == "IPv4" { "IPv6" } else { "IPv4" });
    }
    Ok(())
}

fn node_ports(spec: &Value) -> impl Iterator<Item = i64> {
    let of_ports = spec.items("ports").iter().map(|port| &port["nodePort"]);
    of_ports.chain([&spec["healthCheckNodePort"]]).filter_map(Value::as_i64)
}

fn allocate_ports(spec: &mut Value, old: &Value, others: &[Value]) -> Allocated {
    if !matches!(spec.text("type"), "NodePort" | "LoadBalancer") {
        return Ok(());
    }
    let is_automatic = spec["type"] == "NodePort" || spec["allocateLoadBalancerNodePorts"] != false;
    let is_checked = spec["type"] == "LoadBalancer" && spec["externalTrafficPolicy"] == "Local";
    let used: HashSet<i64> = others.iter().flat_map(|other| node_ports(&other["spec"])).collect();
    let (given, had): (HashSet<i64>, HashSet<i64>) = (node_ports(spec).collect(), node_ports(old).collect());
    let mut free = NODE_PORTS.filter(|number| [&used, &given, &had].iter().all(|taken| !taken.contains(number)));
    let checked = |path: String, wanted: Option<i64>, is_taken: bool| {
        let why = "provided port is already allocated, or not in the valid range 30000-32767";
        let number = wanted.filter(|number| NODE_PORTS.contains(number) && !used.contains(number) && !is_taken);
        number.ok_or_else(|| FieldError::invalid(path, json!(wanted), why))
    };
    let before: HashMap<&Value, i64> =
        old.items("ports").iter().map(|port| (&port["name"], port.int("nodePort"))).collect();
    // The protocols of one port share their node port in a new service.
    let mut shared: HashMap<i64, i64> = HashMap::new();
    for (n, port) in spec.items_mut("ports").iter_mut().enumerate() {
        let kept = before.get(&port["name"]).copied().filter(|number| *number != 0 && !given.contains(number));
        let wanted = port["nodePort"].as_i64().or(kept);
        if wanted.is_some() || is_automatic {
            let sibling = shared.get(&port.int("port")).copied().filter(|_| old.is_null());
            let number =
                checked(format!("spec.ports[{n}].nodePort"), wanted.or(sibling).or_else(|| free.next()), false)?;
            shared.insert(port.int("port"), number);
            port.set("nodePort", number);
        }
    }
    if is_checked {
        let wanted =
            spec["healthCheckNodePort"].as_i64().or(old["healthCheckNodePort"].as_i64()).or_else(|| free.next());
        let is_taken = spec.items("ports").iter().any(|port| port["nodePort"].as_i64() == wanted);
        spec.set("healthCheckNodePort", checked("spec.healthCheckNodePort".to_owned(), wanted, is_taken)?);
    }
    Ok(())
}
