//! Runs a node: starts the `init` process, which supervises containerd, the kubelet and kube-proxy, and the tasks that
//! provide DNS and networking to pods.
//!
//! Every task runs for ever. If one ends, or if the supervisor does, the whole node stops with an error.

use crate::client::Client;
use crate::host::Host;
use crate::kubeconfig::Kubeconfig;
use crate::layout::{DNS_PORT, LOCAL_ADDRESS, Layout, RELAY_PORT};
use crate::limits::STOP_TIMEOUT;
use crate::mirror::{self, Mirror};
use crate::{credentials, dns, init, network};
use anyhow::{Context as _, Result, anyhow};
use mechi_model::json::Json;
use serde_json::Value;
use std::sync::Arc;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Runs the node until `stop` completes. The caller must already have prepared the machine with `Host::change`.
pub(super) async fn serve(host: &Host, layout: Arc<Layout>, stop: impl Future<Output = ()>) -> Result<()> {
    let mut tasks = spawn_tasks(&layout).await?;

    let mut init = init::spawn(&layout, host.lock_programs().await?)?;
    // The supervisor stops when its standard input closes. `Child::wait` would close the pipe, so we hold it
    // separately.
    let init_input = init.stdin.take();
    tracing::info!(logs = %layout.folder.join("logs").display(), "starting containerd, the kubelet and kube-proxy");

    let result = tokio::select! {
        () = stop => Ok(()),
        status = init.wait() => Err(anyhow!("the supervisor of the node's programs has ended: {status:?}")),
        ended = tasks.join_next() => Err(anyhow!("a part of the node has ended: {ended:?}")),
    };

    // Stop the supervisor before the tasks, because containers may still need DNS while they shut down.
    drop(init_input);
    if timeout(STOP_TIMEOUT, init.wait()).await.is_err() {
        init.kill().await?;
    }
    tasks.shutdown().await;
    result
}

async fn spawn_tasks(layout: &Arc<Layout>) -> Result<JoinSet<()>> {
    let kubelet = Client::read(&Kubeconfig::at(layout.folder.join(credentials::KUBELET)))?;
    let proxy = Client::read(&Kubeconfig::at(layout.folder.join(credentials::PROXY)))?;
    let mut tasks = JoinSet::new();

    // Watch cluster-wide collections as kube-proxy. The kubelet's credentials are used for this node and its pods.
    let services = mirror::spawn(&mut tasks, &proxy, "/api/v1/services", dns::SERVICE_FIELDS);
    let slices = mirror::spawn(&mut tasks, &proxy, "/apis/discovery.k8s.io/v1/endpointslices", dns::SLICE_FIELDS);
    let nodes = mirror::spawn(&mut tasks, &proxy, "/api/v1/nodes", network::NODE_FIELDS);
    let own = |resource: &str, field: &str| format!("/api/v1/{resource}?fieldSelector={field}%3D{}", layout.name);
    let own_pods = mirror::spawn(&mut tasks, &kubelet, &own("pods", "spec.nodeName"), network::POD_FIELDS);
    let own_node = mirror::spawn(&mut tasks, &kubelet, &own("nodes", "metadata.name"), &["status.conditions"]);

    let listen_on = |port| format!("listen on {LOCAL_ADDRESS}:{port}");
    let dns_socket = UdpSocket::bind((LOCAL_ADDRESS, DNS_PORT)).await.context(listen_on(DNS_PORT))?;
    let dns_listener = TcpListener::bind((LOCAL_ADDRESS, DNS_PORT)).await.context(listen_on(DNS_PORT))?;
    let relay_listener = TcpListener::bind((LOCAL_ADDRESS, RELAY_PORT)).await.context(listen_on(RELAY_PORT))?;

    let resolver = dns::Resolver::new(services, slices, layout.services, dns::machine_servers);
    tasks.spawn(resolver.clone().serve_udp(dns_socket));
    tasks.spawn(resolver.serve_tcp(dns_listener));
    tasks.spawn(network::relay(relay_listener, proxy));
    tasks.spawn(network::sync_cni_config(nodes.clone(), layout.clone()));
    tasks.spawn(network::sync_routes(nodes, layout.clone()));
    tasks.spawn(network::sync_host_ports(own_pods));
    tasks.spawn(credentials::warn_of_expiry(kubelet));
    tasks.spawn(report_readiness(own_node));
    Ok(tasks)
}

/// Logs each change of the node's condition `Ready`.
async fn report_readiness(mut own_node: Mirror) {
    let mut last_status = String::new();
    while own_node.changed().await.is_ok() {
        let ready = match own_node.borrow_and_update().iter().flatten().next() {
            Some((_, node)) => node.condition("Ready").clone(),
            None => Value::Null,
        };
        let status = ready.text("status");
        if status == last_status {
            continue;
        }

        match status {
            "True" => tracing::info!("the node is ready"),
            "" => tracing::warn!("the Node was deleted; a restart of the node creates it again"),
            _ => tracing::info!(why = ready.text("message"), "the node is not ready"),
        }
        status.clone_into(&mut last_status);
    }
}
