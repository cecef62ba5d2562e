//! Connects the pods: their addresses, the routes to other nodes, host ports, and the relay to the API.
//!
//! Each pod has a veth pair and a route, and there is no bridge. So all its packets pass kube-proxy's rules.

use super::client::{Client, Mirror, Objects};
use super::layout::{Layout, Network, POD_NETWORK, ROUTE_PROTOCOL, STATE, TABLES};
use super::limits::{RELAYED_MAX, RETRY_PAUSE, ROUTES_EVERY};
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

pub(super) const NODE_FIELDS: &[&str] = &["metadata.name", "spec.podCIDR", "status.addresses"];
pub(super) const POD_FIELDS: &[&str] =
    &["spec.hostNetwork", "spec.containers", "spec.initContainers", "status.podIP", "status.phase"];

/// Calls `apply` with what `wanted` computes from a mirror: when that changes, and at an interval.
async fn keep<T: PartialEq, F: Future<Output = Result<()>>>(
    mut mirror: Mirror,
    wanted: impl Fn(&Objects) -> T,
    apply: impl Fn(&T) -> F,
) {
    let (mut last, mut last_error, mut is_due) = (None, None, false);
    loop {
        let now = mirror.borrow_and_update().as_ref().map(&wanted);
        if let Some(now) = now.filter(|now| is_due || last.as_ref() != Some(now)) {
            let error = apply(&now).await.err().map(|error| format!("{error:#}"));
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!("{error}");
            }
            (last, last_error) = (Some(now), error);
        }
        is_due = match timeout(ROUTES_EVERY, mirror.changed()).await {
            Ok(Err(_)) => return,
            changed => changed.is_err(),
        };
    }
}

fn pod_network(node: &Value) -> Option<Network> {
    // A Node must not redirect the machine's other traffic.
    node.text("spec.podCIDR").parse().ok().filter(|network| POD_NETWORK.contains(*network) && *network != POD_NETWORK)
}

pub(super) fn internal_address(node: &Value) -> Option<Ipv4Addr> {
    let internal = node.items("status.addresses").iter().filter(|one| one["type"] == "InternalIP");
    internal.filter_map(|one| one.text("address").parse().ok()).next()
}

/// Tells containerd the node's part of the pod network. Until then the node is not ready.
pub(super) async fn keep_addresses(nodes: Mirror, layout: Arc<Layout>) {
    let key = format!("/{}", layout.name);
    let apply = |own: &Option<Option<Network>>| std::future::ready(own.map_or(Ok(()), write_network));
    keep(nodes, |nodes| nodes.get(&key).map(pod_network), apply).await;
}

