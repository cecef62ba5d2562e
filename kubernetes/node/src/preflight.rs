//! Finds every problem that prevents this machine from being a node, with advice on how to fix it. The checks do not
//! modify the machine.

use super::host::{self, CGROUPS};
use super::init::UNSHARE;
use super::layout::{
    CGROUP, DNS_PORT, KUBELET_PORT, LINKS, LOCAL_ADDRESS, Network, POD_NETWORK, PROXY_HEALTH_PORT, PROXY_METRICS_PORT,
    RELAY_PORT, ROUTE_PROTOCOL, TABLES, parse_route_end,
};
use super::programs::{self, find, ip, run};
use anyhow::{Context as _, Result, bail, ensure};
use mechi_model::json::Json;
use rustix::fs::{Access, access};
use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The name of the marker file that identifies a node's data folder.
pub(super) const MARKER_FILE: &str = "mechi-node";

/// The required programs, each with the Debian or Ubuntu package that provides it.
const DEBIAN_PACKAGES: [(&str, &str); 9] = [
    ("containerd", "containerd"),
    ("containerd-shim-runc-v2", "containerd"),
    ("ctr", "containerd"),
    ("runc", "runc"),
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("mount", "mount"),
    ("umount", "mount"),
    ("unshare", "util-linux"),
];

/// The minimum supported (major, minor) version of each program.
const OLDEST_VERSIONS: [(&str, (u32, u32)); 4] =
    [("containerd", (1, 6)), ("nft", (1, 0)), ("kubelet", (1, 31)), ("kube-proxy", (1, 31))];

const INSTALL_KUBERNETES: &str = "micromamba create --yes --prefix ~/kubernetes -c conda-forge kubernetes-node=1.34.3 \
                          && sudo install ~/kubernetes/bin/kubelet ~/kubernetes/bin/kube-proxy /usr/local/bin";

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// The required Linux capabilities, each with its bit number.
const CAPABILITIES: [(&str, u32); 2] = [("CAP_NET_ADMIN", 12), ("CAP_SYS_ADMIN", 21)];
const CGROUP_CONTROLLERS: [&str; 4] = ["cpu", "cpuset", "memory", "pids"];

/// The problems that were found so far.
#[derive(Default)]
pub(super) struct Problems {
    messages: Vec<String>,
}

impl Problems {
    pub(super) fn add(&mut self, message: impl Into<String>) {
        self.messages.push(message.into());
    }

    /// Notes an error as a problem, or returns the value.
    pub(super) fn note<T>(&mut self, result: Result<T>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.add(format!("{error:#}"));
                None
            }
        }
    }

    /// Fails with all problems, if there are any.
    pub(super) fn into_result(self) -> Result<()> {
        ensure!(self.messages.is_empty(), "this machine cannot be a node yet:\n  - {}", self.messages.join("\n  - "));
        Ok(())
    }

    /// Checks programs, privileges, cgroups and forwarding.
    pub(super) async fn check_machine(&mut self) {
        self.note(check_debian_programs());
        self.note(check_kubernetes_programs());
        for (name, oldest) in OLDEST_VERSIONS {
            if find(name).is_some() {
                self.note(check_version(name, oldest).await);
            }
        }

        let is_privileged = self.note(check_privileges().await).is_some();
        self.note(check_cgroups(is_privileged));
        self.note(check_forwarding());
    }

    /// Checks that no other software uses the tables, links, networks and ports that the node needs. The check of the
    /// nftables tables requires root.
    ///
    /// `services` is the network of Services, if it is known.
    pub(super) async fn check_conflicts(&mut self, address: Ipv4Addr, services: Option<Network>) {
        if is_root() && find("nft").is_some() {
            self.note(tables_are_free().await);
        }
        self.note(no_other_kubelet());

        if find("ip").is_some() {
            self.note(links_and_routes_are_free().await);
            self.note(network_is_free(POD_NETWORK, "pods get their addresses from it, so use another machine").await);
            if let Some(services) = services {
                let advice = "start a new control plane with another one: `up --service-network 10.96.0.0/16`";
                self.note(network_is_free(services, advice).await);
            }
        }
        self.note(ports_are_free(address));
    }
}

