//! Members with TLS: clusters, refusals that say why, and new certificates while requests run.

mod cases;
mod differential;
mod kinds;

use mechi_client::{Client, Tls};
use mechi_harness::certificates::{Authority, Made, replace};
use mechi_harness::cluster::NO_ELECTIONS;
use mechi_harness::fixtures::config;
use mechi_harness::port::Port;
use mechi_harness::process::{Server, http, http_get, start_all};
use mechi_harness::{command, oracle, wait};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Three members, each started by the command line that kubeadm writes, on an address of its own.
struct Cluster {
    members: Vec<Server>,
}

/// The hosts that kubeadm writes into a node's certificates.
fn hosts(n: usize) -> [String; 4] {
    [address(n), "127.0.0.1".into(), "::1".into(), "localhost".into()]
}

fn address(n: usize) -> String {
    format!("127.0.0.{}", n + 2)
}

fn issue(authority: &Authority, name: &str, n: usize) -> Made {
    authority.issue(name, &hosts(n).each_ref().map(String::as_str))
}

impl Cluster {
    /// Writes all files, as `kubeadm init phase certs` does; no member runs yet.
    fn prepare(authority: &Authority, more: &[&str]) -> Self {
        let mut members = Server::group(3, |n| {
            let mut member = Server::mechi(&[]);
            issue(authority, "server", n).write(&member.home, "server");
            issue(authority, "peer", n).write(&member.home, "peer");
            replace(&member.home.join("ca.crt"), &authority.pem());
            replace(&member.home.join("peer-ca.crt"), &authority.pem());
            replace(&member.home.join("crl.pem"), &authority.revoke(&[]));
            member.advertised_peer_url = Some(format!("https://{}:{}", address(n), member.peer_port));
            member.tls_port = Some(Port::keep());
            member
        });
        for (n, member) in members.iter_mut().enumerate() {
            let pki = |name: &str| member.home.join(name).display().to_string();
            let client = member.client_url().replace("127.0.0.1", &address(n));
            let mut line = vec![
                format!("--advertise-client-urls={client}"),
                format!("--cert-file={}", pki("server.crt")),
                "--client-cert-auth=true".into(),
                "--feature-gates=InitialCorruptCheck=true".into(),
                format!("--key-file={}", pki("server.key")),
                format!("--listen-client-urls={},{client}", member.client_url()),
                // The harness asks here whether the member serves, as the kubelet does.
                format!("--listen-metrics-urls=http://{}", member.endpoint()),
                format!("--listen-peer-urls={}", member.peer_url()),
                format!("--peer-cert-file={}", pki("peer.crt")),
                "--peer-client-cert-auth=true".into(),
                format!("--peer-key-file={}", pki("peer.key")),
                format!("--peer-trusted-ca-file={}", pki("peer-ca.crt")),
                "--snapshot-count=10000".into(),
                format!("--trusted-ca-file={}", pki("ca.crt")),
                "--watch-progress-notify-interval=5s".into(),
            ];
            line.extend(member.identity_flags());
            line.extend(more.iter().map(|flag| flag.replace("PKI", &member.home.display().to_string())));
            member.command_line = Some(line);
        }
        Self { members }
    }

    fn start(authority: &Authority, more: &[&str]) -> Self {
        let cluster = Self::prepare(authority, more);
        start_all(&cluster.members).expect("they serve");
        cluster
    }

    fn endpoints(&self) -> Vec<String> {
        (0..3).map(|n| self.members[n].client_url().replace("127.0.0.1", &address(n))).collect()
    }

    /// Replaces a file of every member.
    fn replace(&self, name: &str, text: &str) {
        self.members.iter().for_each(|member| replace(&member.home.join(name), text));
    }

    /// Waits until every member has taken new files into use so many times.
    fn wait_for_files(&self, times: usize) {
        let has_them = |member: &Server| member.log().matches("took new TLS files into use").count() >= times;
        wait::blocking("the members use the new files", || self.members.iter().all(has_them));
    }
}

