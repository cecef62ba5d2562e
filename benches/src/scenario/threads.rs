//! The CPU time that each thread of a saturated leader spends on a guarded write.

use super::{Sample, Setting};
use crate::load::drive::{Extent, Shape, closed};
use crate::load::pool::on_this_thread;
use crate::load::prefix_watch::PrefixWatch;
use crate::load::work::{GuardedTxns, PREFIX, VALUE_BYTES};
use crate::process;
use crate::servers::Servers;
use anyhow::{Context, Result};
use mechi_harness::process::Kind;
use std::collections::BTreeMap;
use std::time::Duration;

/// The threads of which a member has one, however many cores it has.
const SINGLE_THREADS: [&str; 5] = ["driver", "wal", "apply", "keeper", "watch"];

pub(super) fn threads(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    // Go runs any work on any thread.
    if kind == Kind::Etcd {
        return Ok(Vec::new());
    }

    let servers = Servers::start(&setting.programs, kind, 3, &[])?;
    let pid = servers.leader_pid()?;
    let writes = setting.scale.some_keys;

    let process_before = process::cpu(pid)?;
    let before = process::threads(pid)?;
    write_watched(servers.leader(), writes)?;
    let after = process::threads(pid)?;
    let process_cpu = process::cpu(pid)? - process_before;
    servers.leader_pid().context("after the writes")?;

    let per_write = |cpu: Duration| cpu.as_secs_f64() * 1e6 / writes as f64;
    let mut by_name = BTreeMap::<&str, f64>::new();
    for (id, thread) in &after {
        let name = if thread.name.starts_with("tokio") { "connections" } else { &thread.name };
        let earlier = before.get(id).map_or(Duration::ZERO, |thread| thread.cpu);
        *by_name.entry(name).or_default() += per_write(thread.cpu.saturating_sub(earlier));
    }

    let mut samples = Vec::new();
    for name in SINGLE_THREADS.into_iter().chain(["connections"]) {
        let cpu = by_name.get(name).with_context(|| format!("the leader has no thread for {name}"))?;
        samples.push(Sample::new(&format!("thread_{name}"), *cpu));
    }

    // The process's time includes the threads that have ended, but is rounded to ticks.
    let named: f64 = samples.iter().map(|sample| sample.value).sum();
    let all = per_write(process_cpu).max(named);
    let busiest = SINGLE_THREADS.iter().map(|name| by_name[name]).fold(0.0, f64::max);
    samples.push(Sample::new("thread_others", all - named));
    samples.push(Sample::new("thread_all", all));
    samples.push(Sample::new("thread_busiest", busiest));
    Ok(samples)
}

/// Sends guarded writes from many clients, and waits until one watcher has received them all.
fn write_watched(leader: Vec<String>, writes: u64) -> Result<()> {
    on_this_thread(async {
        let mut watch = PrefixWatch::open(&leader[0], &[PREFIX]).await?;
        let work = GuardedTxns::new(0, Shape::MANY.clients(), VALUE_BYTES);
        let write = move || closed(&leader, Shape::MANY, Extent::Count(writes), work, &Duration::default);

        tokio::task::spawn_blocking(write).await??;
        watch.wait_for(writes).await
    })
}
