//! What a cluster costs at rest, and at the write rates that most clusters have.

use super::lists::MB;
use super::{Sample, Setting};
use crate::load::drive::{Extent, Shape, closed, open};
use crate::load::work::{Keys, Puts};
use crate::servers::Servers;
use anyhow::Result;
use mechi_harness::process::Kind;
use std::time::Instant;

const MEMBERS: usize = 3;
const CONNECTIONS: usize = 16;
const VALUE_BYTES: usize = 2 << 10;

/// The puts that fill the store, for each ten keys of the steady load.
const FILL_PUTS: u64 = 13;

/// Puts 39,000 times into 20,000 keys, waits for 25 s, measures the rest for 30 s, and then each rate for 10 s.
pub(super) fn quiet(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let servers = Servers::start(&setting.programs, kind, MEMBERS, &[])?;
    let seconds = |count: u32| setting.scale.minute * count / 60;
    let puts = || Puts::new(Keys::Random(setting.scale.objects * 2 / 3), VALUE_BYTES);
    // In a closed loop: on a slow machine, a fixed rate would overload etcd.
    let fill = Extent::Count(setting.scale.objects * FILL_PUTS / 10);
    closed(&servers.endpoints(), Shape { connections: CONNECTIONS, streams: 4 }, fill, puts(), &|| servers.cpu())?;
    std::thread::sleep(seconds(25));
    let (began, cpu, reads) = (Instant::now(), servers.cpu(), servers.disk_reads()?);
    std::thread::sleep(seconds(30));
    let per_second = |amount: f64| amount / began.elapsed().as_secs_f64() / MEMBERS as f64;
    let mut samples = vec![
        Sample::new("rest_cpu", per_second((servers.cpu() - cpu).as_secs_f64() * 1e3)),
        Sample::new("rest_reads", per_second((servers.disk_reads()? - reads) as f64 / 1e3)),
        Sample::new("rest_anonymous", servers.memory()?.anonymous as f64 / MB / MEMBERS as f64),
    ];
    for rate in [100, 1_000] {
        let time = (setting.scale.warm, seconds(10));
        let report = open(&servers.endpoints(), CONNECTIONS, rate.into(), time, puts(), &|| servers.cpu())?;
        samples.push(Sample::new(&format!("rate_{rate}_cpu"), report.server_us()));
        samples.push(Sample::new(&format!("rate_{rate}_p50"), report.ms(0.5)));
    }
    Ok(samples)
}
