//! The cost of a Kubernetes cluster's real objects, on one member.

use super::lists::{MB, restart_and_read};
use super::{Sample, Setting};
use crate::objects::{self, PODS, REGISTRY};
use crate::process;
use crate::servers::Servers;
use anyhow::{Context, Result};
use mechi_harness::process::Kind;

/// The pages of the list of pods. For 100,000 pods they have the size with which kube-apiserver fills its caches.
const PAGES: u64 = 10;

pub(super) fn objects(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let mut servers = Servers::start(&setting.programs, kind, 1, &[])?;
    let endpoint = servers.leader().remove(0);

    let cpu_before = servers.cpu();
    let mut peak = 0;
    let (report, inventory) = objects::populate(&endpoint, setting.scale.pods, &|| servers.cpu(), || {
        peak = peak.max(servers.memory()?.anonymous);
        Ok(())
    })?;

    // The CPU time includes the work that a store has put off until after the writes.
    std::thread::sleep(setting.scale.settle);
    let write_cpu = servers.cpu().saturating_sub(cpu_before);
    let memory = servers.memory()?;
    let disk = servers.disk();

    let key = inventory.any_key().context("there are objects")?;
    servers.cluster.stop(0)?;
    let (warm_restart, _) = restart_and_read(&mut servers, key.clone())?;

    servers.cluster.stop(0)?;
    process::uncache(&servers.cluster.data_dir(0))?;
    let (cold_restart, restart_cpu) = restart_and_read(&mut servers, key)?;

    let page_keys = i64::try_from(setting.scale.pods.div_ceil(PAGES))?;
    let list = inventory.list(&endpoint, PODS, page_keys)?;
    let list_cpu = servers.cpu().saturating_sub(restart_cpu);
    inventory.list(&endpoint, REGISTRY, page_keys).context("check all objects")?;

    Ok(vec![
        Sample::new("objects_write_cpu", write_cpu.as_secs_f64() * 1e6 / report.operations as f64),
        Sample::new("objects_disk", disk as f64 / MB),
        Sample::new("objects_rss", memory.rss() as f64 / MB),
        Sample::new("objects_anonymous", memory.anonymous as f64 / MB),
        Sample::new("objects_peak", peak.max(memory.anonymous) as f64 / MB),
        Sample::new("objects_restart", warm_restart.as_secs_f64() * 1e3),
        Sample::new("objects_cold_restart", cold_restart.as_secs_f64() * 1e3),
        Sample::new("objects_cold_list", list.as_secs_f64() * 1e3),
        Sample::new("objects_cold_list_cpu", list_cpu.as_secs_f64() * 1e3),
    ])
}
