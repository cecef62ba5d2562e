//! Config files and environment variables in the forms that editors and templates produce.

use mechi_harness::client::revision;
use mechi_harness::command::{self, Ran};
use mechi_harness::oracle;
use mechi_harness::process::Server;
use mechi_harness::wire::{Watching, prefix};
use mechi_proto::etcdserverpb as pb;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// Runs `mechi config` in an empty directory, which must stay empty.
fn config(args: &[&str], env: &[(&str, &str)]) -> Ran {
    let home = tempfile::tempdir().expect("a folder");
    let mut command = Command::new(oracle::mechi());
    let ran =
        command::output(command.arg("config").args(args).env_clear().envs(env.iter().copied()).current_dir(&home));
    assert!(std::fs::read_dir(home.path()).expect("reads").next().is_none(), "{args:?} left files");
    ran
}

fn sample(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/samples").join(name).display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_config_file_from_windows_is_read() {
    let mut server = Server::mechi(&[]);
    let (client, peer) = (server.client_url(), server.peer_url());
    let text = format!(
        "\u{feff}name: 1.10\nDATA-DIR: {}\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\n\
         listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\nunsafe-no-fsync: on\nlog-level: INFO\n\
         quota-backend-bytes: 2e9\nwatch-progress-notify-interval: 500us\n",
        server.data_dir().display(),
    );
    let path = server.home.join("mechi.yml");
    std::fs::write(&path, text.replace('\n', "\r\n")).expect("writes");
    server.flags = vec![format!("--config-file={}", path.display())];
    server.env = vec![("ETCD_ROOT_PASSWORD".into(), "hunter2".into())];
    server.spawn().expect("mechi starts");

    // A watch gets progress notifications even if the file asks for 2,000 a second.
    let mut client = server.client().await;
    let mut watching = Watching::on(&mut client, pb::WatchCreateRequest { progress_notify: true, ..prefix("a") }).await;
    let now = client.put("b", "1").await.expect("puts");
    while revision(watching.next().await.header) < now {}

    let log = server.log_with("ready to serve client requests");
    assert!(!log.contains("hunter2"), "{log}");
    assert!(log.contains("adjusting watch progress notify interval to minimum period"), "{log}");
    let line =
        log.lines().find(|line| line.contains("\"msg\":\"starting an etcd server\"")).expect("a line of the start");
    // Test suites of etcd clients search for these texts.
    assert!(line.contains("\"v2-deprecation\":\"write-only\""), "{line}");
    assert!(line.contains("\"snapshot-catchup-entries\":5000"), "{line}");
    let line: Value = serde_json::from_str(line).expect("is JSON");
    assert_eq!((&line["name"], &line["quota-backend-bytes"]), (&"1.10".into(), &2_000_000_000_u64.into()));
}

#[test]
fn mechi_config_prints_settings_with_their_sources_and_starts_nothing() {
    let ran = config(&["--name=a"], &[("ETCD_MAX_TXN_OPS", "\"5\"\r"), ("ETCD_ROOT_PASSWORD", "hunter2")]);
    let (out, err) = (ran.ok(), ran.err);
    let rows: Vec<Vec<&str>> = out.lines().map(|line| line.split_whitespace().collect()).collect();
    for row in [["name", "flag", "--name", "a"], ["max-txn-ops", "variable", "ETCD_MAX_TXN_OPS", "5"]] {
        assert!(rows.contains(&row.to_vec()), "{row:?} is not in\n{out}");
    }
    assert!(rows.contains(&vec!["data-dir", "default", "a.etcd"]), "{out}");
    assert!(
        err.contains("warning: unrecognized environment variable environment-variable=ETCD_ROOT_PASSWORD\n"),
        "{err}"
    );
    assert!(!out.contains("hunter2") && !err.contains("hunter2"), "{out}{err}");
}

#[test]
fn mechi_config_prints_json() {
    let path = sample("mechi.conf.yml");
    let ran = config(&["--config-file", &path, "-w", "json"], &[]);
    let said: Value = serde_json::from_str(&ran.out).expect("is JSON");
    assert_eq!((ran.code, &said["errors"], &said["warnings"]), (Some(0), &Value::Array(vec![]), &Value::Array(vec![])));
    let settings = said["settings"].as_array().expect("a list");
    let name = settings.iter().find(|setting| setting["name"] == "name").expect("the name");
    assert_eq!((&name["value"], &name["acts"]), (&"default".into(), &true.into()));
    assert!(name["source"].as_str().is_some_and(|source| source.starts_with("mechi.conf.yml:")), "{name}");
}

