//! The CPU time that TLS with client certificates adds to a put.

use super::{Sample, Setting};
use crate::load::library::puts;
use crate::process::cpu;
use anyhow::{Context, Result};
use mechi_client::{Config, Tls};
use mechi_tests::certificates::Authority;
use mechi_tests::port::Port;
use mechi_tests::process::{Kind, Server};

const CLIENTS: u64 = 16;

/// Both listeners of one server take turns, so that changes of the machine's speed affect both.
const TURNS: u64 = 10;

pub(super) fn tls(setting: &Setting, kind: Kind) -> Result<Vec<Sample>> {
    let (home, authority, port) = (tempfile::tempdir()?, Authority::new("ca"), Port::keep());
    let own = authority.issue("both", &["127.0.0.1"]);
    own.write(home.path(), "own");
    std::fs::write(home.path().join("ca.crt"), authority.pem())?;
    let mut server = Server::at(kind, home.path(), &[]);
    let (folder, plain, secure) = (home.path().display(), server.endpoint(), format!("https://127.0.0.1:{port}"));
    server.program = Some(setting.programs.of(kind).to_owned());
    server.flags = vec![
        format!("--listen-client-urls=http://{plain},{secure}"),
        format!("--cert-file={folder}/own.crt"),
        format!("--key-file={folder}/own.key"),
        format!("--trusted-ca-file={folder}/ca.crt"),
    ];
    server.spawn()?;
    let (pid, count) = (server.pid().context("it runs")?, setting.scale.spread / 5 / TURNS);
    let tls = Tls::ca(authority.pem()).identity(own.certificate, own.key);
    let configs = [Config::new([plain]), Config::new([secure]).tls(tls)];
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
