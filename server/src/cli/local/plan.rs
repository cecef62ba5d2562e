//! The layout of a local cluster: derived from the arguments, and stored in its folder for later starts.

use super::arguments::{Arguments, BASE_PORT, MEMBERS};
use crate::limits::LOCAL_PLAN_BYTES_MAX;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::limits::MEMBERS_MAX;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::net::TcpListener;
use std::path::Path;

/// The file that stores the plan. It also identifies a folder as that of a local cluster.
const FILE: &str = "mechi-local.json";

/// Ports of each member: for clients and for peers.
const PORTS_PER_MEMBER: u16 = 2;

/// The `--base-port` that asks for any free ports.
const ANY_PORTS: u16 = 0;

/// One member's ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// The port for clients.
    pub client: u16,
    /// The port for the other members.
    pub peer: u16,
}

/// A local cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The members' ports; member n, counted from 1, is called `mN`.
    pub members: Vec<Ports>,
}

impl Plan {
    /// Finds the cluster in `dir` again, or plans a new one there.
    ///
    /// # Errors
    ///
    /// The folder belongs to another program, its cluster contradicts the arguments, or a port is in use.
    pub fn find_or_make(dir: &Path, arguments: &Arguments) -> Result<Self> {
        let path = dir.join(FILE);
        if let Some(text) = read(&path)? {
            let plan = Self::decode(&text).with_context(|| format!("read {}", path.display()))?;
            plan.check_restart(dir, arguments)?;
            return Ok(plan);
        }

        let shown = dir.display();
        let mut entries = fs::read_dir(dir).with_context(|| format!("list {shown}"))?;
        let has_other_files = entries.any(|entry| entry.is_ok_and(|entry| entry.file_name() != "lock"));
        ensure!(
            !has_other_files,
            "{shown} is not empty and not a local cluster's, which has {FILE}: name another folder"
        );

        let plan = Self::make(arguments)?;
        write(dir, &plan.encode())?;
        Ok(plan)
    }

    /// Checks that this cluster, which `dir` holds, can be started again with these arguments.
    fn check_restart(&self, dir: &Path, arguments: &Arguments) -> Result<()> {
        let shown = dir.display();
        ensure!(arguments.restore.is_none(), "{shown} holds a cluster: leave --restore out, or name a new folder");

        let members = self.members.len();
        if arguments.members.is_some_and(|wanted| wanted != members) {
            bail!("{shown} holds a cluster of {members} members: leave --members out, or name another folder");
        }

        let base = self.members.first().map_or(0, |ports| ports.client);
        if arguments.base_port.is_some_and(|wanted| wanted != ANY_PORTS && wanted != base) {
            bail!(
                "{shown} holds a cluster that began at port {base}, and its members know each other by their ports: \
                 leave --base-port out, or name another folder"
            );
        }

        if !arguments.sockets {
            self.check_ports("its members know each other by their ports, so stop what listens there")?;
        }
        Ok(())
    }

    /// Undoes the planning of a new cluster.
    pub fn remove(dir: &Path) -> std::io::Result<()> {
        fs::remove_file(dir.join(FILE))
    }

    fn make(arguments: &Arguments) -> Result<Self> {
        let count = arguments.members.unwrap_or(MEMBERS);
        let members = match arguments.base_port.unwrap_or(BASE_PORT) {
            ANY_PORTS => free_ports(count)?,
            base => consecutive_ports(base, count)
                .with_context(|| format!("--base-port {base} leaves no room for the ports of {count} members"))?,
        };

        let plan = Self { members };
        if !arguments.sockets {
            plan.check_ports("stop what listens there (another local cluster?), or give another --base-port")?;
        }
        Ok(plan)
    }

    /// Binds every port for a moment, so that a port in use is reported here and not by one of many members.
    fn check_ports(&self, advice: &str) -> Result<()> {
        for port in self.members.iter().flat_map(|ports| [ports.client, ports.peer]) {
            if let Err(error) = TcpListener::bind(("127.0.0.1", port)) {
                bail!("port {port} cannot be used ({error}): {advice}");
            }
        }
        Ok(())
    }

