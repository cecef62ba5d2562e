//! Makes and undoes the changes that a node needs on its machine: links, routes, packet filters, cgroups and folders.
//!
//! A node may be killed at any step, and must not leave the machine permanently changed. So a record of the machine's
//! original state is written before the first change, and removed after the last change is undone. Each undo step is
//! idempotent, and also works if its change was never made. The next start, or `node undo`, can therefore clean up
//! after a killed node.
//!
//! The node changes only what is its own, and filters only the packets of pods and Services. It needs IP forwarding,
//! but leaves that setting to the administrator: other programs, such as Docker, may come to rely on it at any time.
//!
//! Two file locks coordinate this. The *node lock* gives one process the right to change the machine. The *programs
//! lock* is held as long as any of the node's programs (containerd, the kubelet, kube-proxy) or containers is alive. An
//! undo waits for the programs lock.

use super::layout::{
    CGROUP, DNS_PORT, KUBELET_PORT, LINKS, LOCAL_ADDRESS, Layout, MOUNTS, OWN_TABLE, POD_NETWORK, PRIVATE_FOLDER,
    PROXY_HEALTH_PORT, PROXY_METRICS_PORT, RELAY_PORT, ROUTE_PROTOCOL, RUN_FOLDER, TABLES, parse_route_end,
};
use super::limits::{CGROUP_DEPTH_MAX, POLL_INTERVAL, STOP_TIMEOUT};
use super::programs::{self, ip, nft, run};
use crate::files::{replace, try_lock};
use anyhow::{Context as _, Result, bail, ensure};
use mechi_model::json::Json;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use tokio::time::{Instant, sleep};

pub(super) const CGROUPS: &str = "/sys/fs/cgroup";

pub(super) const ALREADY_RUNNING: &str = "a node runs on this machine already, and there can be only one";

// Files in `RUN_FOLDER`.
const RECORD: &str = "changes.json";
const NODE_LOCK: &str = "node.lock";
const PROGRAMS_LOCK: &str = "programs.lock";

/// What [`Host::change`] does, for the user.
pub(super) fn describe(layout: &Layout) -> String {
    let Layout { name, address, services, folder } = layout;
    let points = MOUNTS.map(|mount| mount.point).join(", ");
    let tables = TABLES.join(", ");
    format!(
        "The node {name} ({address}) changes this machine as follows, and undoes it when it stops:
  links      {}, with the address {LOCAL_ADDRESS}; a veth for each pod
  routes     to {POD_NETWORK} (pods) and {services} (Services)
  nftables   the tables {tables}
  iptables   two rules that accept the packets of pods, if FORWARD drops packets (as with Docker)
  ports      {address}:{KUBELET_PORT} and :{PROXY_HEALTH_PORT}; {LOCAL_ADDRESS}:{DNS_PORT} and :{RELAY_PORT}; \
         127.0.0.1:{PROXY_METRICS_PORT} and a free one
  cgroups    {CGROUP}
  folders    empty, where missing: {points}
It keeps images, volumes, logs and credentials in {}, and two lock files in {RUN_FOLDER}.
Whoever can create pods in the cluster can become root on this machine.",
        LINKS.join(" and "),
        folder.display(),
    )
}

/// The machine's state before the node changed it.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    /// Whether the node adds accept rules to iptables, which it does if the machine drops forwarded packets by default.
    has_forward_rules: bool,
    /// The mount points that did not exist.
    made_folders: Vec<PathBuf>,
}

/// Holds the node lock, and with it the exclusive right to change the machine.
pub(super) struct Host {
    _lock: File,
}

fn run_file(name: &str) -> PathBuf {
    Path::new(RUN_FOLDER).join(name)
}

/// Whether a node's changes are in effect, either because the node is running or because it was killed.
pub(super) fn is_changed() -> Result<bool> {
    run_file(RECORD).try_exists().with_context(|| format!("read {RUN_FOLDER}"))
}

/// Whether a node runs. Only root can tell.
pub(super) fn is_running() -> Result<bool> {
    Ok(run_file(NODE_LOCK).try_exists()? && try_lock(&run_file(NODE_LOCK))?.is_none())
}

