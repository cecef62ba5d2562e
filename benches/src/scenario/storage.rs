//! Memory, disk space and restarts with history, with much data, and with none.

use super::lists::{MB, restart};
use super::throughput::run;
use super::{Sample, Setting};
use crate::load::drive::{Extent, Shape, closed, open};
use crate::load::pool::on_this_thread;
use crate::load::report::Report;
use crate::load::work::{Gets, KEY_BYTES, Keys, Puts};
use crate::servers::Servers;
use anyhow::{Context, Result, anyhow};
use mechi_harness::client::{Client, revision};
use mechi_harness::memory_group::MemoryGroup;
use mechi_harness::process::Kind;
use mechi_proto::etcdserverpb as pb;
use std::time::{Duration, Instant};

/// A control plane's steady load: puts per second, and bytes of each value.
const STEADY_RATE: f64 = 1_000.0;
const STEADY_VALUE_BYTES: usize = 2 << 10;

/// Measurements of memory and disk space in each minute of it.
const SAMPLES_PER_MINUTE: u32 = 60;

/// With its key and revisions, five million such records have 8 GiB.
const HUGE_VALUE_BYTES: usize = 1_680;

/// The huge store is filled in so many parts; the first and the last are compared.
const HUGE_PARTS: u64 = 4;

/// What a server holds at one moment of the steady load.
#[derive(Clone, Copy, Default)]
struct Held {
    /// Revisions after the last compaction.
    revisions: i64,
    anonymous: u64,
    /// Bytes of sled's files, or of etcd's database.
    files: u64,
}

fn put(servers: &Servers, keys: Keys, count: u64, value_bytes: usize) -> Result<Report> {
    closed(&servers.leader(), Shape::MANY, Extent::Count(count), Puts::new(keys, value_bytes), &|| servers.cpu())
}

/// Overwrites random keys at a steady rate. Each period, a compaction keeps one period; it runs for two and a minute.
fn steady_load(setting: &Setting, kind: Kind, minutes: u32) -> Result<Vec<Held>> {
    let (servers, keys, minute) =
        (Servers::start(&setting.programs, kind, 1, &[])?, setting.scale.objects, setting.scale.minute);
    put(&servers, Keys::New(0), keys, STEADY_VALUE_BYTES)?;
    let (leader, length, began) = (servers.leader(), 2 * minutes + 1, Instant::now());
    let observe = async {
        let mut client = Client::connect(&leader[0]).await?;
        let mut period_began = revision(client.get("none").await?.header);
        let (mut held, mut compacted) = (Vec::new(), period_began);
        for sample in 1..length * SAMPLES_PER_MINUTE {
            tokio::time::sleep_until((began + minute * sample / SAMPLES_PER_MINUTE).into()).await;
            let now = revision(client.get("none").await?.header);
            let parts = servers.disk_parts();
            let files = parts.get(if kind == Kind::Mechi { "store" } else { "snap" }).copied().unwrap_or(0);
            held.push(Held { revisions: now - compacted, anonymous: servers.memory()?.anonymous, files });
            if sample % (minutes * SAMPLES_PER_MINUTE) == 0 {
                compacted = std::mem::replace(&mut period_began, now);
                client.kv.compact(pb::CompactionRequest { revision: compacted, physical: false }).await?;
            }
        }
        Ok(held)
    };
    std::thread::scope(|scope| {
        let puts = || Puts::new(Keys::Random(keys), STEADY_VALUE_BYTES);
        let to = &leader;
        let load = scope
            .spawn(move || open(to, 16, STEADY_RATE, (Duration::ZERO, minute * length), puts(), &Duration::default));
        let held = on_this_thread(observe);
        load.join().map_err(|_| anyhow!("the load has panicked"))?.and(held)
    })
}

fn peak(held: &[Held]) -> Held {
    held.iter().fold(Held::default(), |peak, one| Held {
        revisions: peak.revisions.max(one.revisions),
        anonymous: peak.anonymous.max(one.anonymous),
        files: peak.files.max(one.files),
    })
}