fn write_network(network: Option<Network>) -> Result<()> {
    let network = network.with_context(|| {
        format!("the Node has no podCIDR in {POD_NETWORK}, so no pod starts: delete the Node, and start again")
    })?;
    let addresses = json!({
        "type": "host-local", "dataDir": format!("{STATE}/addresses"),
        "ranges": [[{"subnet": network.to_string()}]], "routes": [{"dst": "0.0.0.0/0"}],
    });
    let text = json!({"cniVersion": "0.4.0", "name": "mechi", "plugins": [{"type": "ptp", "ipam": addresses}]});
    let (folder, text) = (Path::new(STATE).join(NETWORKS), text.to_string());
    let path = folder.join("mechi.conflist");
    if std::fs::read_to_string(&path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    std::fs::create_dir_all(folder)?;
    replace(&path, &text)
}

/// The other nodes' addresses by their pod networks.
fn routes(nodes: &Objects, own: &str) -> BTreeMap<Network, Ipv4Addr> {
    let others = nodes.values().filter(|node| node.name() != own);
    others.filter_map(|node| pod_network(node).zip(internal_address(node))).collect()
}

pub(super) async fn keep_routes(nodes: Mirror, layout: Arc<Layout>) {
    keep(nodes, |nodes| routes(nodes, &layout.name), |wanted| set_routes(wanted.clone())).await;
}

async fn set_routes(mut wanted: BTreeMap<Network, Ipv4Addr>) -> Result<()> {
    for route in ip(&format!("-4 route show proto {ROUTE_PROTOCOL}")).await? {
        let (Ok(network), Ok(via)) = (route.text("dst").parse(), route.text("gateway").parse()) else { continue };
        if wanted.get(&network) == Some(&via) {
            wanted.remove(&network);
        } else {
            run(&format!("ip route delete {network} proto {ROUTE_PROTOCOL}")).await?;
        }
    }
    let mut unreachable = Vec::new();
    for (network, via) in wanted {
        if POD_NETWORK.has(via) {
            unreachable.push(format!("{network}: its node has only a local address, and needs --node-ip"));
        } else if let Err(error) = run(&format!("ip route add {network} via {via} proto {ROUTE_PROTOCOL}")).await {
            unreachable.push(format!("{error:#}"));
        }
    }
    let unreachable = unreachable.join("; ");
    ensure!(unreachable.is_empty(), "pods of other nodes cannot be reached (all need one subnet): {unreachable}");
    Ok(())
}

/// The rules for the `hostPort`s of this node's pods. Only parsed values get into them.
fn host_port_rules(pods: &Objects) -> BTreeSet<String> {
    let mut rules = BTreeSet::new();
    let has_own_network = |pod: &&Value| !pod.is("spec.hostNetwork");
    for pod in
        pods.values().filter(has_own_network).filter(|pod| !matches!(pod.text("status.phase"), "Succeeded" | "Failed"))
    {
        let Ok(address) = pod.text("status.podIP").parse::<Ipv4Addr>() else { continue };
        let containers = pod.items("spec.containers").iter().chain(pod.items("spec.initContainers"));
        for port in containers.flat_map(|container| container.items("ports")).filter(|port| port.int("hostPort") > 0) {
            let protocol = ["udp", "sctp"].into_iter().find(|one| one.eq_ignore_ascii_case(port.text("protocol")));
            let only = match (port.text("hostIP"), port.text("hostIP").parse::<Ipv4Addr>()) {
                ("" | "0.0.0.0", _) => String::new(),
                (_, Ok(host)) => format!("ip daddr {host} "),
                (_, Err(_)) => continue,
            };
            let (protocol, from, to) = (protocol.unwrap_or("tcp"), port.int("hostPort"), port.int("containerPort"));
            rules.insert(format!("host-ports {only}{protocol} dport {from} dnat to {address}:{to}"));
            rules.insert(format!("hairpins ip saddr {address} ip daddr {address} masquerade"));
        }
    }
    rules
}

pub(super) async fn keep_host_ports(pods: Mirror) {
    let apply = |rules: &BTreeSet<String>| {
        let table = TABLES[0];
        let rules: String = rules.iter().map(|rule| format!("add rule {table} {rule}\n")).collect();
        let script = format!("flush chain {table} host-ports\nflush chain {table} hairpins\n{rules}");
        async move { nft(&script).await.context("set the pods' host ports") }
    };
    keep(pods, host_port_rules, apply).await;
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
                Ok((stream, _)) => _ = connections.spawn(serve(stream)),
                Err(error) => {
                    tracing::warn!(%error, "no connection of a pod can be accepted");
                    sleep(RETRY_PAUSE).await;
                }
            },
        }
    }
}

/// Passes the connections of pods to the API, which may listen on loopback. TLS goes through unopened.
pub(super) async fn relay(listener: TcpListener, api: Client) {
    let pass = |mut pod: TcpStream| {
        let api = api.clone();
        async move {
            let mut server = api.connect().await?;
            pod.set_nodelay(true).and(server.set_nodelay(true))?;
            let ((mut from_pod, mut to_pod), (mut from_server, mut to_server)) = (pod.split(), server.split());
            // The API closes idle connections, and a pod that is gone would never close its side.
            tokio::select! {
                copied = tokio::io::copy(&mut from_pod, &mut to_server) => anyhow::Ok(copied?),
                copied = tokio::io::copy(&mut from_server, &mut to_pod) => Ok(copied?),
            }
        }
    };
    accept(listener, RELAYED_MAX, pass).await;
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
