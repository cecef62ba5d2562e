//! The latency of a single client, on a quiet machine and on a busy one.

use super::throughput::{fill, run};
use super::{Sample, Setting};
use crate::load::drive::{Extent, Shape, closed};
use crate::load::report::Report;
use crate::load::work::{Gets, Keys, Puts, VALUE_BYTES};
use crate::servers::Servers;
use anyhow::Result;
use mechi_harness::process::Kind;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

fn puts(setting: &Setting, servers: &Servers) -> Result<Report> {
    run(setting, servers, &servers.leader(), Shape::LONE, Puts::new(Keys::New(0), VALUE_BYTES))
}

fn latencies(name: &str, report: &Report) -> Vec<Sample> {
    let p50 = Sample { value: report.ms(0.5), ..Sample::rate(&format!("{name}_p50"), report) };
    vec![p50, Sample::new(&format!("{name}_p99"), report.ms(0.99))]
}

pub(super) fn lone_put_1(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let servers = Servers::start(&setting.programs, kind, 1, &[])?;
    let mut samples = latencies("lone_put_1", &puts(setting, &servers)?);
    let (count, before) = (setting.scale.spread / 50, servers.context_switches()?);
    let [disk, bare] = floors_ms(count)?;
    samples.extend([Sample::new("fdatasync", disk), Sample::new("bare_put", bare)]);
    closed(&servers.leader(), Shape::LONE, Extent::Count(count), Puts::new(Keys::New(0), VALUE_BYTES), &|| {
        servers.cpu()
    })?;
    let switches = servers.context_switches()?.saturating_sub(before);
    samples.push(Sample::new("lone_put_1_switches", switches as f64 / count as f64));
    Ok(samples)
}

pub(super) fn lone_put_3(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    Ok(latencies("lone_put_3", &puts(setting, &Servers::start(&setting.programs, kind, 3, &[])?)?))
}

/// Single puts and gets, while this process spins on every core.
pub(super) fn busy(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let servers = Servers::start(&setting.programs, kind, 1, &[])?;
    let keys = setting.scale.spread / 100;
    fill(&servers, keys)?;
    let measure = || {
        let gets = run(setting, &servers, &servers.leader(), Shape::LONE, Gets::new(Keys::Random(keys), false))?;
        let samples = [latencies("busy_put", &puts(setting, &servers)?), latencies("busy_get", &gets)].concat();
        Ok(samples.into_iter().map(|sample| Sample { client_us: None, ..sample }).collect())
    };
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism()?.get() {
            // `spin_loop` would tell a hypervisor that the core is not needed.
            scope.spawn(|| {
                while !std::hint::black_box(&is_done).load(Relaxed) {
                    std::hint::black_box(());
                }
            });
        }
        let samples = measure();
        is_done.store(true, Relaxed);
        samples
    })
}

/// The median times of a small write with its fdatasync, and of a request to a server that does nothing else.
fn floors_ms(count: u64) -> Result<[f64; 2]> {
    const SECTOR: [u8; 512] = [1; 512];
    // The file has its blocks already, as a log's segment has.
    let file = tempfile::tempfile()?;
    (0..count).try_for_each(|n| file.write_all_at(&SECTOR, n * 512))?;
    file.sync_all()?;
    let write = |n: u64| file.write_all_at(&SECTOR, n * 512).and_then(|()| file.sync_data());
    let disk = median_ms(count, write)?;

    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (mut server, _) = listener.accept()?;
    [&client, &server].iter().try_for_each(|socket| socket.set_nodelay(true))?;
    // If one side fails, it closes its socket, and so the other ends.
    let bare = std::thread::scope(|scope| {
        scope.spawn(move || {
            (0..count).try_for_each(|n| {
                server.read_exact(&mut [0; VALUE_BYTES])?;
                write(n)?;
                server.write_all(&[1])
            })
        });
        median_ms(count, move |_| client.write_all(&[1; VALUE_BYTES]).and_then(|()| client.read_exact(&mut [0])))
    })?;
    Ok([disk, bare])
}

fn median_ms(count: u64, mut work: impl FnMut(u64) -> io::Result<()>) -> io::Result<f64> {
    let mut times = Vec::new();
    for n in 0..count {
        let began = Instant::now();
        work(n)?;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() / 2].as_secs_f64() * 1e3)
}