/// The peak of the files, as a multiple of the peak of the uncompacted bytes.
fn files_ratio(setting: &Setting, peak: Held) -> f64 {
    let records = setting.scale.objects as f64 + peak.revisions as f64;
    peak.files as f64 / (records * (KEY_BYTES + STEADY_VALUE_BYTES) as f64)
}

pub(super) fn steady(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let peak = peak(&steady_load(setting, kind, 1)?);
    let memory = Sample::new("steady_anonymous", peak.anonymous as f64 / MB);
    Ok(vec![memory, Sample::new("steady_files", files_ratio(setting, peak))])
}

/// Compares the peaks of the whole run with those of its first two minutes, which is the history of [`steady`].
pub(super) fn steady_5(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let held = steady_load(setting, kind, 5)?;
    let (early, whole) = (peak(&held[..2 * SAMPLES_PER_MINUTE as usize]), peak(&held));
    let bytes = (whole.anonymous - early.anonymous) as f64 / (whole.revisions - early.revisions).max(1) as f64;
    Ok(vec![
        Sample::new("steady_5_anonymous", whole.anonymous as f64 / MB),
        Sample::new("steady_5_revision", bytes),
        Sample::new("steady_5_files", files_ratio(setting, whole)),
    ])
}

pub(super) fn gibibyte(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let mut servers = Servers::start(&setting.programs, kind, 1, &[])?;
    put(&servers, Keys::New(0), setting.scale.large_values, 4 << 10)?;
    servers.cluster.kill(0)?;
    let (took, cpu) = restart(&mut servers)?;
    std::thread::sleep(setting.scale.settle);
    Ok(vec![
        Sample::new("restart_1g", took.as_secs_f64() * 1e3),
        Sample::new("restart_1g_cpu", cpu.as_secs_f64() * 1e3),
        Sample::new("restart_1g_settled_cpu", servers.cpu().as_secs_f64() * 1e3),
    ])
}

/// Puts shuffled keys into a server whose cgroup has a quarter of their bytes, and then reads random ones.
pub(super) fn huge(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    // etcd's index does not fit: the kernel kills it before it has three quarters of the keys. So it gets more.
    let share = if kind == Kind::Mechi { 1 } else { 2 };
    let group = setting.scale.huge_memory.map(|bytes| MemoryGroup::make("huge", bytes * share)).transpose()?;
    let mut servers = Servers::start(&setting.programs, kind, 1, &["--quota-backend-bytes=34359738368"])?;
    if let Some(group) = &group {
        servers.cluster.stop(0)?;
        servers.cluster.members[0].wrapper = group.enter();
        servers.cluster.spawn(0)?;
    }
    let (keys, part) = (setting.scale.huge_keys, setting.scale.huge_keys / HUGE_PARTS);
    let fill = |n: u64| put(&servers, Keys::Shuffled { next: n * part, keys }, part, HUGE_VALUE_BYTES);
    let parts = (0..HUGE_PARTS).map(|n| fill(n).with_context(|| format!("after {} keys", n * part)));
    let parts = parts.collect::<Result<Vec<_>>>()?;
    let (first, last) = (parts[0].server_us(), parts[parts.len() - 1].server_us());
    std::thread::sleep(setting.scale.settle);
    let gets = run(setting, &servers, &servers.leader(), Shape::LONE, Gets::new(Keys::Random(keys), false))?;
    Ok(vec![
        Sample::new("huge_put_cpu", last),
        Sample::new("huge_put_growth", last / first.max(f64::EPSILON)),
        Sample::new("huge_get_cpu", gets.server_us()),
        Sample::new("huge_anonymous", servers.memory()?.anonymous as f64 / MB),
    ])
}

pub(super) fn empty(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let began = Instant::now();
    let servers = Servers::start(&setting.programs, kind, 1, &[])?;
    let took = began.elapsed();
    std::thread::sleep(setting.scale.settle);
    Ok(vec![
        Sample::new("empty_start", took.as_secs_f64() * 1e3),
        Sample::new("empty_rss", servers.memory()?.rss() as f64 / MB),
        Sample::new("empty_disk", servers.disk() as f64 / MB),
    ])
}