pub(super) fn check_linux() -> Result<()> {
    let reason = "a real node needs the namespaces and cgroups of Linux; `mechi-control up` has simulated nodes";
    ensure!(cfg!(target_os = "linux"), reason);
    Ok(())
}

pub(super) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Whether this process has the capability with this bit.
pub(super) fn has_capability(bit: u32) -> Result<bool> {
    let status = fs::read_to_string("/proc/self/status").context("read /proc/self/status")?;
    let hex = status.lines().find_map(|line| line.strip_prefix("CapEff:")).context("Linux names no capabilities")?;
    let capabilities = u64::from_str_radix(hex.trim(), 16)?;
    Ok((capabilities >> bit) & 1 == 1)
}

fn check_debian_programs() -> Result<()> {
    let mut missing: Vec<_> = DEBIAN_PACKAGES.into_iter().filter(|(name, _)| find(name).is_none()).collect();
    if programs::plugin_folder().is_none() {
        missing.push(("the CNI plugins ptp, host-local and loopback", "containernetworking-plugins"));
    }
    if !has_static_busybox() {
        missing.push(("a statically linked busybox", "busybox-static"));
    }
    if missing.is_empty() {
        return Ok(());
    }

    let (names, mut packages): (Vec<_>, Vec<_>) = missing.into_iter().unzip();
    packages.dedup();
    bail!("not in PATH: {}. On Debian or Ubuntu:\n      sudo apt-get install {}", names.join("; "), packages.join(" "))
}

fn check_kubernetes_programs() -> Result<()> {
    let missing: Vec<_> = ["kubelet", "kube-proxy"].into_iter().filter(|name| find(name).is_none()).collect();
    ensure!(missing.is_empty(), "not in PATH: {}. Install them with:\n      {INSTALL_KUBERNETES}", missing.join(", "));
    Ok(())
}

/// Whether busybox is statically linked. It must be, because the node copies it into images that have no libraries.
fn has_static_busybox() -> bool {
    let program = find("busybox").and_then(|path| fs::read(path).ok());
    program.is_some_and(|program| is_static(&program) == Some(true))
}

/// Whether a file is a 64-bit little-endian ELF program without a dynamic linker. Returns `None` if it is truncated.
fn is_static(program: &[u8]) -> Option<bool> {
    const MAGIC: &[u8] = b"\x7fELF\x02\x01";
    /// The type of the program header that names the dynamic linker.
    const PT_INTERP: usize = 3;

    let number_at = |offset: usize, size: usize| {
        let bytes = program.get(offset..offset.checked_add(size)?)?;
        Some(bytes.iter().rfold(0, |number, byte| (number << 8) | usize::from(*byte)))
    };
    // These are the fields `e_phoff`, `e_phentsize` and `e_phnum` of the ELF header.
    let headers_offset = number_at(32, 8)?;
    let header_size = number_at(54, 2)?;
    let header_count = number_at(56, 2)?;

    for index in 0..header_count {
        if number_at(headers_offset.saturating_add(index * header_size), 4)? == PT_INTERP {
            return Some(false);
        }
    }
    Some(program.starts_with(MAGIC))
}

async fn check_version(name: &str, oldest: (u32, u32)) -> Result<()> {
    let output = run(&format!("{name} --version")).await?;
    let is_new_enough = output.split_whitespace().find_map(parse_version).is_some_and(|found| found >= oldest);

    let (major, minor) = oldest;
    ensure!(is_new_enough, "{name} says {:?}: install version {major}.{minor} or later", output.trim());
    Ok(())
}

/// The major and minor number in a word such as `v1.34.3`.
fn parse_version(word: &str) -> Option<(u32, u32)> {
    let mut numbers = word.trim_start_matches('v').split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}

