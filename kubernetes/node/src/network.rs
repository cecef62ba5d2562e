//! Pod networking: address assignment, routes to other nodes, host ports, and the relay to the API.
//!
//! Each pod has a veth pair and a route, and there is no bridge. All pod traffic is therefore routed by the machine,
//! and goes through kube-proxy's rules.

use super::client::Client;
use super::layout::{Layout, Network, OWN_TABLE, POD_NETWORK, ROUTE_PROTOCOL, RUNTIME_FOLDER, parse_route_end};
use super::limits::{NETWORK_RESYNC_INTERVAL, RELAYED_MAX, RETRY_PAUSE};
use super::mirror::{Mirror, Objects};
use super::programs::{ip, nft, run};
use super::settings::NETWORKS;
use crate::files::replace;
use anyhow::{Context as _, Result, ensure};
use mechi_model::json::Json;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

// The fields that this module reads. The mirrors, the node's local copies of API objects, keep only these.
pub(super) const NODE_FIELDS: &[&str] = &["metadata.name", "spec.podCIDR", "status.addresses"];
pub(super) const POD_FIELDS: &[&str] =
    &["spec.hostNetwork", "spec.containers", "spec.initContainers", "status.podIP", "status.phase"];

/// Keeps a part of the machine's network configuration in sync with the objects in a mirror.
///
/// `apply` runs when the result of `wanted_state` changes. It also runs at an interval, which repeats a failed attempt
/// and repairs what another program has changed. The same error is logged only once in a row.
async fn reconcile<T: PartialEq, F: Future<Output = Result<()>>>(
    mut mirror: Mirror,
    wanted_state: impl Fn(&Objects) -> T,
    apply: impl Fn(&T) -> F,
) {
    let mut last_wanted = None;
    let mut last_error = None;
    let mut is_due = false;
    loop {
        let wanted = mirror.borrow_and_update().as_ref().map(&wanted_state);
        if let Some(wanted) = wanted
            && (is_due || last_wanted.as_ref() != Some(&wanted))
        {
            let error = apply(&wanted).await.err().map(|error| format!("{error:#}"));
            if let Some(message) = &error
                && error != last_error
            {
                tracing::warn!("{message}");
            }
            last_wanted = Some(wanted);
            last_error = error;
        }

        is_due = match timeout(NETWORK_RESYNC_INTERVAL, mirror.changed()).await {
            Ok(Ok(())) => false,
            Ok(Err(_mirror_closed)) => return,
            Err(_elapsed) => true,
        };
    }
}

/// Returns a node's `podCIDR` if it is a proper subnet of the pod network. Any other value is ignored, so that a Node
/// object cannot redirect the machine's other traffic.
fn pod_network(node: &Value) -> Option<Network> {
    let network = node.text("spec.podCIDR").parse::<Network>().ok()?.trunc();
    let is_part = POD_NETWORK.contains(&network) && network != POD_NETWORK;
    is_part.then_some(network)
}

pub(super) fn internal_address(node: &Value) -> Option<Ipv4Addr> {
    let mut internal = node.items("status.addresses").iter().filter(|address| address["type"] == "InternalIP");
    internal.find_map(|address| address.text("address").parse().ok())
}

/// Keeps this node's `podCIDR` in containerd's CNI configuration. The node is not ready until that file exists.
pub(super) async fn sync_cni_config(nodes: Mirror, layout: Arc<Layout>) {
    // The key is `NAMESPACE/NAME`, and a node has no namespace.
    let key = format!("/{}", layout.name);
    let own_network = |nodes: &Objects| nodes.get(&key).map(pod_network);
    reconcile(nodes, own_network, |own_network| {
        std::future::ready(match *own_network {
            Some(network) => write_cni_config(network),
            // The kubelet has not registered the Node yet.
            None => Ok(()),
        })
    })
    .await;
}

