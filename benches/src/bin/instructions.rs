//! Counts the instructions that one put, guarded Txn, get and watch event take in a running member, in all its threads.
//!
//! The member runs under valgrind's callgrind, whose counts do not depend on how busy the machine is. The member's
//! instructions while idle are measured and subtracted. A row can include flushes and merges of earlier rows'
//! writes, so compare small differences in the profiles, without the keeper.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use mechi_benches::arguments::{MechiProgram, keys};
use mechi_benches::load::drive::{Extent, Shape, closed};
use mechi_benches::load::fanout::{Watchers, fan_out};
use mechi_benches::load::library;
use mechi_benches::load::pool::on_this_thread;
use mechi_benches::load::work::{Gets, GuardedTxns, Keys, Puts, VALUE_BYTES};
use mechi_client::{Client, Config};
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server};
use mechi_proto::authpb::{Permission, permission};
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Time for which the idle member is measured.
const IDLE: Duration = Duration::from_secs(3);

/// Warm-up and measured time of the watch events.
const WATCH: (Duration, Duration) = (Duration::ZERO, Duration::from_secs(4));

const WATCHERS: Watchers = Watchers { connections: 2, streams: 25, watches: 1 };

/// Finished work: its name, the number of operations, and the time that they took.
type Done = (&'static str, u64, Duration);

const EXAMPLE: &str = "\
Needs Debian's package valgrind.

Example:
  target/dist/instructions --operations 500
  callgrind_annotate --inclusive=yes target/instructions/callgrind.put.256 | head -60";

/// Count the instructions that a put, guarded Txn, get and watch event take in a running member
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLE, allow_negative_numbers = true)]
struct Options {
    #[command(flatten)]
    mechi: MechiProgram,
    /// Operations to measure of each kind
    #[arg(long, value_name = "N", default_value = "2000", value_parser = keys())]
    operations: u64,
    /// Write the profiles into this folder, one for each kind
    #[arg(long, value_name = "DIR", default_value = "target/instructions")]
    out: PathBuf,
}

fn main() -> Result<()> {
    let Options { mechi, operations, out } = Options::parse();
    std::fs::create_dir_all(&out)?;
    let folder = tempfile::tempdir()?;
    let mut server = Server::at(Kind::Mechi, folder.path(), &["--bcrypt-cost=4"]);
    server.program = Some(mechi.find());
    let port = Port::keep();
    let certified = library::add_tls_listener(&mut server, &port)?;
    let out = out.canonicalize()?;
    let file = |name: &str| out.join(format!("callgrind.{name}"));
    // Valgrind runs one thread at a time. Without fair scheduling, sled's spinning threads starve the WAL's.
    let words = ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--instr-atstart=no", "--separate-threads=no"];
    server.wrapper = words.map(str::to_owned).into();
    server.wrapper.push(format!("--callgrind-out-file={}", file("out").display()));
    println!("starting under valgrind");
    server.spawn()?;
    let pid = server.pid().context("it runs")?;
    let to = [server.endpoint()];
    let none = || Duration::ZERO;
    closed(&to, Shape::MANY, Extent::Count(operations), Puts::new(Keys::New(0), VALUE_BYTES), &none)?;

    control(pid, &["-i", "on"])?;
    let idle = counted(pid, &file("out"), &file("idle"), || {
        std::thread::sleep(IDLE);
        Ok(("idle", 1, IDLE))
    })?;
    let idle_per_second = idle.1 as f64 / idle.0.2.as_secs_f64();
    println!("\n| path | clients | instructions per operation | idle share taken off |\n| --- | --- | --- | --- |");
    let watch = |name| {
        let began = Instant::now();
        let report = fan_out(&to[0], WATCHERS, WATCH, VALUE_BYTES, &none)?;
        Ok((name, report.operations, began.elapsed()))
    };
    // Both shapes share it, since it remembers the revisions of the keys that it wrote. Puts and gets use other keys.
    let txns = Rc::new(RefCell::new(GuardedTxns::new(operations, Shape::MANY.clients(), VALUE_BYTES)));
    for shape in [Shape::LONE, Shape::MANY] {
        let extent = Extent::Count(operations);
        let paths: [(&str, &dyn Fn() -> Result<u64>); 4] = [
            ("put", &|| Ok(closed(&to, shape, extent, Puts::new(Keys::New(0), VALUE_BYTES), &none)?.operations)),
            ("guarded txn", &|| Ok(closed(&to, shape, extent, txns.clone(), &none)?.operations)),
            ("get", &|| Ok(closed(&to, shape, extent, Gets::new(Keys::Random(operations), false), &none)?.operations)),
            ("sget", &|| Ok(closed(&to, shape, extent, Gets::new(Keys::Random(operations), true), &none)?.operations)),
        ];
        for (name, path) in paths {
            let dump = file(&format!("{}.{}", name.replace(' ', "-"), shape.clients()));
            let counted = counted(pid, &file("out"), &dump, || {
                let began = Instant::now();
                Ok((name, path()?, began.elapsed()))
            })?;
            row(counted, shape.clients(), idle_per_second);
        }
    }
    let counted = counted(pid, &file("out"), &file("watch-event"), || watch("watch event"))?;
    row(counted, WATCHERS.total(), idle_per_second);
    // Each connection of a user logs in, which takes more instructions than a hundred puts: the second run counts that alone.
    let anonymous = Config::new(to.clone());
    for (name, config) in [
        ("put by mechi-client", anonymous.clone()),
        ("put over TLS", certified.clone()),
        ("put by a user", anonymous.clone().credentials("user", "secret")),
        ("put by a user over TLS", certified),
    ] {
        if name == "put by a user" {
            on_this_thread(enable_authentication(anonymous.clone()))?;
        }
        for clients in [1, 256] {
            let dump = file(&format!("{}.{clients}", name.replace(' ', "-")));
            let puts = |count, dump: &Path| {
                self::counted(pid, &file("out"), dump, || {
                    let began = Instant::now();
                    library::puts(config.clone(), clients, count).map(|()| (name, operations, began.elapsed()))
                })
            };
            let ((done, all), (_, login)) = (puts(operations + 1, &dump)?, puts(1, &file("login"))?);
            row((done, all.saturating_sub(login)), clients as usize, idle_per_second);
        }
    }
    println!("\nwhere they went: callgrind_annotate {}/callgrind.put.256", out.display());
    Ok(())
}

