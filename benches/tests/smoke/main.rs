//! Runs every scenario and a soak with the smallest sizes on Mechi. Nothing may fail and every figure must be there;
//! its value does not matter.

mod command_lines;
mod control;

use mechi_benches::metrics::{METRICS, find};
use mechi_benches::operations::table::is_operation;
use mechi_benches::results::{Results, Run};
use mechi_benches::scenario::{SCENARIOS, Scale, Setting};
use mechi_benches::servers::{Programs, Servers};
use mechi_benches::soak::{self, Plan};
use mechi_benches::{chart, table};
use mechi_harness::client::Client;
use mechi_harness::oracle;
use mechi_harness::process::Kind;
use std::process::Command;
use std::time::Duration;

fn programs() -> Programs {
    Programs::find(oracle::etcd(), oracle::mechi()).expect("both programs run")
}

#[test]
fn bench_every_scenario_gives_its_figures() {
    let setting = Setting { programs: programs(), scale: Scale::SMOKE, half_rate: Some(200.0) };
    let mut runs = Vec::new();
    for scenario in SCENARIOS {
        let samples =
            (scenario.run)(&setting, Kind::Mechi).unwrap_or_else(|error| panic!("{}: {error:#}", scenario.name));
        for sample in &samples {
            assert!(
                find(&sample.metric).is_some() || is_operation(sample),
                "{} returns {}, which is not in METRICS",
                scenario.name,
                sample.metric
            );
            assert!(sample.value.is_finite() && sample.value >= 0.0, "{sample:?}");
            if let (Some(_), Some(client_us)) = (sample.server_us, sample.client_us) {
                assert!(sample.value > 0.0 && client_us > 0.0, "no operation: {sample:?}");
            }
        }
        let server = "mechi".to_owned();
        runs.push(Run {
            round: 1,
            scenario: scenario.name.into(),
            server,
            load_average: [0.0; 3],
            steal_percent: None,
            seconds: 0.0,
            samples,
        });
    }
    for metric in METRICS {
        let given = runs.iter().flat_map(|run| &run.samples).filter(|sample| sample.metric == metric.name).count();
        assert_eq!(given, 1, "{} is measured by {given} scenarios", metric.name);
    }
    let text = String::new;
    let mut results = Results {
        command: text(),
        date: text(),
        machine: text(),
        etcd: text(),
        mechi: text(),
        baseline: None,
        pods: None,
        commit: text(),
        half_rate: None,
        runs,
    };
    let twin: Vec<Run> = results.runs.iter().map(|run| Run { server: "etcd".into(), ..run.clone() }).collect();
    results.runs.extend(twin);
    let page = table::page(&results);
    for metric in METRICS {
        assert!(page.contains(metric.title), "{} is missing in the table", metric.title);
    }
    assert!(page.contains("calculated, not measured") && page.contains("| mechi | 32 |"), "{page}");
    assert!(page.contains("| list of all | 1.00 (1.00) |"), "{page}");
    assert!(chart::ratios(&results).contains("Writes per second"));
}

#[test]
fn bench_failovers_of_etcd_3_7_leave_equal_members() {
    let programs = Programs::find(oracle::etcd_3_7("etcd"), oracle::mechi()).expect("both programs run");
    let setting = Setting { programs, scale: Scale::FULL, half_rate: None };
    let failover = SCENARIOS.iter().find(|scenario| scenario.name == "failover").expect("listed");
    let samples = (failover.run)(&setting, Kind::Etcd).unwrap_or_else(|error| panic!("{error:#}"));
    assert!(samples[0].value > 0.0, "{samples:?}");
}

#[test]
fn bench_load_refuses_objects_for_a_store_with_keys_and_figures_that_it_cannot_measure() {
    let servers = Servers::start(&programs(), Kind::Mechi, 1, &[]).unwrap();
    let load = |flags: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_load"));
        let output = command.arg("--endpoints").args(servers.leader()).args(flags.split(' ')).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
    };
    load("--work put-one --seconds 0.1").unwrap();

    let refusals = [
        ("--work objects --keys 1", "has 1 keys"),
        ("--work objects --keys 1 --rate 5", "objects take no"),
        ("--work lease --rate 5", "take no --rate"),
        ("--work objects --keys 200001", "at most 200000 pods"),
        ("--pids 4294967295", "process 4294967295"),
    ];
    for (flags, reason) in refusals {
        let error = load(flags).unwrap_err();
        assert!(error.contains(reason), "{flags}: {error}");
    }
    load("--work objects --keys 1 --allow-other-keys").unwrap();
}

