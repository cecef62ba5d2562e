//! Finds everything that keeps this machine from being a node, and says for each what to do. It changes nothing.

use super::host::{self, CGROUPS, FORWARDING};
use super::init::UNSHARE;
use super::layout::{
    CGROUP, DNS_PORT, KUBELET_PORT, LINKS, LOCAL_ADDRESS, Layout, Network, POD_NETWORK, PROXY_HEALTH_PORT,
    PROXY_METRICS_PORT, RELAY_PORT, ROUTE_PROTOCOL, TABLES,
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

/// Marks a folder as a node's.
pub(super) const MARK: &str = "mechi-node";

/// Programs with Debian's packages, which Ubuntu has, too.
const DEBIAN: [(&str, &str); 9] = [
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

/// Programs with the oldest version that works.
const VERSIONS: [(&str, (u32, u32)); 4] =
    [("containerd", (1, 6)), ("nft", (1, 0)), ("kubelet", (1, 31)), ("kube-proxy", (1, 31))];

const KUBERNETES: &str = "micromamba create --yes --prefix ~/kubernetes -c conda-forge kubernetes-node=1.34.3 \
                          && sudo install ~/kubernetes/bin/kubelet ~/kubernetes/bin/kube-proxy /usr/local/bin";

const CAPABILITIES: [(&str, u32); 2] = [("CAP_NET_ADMIN", 12), ("CAP_SYS_ADMIN", 21)];
const CONTROLLERS: [&str; 4] = ["cpu", "cpuset", "memory", "pids"];

/// The findings so far.
#[derive(Default)]
pub(super) struct Problems(Vec<String>);

impl Problems {
    /// Notes an error as a problem.
    pub(super) fn note<T>(&mut self, checked: Result<T>) -> Option<T> {
        checked.map_err(|error| self.0.push(format!("{error:#}"))).ok()
    }

    pub(super) fn into_result(self) -> Result<()> {
        ensure!(self.0.is_empty(), "this machine cannot be a node yet:\n  - {}", self.0.join("\n  - "));
        Ok(())
    }

    /// Checks programs, privileges and cgroups.
    pub(super) async fn check_machine(&mut self) {
        self.note(debian_programs());
        let missing: Vec<_> = ["kubelet", "kube-proxy"].into_iter().filter(|name| find(name).is_none()).collect();
        if !missing.is_empty() {
            self.0.push(format!("not in PATH: {}. Install them with:\n      {KUBERNETES}", missing.join(", ")));
        }
        for (name, oldest) in VERSIONS.into_iter().filter(|(name, _)| find(name).is_some()) {
            self.note(version(name, oldest).await);
        }
        let is_privileged = self.note(privileges().await).is_some();
        self.note(cgroups(is_privileged));
    }

    /// Checks that nothing else uses what the node would change. Without root, it cannot see all of it.
    pub(super) async fn check_conflicts(&mut self, layout: &Layout, knows_services: bool) {
        if is_root() && find("nft").is_some() {
            self.note(tables().await);
        }
        self.note(other_kubelet());
        if find("ip").is_some() {
            self.note(links().await);
            self.note(is_free(POD_NETWORK, "pods get their addresses from it, so use another machine").await);
            if knows_services {
                let advice = "start a new control plane with another one: `up --service-network 10.96.0.0/16`";
                self.note(is_free(layout.services, advice).await);
            }
        }
        self.note(ports(layout.address));
    }
}

pub(super) fn linux() -> Result<()> {
    let reason = "a real node needs the namespaces and cgroups of Linux; `mechi-control up` has simulated nodes";
    ensure!(cfg!(target_os = "linux"), reason);
    Ok(())
}

pub(super) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

pub(super) fn has_capability(bit: u32) -> Result<bool> {
    let status = fs::read_to_string("/proc/self/status").context("read /proc/self/status")?;
    let bits = status.lines().find_map(|line| line.strip_prefix("CapEff:")).context("Linux names no capabilities")?;
    Ok(u64::from_str_radix(bits.trim(), 16)? >> bit & 1 == 1)
}

fn debian_programs() -> Result<()> {
    let mut missing: Vec<_> = DEBIAN.into_iter().filter(|(name, _)| find(name).is_none()).collect();
    if programs::plugin_folder().is_none() {
        missing.push(("the CNI plugins ptp, host-local and loopback", "containernetworking-plugins"));
    }
    if !find("busybox").and_then(|path| is_static(&fs::read(path).ok()?)).unwrap_or(false) {
        missing.push(("a statically linked busybox", "busybox-static"));
    }
    let (names, mut packages): (Vec<_>, Vec<_>) = missing.into_iter().unzip();
    packages.dedup();
    let (names, packages) = (names.join("; "), packages.join(" "));
    ensure!(names.is_empty(), "not in PATH: {names}. On Debian or Ubuntu:\n      sudo apt-get install {packages}");
    Ok(())
}

/// Whether a program in ELF with 64 bits, little-endian, names no dynamic linker.
fn is_static(program: &[u8]) -> Option<bool> {
    const PT_INTERP: usize = 3;
    let number = |at: usize, bytes: usize| {
        Some(program.get(at..at.checked_add(bytes)?)?.iter().rfold(0, |sum, byte| sum << 8 | usize::from(*byte)))
    };
    let (table, size, count) = (number(32, 8)?, number(54, 2)?, number(56, 2)?);
    let is_other = |n: usize| number(table.saturating_add(n * size), 4).is_some_and(|kind| kind != PT_INTERP);
    Some(program.starts_with(b"\x7fELF\x02\x01") && (0..count).all(is_other))
}

async fn version(name: &str, oldest: (u32, u32)) -> Result<()> {
    let said = run(&format!("{name} --version")).await?;
    let parse = |word: &str| {
        let mut numbers = word.trim_start_matches('v').split('.').map(str::parse::<u32>);
        numbers.next()?.ok().zip(numbers.next()?.ok())
    };
    let (major, minor) = oldest;
    let is_new = said.split_whitespace().find_map(parse).is_some_and(|found| found >= oldest);
    ensure!(is_new, "{name} says {:?}: install version {major}.{minor} or later", said.trim());
    Ok(())
}

async fn privileges() -> Result<()> {
    ensure!(is_root(), "containers need root: run this command with sudo");
    let advice = "run it on the machine itself, or in a privileged container";
    for (name, bit) in CAPABILITIES {
        ensure!(has_capability(bit)?, "this process lacks {name}: {advice}");
    }
    ensure!(access(FORWARDING, Access::WRITE_OK).is_ok(), "{FORWARDING} cannot be written: {advice}");
    ensure!(fs::File::open("/dev/kmsg").is_ok(), "the kubelet cannot read /dev/kmsg: {advice}");
    if find("unshare").is_some() {
        run(&format!("{UNSHARE} unshare --version")).await.context(advice)?;
    }
    Ok(())
}

fn cgroups(is_privileged: bool) -> Result<()> {
    let top = Path::new(CGROUPS);
    let (missing, written): (Vec<_>, _) = match fs::read_to_string(top.join("cgroup.controllers")) {
        Ok(all) => (CONTROLLERS.into_iter().filter(|one| !all.split_whitespace().any(|is| is == *one)).collect(), "."),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            (CONTROLLERS.into_iter().filter(|one| !top.join(one).join("tasks").exists()).collect(), "memory")
        }
        Err(error) => bail!("read {CGROUPS}: {error}"),
    };
    let missing = missing.join(", ");
    ensure!(missing.is_empty(), "{CGROUPS} lacks the controllers {missing}: boot with cgroup_enable=NAME for each");
    let is_writable = !is_privileged || access(top.join(written), Access::WRITE_OK).is_ok();
    ensure!(is_writable, "{CGROUPS} cannot be written: run it on the machine itself, or in a privileged container");
    Ok(())
}

fn other_kubelet() -> Result<()> {
    for name in [CGROUP.to_owned(), format!("{CGROUP}.slice")] {
        if let Some(path) = host::cgroups(&name).context(CGROUPS)?.first() {
            bail!("{} belongs to another kubelet: stop it and reboot, or use another machine", path.display());
        }
    }
    Ok(())
}

async fn tables() -> Result<()> {
    let tables = run("nft list tables").await.context("the kernel must have nftables")?;
    match TABLES.into_iter().find(|table| tables.lines().any(|line| line == format!("table {table}"))) {
        Some(table) => bail!("the nftables table {table} belongs to another node: stop it, or use another machine"),
        None => Ok(()),
    }
}

async fn links() -> Result<()> {
    if let Some(link) = ip("link show").await?.iter().find(|link| LINKS.contains(&link.text("ifname"))) {
        bail!("the node needs the name of the link {}: rename that link", link.text("ifname"));
    }
    let has_none =
        !ip("-4 -N route show table all").await?.iter().any(|route| route.text("protocol") == ROUTE_PROTOCOL);
    ensure!(
        has_none,
        "another program marks its routes with the node's protocol {ROUTE_PROTOCOL}: use another machine"
    );
    Ok(())
}

async fn is_free(network: Network, advice: &str) -> Result<()> {
    for route in ip("-4 route show table all").await? {
        let mut ends = [route.text("dst"), route.text("gateway")].into_iter();
        if let Some(used) = ends.find(|end| end.parse().is_ok_and(|end| network.contains(end))) {
            bail!("this machine uses {used}, which is in the cluster's network {network}: {advice}");
        }
    }
    Ok(())
}

fn ports(address: Ipv4Addr) -> Result<()> {
    let mut used = Vec::new();
    for (protocol, address, port) in [
        ("tcp", address, KUBELET_PORT),
        ("tcp", address, PROXY_HEALTH_PORT),
        ("tcp", Ipv4Addr::LOCALHOST, PROXY_METRICS_PORT),
        ("tcp", LOCAL_ADDRESS, RELAY_PORT),
        ("tcp", LOCAL_ADDRESS, DNS_PORT),
        ("udp", LOCAL_ADDRESS, DNS_PORT),
    ] {
        // The node's local address does not exist yet, so it cannot simply try to listen.
        let path = format!("/proc/net/{protocol}");
        let mut sockets = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
        // A socket for all IPv6 addresses takes those of IPv4, too.
        sockets += &host::unless_missing(fs::read_to_string(path + "6"))?.unwrap_or_default();
        let own = format!("{:08X}", u32::from_ne_bytes(address.octets()));
        let ends = [(own, 8), ("0".repeat(8), 8), ("0".repeat(32), 32)];
        if ends.iter().any(|(own, digits)| sockets.contains(&format!(" {own}:{port:04X} {:0digits$}:0000 ", 0))) {
            used.push(format!("{address}:{port}/{protocol}"));
        }
    }
    ensure!(used.is_empty(), "other programs listen on {}: `ss -lntup` names them", used.join(", "));
    Ok(())
}

pub(super) fn own_address(address: Ipv4Addr) -> Result<()> {
    let is_special = address.is_loopback() || address.is_unspecified() || address.is_multicast();
    let is_own = !is_special && !address.is_link_local() && UdpSocket::bind((address, 0)).is_ok();
    ensure!(is_own || address == LOCAL_ADDRESS, "--node-ip {address} is no address of this machine in a network");
    Ok(())
}

/// The folder configures programs that run as root.
pub(super) fn own_folder(folder: &Path) -> Result<()> {
    let shown = folder.display();
    // They separate the options of an overlay's mount.
    let is_plain = folder.to_str().is_some_and(|path| !path.contains([':', ',']));
    ensure!(is_plain, "the node's folder {shown} must have a path in UTF-8 without a colon or a comma");
    let found = match folder.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound || !is_root() => return Ok(()),
        found => found.with_context(|| format!("read {shown}"))?,
    };
    let is_private = found.is_dir() && found.uid() == 0 && found.mode() & 0o022 == 0;
    ensure!(is_private, "{shown} is not a folder that only root can write: name a new one with --node-dir");
    if is_root() && !folder.join(MARK).try_exists()? {
        let is_empty = fs::read_dir(folder)?.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"));
        ensure!(is_empty, "{shown} is not empty, and not a node's folder: name another one with --node-dir");
    }
    Ok(())
}
