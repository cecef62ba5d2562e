//! What only one object may hold: a cluster IP or a node port, a pod's IP, or a volume of a storage driver.
//!
//! kube-apiserver allocates node ports, and before version 1.34 also cluster IPs, from bitmaps in the store. It
//! compares them with the Services only every three minutes, so an undo sets the bits itself. Newer versions record a
//! cluster IP as soon as they see its Service.

use super::layout::{PODS, SERVICES, VOLUMES};
use super::objects;
use super::source::retried;
use crate::limits::{UNDO_ATTEMPTS_MAX, UNDO_BITMAP_BITS_MAX};
use crate::output::complain;
use crate::quoting::shown;
use crate::session::Session;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use ipnet::IpNet;
use mechi_client::{Compare, Error, Kind, Put, Txn};
use serde_json::Value;
use std::net::IpAddr;

/// The keys of the bitmaps, below the root.
const BITMAPS: [&str; 3] = ["ranges/servicenodeports", "ranges/serviceips", "ranges/secondaryserviceips"];

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Address {
    Ip(IpAddr),
    Port(u64),
    /// The driver and its handle.
    Volume(String, String),
}

/// The addresses that an object of `resource` holds.
pub(super) fn held_by(resource: &[u8], object: &Value) -> Vec<Address> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let ip = |text: &Value| text.as_str()?.parse().ok().map(Address::Ip);
    let port = |number: &Value| number.as_u64().filter(|port| *port > 0).map(Address::Port);

    match resource {
        SERVICES => {
            let ips = items(&spec["clusterIPs"]).chain([&spec["clusterIP"]]).filter_map(ip);
            let ports = items(&spec["ports"]).map(|port| &port["nodePort"]).chain([&spec["healthCheckNodePort"]]);
            ips.chain(ports.filter_map(port)).collect()
        }
        PODS if spec["hostNetwork"] != true && status["phase"] != "Succeeded" && status["phase"] != "Failed" => {
            items(&status["podIPs"]).map(|entry| &entry["ip"]).chain([&status["podIP"]]).filter_map(ip).collect()
        }
        VOLUMES => match (spec["csi"]["driver"].as_str(), spec["csi"]["volumeHandle"].as_str()) {
            (Some(driver), Some(handle)) => vec![Address::Volume(driver.to_owned(), handle.to_owned())],
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Marks the `addresses` of Services as allocated in the bitmaps below `root`.
pub(super) async fn claim(session: &Session, root: &[u8], addresses: &[Address]) -> Result<(), String> {
    for name in BITMAPS {
        let key = Bytes::from([root, name.as_bytes()].concat());
        match claim_in(session, &key, addresses).await {
            Ok(Claim::Done) => {}
            Ok(Claim::Contended) => return Err(format!("{} changes too often to claim an address", shown(&key))),
            Err(error) if error.kind() != Kind::PermissionDenied => {
                return Err(format!("write {}: {}", shown(&key), session.error_message(&error)));
            }
            Ok(Claim::Unreadable) | Err(_) => complain(&format!(
                "{} cannot be updated, so create no Service for three minutes, until kube-apiserver has done that",
                shown(&key)
            )),
        }
    }
    Ok(())
}

enum Claim {
    Done,
    Unreadable,
    Contended,
}

async fn claim_in(session: &Session, key: &Bytes, addresses: &[Address]) -> Result<Claim, Error> {
    for _ in 0..UNDO_ATTEMPTS_MAX {
        let stored = retried(session, async || session.client.get(key.clone()).await).await?;
        let Some(stored) = stored else { return Ok(Claim::Done) };
        let Some(mut bitmap) = objects::json(&stored.value) else { return Ok(Claim::Unreadable) };
        let Some(data) = with_bits(&bitmap, addresses) else { return Ok(Claim::Unreadable) };
        if data == bitmap["data"].as_str().unwrap_or_default() {
            return Ok(Claim::Done);
        }

        // kube-apiserver reads JSON whichever encoding it writes.
        bitmap["data"] = data.into();
        let is_unchanged = Compare::mod_revision(key.clone()).equal(stored.mod_revision);
        let txn = Txn::new().when(is_unchanged).and_then(Put::new(key.clone(), bitmap.to_string()));
        if retried(session, async || session.client.txn(txn.clone()).await).await?.succeeded {
            return Ok(Claim::Done);
        }
    }
    Ok(Claim::Contended)
}

/// The field `data` of a `RangeAllocation`, with the bits of the `addresses` in its range. It is a big-endian number.
fn with_bits(bitmap: &Value, addresses: &[Address]) -> Option<String> {
    let range = bitmap["range"].as_str().unwrap_or_default();
    let mut bytes = BASE64_STANDARD.decode(bitmap["data"].as_str().unwrap_or_default()).ok()?;

    bytes.reverse();
    for bit in addresses.iter().filter_map(|address| bit_of(range, address)) {
        bytes.resize(bytes.len().max(bit / 8 + 1), 0);
        bytes[bit / 8] |= 1 << (bit % 8);
    }
    bytes.reverse();
    Some(BASE64_STANDARD.encode(bytes))
}

/// The bit of an address in the bitmap of a `range` such as `30000-32767` or `10.0.0.0/24`.
fn bit_of(range: &str, address: &Address) -> Option<usize> {
    let bit = match address {
        Address::Port(port) => {
            let (first, last) = range.split_once('-')?;
            let ports = first.parse::<u64>().ok()?..=last.parse().ok()?;
            u128::from(ports.contains(port).then(|| port - ports.start())?)
        }
        Address::Ip(ip) => {
            let network = range.parse::<IpNet>().ok().filter(|network| network.contains(ip))?;
            let offset = match (ip, network.network()) {
                (IpAddr::V4(ip), IpAddr::V4(first)) => u128::from(ip.to_bits() - first.to_bits()),
                (IpAddr::V6(ip), IpAddr::V6(first)) => ip.to_bits() - first.to_bits(),
                _ => return None,
            };
            // The network's own address has no bit.
            offset.checked_sub(1)?
        }
        Address::Volume(..) => return None,
    };
    usize::try_from(bit).ok().filter(|bit| *bit < UNDO_BITMAP_BITS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_service_sets_its_bits_in_the_ranges_that_hold_its_addresses() {
        let spec = json!({"clusterIPs": ["10.0.0.10", "fd00::2"], "ports": [{"nodePort": 30_008}, {"nodePort": 0}]});
        let addresses = held_by(SERVICES, &json!({ "spec": spec }));

        for (range, wanted) in [
            ("30000-32767", &[0b1, 0b1][..]),
            ("31000-32767", &[0b1]),
            ("10.0.0.0/24", &[0b10, 0b1]),
            ("10.0.0.0/29", &[0b1]),
            ("fd00::/112", &[0b11]),
        ] {
            let bitmap = json!({"range": range, "data": BASE64_STANDARD.encode([0b1])});
            assert_eq!(with_bits(&bitmap, &addresses), Some(BASE64_STANDARD.encode(wanted)), "{range}");
        }
    }
}
