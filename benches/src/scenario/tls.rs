//! The CPU time that TLS with client certificates adds to a put.

use super::{Sample, Setting};
use crate::load::library::{add_tls_listener, puts};
use crate::process::cpu;
use anyhow::{Context, Result};
use mechi_client::Config;
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server};

const CLIENTS: u64 = 16;

/// Both listeners of one server take turns, so that changes of the machine's speed affect both.
const TURNS: u64 = 10;

pub(super) fn tls(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let (home, port) = (tempfile::tempdir()?, Port::keep());
    let mut server = Server::at(kind, home.path(), &[]);
    server.program = Some(setting.programs.of(kind).to_owned());
    let configs = [Config::new([server.endpoint()]), add_tls_listener(&mut server, &port)?];
    server.spawn()?;
    let (pid, count) = (server.pid().context("it runs")?, setting.scale.spread / 5 / TURNS);
    let mut samples = vec![Sample::new("plain_cpu", 0.0), Sample::new("tls_cpu", 0.0)];
    for _ in 0..TURNS {
        for (config, sample) in configs.iter().zip(&mut samples) {
            let before = cpu(pid)?;
            puts(config.clone(), CLIENTS, count)?;
            sample.value += (cpu(pid)? - before).as_secs_f64() * 1e6 / (count * TURNS) as f64;
        }
    }
    Ok(samples)
}
