//! Gives services their cluster IPs and node ports.
//!
//! No table of allocations is stored: an address or a port is free if no other service has it. To serialize
//! allocations, each one reads the key [`ALLOCATION`] before the services, and commits only if that key is unchanged.

use crate::ApiServer;
use crate::call::Call;
use crate::storage::LATEST;
use ipnet::Ipv4Net;
use mechi_model::json::Json;
use mechi_model::kv::Txn;
use mechi_model::rules::FieldError;
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::write::unchanged;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

/// Every allocation compares and rewrites this key, so two services never get the same address or port.
const ALLOCATION: &str = "/mechi-control/_coord/services";

const NODE_PORTS: RangeInclusive<i64> = 30_000..=32_767;

/// The addresses of services, as numbers.
pub(crate) type Addresses = RangeInclusive<u32>;

/// Returns the usable addresses of a network such as `10.0.0.0/24`: all but its first and its last.
pub(crate) fn addresses(network: &str) -> Option<Addresses> {
    let network = network.parse::<Ipv4Net>().ok().filter(|network| (8..=30).contains(&network.prefix_len()))?;
    Some(network.network().to_bits() + 1..=network.broadcast().to_bits() - 1)
}

type FieldResult<T = ()> = std::result::Result<T, FieldError>;

impl ApiServer {
    pub(super) async fn prepare_service(&self, call: &Call, new: &mut Value, old: Option<&Value>) -> Result<Txn> {
        if new.text("spec.type") == "ExternalName" || old.is_some_and(|old| old["spec"] == new["spec"]) {
            return Ok(Txn::new());
        }

        let last_allocation = self.read_key(ALLOCATION, LATEST).await?.map_or(0, |item| item.modified);
        let mut others = self.read_all(&call.resource, "").await?;
        others.retain(|other| other.namespace() != new.namespace() || other.name() != new.name());

        let old_spec = old.map_or(&Value::Null, |old| &old["spec"]);
        if let Err(error) = self.allocate(&mut new["spec"], old_spec, &others) {
            return Err(Status::invalid(&call.resource, new.name(), &[error]));
        }
        Ok(unchanged(ALLOCATION.to_owned(), last_allocation).put(ALLOCATION, ""))
    }

    /// Completes the `spec` of a service. `old` is its stored spec, or null. `others` are all other services.
    fn allocate(&self, spec: &mut Value, old: &Value, others: &[Value]) -> FieldResult {
        self.allocate_address(spec, old, others)?;
        choose_families(spec, old)?;
        allocate_ports(spec, old, others)
    }

    fn allocate_address(&self, spec: &mut Value, old: &Value, others: &[Value]) -> FieldResult {
        let used: HashSet<&str> = others.iter().map(|other| other.text("spec.clusterIP")).collect();
        let is_free = |address: &Ipv4Addr| {
            self.service_addresses.contains(&address.to_bits()) && !used.contains(&*address.to_string())
        };

        // Match on the requested and the stored address. Empty means unset, and the string "None" means a headless
        // service.
        let address = match (spec.text("clusterIP"), old.text("clusterIP")) {
            ("", "") if spec.has("clusterIPs") => {
                let why = "must be empty when `clusterIP` is not specified";
                return Err(FieldError::invalid("spec.clusterIPs", &spec["clusterIPs"], why));
            }
            ("", "") => {
                let lowest_free = self.service_addresses.clone().map(Ipv4Addr::from_bits).find(is_free);
                lowest_free.map(|address| address.to_string())
            }
            ("None", "") => Some("None".to_owned()),
            (wanted, "") => wanted.parse::<Ipv4Addr>().ok().filter(is_free).map(|address| address.to_string()),
            ("", kept) => Some(kept.to_owned()),
            // The service has an address already, so nothing is allocated.
            (given, _) => Some(given.to_owned()),
        };
        let Some(address) = address else {
            let why = "failed to allocate IP: it is in use or outside of the range of services, or the range is full";
            return Err(FieldError::invalid("spec.clusterIPs", json!([spec["clusterIP"]]), why));
        };

        // A client that knows only `clusterIP` leaves `clusterIPs` unset or unchanged, so keep the list in sync for it.
        if !spec.has("clusterIPs") || spec["clusterIPs"] == old["clusterIPs"] {
            spec.set("clusterIPs", json!([address]));
        }
        spec.set("clusterIP", address);
        Ok(())
    }
}

/// Fills in and checks a service's IP families.
///
/// The cluster has only IPv4. A headless service without a selector needs no address, and may have any family.
fn choose_families(spec: &mut Value, old: &Value) -> FieldResult {
    let allows_any_family = spec["clusterIP"] == "None" && !spec.has("selector");

    let can_keep_policy = allows_any_family || old["ipFamilyPolicy"] != "RequireDualStack";
    if old.has("ipFamilyPolicy") && can_keep_policy {
        spec.fill("ipFamilyPolicy", old["ipFamilyPolicy"].clone());
    }
    spec.fill("ipFamilyPolicy", if allows_any_family { "RequireDualStack" } else { "SingleStack" });

    // If the client switches to single-stack without changing `ipFamilies`, keep only the first family.
    spec.fill("ipFamilies", json!(["IPv4"]));
    let is_single_stack = spec["ipFamilyPolicy"] == "SingleStack";
    if is_single_stack && spec["ipFamilies"] == old["ipFamilies"] {
        spec.set("ipFamilies", json!([old["ipFamilies"][0]]));
    }
    check_families(spec, allows_any_family)?;

    if allows_any_family && !is_single_stack {
        let missing_family = match spec.texts("ipFamilies")[..] {
            ["IPv4"] => "IPv6",
            [_] => "IPv4",
            _ => return Ok(()),
        };
        spec.push("ipFamilies", missing_family);
    }
    Ok(())
}