impl Host {
    /// Takes the node lock.
    ///
    /// # Errors
    ///
    /// Fails if a node runs.
    pub(super) async fn take() -> Result<Self> {
        create_folder(Path::new(RUN_FOLDER), 0o711)?;

        // Another process may hold the lock briefly in `is_running`, so retry before concluding that a node is running.
        for _ in 0..3 {
            if let Some(lock) = try_lock(&run_file(NODE_LOCK))? {
                return Ok(Self { _lock: lock });
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!(ALREADY_RUNNING)
    }

    /// Waits until the programs of an earlier start have ended, and takes the programs lock.
    pub(super) async fn lock_programs(&self) -> Result<File> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        loop {
            if let Some(lock) = try_lock(&run_file(PROGRAMS_LOCK))? {
                return Ok(lock);
            }
            ensure!(Instant::now() < deadline, "the node's processes have not ended after {STOP_TIMEOUT:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records the machine's state, and then makes the changes that [`describe`] lists.
    pub(super) async fn change(&self, layout: &Layout) -> Result<()> {
        let record = Record::of_machine().await?;
        replace(&run_file(RECORD), &serde_json::to_string(&record)?)?;

        create_folder(Path::new(PRIVATE_FOLDER), 0o700)?;
        for mount in MOUNTS {
            create_folder(Path::new(mount.point), 0o755)?;
            create_folder(&layout.folder.join(mount.source), 0o755)?;
        }

        nft(&table_script(layout)).await?;
        add_link_and_routes(layout).await?;
        if record.has_forward_rules {
            for rule in forward_rules() {
                run(&format!("iptables --wait --insert {rule}")).await?;
            }
        }
        Ok(())
    }

    /// Undoes the recorded changes, once the node's programs have ended. Returns whether there were any.
    pub(super) async fn undo(&self) -> Result<bool> {
        let Some(bytes) = unless_missing(fs::read(run_file(RECORD)))? else { return Ok(false) };
        let record: Record = serde_json::from_slice(&bytes).with_context(|| format!("read {RUN_FOLDER}/{RECORD}"))?;
        let _programs_lock = self.lock_programs().await?;

        // A step that fails does not keep the others from running.
        let results = [undo_filters(&record).await, undo_links().await, undo_cgroups().await, undo_folders(&record)];
        let errors: Vec<String> =
            results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
        ensure!(errors.is_empty(), "{}; `mechi-control node undo` tries again", errors.join("; "));

        fs::remove_file(run_file(RECORD))?;
        Ok(true)
    }
}

impl Record {
    async fn of_machine() -> Result<Self> {
        let mut made_folders = Vec::new();
        for mount in MOUNTS {
            if !Path::new(mount.point).try_exists()? {
                made_folders.push(PathBuf::from(mount.point));
            }
        }

        Ok(Self { has_forward_rules: drops_forwarded_packets().await, made_folders })
    }
}

fn create_folder(path: &Path, mode: u32) -> Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path).with_context(|| format!("create {}", path.display()))
}

async fn add_link_and_routes(layout: &Layout) -> Result<()> {
    let [link, peer] = LINKS;
    run(&format!("ip link add {link} up type veth peer name {peer}")).await?;
    run(&format!("ip link set {peer} up")).await?;

    // With `scope host`, the kernel never picks this address as the source of outgoing packets.
    run(&format!("ip address add {LOCAL_ADDRESS}/32 dev {link} scope host")).await?;
    run(&format!("ip route add unreachable {POD_NETWORK} proto {ROUTE_PROTOCOL}")).await?;

    // kube-proxy's rules rewrite Service addresses, but without a route the kernel rejects a connection before they
    // run.
    let Layout { address, services, .. } = layout;
    run(&format!("ip route add {services} dev {link} src {address} proto {ROUTE_PROTOCOL}")).await?;
    Ok(())
}

/// The script that adds the node's own table to nftables. The module `network` fills its chains `host-ports` and
/// `hairpins`. A hairpin is a connection from a pod to its own host port.
fn table_script(layout: &Layout) -> String {
    // If the node has no external address, other machines may reach pods only through the machine's own ports.
    let forward = if layout.address == LOCAL_ADDRESS {
        let networks = format!("{{ {POD_NETWORK}, {} }}", layout.services);
        format!("iifname != \"veth*\" ct state new ct original ip daddr {networks} drop")
    } else {
        String::new()
    };

    format!(
        r#"table {OWN_TABLE} {{
  chain host-ports {{ }}
  chain hairpins {{ }}
  chain input {{
    type filter hook input priority 0
    ip daddr {LOCAL_ADDRESS} iifname != "lo" iifname != "veth*" drop
  }}
  chain forward {{
    type filter hook forward priority 0
    {forward}
  }}
  chain prerouting {{
    type nat hook prerouting priority -90
    fib daddr type local jump host-ports
  }}
  chain output {{
    type nat hook output priority -90
    ip daddr != 127.0.0.0/8 fib daddr type local jump host-ports
  }}
  chain postrouting {{
    type nat hook postrouting priority 110
    ip saddr {POD_NETWORK} ip daddr != {POD_NETWORK} masquerade
    ct status dnat jump hairpins
  }}
}}
"#
    )
}