fn write_cni_config(network: Option<Network>) -> Result<()> {
    let network = network.with_context(|| {
        format!("the Node has no podCIDR in {POD_NETWORK}, so no pod starts: delete the Node, and start again")
    })?;
    let addresses = json!({
        "type": "host-local", "dataDir": format!("{RUNTIME_FOLDER}/addresses"),
        "ranges": [[{"subnet": network.to_string()}]], "routes": [{"dst": "0.0.0.0/0"}],
    });
    let config = json!({"cniVersion": "0.4.0", "name": "mechi", "plugins": [{"type": "ptp", "ipam": addresses}]});
    let text = config.to_string();

    let folder = Path::new(RUNTIME_FOLDER).join(NETWORKS);
    let path = folder.join("mechi.conflist");
    if std::fs::read_to_string(&path).is_ok_and(|old_text| old_text == text) {
        return Ok(());
    }
    std::fs::create_dir_all(folder)?;
    replace(&path, &text)
}

/// The addresses of the other nodes, by their pod networks.
fn routes(nodes: &Objects, own_name: &str) -> BTreeMap<Network, Ipv4Addr> {
    let others = nodes.values().filter(|node| node.name() != own_name);
    others.filter_map(|node| Some((pod_network(node)?, internal_address(node)?))).collect()
}

/// Keeps a route to the pods of each other node.
pub(super) async fn sync_routes(nodes: Mirror, layout: Arc<Layout>) {
    reconcile(nodes, |nodes| routes(nodes, &layout.name), |wanted| set_routes(wanted.clone())).await;
}

async fn set_routes(wanted: BTreeMap<Network, Ipv4Addr>) -> Result<()> {
    let mut missing = wanted;
    for route in ip(&format!("-4 route show proto {ROUTE_PROTOCOL}")).await? {
        // Skip routes without a gateway. They carry our protocol tag too, but the module `host` manages them.
        let Ok(gateway) = route.text("gateway").parse() else { continue };
        let Some(network) = parse_route_end(route.text("dst")) else { continue };
        if missing.get(&network) == Some(&gateway) {
            missing.remove(&network);
        } else {
            run(&format!("ip route delete {network} proto {ROUTE_PROTOCOL}")).await?;
        }
    }

    // One node that cannot be reached does not keep the others from getting their routes.
    let mut failures = Vec::new();
    for (network, gateway) in missing {
        if POD_NETWORK.contains(&gateway) {
            failures.push(format!("{network}: its node has only a local address, and needs --node-ip"));
        } else if let Err(error) = run(&format!("ip route add {network} via {gateway} proto {ROUTE_PROTOCOL}")).await {
            failures.push(format!("{error:#}"));
        }
    }
    ensure!(
        failures.is_empty(),
        "pods of other nodes cannot be reached (all need one subnet): {}",
        failures.join("; ")
    );
    Ok(())
}

/// Returns the nftables rules for the `hostPort`s of this node's pods. Each rule starts with the name of its chain.
///
/// The rules run in a script as root. To prevent injection, they contain only parsed numbers and addresses, never text
/// from a pod.
fn host_port_rules(pods: &Objects) -> BTreeSet<String> {
    let mut rules = BTreeSet::new();
    for pod in pods.values() {
        let has_ended = matches!(pod.text("status.phase"), "Succeeded" | "Failed");
        if has_ended || pod.is("spec.hostNetwork") {
            continue;
        }
        let Ok(address) = pod.text("status.podIP").parse::<Ipv4Addr>() else { continue };

        let containers = pod.items("spec.containers").iter().chain(pod.items("spec.initContainers"));
        for port in containers.flat_map(|container| container.items("ports")) {
            let Some(selector) = host_port_selector(port) else { continue };
            rules.insert(format!("host-ports {selector} dnat to {address}:{}", port.int("containerPort")));
            // A pod that calls its own host port would otherwise see its own address as the source.
            rules.insert(format!("hairpins ip saddr {address} ip daddr {address} masquerade"));
        }
    }
    rules
}

/// The nftables expression that matches packets sent to a container's host port; `None` if it has no IPv4 host port.
fn host_port_selector(port: &Value) -> Option<String> {
    let number = port.int("hostPort");
    if number <= 0 {
        return None;
    }

    let protocol = match port.text("protocol").to_ascii_lowercase().as_str() {
        "udp" => "udp",
        "sctp" => "sctp",
        _ => "tcp",
    };
    match port.text("hostIP") {
        "" | "0.0.0.0" => Some(format!("{protocol} dport {number}")),
        address => Some(format!("ip daddr {} {protocol} dport {number}", address.parse::<Ipv4Addr>().ok()?)),
    }
}