fn check_forwarding() -> Result<()> {
    let setting = fs::read_to_string(FORWARDING).context(FORWARDING)?;
    ensure!(
        setting.trim() != "0",
        "pods need IP forwarding, which is off: run `sudo sysctl -w net.ipv4.ip_forward=1`. The machine then routes \
         any packet that its firewall allows"
    );
    Ok(())
}

async fn check_privileges() -> Result<()> {
    ensure!(is_root(), "containers need root: run this command with sudo");

    let advice = "run it on the machine itself, or in a privileged container";
    for (name, bit) in CAPABILITIES {
        ensure!(has_capability(bit)?, "this process lacks {name}: {advice}");
    }
    // The network plugins and kube-proxy write settings in this folder, too.
    ensure!(access(FORWARDING, Access::WRITE_OK).is_ok(), "/proc/sys/net is read-only: {advice}");
    ensure!(fs::File::open("/dev/kmsg").is_ok(), "the kubelet cannot read /dev/kmsg: {advice}");
    if find("unshare").is_some() {
        run(&format!("{UNSHARE} unshare --version")).await.context(advice)?;
    }
    Ok(())
}

/// Checks that the required cgroup controllers exist and, if `is_privileged`, that cgroups are writable.
fn check_cgroups(is_privileged: bool) -> Result<()> {
    // cgroup v2 lists its controllers in a file. cgroup v1 has a folder for each controller.
    let top = Path::new(CGROUPS);
    let version_2_list = match fs::read_to_string(top.join("cgroup.controllers")) {
        Ok(list) => Some(list),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => bail!("read {CGROUPS}: {error}"),
    };
    let has_controller = |name: &str| match &version_2_list {
        Some(list) => list.split_whitespace().any(|listed| listed == name),
        None => top.join(name).join("tasks").exists(),
    };

    let missing: Vec<_> = CGROUP_CONTROLLERS.into_iter().filter(|name| !has_controller(name)).collect();
    let missing = missing.join(", ");
    ensure!(missing.is_empty(), "{CGROUPS} lacks the controllers {missing}: boot with cgroup_enable=NAME for each");

    if is_privileged {
        let hierarchy = top.join(if version_2_list.is_some() { "." } else { "memory" });
        let is_writable = access(hierarchy, Access::WRITE_OK).is_ok();
        ensure!(is_writable, "{CGROUPS} cannot be written: run it on the machine itself, or in a privileged container");
    }
    Ok(())
}

fn no_other_kubelet() -> Result<()> {
    for name in [CGROUP.to_owned(), format!("{CGROUP}.slice")] {
        if let Some(path) = host::cgroups(&name).context(CGROUPS)?.first() {
            bail!("{} belongs to another kubelet: stop it and reboot, or use another machine", path.display());
        }
    }
    Ok(())
}

async fn tables_are_free() -> Result<()> {
    let tables = run("nft list tables").await.context("the kernel must have nftables")?;
    match TABLES.into_iter().find(|table| tables.lines().any(|line| line == format!("table {table}"))) {
        Some(table) => bail!("the nftables table {table} belongs to another node: stop it, or use another machine"),
        None => Ok(()),
    }
}

async fn links_and_routes_are_free() -> Result<()> {
    for link in ip("link show").await? {
        let name = link.text("ifname");
        ensure!(!LINKS.contains(&name), "the node needs the name of the link {name}: rename that link");
    }

    let routes = ip("-4 -N route show table all").await?;
    if routes.iter().any(|route| route.text("protocol") == ROUTE_PROTOCOL) {
        bail!("another program marks its routes with the node's protocol {ROUTE_PROTOCOL}: use another machine");
    }
    Ok(())
}

