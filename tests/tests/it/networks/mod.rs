//! Members on difficult networks. Each test is a script that runs in namespaces of its own, after `common.sh`.

use mechi_harness::{command, oracle};
use std::path::Path;
use std::process::Command;

/// Runs one of the scripts beside this file, with arguments. Its processes end with it.
fn run(script: &str, args: &[&str]) {
    let (home, scripts) = (tempfile::tempdir().expect("a folder"), Path::new(env!("CARGO_MANIFEST_DIR")));
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "--mount", "--pid", "--kill-child", "timeout", "300", "bash", "-c"]);
    command.args([r#"source "$SCRIPTS/common.sh"; source "$SCRIPTS/$0""#, script]).args(args);
    command.env("SCRIPTS", scripts.join("tests/it/networks")).env("PROXIES", oracle::proxies());
    command.env("MECHI", oracle::mechi()).env("MECHICTL", oracle::mechictl()).current_dir(home.path());
    command::output(&mut command).ok();
}

#[test]
fn peers_without_certificates_are_refused_until_the_flag_allows_them() {
    run("insecure_peers.sh", &["http"]);
}

#[test]
fn peers_with_generated_certificates_are_refused_until_the_flag_allows_them() {
    run("insecure_peers.sh", &["https", "--peer-auto-tls"]);
}

#[test]
fn members_found_restart_and_join_when_dns_answers_take_three_seconds() {
    run("slow_dns.sh", &[]);
}

#[test]
fn members_form_a_quorum_when_the_first_name_server_is_dead() {
    run("dead_name_server.sh", &[]);
}

#[test]
fn a_restart_does_not_wait_for_the_name_of_a_peer_that_is_gone() {
    run("unanswered_name.sh", &[]);
}

#[test]
fn members_and_clients_get_through_when_ipv6_is_dropped() {
    run("dropped_family.sh", &["2001:db8:1::1,2001:db8:1::2", "192.0.2.1"]);
}

#[test]
fn members_and_clients_get_through_when_ipv4_is_dropped() {
    run("dropped_family.sh", &["198.51.100.1,198.51.100.2", "2001:db8::1"]);
}

#[test]
fn a_client_reaches_the_only_live_endpoint_among_dropped_ones() {
    run("dropped_endpoints.sh", &[]);
}

#[test]
fn members_on_wildcard_addresses_serve_a_network_with_ipv6_only() {
    run("ipv6_only.sh", &[]);
}

#[test]
fn a_wildcard_listener_takes_both_families_however_it_is_written() {
    run("wildcards.sh", &[]);
}

#[test]
fn grpc_and_http_work_with_every_alpn_offer() {
    run("alpn.sh", &[]);
}

#[test]
fn members_keep_a_quorum_behind_haproxy() {
    run("proxy.sh", &["haproxy"]);
}

#[test]
fn members_keep_a_quorum_behind_nginx() {
    run("proxy.sh", &["nginx"]);
}

#[test]
fn connections_leave_from_the_peer_address_when_the_feature_gate_is_set() {
    run("local_address.sh", &[]);
}

#[test]
fn connections_outlast_a_member_that_stands_still_for_two_election_timeouts() {
    run("starved.sh", &[]);
}

#[test]
fn the_settings_of_popular_compose_files_and_charts_start_restart_and_replace_members() {
    for project in ["patroni", "milvus", "apisix", "bitnami"] {
        run("containers.sh", &[project]);
    }
}