/// Keeps the nftables rules in sync with the host ports of this node's pods.
pub(super) async fn sync_host_ports(pods: Mirror) {
    reconcile(pods, host_port_rules, |rules| set_host_ports(rules.clone())).await;
}

/// Replaces all rules in one transaction of nftables, so that no packet sees the chains empty.
async fn set_host_ports(rules: BTreeSet<String>) -> Result<()> {
    let mut script = format!("flush chain {OWN_TABLE} host-ports\nflush chain {OWN_TABLE} hairpins\n");
    for rule in rules {
        script += &format!("add rule {OWN_TABLE} {rule}\n");
    }
    nft(&script).await.context("set the pods' host ports")
}

/// Serves each connection in a task. At `count_max`, new ones wait in the kernel's queue.
pub(super) async fn accept<F>(listener: TcpListener, count_max: usize, serve: impl Fn(TcpStream) -> F)
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < count_max => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(serve(stream));
                }
                Err(error) => {
                    tracing::warn!(%error, "no connection of a pod can be accepted");
                    sleep(RETRY_PAUSE).await;
                }
            },
        }
    }
}

/// Forwards TCP connections from pods to the API, which pods cannot reach directly if it listens on loopback. TLS is
/// passed through, not terminated.
pub(super) async fn relay(listener: TcpListener, api: Client) {
    accept(listener, RELAYED_MAX, |pod| relay_connection(pod, api.clone())).await;
}

async fn relay_connection(mut pod: TcpStream, api: Client) -> Result<()> {
    let mut server = api.connect().await?;
    pod.set_nodelay(true)?;
    server.set_nodelay(true)?;

    // Close the connection as soon as either direction ends. Waiting for both could leak it: the API closes its side
    // when idle, but a pod that has disappeared never closes its side.
    let (mut from_pod, mut to_pod) = pod.split();
    let (mut from_server, mut to_server) = server.split();
    tokio::select! {
        copied = tokio::io::copy(&mut from_pod, &mut to_server) => copied?,
        copied = tokio::io::copy(&mut from_server, &mut to_pod) => copied?,
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_nodes_with_a_part_of_the_pod_network_get_a_route() {
        let networks = ["10.244.1.0/24", "10.244.2.0/24", "", "192.168.0.0/24", "0.0.0.0/0", "10.244.0.0/16"];
        let node = |(n, network)| {
            let status = json!({"addresses": [{"type": "InternalIP", "address": format!("10.1.0.{n}")}]});
            (
                format!("/n{n}"),
                json!({"metadata": {"name": format!("n{n}")}, "spec": {"podCIDR": network}, "status": status}),
            )
        };
        let routes = routes(&networks.into_iter().enumerate().map(node).collect(), "n0");
        assert_eq!(
            format!("{:?}", routes.iter().map(|(to, via)| format!("{to} {via}")).collect::<Vec<_>>()),
            r#"["10.244.2.0/24 10.1.0.1"]"#
        );
    }

    #[test]
    fn only_running_pods_with_their_own_network_get_host_ports() {
        let pod = |name: &str, phase: &str, host_network: bool, port: Value| {
            let spec = json!({"hostNetwork": host_network, "containers": [{"ports": [port, {"containerPort": 1}]}]});
            (name.to_owned(), json!({"spec": spec, "status": {"phase": phase, "podIP": "10.244.1.2"}}))
        };
        let pods = [
            pod(
                "a",
                "Running",
                false,
                json!({"hostPort": 53, "containerPort": 5, "protocol": "UDP", "hostIP": "10.1.0.1"}),
            ),
            pod("b", "Succeeded", false, json!({"hostPort": 80, "containerPort": 8})),
            pod("c", "Running", true, json!({"hostPort": 81, "containerPort": 81})),
            pod("d", "Running", false, json!({"hostPort": 82, "containerPort": 8, "hostIP": "fd00::1"})),
        ];
        let expected = [
            "hairpins ip saddr 10.244.1.2 ip daddr 10.244.1.2 masquerade",
            "host-ports ip daddr 10.1.0.1 udp dport 53 dnat to 10.244.1.2:5",
        ];
        assert_eq!(Vec::from_iter(host_port_rules(&pods.into())), expected);
    }
}