/// Adds a user with the permission for all keys of the benchmark.
async fn enable_authentication(config: Config) -> Result<()> {
    let client = Client::connect(config).await?;
    for name in ["root", "user"] {
        client.user_add(name.into(), Some("secret".into())).await?;
        client.role_add(name.into()).await?;
        client.user_grant_role(name.into(), name.into()).await?;
    }
    let keys = Permission { perm_type: permission::Type::Readwrite.into(), key: "/".into(), range_end: "0".into() };
    client.role_grant_permission("user".into(), keys).await?;
    client.auth_enable().await?;
    Ok(())
}

fn row(((name, operations, took), instructions): (Done, u64), clients: usize, idle_per_second: f64) {
    let idle = idle_per_second * took.as_secs_f64();
    let each = (instructions as f64 - idle).max(0.0) / operations.max(1) as f64;
    let share = idle / instructions.max(1) as f64 * 100.0;
    println!("| {name} | {clients} | {each:.0} | {share:.0} % |");
}

/// Runs `work`; returns its result and the member's instructions during that time.
fn counted(pid: u32, written: &Path, to: &Path, work: impl FnOnce() -> Result<Done>) -> Result<(Done, u64)> {
    control(pid, &["-z"])?;
    let done = work()?;
    control(pid, &["-d"])?;
    // callgrind appends a running number to the name of each dump.
    let folder = written.parent().context("a file in a folder")?;
    let prefix = written.file_name().context("a file")?.to_string_lossy().into_owned() + ".";
    let mut dumps: Vec<_> = std::fs::read_dir(folder)?.filter_map(Result::ok).map(|entry| entry.path()).collect();
    dumps.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix)));
    ensure!(dumps.len() == 1, "callgrind wrote {} dumps, not one", dumps.len());
    std::fs::rename(&dumps[0], to)?;
    let text = std::fs::read_to_string(to)?;
    let line = text.lines().find_map(|line| line.strip_prefix("totals: ").or_else(|| line.strip_prefix("summary: ")));
    Ok((done, line.context("a dump has totals")?.trim().parse()?))
}

fn control(pid: u32, args: &[&str]) -> Result<()> {
    let output = Command::new("callgrind_control").args(args).arg(pid.to_string()).output();
    let output = output.context("start callgrind_control; Debian has it in the package valgrind")?;
    ensure!(output.status.success(), "callgrind_control {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