#[test]
fn mechi_config_reports_all_errors_at_once() {
    let ran = config(&["--max-txn-ops=many", "--log-level=loud", "-w=json"], &[("ETCD_PRE_VOTE", "maybe")]);
    let said: Value = serde_json::from_str(&ran.out).expect("is JSON");
    let errors = [
        "invalid value \"many\" for flag -max-txn-ops: parse error",
        "invalid value \"maybe\" for ETCD_PRE_VOTE: parse error",
        "--log-level: unrecognized level: \"loud\" (debug, info, warn, error, panic or fatal)",
    ];
    assert_eq!((ran.code, &said["errors"]), (Some(1), &errors.to_vec().into()));
    let Ran { code, err, .. } = config(&["-w", "yaml"], &[]);
    assert_eq!(code, Some(1), "{err}");
    assert!(err.starts_with("error: invalid value 'yaml' for '--write-out <FORMAT>'"), "{err}");
}

#[test]
fn mechi_version_prints_the_same_as_the_flag() {
    assert_eq!(mechi_harness::command::mechi("version").ok(), mechi_harness::command::mechi("--version").ok());
}

#[test]
fn mechis_own_flags_and_variables_apply_beside_a_config_file() {
    let home = tempfile::tempdir().expect("a folder");
    let path = home.path().join("etcd.yml");
    std::fs::write(&path, "name: a\nscrub-period: 1h\n").expect("writes");
    let file = format!("--config-file={}", path.display());

    let shown = config(&[&file, "--backup-to=/backups", "--name=ignored"], &[("ETCD_BACKUP_RETENTION", "9h")]).ok();
    assert!(shown.contains("/backups") && shown.contains("32400s") && !shown.contains("ignored"), "{shown}");
    config(&[&file, "--scrub-period=2h"], &[]).fails_with("one value in the config file");
}

#[test]
fn backups_that_would_not_be_made_or_would_leak_are_refused() {
    config(&["--backup-retention=1h"], &[]).fails_with("--backup-retention needs --backup-to");

    let keys = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")];
    config(&["--backup-to=s3://bucket"], &keys).fails_with("--backup-unencrypted");
    config(&["--backup-to=s3://bucket", "--backup-unencrypted"], &keys).ok();
}

#[test]
fn mechi_config_predicts_the_refusal_of_a_restore_that_lacks_listed_members() {
    let source = Server::mechi(&[]).started();
    let backup = source.home.join("backup.db").display().to_string();
    source.mechictl(&format!("snapshot save {backup}")).ok();
    let data_dir = format!("--data-dir={}", source.home.join("restored").display());
    mechi_harness::command::mechi(&format!("import {backup} {data_dir}")).ok();

    config(&[&data_dir], &[]).ok();
    let pair = "--initial-cluster=default=http://localhost:2380,other=http://localhost:2381";
    config(&[&data_dir, pair], &[]).fails_with("was restored as a cluster without other");
}

#[tokio::test(flavor = "multi_thread")]
async fn mechi_config_predicts_the_refusal_of_an_empty_directory_whose_cluster_has_backups() {
    let backups = tempfile::tempdir().expect("a folder");
    let backup_to = format!("--backup-to={}", backups.path().display());
    let server = Server::mechi(&[&backup_to]).started();
    let list = format!("backup list {}", backups.path().display());
    mechi_harness::wait::until("a backup", async || mechi_harness::command::mechi(&list).result()).await;

    let identity = server.identity_flags();
    let flags: Vec<&str> = identity.iter().chain([&backup_to]).map(String::as_str).collect();
    config(&flags, &[]).ok();

    server.must_stop();
    std::fs::remove_dir_all(server.data_dir().join("member")).expect("removes");
    config(&flags, &[]).fails_with("--backup-to has backups of cluster");
    server.refuses("--backup-to has backups of cluster");
}
