//! The throughput and latency of single operations.

use super::{Sample, Setting};
use crate::load::drive::{Extent, Shape, closed, open};
use crate::load::report::Report;
use crate::load::work::{Gets, GuardedTxns, Keys, Puts, VALUE_BYTES, Work};
use crate::servers::Servers;
use crate::soak::load::{BackgroundLoad, SpreadTxns};
use anyhow::{Context, Result};
use mechi_harness::process::Kind;
use std::cell::RefCell;
use std::rc::Rc;

/// Connections of the open loop.
const OPEN_CONNECTIONS: usize = 16;

/// The open loop measures this many times longer than a throughput does, since it reports rare latencies.
const OPEN_TIMES: u32 = 3;

/// The same for the closed loop of [`tail`], which must meet several snapshots.
const TAIL_TIMES: u32 = 4;

/// Runs a closed loop for the configured time.
pub(super) fn run(
    setting: &Setting,
    servers: &Servers,
    to: &[String],
    shape: Shape,
    work: impl Work + 'static,
) -> Result<Report> {
    let extent = Extent::Time(setting.scale.warm, setting.scale.measure);
    closed(to, shape, extent, work, &|| servers.cpu())
}

/// Writes keys 0 to `keys`.
pub(super) fn fill(servers: &Servers, keys: u64) -> Result<Report> {
    let work = Puts::new(Keys::New(0), VALUE_BYTES);
    closed(&servers.leader(), Shape::MANY, Extent::Count(keys), work, &|| servers.cpu())
}

/// Puts by many clients, through the leader or through all members.
fn puts(setting: &Setting, kind: Kind, members: usize, keys: Keys, through_all: bool, metric: &str) -> Result<Report> {
    let servers = Servers::start(&setting.programs, kind, members, &[])?;
    if let Keys::Random(keys) = keys {
        fill(&servers, keys)?;
    }
    let to = if through_all { servers.endpoints() } else { servers.leader() };
    run(setting, &servers, &to, Shape::MANY, Puts::new(keys, VALUE_BYTES)).with_context(|| metric.to_owned())
}

pub(super) fn put_1(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let report = puts(setting, kind, 1, Keys::New(0), false, "put_1")?;
    Ok(vec![Sample::rate("put_1", &report), Sample::new("put_1_cpu", report.server_us())])
}

pub(super) fn put_one_key_1(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    Ok(vec![Sample::rate("put_one_key_1", &puts(setting, kind, 1, Keys::One, false, "put_one_key_1")?)])
}

pub(super) fn put_random_1(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let keys = Keys::Random(setting.scale.spread);
    Ok(vec![Sample::rate("put_random_1", &puts(setting, kind, 1, keys, false, "put_random_1")?)])
}

pub(super) fn put_3(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let report = puts(setting, kind, 3, Keys::New(0), false, "put_3")?;
    Ok(vec![Sample::rate("put_3", &report), Sample::new("put_3_cpu", report.server_us())])
}

pub(super) fn put_3_all(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    Ok(vec![Sample::rate("put_3_all", &puts(setting, kind, 3, Keys::New(0), true, "put_3_all")?)])
}

fn txns(setting: &Setting, kind: Kind, members: usize, metric: &str) -> Result<Vec<Sample>> {
    let servers = Servers::start(&setting.programs, kind, members, &[])?;
    let work = GuardedTxns::new(0, Shape::MANY.clients(), VALUE_BYTES);
    Ok(vec![Sample::rate(metric, &run(setting, &servers, &servers.leader(), Shape::MANY, work)?)])
}

pub(super) fn txn_1(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    txns(setting, kind, 1, "txn_1")
}

pub(super) fn txn_3(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    txns(setting, kind, 3, "txn_3")
}

/// The slowest guarded writes of one saturated member.
pub(super) fn tail(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let servers = Servers::start(&setting.programs, kind, 1, &[])?;
    let work = GuardedTxns::new(0, Shape::MANY.clients(), VALUE_BYTES);
    let extent = Extent::Time(setting.scale.warm, setting.scale.measure * TAIL_TIMES);
    let report = closed(&servers.leader(), Shape::MANY, extent, work, &|| servers.cpu())?;
    Ok(vec![Sample::new("tail_p999", report.ms(0.999)), Sample::new("tail_max", report.ms(1.0))])
}

/// What kube-apiservers do: guarded writes from 16 clients, beside gets, pages, lease renewals and five watches of all keys.
pub(super) fn apiserver(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let servers = Servers::start(&setting.programs, kind, 3, &[])?;
    let keys = (setting.scale.spread / 10).max(1_000);
    let work = Rc::new(RefCell::new(SpreadTxns::new(keys)));
    closed(&servers.leader(), Shape::MANY, Extent::Count(keys), work.clone(), &|| servers.cpu())?;
    work.borrow_mut().spread();
    let background = BackgroundLoad::start(&servers.endpoints(), keys)?;
    let report = run(setting, &servers, &servers.endpoints(), Shape { connections: 4, streams: 4 }, work);
    let mut error = None;
    background.stop(&mut error);
    if let Some(error) = error {
        anyhow::bail!(error);
    }
    Ok(vec![Sample::rate("apiserver", &report?)])
}

/// Puts in an open loop. Both servers get the same rate: half of etcd's maximum.
pub(super) fn half_load(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let rate = setting.half_rate.context("the rate depends on etcd's put_3, which was not measured")?;
    let servers = Servers::start(&setting.programs, kind, 3, &[])?;
    let time = (setting.scale.warm, setting.scale.measure * OPEN_TIMES);
    let work = Puts::new(Keys::New(0), VALUE_BYTES);
    let report = open(&servers.leader(), OPEN_CONNECTIONS, rate, time, work, &|| servers.cpu())?;
    let p50 = Sample { value: report.ms(0.5), ..Sample::rate("half_load_p50", &report) };
    let [p99, p999] =
        [("half_load_p99", 0.99), ("half_load_p999", 0.999)].map(|(name, at)| Sample::new(name, report.ms(at)));
    Ok(vec![p50, p99, p999, Sample::new("half_load_cpu", report.server_us())])
}

fn gets(setting: &Setting, kind: Kind, members: usize, serializable: bool, metric: &str) -> Result<Vec<Sample>> {
    let servers = Servers::start(&setting.programs, kind, members, &[])?;
    let keys = setting.scale.spread;
    fill(&servers, keys)?;
    let work = Gets::new(Keys::Random(keys), serializable);
    Ok(vec![Sample::rate(metric, &run(setting, &servers, &servers.leader(), Shape::MANY, work)?)])
}

pub(super) fn get_1(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    gets(setting, kind, 1, false, "get_1")
}

pub(super) fn get_3(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    gets(setting, kind, 3, false, "get_3")
}

pub(super) fn sget_1(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    gets(setting, kind, 1, true, "sget_1")
}

pub(super) fn sget_3(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    gets(setting, kind, 3, true, "sget_3")
}