fn check_families(spec: &Value, allows_any_family: bool) -> FieldResult {
    let invalid = |field: &str, why: &str| FieldError::invalid(format!("spec.{field}"), &spec[field], why);
    let families = spec.texts("ipFamilies");
    let has_two_addresses = spec.items("clusterIPs").len() > 1;

    if spec["ipFamilyPolicy"] == "SingleStack" && (families.len() > 1 || has_two_addresses) {
        return Err(invalid("ipFamilyPolicy", "must be 'RequireDualStack' or 'PreferDualStack' for two families"));
    }
    if allows_any_family {
        return Ok(());
    }

    if spec["ipFamilyPolicy"] == "RequireDualStack" {
        return Err(invalid("ipFamilyPolicy", "this cluster is not configured for dual-stack services"));
    }
    if families.contains(&"IPv6") || has_two_addresses {
        return Err(invalid("ipFamilies", "IPv6 is not configured on this cluster"));
    }
    Ok(())
}

fn allocate_ports(spec: &mut Value, old: &Value, others: &[Value]) -> FieldResult {
    if !matches!(spec.text("type"), "NodePort" | "LoadBalancer") {
        return Ok(());
    }

    let mut allocator = PortAllocator {
        used_by_other_services: others.iter().flat_map(|other| node_ports(&other["spec"])).collect(),
        requested: node_ports(spec).collect(),
        previous: node_ports(old).collect(),
        candidates: NODE_PORTS,
    };
    allocator.assign_to_ports(spec, old)?;

    let needs_health_check = spec["type"] == "LoadBalancer" && spec["externalTrafficPolicy"] == "Local";
    if needs_health_check {
        allocator.assign_to_health_check(spec, old)?;
    }
    Ok(())
}

fn node_ports(spec: &Value) -> impl Iterator<Item = i64> {
    let of_ports = spec.items("ports").iter().map(|port| &port["nodePort"]);
    of_ports.chain([&spec["healthCheckNodePort"]]).filter_map(Value::as_i64)
}

/// Chooses the node ports for one write of a service.
struct PortAllocator {
    used_by_other_services: HashSet<i64>,
    /// The node ports that the write itself names.
    requested: HashSet<i64>,
    /// The node ports of the stored service.
    previous: HashSet<i64>,
    /// The node ports that were not yet considered.
    candidates: RangeInclusive<i64>,
}

impl PortAllocator {
    /// Assigns a node port to each service port. In order of preference, that is the requested node port, the previous
    /// one, or a free one.
    fn assign_to_ports(&mut self, spec: &mut Value, old: &Value) -> FieldResult {
        let is_automatic = spec["type"] == "NodePort" || spec["allocateLoadBalancerNodePorts"] != false;
        let previous_by_name: HashMap<&Value, i64> =
            old.items("ports").iter().map(|port| (&port["name"], port.int("nodePort"))).collect();

        let mut assigned_by_port: HashMap<i64, i64> = HashMap::new();
        for (index, port) in spec.items_mut("ports").iter_mut().enumerate() {
            let previous = previous_by_name.get(&port["name"]).copied();
            let kept = previous.filter(|number| *number != 0 && !self.requested.contains(number));
            let wanted = port["nodePort"].as_i64().or(kept);
            if wanted.is_none() && !is_automatic {
                continue;
            }

            // In a new service, entries with the same port number but different protocols share a node port.
            let shared = if old.is_null() { assigned_by_port.get(&port.int("port")).copied() } else { None };
            let chosen = wanted.or(shared).or_else(|| self.next_free());
            let Some(number) = chosen.filter(|number| self.is_available(*number)) else {
                return Err(unavailable(format!("spec.ports[{index}].nodePort"), chosen));
            };

            assigned_by_port.insert(port.int("port"), number);
            port.set("nodePort", number);
        }
        Ok(())
    }

    fn assign_to_health_check(&mut self, spec: &mut Value, old: &Value) -> FieldResult {
        const FIELD: &str = "healthCheckNodePort";
        let chosen = spec[FIELD].as_i64().or(old[FIELD].as_i64()).or_else(|| self.next_free());

        let collides_with_own_port = spec.items("ports").iter().any(|port| port["nodePort"].as_i64() == chosen);
        let Some(number) = chosen.filter(|number| self.is_available(*number) && !collides_with_own_port) else {
            return Err(unavailable(format!("spec.{FIELD}"), chosen));
        };
        spec.set(FIELD, number);
        Ok(())
    }

    fn next_free(&mut self) -> Option<i64> {
        let taken = [&self.used_by_other_services, &self.requested, &self.previous];
        self.candidates.find(|number| taken.iter().all(|ports| !ports.contains(number)))
    }

    fn is_available(&self, number: i64) -> bool {
        NODE_PORTS.contains(&number) && !self.used_by_other_services.contains(&number)
    }
}

fn unavailable(path: String, number: Option<i64>) -> FieldError {
    let why = "provided port is already allocated, or not in the valid range 30000-32767";
    FieldError::invalid(path, json!(number), why)
}
