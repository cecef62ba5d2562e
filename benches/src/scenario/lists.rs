//! Lists and pages of many keys, and the memory, disk space and restart time of a store with a million keys.

use super::throughput::fill;
use super::{Sample, Setting};
use crate::load::connection::{Connection, Method, frame};
use crate::load::list::{lists, pages};
use crate::load::pool::on_this_thread;
use crate::load::work::key;
use crate::process::{self, Memory};
use crate::servers::Servers;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use mechi_harness::process::Kind;
use mechi_proto::etcdserverpb as pb;
use std::time::{Duration, Instant};

/// Lists of all keys in one run.
const LISTS: usize = 3;

/// Time for a restart.
const RESTART_MAX: Duration = Duration::from_secs(120);

/// Pause between two attempts to read while a server starts.
const RESTART_PAUSE: Duration = Duration::from_millis(5);

pub(super) const MB: f64 = 1e6;

pub(super) fn list_300k(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let servers = Servers::start(&setting.programs, kind, 1, &[])?;
    let keys = setting.scale.some_keys;
    fill(&servers, keys)?;
    listed(setting, &servers, keys, "300k")
}

fn listed(setting: &Setting, servers: &Servers, keys: u64, name: &str) -> Result<Vec<Sample>> {
    let leader = &servers.leader()[0];
    let paged = pages(leader, keys, setting.scale.measure, &|| servers.cpu())?;
    let listed = lists(leader, keys, LISTS, &|| servers.cpu())?;
    let list = Sample::new(&format!("list_{name}"), listed.ms(0.5));
    let cpu = Sample::new(&format!("list_{name}_cpu"), listed.server_us());
    let page = Sample { value: paged.ms(0.5), ..Sample::rate(&format!("page_{name}_p50"), &paged) };
    Ok(vec![list, cpu, page])
}

pub(super) fn million(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let mut servers = Servers::start(&setting.programs, kind, 1, &[])?;
    let keys = setting.scale.many_keys;
    fill(&servers, keys)?;
    std::thread::sleep(setting.scale.settle);
    let live = servers.memory()?;
    let mut samples = memory("rss_1m", live);
    samples.push(Sample::new("disk_1m", servers.disk() as f64 / MB));
    servers.reset_peak()?;
    samples.extend(listed(setting, &servers, keys, "1m")?);
    let extra = servers.memory()?.peak.saturating_sub(live.rss());
    samples.push(Sample::new("list_1m_extra", extra as f64 / MB));

    servers.cluster.stop(0)?;
    let (took, cpu) = restart(&mut servers)?;
    samples.push(Sample::new("restart_1m", took.as_secs_f64() * 1e3));
    samples.push(Sample::new("restart_1m_cpu", cpu.as_secs_f64() * 1e3));
    std::thread::sleep(setting.scale.settle);
    samples.extend(memory("rss_1m_restarted", servers.memory()?));

    servers.cluster.kill(0)?;
    samples.push(Sample::new("restart_1m_killed", restart(&mut servers)?.0.as_secs_f64() * 1e3));
    let whole = lists(&servers.leader()[0], keys, 1, &|| Duration::ZERO);
    whole.context("list after the restarts")?;
    Ok(samples)
}

fn memory(name: &str, memory: Memory) -> Vec<Sample> {
    vec![
        Sample::new(name, memory.rss() as f64 / MB),
        Sample::new(&format!("{name}_anonymous"), memory.anonymous as f64 / MB),
        Sample::new(&format!("{name}_file"), memory.file as f64 / MB),
    ]
}

/// Restarts the only member; returns the time and CPU time from the start of its process to the first linearizable
/// read.
pub(super) fn restart(servers: &mut Servers) -> Result<(Duration, Duration)> {
    restart_and_read(servers, key(0).into())
}

/// Like [`restart`], but reads this key.
pub(super) fn restart_and_read(servers: &mut Servers, key: Bytes) -> Result<(Duration, Duration)> {
    let began = Instant::now();
    servers.cluster.spawn_only(0)?;
    let member = &servers.cluster.members[0];
    let request = frame(&pb::RangeRequest { key, ..Default::default() });
    let took = on_this_thread(async {
        let read = async || {
            let mut connection = Connection::open(&member.endpoint()).await?;
            let count = |response: &[u8]| crate::load::wire::number(response, 4);
            connection.unary(Method::Range, request.clone(), count).await
        };
        loop {
            if let Ok(count) = tokio::time::timeout(RESTART_MAX, read()).await? {
                ensure!(count == 1, "the key does not exist after the restart");
                return Ok(began.elapsed());
            }
            ensure!(
                began.elapsed() < RESTART_MAX,
                "no successful read within {RESTART_MAX:?}; the log:\n{}",
                member.log()
            );
            tokio::time::sleep(RESTART_PAUSE).await;
        }
    })?;
    let cpu = process::cpu(member.pid().context("it runs")?)?;
    Ok((took, cpu))
}
