//! Whole command lines, and what they ask for.

use super::*;
use crate::config::urls::Url;
use crate::config::*;
use std::path::Path;
use std::time::Duration;

fn run(args: &[&str]) -> Action {
    action(&args.iter().map(ToString::to_string).collect::<Vec<_>>(), &[])
}

/// The only error of a refused command line.
fn refusal(args: &[&str]) -> String {
    match run(args) {
        Action::Refuse(findings) if findings.refused.len() == 1 => findings.refused[0].clone(),
        other => panic!("{args:?}: {other:?}"),
    }
}

fn config(args: &[&str]) -> (Config, Vec<String>) {
    match run(args) {
        Action::Run(config, notices) => (*config, notices.iter().map(Notice::to_string).collect()),
        other => panic!("{args:?}: {other:?}"),
    }
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

#[test]
fn edge_values_with_which_etcd_serves_set_no_limit_of_zero_and_are_not_refused() {
    let (config, _) = config(&[
        "--max-concurrent-streams=0",
        "--bcrypt-cost=18446744073709551615",
        "--grpc-keepalive-interval=-1s",
        "--grpc-keepalive-timeout=-1s",
        "--watch-progress-notify-interval=-1s",
        "--warning-unary-request-duration=-1s",
        "--raft-read-timeout=-1s",
        "--raft-write-timeout=-1s",
    ]);
    assert_eq!((config.max_concurrent_streams, config.bcrypt_cost), (u32::MAX, 10));
    assert_eq!(config.keepalive.interval, None);
    assert_eq!(config.watch_progress_interval, Duration::from_secs(600));
    assert_eq!(config.slow_request, Duration::from_millis(300));
}

#[test]
fn no_arguments_start_etcds_default_member() {
    let (config, notices) = config(&[]);
    assert_eq!(config.name, "default");
    assert_eq!(config.data_dir, Path::new("default.etcd"));
    assert_eq!(texts(&config.listen_client_urls), ["http://localhost:2379"]);
    assert_eq!(texts(&config.listen_peer_urls), ["http://localhost:2380"]);
    assert_eq!(config.initial_cluster.as_ref().unwrap().keys().collect::<Vec<_>>(), ["default"]);
    assert_eq!(config.heartbeat_interval, Duration::from_millis(100));
    assert_eq!(config.election_timeout, Duration::from_secs(1));
    assert_eq!(config.auto_compaction, None);
    assert_eq!(config.quota, Quota::FromDisk);
    assert_eq!(config.watch_progress_interval, Duration::from_secs(600));
    assert_eq!(config.cors, Allowed::All);
    assert!(config.memory_limit >= limits::MEMORY_LIMIT_MIN);
    assert_eq!(notices, [""; 0]);
}

#[test]
fn flags_of_test_suites_and_kubeadm_are_accepted() {
    let (config, notices) = config(&[
        "--name=m1",
        "--listen-client-urls=http://localhost:0",
        "--advertise-client-urls=http://localhost:0",
        "--listen-peer-urls=http://localhost:0",
        "--initial-advertise-peer-urls=http://localhost:0",
        "--initial-cluster=m1=http://localhost:0",
        "--initial-cluster-state=new",
        "--initial-cluster-token=new",
        "--client-cert-auth=false",
        "--auto-tls=false",
        "--snapshot-count=10000",
        "--snapshot-count=100",
        "--experimental-initial-corrupt-check=true",
        "--experimental-watch-progress-notify-interval=5s",
        "--auto-compaction-retention=1",
        "--enable-v2=true",
        "--quota-backend-bytes=-1",
        "--log-outputs=stderr,default,stdout",
        "--memory-limit=512MiB",
        "--snapshot-log-bytes=8MiB",
    ]);
    assert_eq!(config.initial_cluster.as_ref().unwrap()["m1"], config.advertise_peer_urls);
    assert_eq!(config.watch_progress_interval, Duration::from_secs(5));
    assert_eq!(config.auto_compaction, Some(AutoCompaction::Periodic(Duration::from_secs(3600))));
    assert_eq!(config.quota, Quota::Unlimited);
    assert_eq!(config.log.outputs, [LogOutput::Stderr, LogOutput::Stdout]);
    assert_eq!(config.memory_limit, 512 << 20);
    assert_eq!(config.snapshot_log_bytes, 8 << 20);
    assert!(config.features["InitialCorruptCheck"]);
    assert_eq!(
        notices,
        ["these flags are accepted but do not act here \
          flags=--enable-v2,--experimental-initial-corrupt-check,--snapshot-count"]
    );
}

#[test]
fn the_name_sets_the_default_data_dir_and_initial_cluster() {
    let (config, _) = config(&["--name", "n", "--initial-advertise-peer-urls=http://localhost:1"]);
    assert_eq!(config.data_dir, Path::new("n.etcd"));
    assert_eq!(texts(&config.initial_cluster.as_ref().unwrap()["n"]), ["http://localhost:1"]);
}

/// GHSA-pm3m-32r3-7mfh is among these: a negative retention made etcd compact without end.
#[test]
fn conflicting_or_unsafe_flags_fail_the_start_with_a_reason() {
    const LISTEN: &str = "--advertise-client-urls=http://localhost:1";
    for (args, wanted) in [
        (&["--heartbeat-interval=0"][..], "--heartbeat-interval must be >0 (set to 0ms)"),
        (&["--election-timeout=0"], "--election-timeout must be >0 (set to 0ms)"),
        (
            &["--election-timeout=200"],
            "--election-timeout[200ms] should be at least as 5 times as --heartbeat-interval[100ms]",
        ),
        (&["--election-timeout=60000"], "--election-timeout[60000ms] is too long, and should be set less than 50000ms"),
        (
            &["--listen-client-urls=http://127.0.0.1:1"],
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            &["--listen-client-urls=http://example.com:1", LISTEN],
            "expected IP in URL for binding (http://example.com:1)",
        ),
        (
            &["--listen-client-urls=http://0.0.0.0:1", LISTEN],
            "--listen-client-urls=http://0.0.0.0:1 is refused: without TLS only loopback addresses and unix sockets \
             are safe to listen on: use https with --cert-file, --key-file, --trusted-ca-file and --client-cert-auth; \
             --insecure-listen allows clients from other machines all the same",
        ),
        (
            &["--listen-client-http-urls=http://10.0.0.1:1"],
            "--listen-client-http-urls=http://10.0.0.1:1 is refused: without TLS only loopback addresses and unix \
             sockets are safe to listen on: use https with --cert-file, --key-file, --trusted-ca-file and \
             --client-cert-auth; --insecure-listen allows clients from other machines all the same",
        ),
        (
            &["--insecure-listen", "--listen-peer-urls=http://10.0.0.1:1"],
            "--listen-peer-urls=http://10.0.0.1:1 is refused: without certificates of all members only loopback \
             addresses and unix sockets are safe to listen on: use https with --peer-cert-file, --peer-key-file and \
             --peer-trusted-ca-file; in a private network, --insecure-peers (ETCD_INSECURE_PEERS=true) allows members \
             without certificates",
        ),
        (
            &["--listen-peer-urls=https://127.0.0.1:1"],
            "--listen-peer-urls=https://127.0.0.1:1 needs --peer-cert-file, --peer-key-file and \
             --peer-trusted-ca-file, or --peer-auto-tls",
        ),
        (
            &["--listen-client-urls=unixs://a:1", LISTEN],
            "TLS key/cert (--cert-file, --key-file) must be provided for client url unixs://a:1 with HTTPS scheme",
        ),
        (
            &["--advertise-client-urls=http://:1"],
            "--advertise-client-urls \"http://:1\" must be in the format \"host:port\", \"unix:/path/to/socket\" or \
             \"unixs:/path/to/socket\" (unexpected empty host (http://:1))",
        ),
        (&["--listen-client-urls=", LISTEN], "--listen-client-urls must name at least one URL"),
        (&["--auto-compaction-mode=x"], "unknown auto-compaction-mode \"x\""),
        (&["--auto-compaction-mode="], "undefined auto-compaction-mode"),
        (&["--auto-compaction-retention=abc"], "error parsing CompactionRetention: time: invalid duration \"abc\""),
        (&["--auto-compaction-retention=-1h"], "error parsing CompactionRetention: -1h is negative"),
        (
            &["--auto-compaction-mode=revision", "--auto-compaction-retention=1h"],
            "error parsing CompactionRetention: strconv.ParseInt: parsing \"1h\": invalid syntax",
        ),
        (&["--compact-hash-check-time=0"], "--compact-hash-check-time must be >0 (set to 0)"),
        (&["--store-flush-interval=-1s"], "--store-flush-interval must not be negative (set to -1s)"),
        (&["--cert-file", "a"], "--cert-file needs --key-file"),
        (
            &["--auto-tls", "--listen-client-urls=https://0.0.0.0:1", LISTEN],
            "--listen-client-urls=https://0.0.0.0:1 is refused: without client certificates only loopback addresses \
             and unix sockets are safe to listen on: add --trusted-ca-file and --client-cert-auth; or first start on \
             loopback and run `mechictl auth enable`; or let every machine in with --insecure-listen",
        ),
        (
            &["--peer-auto-tls", "--listen-peer-urls=https://0.0.0.0:1"],
            "--listen-peer-urls=https://0.0.0.0:1 is refused: without certificates of all members only loopback \
             addresses and unix sockets are safe to listen on: use https with --peer-cert-file, --peer-key-file and \
             --peer-trusted-ca-file; in a private network, --insecure-peers (ETCD_INSECURE_PEERS=true) allows members \
             without certificates",
        ),
        (
            &["--auth-token=jwt,pub-key=a"],
            "--auth-token=jwt needs sign-method=METHOD, one of HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, \
             PS512, ES256, ES384, EdDSA (set to \"\")",
        ),
        (
            &["--discovery-password=secret"],
            "--discovery-password is refused: a discovery service is not supported: use --initial-cluster, \
             --discovery-srv or mechi join",
        ),
        (&["--feature-gates=Foo"], "missing bool value for feature gate Foo"),
        (
            &["--feature-gates=LeaseCheckpointPersist=true"],
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
        ),
        (&["--log-level=zzz"], "--log-level: unrecognized level: \"zzz\" (debug, info, warn, error, panic or fatal)"),
        (&["--log-outputs="], "--log-outputs must not name an empty output"),
        (&["--memory-limit=1MiB"], "--memory-limit must be at least 64MiB (set to 1048576 bytes)"),
        (&["--snapshot-log-bytes=1"], "--snapshot-log-bytes must be at least 1MiB (set to 1 bytes)"),
        (&["--scrub-period=10ns"], "--scrub-period must be 0s, or at least 1s (set to 10ns)"),
        (&["x"], "\"x\" is not a valid flag"),
        (
            &["gateway", "start"],
            "the sub-command gateway is not served: run it from an etcd release, it works with this server",
        ),
    ] {
        assert_eq!(refusal(args), wanted, "{args:?}");
    }
}

#[test]
fn a_wrong_initial_cluster_is_left_to_the_first_start() {
    for (args, wanted) in [
        (
            &["--name=a", "--initial-cluster=b=http://localhost:1"][..],
            "couldn't find local name \"a\" in the initial cluster configuration",
        ),
        (
            &["--initial-cluster=x"],
            "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: ",
        ),
        (
            &["--initial-cluster=default=http://localhost:1"],
            "--initial-cluster has default=http://localhost:1 but --initial-advertise-peer-urls=http://localhost:2380",
        ),
        (
            &["--initial-cluster=default=http://localhost:2380,b=http://localhost:2380"],
            "initial cluster b=http://localhost:2380,default=http://localhost:2380 has duplicate url",
        ),
        (
            &["--initial-cluster=default=http://localhost:2380,b=https://localhost:1"],
            "--initial-cluster has https://localhost:1, which needs --peer-cert-file, --peer-key-file and \
             --peer-trusted-ca-file",
        ),
        (
            &["--initial-cluster=default=http://localhost:2380,b=http://a:1,c=http://a:2,d=http://a:3,e=http://a:4,\
                 f=http://a:5,g=http://a:6,h=http://a:7"],
            "--initial-cluster=default=http://localhost:2380,b=http://a:1,c=http://a:2,d=http://a:3,e=http://a:4,\
             f=http://a:5,g=http://a:6,h=http://a:7 is refused: it names 8 members, and a cluster has at most 7, since \
             each write waits for more than half of them",
        ),
    ] {
        let (config, _) = config(args);
        assert_eq!(config.initial_cluster.unwrap_err(), wanted, "{args:?}");
    }
    assert!(config(&["--initial-cluster-state=existing"]).0.joins);
}

#[test]
fn all_errors_are_reported_at_once() {
    let Action::Refuse(findings) = run(&["--heartbeat-interval=0", "--max-concurrent-streams=1", "--memory-limit=1"])
    else {
        panic!("accepted")
    };
    assert_eq!(
        findings.refused,
        ["--heartbeat-interval must be >0 (set to 0ms)", "--memory-limit must be at least 64MiB (set to 1 bytes)"]
    );
    // A malformed flag causes no follow-up errors.
    let args = ["--election-timeout=x", "--heartbeat-interval=500", "--foo", "--log-level=zzz"];
    let Action::Usage(text) = run(&args) else { panic!("accepted") };
    let errors: Vec<_> = text.lines().take_while(|line| *line != "Usage:").collect();
    assert_eq!(
        errors,
        [
            "invalid value \"x\" for flag -election-timeout: parse error",
            "flag provided but not defined: -foo",
            "--log-level: unrecognized level: \"zzz\" (debug, info, warn, error, panic or fatal)",
        ]
    );
}

#[test]
fn a_feature_gate_of_a_later_etcd_is_a_warning_and_the_known_ones_beside_it_count() {
    let (config, notices) = config(&["--feature-gates=NonBlockingDefrag=true,LeaseCheckpoint=true"]);
    assert!(config.features["LeaseCheckpoint"]);
    assert!(format!("{notices:?}").contains("NonBlockingDefrag"), "{notices:?}");
}

#[test]
fn intervals_below_etcds_minimum_are_raised_with_a_notice() {
    let (config, notices) = config(&[
        "--watch-progress-notify-interval=500us",
        "--grpc-keepalive-interval=1ms",
        "--raft-read-timeout=1s",
        "--warning-unary-request-duration=0",
    ]);
    assert_eq!(config.watch_progress_interval, Duration::from_millis(100));
    assert_eq!(config.keepalive.interval, Some(Duration::from_secs(1)));
    assert_eq!(config.slow_request, Duration::from_millis(300));
    assert_eq!(
        notices,
        [
            "these flags are accepted but do not act here flags=--raft-read-timeout",
            "raft-read-timeout increased to minimum value: 5s",
            "adjusting keepalive ping interval to minimum period of 1s grpc-keepalive-interval=1ms",
            "adjusting watch progress notify interval to minimum period min-watch-progress-notify-interval=100ms",
        ]
    );
}

#[test]
fn insecure_listen_opens_client_urls_on_any_address_with_a_warning() {
    // As the Java tools of Kubernetes start etcd.
    let args = [
        "-data-dir",
        "d",
        "-wal-dir",
        "w",
        "--listen-client-urls",
        "http://0.0.0.0:1",
        "--advertise-client-urls",
        "http://0.0.0.0:1",
        "--initial-cluster",
        "default=http://localhost:2",
        "--initial-advertise-peer-urls",
        "http://localhost:2",
        "--listen-peer-urls",
        "http://localhost:2",
    ];
    assert!(refusal(&args).ends_with("; --insecure-listen allows clients from other machines all the same"));
    let args: Vec<_> = args.iter().map(ToString::to_string).collect();
    let env = [("ETCD_INSECURE_LISTEN".to_string(), "true".to_string())];
    let Action::Run(config, notices) = action(&args, &env) else { panic!("refused") };
    assert_eq!(texts(&config.listen_client_urls), ["http://0.0.0.0:1"]);
    assert_eq!(config.initial_cluster.unwrap()["default"], config.advertise_peer_urls);
    let warnings: Vec<_> = notices.iter().filter(|notice| notice.warning).map(ToString::to_string).collect();
    assert_eq!(
        warnings,
        ["--insecure-listen serves clients of other machines without TLS: every machine that reaches these URLs can \
             read and change all data, and passwords cross the network in clear text urls=http://0.0.0.0:1"]
    );
}

/// etcd's own sample file has them.
#[test]
fn versions_and_suites_of_tls_are_no_error_without_tls() {
    let (_, notices) = config(&["--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "--tls-max-version=TLS1.3"]);
    assert_eq!(notices, [""; 0]);
}

#[test]
fn a_client_url_on_any_address_needs_certificates_of_clients() {
    let ends = crate::tls::testing::Ends::peer(&crate::tls::testing::Authority::new("ca"));
    let flag = |name: &str, file: &str| format!("--{name}={}", ends.path(file).display());
    let files = [flag("cert-file", "cert.pem"), flag("key-file", "key.pem"), flag("trusted-ca-file", "ca.pem")];
    let urls = ["--listen-client-urls=https://0.0.0.0:1", "--advertise-client-urls=https://a:1"];
    let args: Vec<_> = files.iter().map(String::as_str).chain(urls).collect();
    let (with_ca, notices) = config(&args);
    assert_eq!((texts(&with_ca.listen_client_urls), notices), (vec!["https://0.0.0.0:1".into()], vec![]));
    assert!(refusal(&[&args[..2], &urls].concat()).contains("without client certificates"));
    // TLS alone is allowed like plain text, with a warning of its own.
    let (_, notices) = config(&[&args[..2], &urls, &["--insecure-listen"]].concat());
    assert!(notices.len() == 1 && notices[0].contains("until authentication is on"), "{notices:?}");
}

#[test]
fn metrics_are_served_on_any_address() {
    let (config, notices) = config(&["--listen-metrics-urls=http://0.0.0.0:2381"]);
    assert_eq!((texts(&config.listen_metrics_urls), notices), (vec!["http://0.0.0.0:2381".into()], vec![]));
}

#[test]
fn pre_vote_off_is_named_as_having_no_effect() {
    let (_, notices) = config(&["--pre-vote=false"]);
    assert_eq!(notices, ["these flags are accepted but do not act here flags=--pre-vote"]);
}

#[test]
fn the_journal_is_reached_by_standard_error() {
    assert_eq!(config(&["--log-outputs=systemd/journal"]).0.log.outputs, [LogOutput::Stderr]);
}

#[test]
fn log_levels_are_read_in_zaps_spellings() {
    use tracing::level_filters::LevelFilter;
    for (level, filter) in [
        ("INFO", LevelFilter::INFO),
        ("", LevelFilter::INFO),
        ("Warning", LevelFilter::WARN),
        ("FATAL", LevelFilter::ERROR),
    ] {
        assert_eq!(config(&[&format!("--log-level={level}")]).0.log.level, filter, "{level}");
    }
}

#[test]
fn version_has_etcds_four_lines() {
    let Action::Print(text) = run(&["--version"]) else { panic!("not printed") };
    let lines: Vec<_> = text.lines().collect();
    assert_eq!(lines[0], "etcd Version: 3.7.5");
    assert_eq!(lines[1], concat!("Git SHA: mechi-", env!("CARGO_PKG_VERSION"), "+unknown"));
    assert!(lines[2].starts_with("Go Version: "));
    assert!(lines[3].starts_with("Go OS/Arch: linux/"));
    assert_eq!(lines.len(), 4);
}

#[test]
fn help_names_every_shown_flag_and_usage_follows_a_bad_one() {
    let Action::Print(text) = run(&["--help"]) else { panic!("not printed") };
    for flag in table::FLAGS.iter().filter(|flag| flag.group != table::Group::Hidden) {
        assert!(text.contains(&format!("  --{} '", flag.name)), "{}", flag.name);
    }
    let Action::Usage(text) = run(&["--foo"]) else { panic!("accepted") };
    assert!(text.starts_with("flag provided but not defined: -foo\nUsage:\n"));
}

#[test]
fn with_a_config_file_flags_and_variables_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("conf.yml");
    std::fs::write(&path, "name: filed\nunheard-of: 1\n").unwrap();
    let path = path.display().to_string();
    let args = ["--name=typed".to_string(), format!("--config-file={path}")];
    let env = [("ETCD_NAME".to_string(), "varied".to_string()), ("ETCD_FOO".into(), "1".into())];
    for (args, env) in [(&args[..], &env[..]), (&args[..1], &[("ETCD_CONFIG_FILE".to_string(), path.clone())][..])] {
        let Action::Run(config, notices) = action(args, env) else { panic!("refused") };
        assert_eq!(config.name, "filed");
        assert_eq!(notices.len(), 2);
        assert_eq!(notices[0].to_string(), "ignored unknown keys of the config file keys=unheard-of (line 2)");
    }
    assert_eq!(refusal(&["--config-file=/nonexistent/x"]), "open /nonexistent/x: no such file or directory");
}