    fn encode(&self) -> String {
        let members = self.members.iter().map(|ports| json!({ "client": ports.client, "peer": ports.peer }));
        format!("{:#}\n", json!({ "format": 1, "members": members.collect::<Vec<_>>() }))
    }

    fn decode(text: &str) -> Result<Self> {
        let value: Value = serde_json::from_str(text)?;
        ensure!(value["format"] == 1, "its format is not known to this version");

        let mut members = Vec::new();
        for member in value["members"].as_array().context("it has no members")? {
            members.push(Ports { client: decode_port(&member["client"])?, peer: decode_port(&member["peer"])? });
        }
        ensure!((1..=MEMBERS_MAX).contains(&members.len()), "it has {} members", members.len());
        Ok(Self { members })
    }
}

fn decode_port(value: &Value) -> Result<u16> {
    value.as_u64().and_then(|port| u16::try_from(port).ok()).context("a port is missing")
}

/// The ports of `count` members from `base` on; `None` if they would exceed the highest port.
fn consecutive_ports(base: u16, count: usize) -> Option<Vec<Ports>> {
    let mut members = Vec::new();
    for n in 0..count as u16 {
        let client = base.checked_add(n * PORTS_PER_MEMBER)?;
        members.push(Ports { client, peer: client.checked_add(1)? });
    }
    Some(members)
}

/// Lets the system choose the ports of `count` members.
fn free_ports(count: usize) -> Result<Vec<Ports>> {
    // Keep each port bound until all are chosen, so that they differ.
    let mut held = Vec::new();
    let mut ports = BTreeSet::new();
    while ports.len() < count * usize::from(PORTS_PER_MEMBER) {
        let listener = TcpListener::bind("127.0.0.1:0").context("find a free port")?;
        ports.insert(listener.local_addr()?.port());
        held.push(listener);
    }

    let ports: Vec<u16> = ports.into_iter().collect();
    Ok(ports.as_chunks().0.iter().map(|&[client, peer]| Ports { client, peer }).collect())
}

fn read(path: &Path) -> Result<Option<String>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.with_context(|| format!("open {}", path.display()))?,
    };
    let mut text = String::new();
    file.take(LOCAL_PLAN_BYTES_MAX).read_to_string(&mut text).with_context(|| format!("read {}", path.display()))?;
    Ok(Some(text))
}

/// Writes a temporary file and renames it, so that an interrupted start leaves no partial plan.
fn write(dir: &Path, text: &str) -> Result<()> {
    let path = dir.join(FILE);
    let new = dir.join(format!("{FILE}.tmp"));
    fs::write(&new, text)
        .and_then(|()| File::open(&new)?.sync_all())
        .and_then(|()| fs::rename(&new, &path))
        .and_then(|()| File::open(dir)?.sync_all())
        .with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn arguments(args: &[&str]) -> Result<Arguments> {
        Ok(Arguments::try_parse_from(args)?)
    }

    #[test]
    fn a_second_start_finds_the_ports_again_and_contradictions_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let first = Plan::find_or_make(dir.path(), &arguments(&["--base-port=0", "--members=3"]).unwrap()).unwrap();
        assert_eq!(Plan::find_or_make(dir.path(), &arguments(&[]).unwrap()).unwrap(), first);
        assert_eq!(Plan::find_or_make(dir.path(), &arguments(&["--base-port=0"]).unwrap()).unwrap(), first);
        let refused =
            |args: &[&str]| Plan::find_or_make(dir.path(), &arguments(args).unwrap()).unwrap_err().to_string();
        assert!(refused(&["--members=5"]).contains("holds a cluster of 3 members"));
        assert!(refused(&["--base-port=1"]).contains("holds a cluster that began at port"));
        let _taken = TcpListener::bind(("127.0.0.1", first.members[1].peer)).unwrap();
        assert!(refused(&[]).contains(&format!("port {} cannot be used", first.members[1].peer)));
        fs::remove_file(dir.path().join(FILE)).unwrap();
        fs::write(dir.path().join("letter"), "").unwrap();
        assert!(refused(&[]).contains("not a local cluster's"));
    }
}