/// Runs etcdctl with a certificate; returns what it prints.
fn etcdctl(program: &Path, cluster: &Cluster, line: &str) -> String {
    let tls = format!("--cacert {0}/ca.crt --cert {0}/me.crt --key {0}/me.key", cluster.members[0].home.display());
    let limits = "--dial-timeout=60s --command-timeout=60s";
    let ran = command::ctl(program, &cluster.endpoints().join(","), &format!("{tls} {limits} {line}"));
    ran.ok() + &ran.err
}

#[test]
fn kubeadms_flags_start_a_cluster_that_etcdctl_uses() {
    let authority = Authority::new("etcd-ca");
    let cluster = Cluster::start(&authority, &[]);
    authority.issue("kube-apiserver-etcd-client", &[]).write(&cluster.members[0].home, "me");
    for program in [oracle::etcdctl_3_4(), oracle::etcdctl_3_5()] {
        assert_eq!(etcdctl(&program, &cluster, "put a b"), "OK\n");
        assert_eq!(etcdctl(&program, &cluster, "get a"), "a\nb\n");
        assert_eq!(etcdctl(&program, &cluster, "endpoint health").matches("is healthy").count(), 3);
        assert_eq!(etcdctl(&program, &cluster, "member list").matches("started").count(), 3);
    }
    let (_, metrics) = http_get(&cluster.members[0].endpoint(), "/metrics").expect("answers");
    for flag in ["cert-file", "trusted-ca-file", "peer-cert-file", "peer-trusted-ca-file"] {
        let metric = format!("mechi_certificate_expiration_timestamp_seconds{{flag=\"{flag}\"}}");
        assert!(metrics.contains(&metric), "{flag} is missing: {metrics}");
    }
}

/// Asserts that reads fail, until the first member logs `reason`. A read may time out before it reaches that member.
async fn assert_refused(cluster: &Cluster, tls: Tls, reason: &str) {
    wait::until(reason, async || {
        let hasty = config(cluster.endpoints()).tls(tls.clone()).request_timeout(Duration::from_secs(2));
        assert!(Client::lazy(hasty).expect("a configuration").get("lost").await.is_err(), "it is revoked");
        cluster.members[0].log().contains(reason)
    })
    .await;
}

/// Writes until it is told to stop, over a connection that stays and over new ones; returns the number of writes.
async fn write(endpoints: Vec<String>, tls: Tls, name: String, stop: Arc<AtomicBool>) -> u64 {
    let mut patient = config(endpoints).tls(tls);
    patient.dial_timeout = wait::SOON;
    let lasting = Client::connect(patient.clone()).await.expect("connects");
    let mut writes = 0;
    while !stop.load(Ordering::Relaxed) {
        let fresh = Client::connect(patient.clone()).await.expect("connects again");
        for client in [&lasting, &fresh] {
            client.put(name.clone(), writes.to_string()).await.expect("no write fails");
            writes += 1;
        }
    }
    writes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_certificates_are_taken_into_use_without_a_failed_request() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let flags = [&["--client-crl-file=PKI/crl.pem"], &NO_ELECTIONS[..]].concat();
    let cluster = Cluster::start(&old, &flags);
    let (me, lost) = (old.issue("me", &[]), old.issue("lost", &[]));
    // Clients know both CAs, as after the first step of any change of a CA.
    let with = |me: &Made| Tls::ca(old.pem() + &new.pem()).identity(me.certificate.clone(), me.key.clone());
    let stop = Arc::<AtomicBool>::default();
    let writers = (0..3).map(|n| {
        let mut endpoints = cluster.endpoints();
        endpoints.rotate_left(n);
        tokio::spawn(write(endpoints, with(&me), format!("writer {n}"), stop.clone()))
    });
    let writers: Vec<_> = writers.collect();

    for file in ["ca.crt", "peer-ca.crt"] {
        cluster.replace(file, &new.pem());
    }
    // Two sides, clients and members, each have one new file.
    cluster.wait_for_files(2);
    for (n, member) in cluster.members.iter().enumerate() {
        issue(&new, "server", n).write(&member.home, "server");
        issue(&new, "peer", n).write(&member.home, "peer");
    }
    cluster.wait_for_files(4);
    let client = Client::connect(config(cluster.endpoints()).tls(with(&lost))).await.expect("is not revoked yet");
    client.put("lost", "1").await.expect("writes");
    cluster.replace("crl.pem", &old.revoke(&[&lost]));
    cluster.wait_for_files(5);
    assert_refused(&cluster, with(&lost), "its certificate was revoked").await;
    // A member that starts now has certificates of the new CA alone, and the others accept it.
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        assert!(writer.await.expect("no write failed") > 10);
    }
    cluster.members[0].stop().expect("it stops");
    cluster.members[0].spawn().expect("it serves again");
}

