//! Writes the configuration of containerd, the kubelet and kube-proxy.

use super::layout::{
    DOMAIN, KUBELET_PORT, LOCAL_ADDRESS, Layout, POD_NETWORK, PROXY_HEALTH_PORT, PROXY_METRICS_PORT, RUNTIME_FOLDER,
};
use super::{credentials, dns, images, preflight, programs};
use crate::files::replace;
use anyhow::{Context as _, Result};
use serde_json::{Value, json};

// Files in the node's folder.
pub(super) const CONTAINERD: &str = "containerd.toml";
pub(super) const KUBELET: &str = "kubelet.json";
pub(super) const PROXY: &str = "kube-proxy.json";
const RESOLVER: &str = "resolv.conf";

/// The subfolder of [`RUNTIME_FOLDER`] from which containerd reads the CNI configuration.
pub(super) const NETWORKS: &str = "networks";

/// Lets a process lower its OOM score.
const CAP_SYS_RESOURCE: u32 = 24;

const OVERLAYFS_MAGIC: u64 = 0x794c_7630;

/// Writes all configuration files into the node's folder.
pub(super) fn write(layout: &Layout) -> Result<()> {
    replace(&layout.folder.join(RESOLVER), &resolv_conf()?)?;

    // Within a container the node may lack the right to protect its programs from the OOM killer.
    let may_lower_oom_scores = preflight::has_capability(CAP_SYS_RESOURCE)?;
    let oom_score = if may_lower_oom_scores { -999 } else { 0 };

    replace(&layout.folder.join(CONTAINERD), &containerd(layout, may_lower_oom_scores)?)?;
    replace(&layout.folder.join(KUBELET), &format!("{:#}\n", kubelet(layout, oom_score)))?;
    replace(&layout.folder.join(PROXY), &format!("{:#}\n", proxy(layout, oom_score)))
}

/// Returns the `resolv.conf` that the kubelet uses instead of the machine's. It keeps the machine's search domains, but
/// points to the node's own name server, because pods cannot reach a name server on the machine's loopback address.
fn resolv_conf() -> Result<String> {
    let machine = dns::machine_config()?;
    let domains: Vec<String> = machine.get_last_search_or_domain().map(ToString::to_string).collect();

    let mut text = format!("nameserver {LOCAL_ADDRESS}\n");
    if !domains.is_empty() {
        text += &format!("search {}\n", domains.join(" "));
    }
    Ok(text)
}

/// containerd's configuration in version 2 of its format, which both containerd 1 and 2 read.
fn containerd(layout: &Layout, may_lower_oom_scores: bool) -> Result<String> {
    // A JSON string is also a valid TOML string, so `json!` quotes the paths for us.
    let root = json!(layout.folder.join("containerd"));
    let plugins = json!(programs::plugin_folder().context("the CNI plugins are gone")?.to_string_lossy());

    // overlayfs cannot use another overlayfs as its writable layer, as would happen inside a container.
    let is_overlay = rustix::fs::statfs(&layout.folder)?.f_type as u64 == OVERLAYFS_MAGIC;
    let snapshotter = if is_overlay { "native" } else { "overlayfs" };
    let pause = images::PAUSE;
    let restricts_scores = !may_lower_oom_scores;

    Ok(format!(
        r#"version = 2
root = {root}
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.nri.v1.nri"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = {restricts_scores}
netns_mounts_under_state_dir = true
# Its profile would stay in the kernel.
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "{snapshotter}"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
SystemdCgroup = false
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = {plugins}
conf_dir = "{RUNTIME_FOLDER}/{NETWORKS}"
[plugins."io.containerd.grpc.v1.cri".registry]
config_path = "/etc/containerd/certs.d"
"#
    ))
}

fn kubelet(layout: &Layout, oom_score: i32) -> Value {
    let serving = layout.folder.join(credentials::SERVING);
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "address": layout.address, "port": KUBELET_PORT, "readOnlyPort": 0, "healthzPort": 0,
        "tlsCertFile": serving, "tlsPrivateKeyFile": serving,
        "authentication": {
            "anonymous": {"enabled": false},
            "webhook": {"enabled": true},
            "x509": {"clientCAFile": layout.folder.join(credentials::AUTHORITY)},
        },
        "authorization": {"mode": "Webhook"},
        "clusterDNS": [LOCAL_ADDRESS], "clusterDomain": DOMAIN, "resolvConf": layout.folder.join(RESOLVER),
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        "cgroupDriver": "cgroupfs", "failCgroupV1": false, "failSwapOn": false, "oomScoreAdj": oom_score,
        "makeIPTablesUtilChains": false,
        // Disable image garbage collection, because images loaded from archives cannot be pulled again. Also disable
        // disk-based eviction, because other software on the machine may fill the disk.
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"memory.available": "100Mi", "nodefs.available": "0%", "imagefs.available": "0%"},
    })
}

fn proxy(layout: &Layout, oom_score: i32) -> Value {
    json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration",
        "clientConnection": {"kubeconfig": layout.folder.join(credentials::PROXY)},
        "hostnameOverride": layout.name, "bindAddress": layout.address,
        "healthzBindAddress": format!("{}:{PROXY_HEALTH_PORT}", layout.address),
        "metricsBindAddress": format!("127.0.0.1:{PROXY_METRICS_PORT}"),
        "mode": "nftables", "clusterCIDR": POD_NETWORK.to_string(), "nodePortAddresses": ["primary"],
        "oomScoreAdj": oom_score,
        // With zeros, kube-proxy leaves the kernel's machine-wide conntrack settings unchanged.
        "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
    })
}
