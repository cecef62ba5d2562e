//! The throughput of watch events and lease keep-alives, and the memory of idle watchers.

use super::{Sample, Setting};
use crate::load::drive::Extent;
use crate::load::fanout::{Watchers, fan_out, idle};
use crate::load::lease::keep_alives;
use crate::load::work::VALUE_BYTES;
use crate::servers::Servers;
use anyhow::Result;
use mechi_harness::process::Kind;
use std::time::Duration;

/// Connections of the watchers.
const CONNECTIONS: usize = 10;

/// Idle time between the creation of the last watcher and the reading of the memory.
const SETTLE: Duration = Duration::from_secs(3);

fn watched(setting: &Setting, kind: Kind, watchers: Watchers, metric: &str) -> Result<Vec<Sample>> {
    let servers = Servers::start(&setting.programs, kind, 1, &[])?;
    let time = Extent::Time(setting.scale.warm, setting.scale.measure);
    let report = fan_out(&servers.leader()[0], watchers, time, VALUE_BYTES, &|| servers.cpu())?;
    Ok(vec![Sample::rate(metric, &report)])
}

pub(super) fn watch(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let streams = setting.scale.watchers / CONNECTIONS;
    watched(setting, kind, Watchers { connections: CONNECTIONS, streams, watches: 1 }, "watch")
}

pub(super) fn watch_shared(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let watches = setting.scale.watchers / CONNECTIONS;
    watched(setting, kind, Watchers { connections: CONNECTIONS, streams: 1, watches }, "watch_shared")
}

pub(super) fn keep_alive(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let servers = Servers::start(&setting.programs, kind, 1, &[])?;
    let time = (setting.scale.warm, setting.scale.measure);
    let report = keep_alives(&servers.leader()[0], (16, 16), time, &|| servers.cpu())?;
    Ok(vec![Sample::rate("keep_alive", &report)])
}

/// The memory of idle watchers in bytes.
fn added(setting: &Setting, kind: Kind, watchers: Watchers) -> Result<f64> {
    let servers = Servers::start(&setting.programs, kind, 1, &[])?;
    let before = servers.memory()?.rss();
    let after = idle(&servers.leader()[0], watchers, || {
        std::thread::sleep(SETTLE.min(setting.scale.settle));
        Ok(servers.memory()?.rss())
    })?;
    Ok(after.saturating_sub(before) as f64)
}

pub(super) fn streams(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let watchers = Watchers { connections: 100, streams: setting.scale.idle_streams / 100, watches: 1 };
    Ok(vec![Sample::new("stream_bytes", added(setting, kind, watchers)? / 1e3 / watchers.total() as f64)])
}

pub(super) fn watches(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let watches = setting.scale.idle_watches / CONNECTIONS;
    let watchers = Watchers { connections: CONNECTIONS, streams: 1, watches };
    let added = added(setting, kind, watchers)? / 1e6 * 1e5 / watchers.total() as f64;
    Ok(vec![Sample::new("watch_bytes", added)])
}
