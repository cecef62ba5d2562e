//! Gives services their cluster IPs and node ports. Nothing routes them.

use crate::apiserver::ApiServer;
use crate::apiserver::call::Call;
use crate::json::Json;
use crate::kv::Txn;
use crate::objects::FieldError;
use crate::objects::status::{Result, Status};
use crate::objects::write::unchanged;
use serde_json::{Value, json};
use std::collections::HashSet;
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

impl ApiServer {
    pub(super) async fn prepare_service(&self, call: &Call, new: &mut Value, old: Option<&Value>) -> Result<Txn> {
        if new.text("spec.type") == "ExternalName" || old.is_some_and(|old| old["spec"] == new["spec"]) {
            return Ok(Txn::new());
        }
        let allocation = self.read_key(ALLOCATION, 0).await?.map_or(0, |item| item.modified);
        let mut others = self.read_all(&call.resource, "").await?;
        others.retain(|other| (other.namespace(), other.name()) != (new.namespace(), new.name()));
        let old = old.unwrap_or(&Value::Null);
        let allocated = self.allocate_address(new, old, &others).and_then(|()| allocate_ports(new, old, &others));
        allocated.map_err(|error| Status::invalid(&call.resource, new.name(), &[error]))?;
        Ok(unchanged(ALLOCATION.to_owned(), allocation).put(ALLOCATION, ""))
    }

    fn allocate_address(&self, new: &mut Value, old: &Value, others: &[Value]) -> std::result::Result<(), FieldError> {
        const PATH: &str = "spec.clusterIP";
        let used: HashSet<&str> = others.iter().map(|other| other.text(PATH)).collect();
        let is_free = |address: &Ipv4Addr| {
            self.service_addresses.contains(&address.to_bits()) && !used.contains(&*address.to_string())
        };
        let address = match (new.text(PATH), old.text(PATH)) {
            ("", "") => {
                self.service_addresses.clone().map(Ipv4Addr::from_bits).find(is_free).map(|free| free.to_string())
            }
            (wanted, "") if wanted != "None" => wanted.parse().ok().filter(is_free).map(|free| free.to_string()),
            ("", given) | (given, _) => Some(given.to_owned()),
        };
        let why = "failed to allocate IP: it is in use or outside of the range of services, or the range is full";
        let address = address.ok_or_else(|| FieldError::invalid("spec.clusterIPs", json!([new.text(PATH)]), why))?;
        new.set("spec.clusterIPs", json!([address]));
        new.set(PATH, address);
        new.fill("spec.ipFamilies", json!(["IPv4"]));
        new.fill("spec.ipFamilyPolicy", "SingleStack");
        new.fill("spec.internalTrafficPolicy", "Cluster");
        Ok(())
    }
}

fn allocate_ports(new: &mut Value, old: &Value, others: &[Value]) -> std::result::Result<(), FieldError> {
    if new.text("spec.type") == "ClusterIP" {
        new.items_mut("spec.ports").iter_mut().for_each(|port| port.set("nodePort", Value::Null));
        return Ok(());
    }
    new.fill("spec.externalTrafficPolicy", "Cluster");
    let numbers =
        |service: &Value| service.items("spec.ports").iter().map(|port| port.int("nodePort")).collect::<Vec<_>>();
    let used: HashSet<i64> = others.iter().flat_map(numbers).collect();
    let own = [numbers(new), numbers(old)].concat();
    let mut free = NODE_PORTS.filter(|number| !used.contains(number) && !own.contains(number));
    for (n, port) in new.items_mut("spec.ports").iter_mut().enumerate() {
        let before = old.items("spec.ports").iter().find(|before| before["name"] == port["name"]);
        let wanted =
            port["nodePort"].as_i64().or(before.and_then(|before| before["nodePort"].as_i64())).or_else(|| free.next());
        let why = "provided port is already allocated, or not in the valid range 30000-32767";
        let number = wanted.filter(|number| NODE_PORTS.contains(number) && !used.contains(number));
        port.set(
            "nodePort",
            number.ok_or_else(|| FieldError::invalid(format!("spec.ports[{n}].nodePort"), json!(wanted), why))?,
        );
    }
    Ok(())
}