#[test]
fn bench_load_writes_nothing_into_the_store_of_a_kubernetes() {
    let servers = Servers::start(&programs(), Kind::Mechi, 1, &[]).unwrap();
    let endpoint = &servers.leader()[0];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut client = runtime.block_on(Client::connect(endpoint)).unwrap();
    runtime.block_on(client.put("/registry/namespaces/default", "namespace")).unwrap();

    for work in ["put", "put-one", "put-random", "txn", "get", "sget", "objects"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_load"));
        let output = command.args(["--endpoints", endpoint, "--keys=1", "--work", work]).output().unwrap();

        assert!(!output.status.success(), "{work}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("has keys of Kubernetes"), "{output:?}");
    }
    assert_eq!(runtime.block_on(client.all()).unwrap().count, 1);
}

#[test]
fn bench_compare_refuses_to_measure_a_cold_store_in_memory() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_compare"));
    command.env("TMPDIR", folder.path()).args(["--only=objects", "--pods=1", "--rounds=1", "--out"]).arg(folder.path());

    let output = command.output().unwrap();
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("TMPDIR is on tmpfs"), "{output:?}");
}

#[test]
fn bench_compare_refuses_half_load_without_its_rate_before_it_measures() {
    let programs = programs();
    for flags in [&["--only=empty,half_load"][..], &["--only=put_3,half_load", "--without-etcd"]] {
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_compare"));
        command.arg("--etcd").arg(&programs.etcd).arg("--mechi").arg(&programs.mechi);
        command.args(flags).arg("--out").arg(folder.path());

        let output = command.output().unwrap();
        assert!(!output.status.success());
        assert!(String::from_utf8_lossy(&output.stderr).contains("takes its rate from etcd's put_3"), "{output:?}");
        assert!(!folder.path().join("results.json").exists(), "{flags:?}");
    }
}

#[test]
fn bench_a_soak_ends_without_an_error() {
    let plan = Plan {
        kind: Kind::Mechi,
        members: 3,
        keys: 1_000,
        settling: Duration::from_secs(1),
        time: Duration::from_secs(2),
        interval: Duration::from_secs(1),
        rate: Some(100.0),
        flags: vec!["--auto-compaction-mode=revision".into(), "--auto-compaction-retention=100".into()],
    };
    let folder = tempfile::tempdir().expect("a folder");
    let record = soak::run(&programs(), &plan, |record| soak::write(record, folder.path())).expect("it begins");
    assert_eq!(record.error, None);
    assert!(record.samples.len() >= 2 && record.samples.iter().all(|sample| sample.disk > 0 && sample.anonymous > 0));
    for (name, done) in &record.background {
        assert!(*done > 0, "{name} did nothing");
    }
    assert!(folder.path().join("SOAK.md").exists() && folder.path().join("soak-memory.svg").exists());
}

mod long {
    use super::*;
    use mechi_harness::size;

    #[test]
    fn instructions_profiles_a_member_under_valgrind() {
        if Command::new("valgrind").arg("--version").output().is_err() {
            return oracle::skip("needs Debian's package valgrind");
        }
        let out = tempfile::tempdir().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_instructions"));
        command.args(["--operations=300", "--mechi"]).arg(oracle::mechi()).arg("--out").arg(out.path());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(out.path().join("callgrind.put-by-a-user-over-TLS.256").exists());
    }

    /// A short `soak` at a low rate. With fewer keys, the judge applies only its wider bound on disk use.
    #[test]
    fn memory_and_disk_stay_bounded_under_steady_writes() {
        let compaction = ["mode=revision", "retention=20000", "revision-interval=10s"];
        let plan = Plan {
            kind: Kind::Mechi,
            members: 3,
            keys: 1_000_000,
            settling: Duration::from_secs(size::scaled(150, 240)),
            time: Duration::from_secs(size::scaled(60, 240)),
            interval: Duration::from_secs(5),
            rate: Some(2_000.0),
            flags: compaction.map(|flag| format!("--auto-compaction-{flag}")).into(),
        };
        let verdict = soak::judge(&soak::run(&programs(), &plan, |_| Ok(())).expect("it begins"));
        assert!(verdict.wrong.is_empty(), "{verdict:#?}");
    }
}