/// Checks that no existing route has its destination or its gateway inside `network`.
async fn network_is_free(network: Network, advice: &str) -> Result<()> {
    for route in ip("-4 route show table all").await? {
        for used in [route.text("dst"), route.text("gateway")] {
            if parse_route_end(used).is_some_and(|used| network.contains(&used)) {
                bail!("this machine uses {used}, which is in the cluster's network {network}: {advice}");
            }
        }
    }
    Ok(())
}

fn ports_are_free(node_address: Ipv4Addr) -> Result<()> {
    let mut used = Vec::new();
    for (protocol, address, port) in [
        ("tcp", node_address, KUBELET_PORT),
        ("tcp", node_address, PROXY_HEALTH_PORT),
        ("tcp", Ipv4Addr::LOCALHOST, PROXY_METRICS_PORT),
        ("tcp", LOCAL_ADDRESS, RELAY_PORT),
        ("tcp", LOCAL_ADDRESS, DNS_PORT),
        ("udp", LOCAL_ADDRESS, DNS_PORT),
    ] {
        if has_listener(protocol, address, port)? {
            used.push(format!("{address}:{port}/{protocol}"));
        }
    }
    ensure!(used.is_empty(), "other programs listen on {}: `ss -lntup` names them", used.join(", "));
    Ok(())
}

/// Whether a socket listens on a port of this address, or of all addresses.
///
/// We cannot simply try to bind, because `LOCAL_ADDRESS` is not assigned yet. So we read the kernel's socket tables.
fn has_listener(protocol: &str, address: Ipv4Addr, port: u16) -> Result<bool> {
    let path = format!("/proc/net/{protocol}");
    let mut sockets = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    // Include IPv6 sockets, because a socket bound to `::` also occupies the port for IPv4.
    sockets += &host::unless_missing(fs::read_to_string(path + "6"))?.unwrap_or_default();

    // The tables show addresses in hex. A listener's remote address and port are all zeros.
    let this_address = format!("{:08X}", u32::from_ne_bytes(address.octets()));
    let any_ipv4 = "0".repeat(8);
    let any_ipv6 = "0".repeat(32);
    Ok([this_address, any_ipv4, any_ipv6].iter().any(|local| {
        let remote = "0".repeat(local.len());
        sockets.contains(&format!(" {local}:{port:04X} {remote}:0000 "))
    }))
}

/// Checks that `address` is either a routable address of this machine, or the default `LOCAL_ADDRESS`.
pub(super) fn check_own_address(address: Ipv4Addr) -> Result<()> {
    let is_special =
        address.is_loopback() || address.is_unspecified() || address.is_multicast() || address.is_link_local();
    let is_own = !is_special && UdpSocket::bind((address, 0)).is_ok();
    ensure!(is_own || address == LOCAL_ADDRESS, "--node-ip {address} is no address of this machine in a network");
    Ok(())
}

/// Checks that the node's data folder is missing, empty, or marked by an earlier start. The folder holds the
/// configuration of programs that run as root, so it must be writable only by root.
pub(super) fn check_data_folder(folder: &Path) -> Result<()> {
    let shown = folder.display();

    // The path ends up in overlayfs mount options, where colons and commas are separators.
    let is_plain = folder.to_str().is_some_and(|path| !path.contains([':', ',']));
    ensure!(is_plain, "the node's folder {shown} must have a path in UTF-8 without a colon or a comma");

    // Ignore errors for a non-root user, who may lack access. Another check reports that root is required.
    let metadata = match folder.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound || !is_root() => return Ok(()),
        metadata => metadata.with_context(|| format!("read {shown}"))?,
    };
    let is_private = metadata.is_dir() && metadata.uid() == 0 && (metadata.mode() & 0o022) == 0;
    ensure!(is_private, "{shown} is not a folder that only root can write: name a new one with --node-dir");

    if is_root() && !folder.join(MARKER_FILE).try_exists()? {
        let is_empty = fs::read_dir(folder)?.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"));
        ensure!(is_empty, "{shown} is not empty, and not a node's folder: name another one with --node-dir");
    }
    Ok(())
}