#[test]
fn a_member_of_another_ca_stays_out_and_both_logs_say_why() {
    let (authority, stranger) = (Authority::new("ca"), Authority::new("stranger"));
    let cluster = Cluster::prepare(&authority, &["--assume-lost=m3"]);
    issue(&stranger, "peer", 2).write(&cluster.members[2].home, "peer");
    cluster.members.iter().for_each(|member| member.spawn_only().expect("it starts"));
    cluster.members[..2].iter().for_each(|member| member.wait_ready().expect("two of three serve"));
    cluster.members[0].log_with("UnknownIssuer");
    let log = cluster.members[2].log_with("UnknownCA");
    assert!(!log.contains("ready to serve"), "{log}");
}

#[test]
fn a_plain_client_is_told_to_use_tls() {
    let cluster = Cluster::start(&Authority::new("ca"), &[]);
    let endpoint = cluster.members[0].client_url().replace("https://", "");
    let (code, text) = http(&endpoint, "GET /health HTTP/1.1\r\nHost: a\r\n\r\n").expect("an answer");
    assert_eq!((code, text.as_str()), (400, "Client sent an HTTP request to an HTTPS server.\n"));
    cluster.members[0].log_with("Client sent an HTTP request to an HTTPS server.");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ghsa_3wh4_j44w_pg92_a_revocation_holds_when_http_has_its_own_listener() {
    let authority = Authority::new("ca");
    let flags = ["--client-crl-file=PKI/crl.pem", "--listen-client-http-urls=https://127.0.0.1:0"];
    let cluster = Cluster::start(&authority, &flags);
    let lost = authority.issue("lost", &[]);
    cluster.replace("crl.pem", &authority.revoke(&[&lost]));
    cluster.wait_for_files(1);
    let tls = Tls::ca(authority.pem()).identity(lost.certificate, lost.key);
    assert_refused(&cluster, tls, "Revoked").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_holds_while_another_file_is_unusable() {
    let authority = Authority::new("ca");
    let cluster = Cluster::start(&authority, &["--client-crl-file=PKI/crl.pem"]);
    let lost = authority.issue("lost", &[]);
    cluster.replace("ca.crt", "half a file");
    cluster.replace("crl.pem", &authority.revoke(&[&lost]));

    for member in &cluster.members {
        member.log_with("took the revocation list into use");
    }
    let tls = Tls::ca(authority.pem()).identity(lost.certificate, lost.key);
    mechi_harness::wait::until("the list is read", async || {
        let client =
            mechi_client::Client::connect(mechi_harness::fixtures::config(cluster.endpoints()).tls(tls.clone())).await;
        async { client?.get("k").await }.await.is_err_and(|error| error.to_string().contains("Revoked"))
    })
    .await;
}

/// Runs in a network namespace of its own, where the member has an address that is not loopback.
#[test]
fn other_machines_are_served_without_certificates_only_while_authentication_is_enabled() {
    let home = tempfile::tempdir().expect("a folder");
    let mut script = Command::new("unshare");
    script.args(["--map-root-user", "--net", "--pid", "--kill-child", "bash", "-c", include_str!("passwords.sh")]);
    script.env("MECHI", oracle::mechi()).env("MECHICTL", oracle::mechictl()).current_dir(home.path());
    command::output(&mut script).ok();
}