/// Whether iptables drops forwarded packets by default, as Docker makes it do.
///
/// An accept rule in the node's own nftables table cannot override that drop, so the node then needs rules in iptables
/// too. If iptables is missing or fails, we assume that there is no such policy.
async fn drops_forwarded_packets() -> bool {
    run("iptables --wait --list-rules FORWARD").await.is_ok_and(|rules| rules.contains("-P FORWARD DROP"))
}

/// The rules of iptables that accept the packets from and to pods.
fn forward_rules() -> [String; 2] {
    ["source", "destination"].map(|end| format!("FORWARD --{end} {POD_NETWORK} --jump ACCEPT"))
}

async fn undo_filters(record: &Record) -> Result<()> {
    // Deleting a missing table is an error, so add each table first, which does nothing if it exists.
    nft(&TABLES.map(|table| format!("add table {table}\ndelete table {table}\n")).concat()).await?;

    if record.has_forward_rules {
        for rule in forward_rules() {
            let mut check = programs::parse(&format!("iptables --wait --check {rule}"));
            // Only this exit code proves that the rule is absent.
            let is_absent = programs::output(&mut check, programs::NO_INPUT).await?.status.code() == Some(1);
            if !is_absent {
                run(&format!("iptables --wait --delete {rule}")).await?;
            }
        }
    }
    Ok(())
}

async fn undo_links() -> Result<()> {
    run(&format!("ip -4 route flush proto {ROUTE_PROTOCOL}")).await?;

    // Deleting one end of a veth pair deletes both ends.
    let [own_link, _] = LINKS;
    if ip("link show").await?.iter().any(|link| link.text("ifname") == own_link) {
        run(&format!("ip link delete {own_link}")).await?;
    }

    // The kernel removes a pod's veth asynchronously after the pod's last process exits, so wait for that.
    let deadline = Instant::now() + STOP_TIMEOUT;
    while let Some(link) = any_pod_link().await? {
        ensure!(Instant::now() < deadline, "the link {link} of a pod still exists");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The name of a veth that still has a route to a pod.
async fn any_pod_link() -> Result<Option<String>> {
    for route in ip("-4 route show table all").await? {
        let leads_to_pod =
            parse_route_end(route.text("dst")).is_some_and(|destination| POD_NETWORK.contains(&destination));
        if leads_to_pod && route.text("dev").starts_with("veth") {
            return Ok(Some(route.text("dev").to_owned()));
        }
    }
    Ok(None)
}

/// The cgroups of this name that exist, in every hierarchy.
pub(super) fn cgroups(name: &str) -> Result<Vec<PathBuf>> {
    // cgroup v2 has a single hierarchy. cgroup v1 has several, each in its own folder.
    let top = Path::new(CGROUPS);
    let is_version_2 = top.join("cgroup.controllers").try_exists()?;
    let hierarchies = if is_version_2 {
        vec![top.to_owned()]
    } else {
        fs::read_dir(top)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?
    };

    Ok(hierarchies.iter().map(|hierarchy| hierarchy.join(name)).filter(|path| path.is_dir()).collect())
}

async fn undo_cgroups() -> Result<()> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    for cgroup in cgroups(CGROUP)? {
        while let Err(error) = unless_missing(remove_cgroup(&cgroup, CGROUP_DEPTH_MAX)) {
            // A cgroup is busy until its last process has ended.
            let may_retry = error.kind() == ErrorKind::ResourceBusy && Instant::now() < deadline;
            ensure!(may_retry, "remove the cgroup {}: {error}", cgroup.display());
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Removes a cgroup and its children. Only the folders need removing: the kernel deletes their control files.
fn remove_cgroup(path: &Path, levels_left: usize) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if levels_left > 0 && entry.file_type()?.is_dir() {
            remove_cgroup(&entry.path(), levels_left - 1)?;
        }
    }
    fs::remove_dir(path)
}

fn undo_folders(record: &Record) -> Result<()> {
    // Recursive removal cannot delete data in a volume, because volumes were mounted only in the programs' own
    // namespace.
    unless_missing(fs::remove_dir_all(PRIVATE_FOLDER)).with_context(|| format!("remove {PRIVATE_FOLDER}"))?;

    for folder in &record.made_folders {
        match unless_missing(fs::remove_dir(folder)) {
            Ok(_) => {}
            // Another program has begun to use the folder.
            Err(error) if matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::ResourceBusy) => {}
            Err(error) => return Err(error).with_context(|| format!("remove {}", folder.display())),
        }
    }
    Ok(())
}

/// Turns the error of a missing file into `None`.
pub(super) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
