//! Certificates from `mechi certs` in use: by servers, `etcdctl`, `mechictl` and openssl, and while they are renewed.

use mechi_client::{Client, Tls};
use mechi_harness::cluster::member_name;
use mechi_harness::command::{self, Ran};
use mechi_harness::fixtures::config;
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server, start_all};
use mechi_harness::{oracle, wait};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Calls `mechi certs` with a folder; returns its JSON.
fn certs(dir: &Path, line: &str) -> Value {
    serde_json::from_str(&command::mechi(&format!("certs -o json --dir {} {line}", dir.display())).ok()).expect("JSON")
}

/// The flags that a command has printed for `user`.
fn flags(made: &Value, user: &str) -> Vec<String> {
    let flags = made["flags"][user].as_array().expect("flags");
    flags.iter().map(|flag| flag.as_str().expect("text").to_owned()).collect()
}

/// Members that serve TLS with certificates from `mechi certs`. Their plain endpoints serve only health and metrics.
struct Cluster {
    home: TempDir,
    members: Vec<Server>,
}

impl Cluster {
    /// Starts members with the flags that `mechi certs` prints, but `without` some of them.
    fn start(kind: Kind, count: usize, without: &[&str]) -> Self {
        let home = tempfile::tempdir().expect("a folder");
        let dir = home.path().join("certs");
        certs(&dir, "init");
        let members = Server::group(count, |n| {
            let made = certs(&dir, &format!("add-member {} --hosts 127.0.0.1", member_name(n)));
            let mut member = Server::temporary(kind, &[]).expect("a folder");
            (member.tls_port, member.has_peer_tls, member.flags) = (Some(Port::keep()), true, flags(&made, "member"));
            member.flags.retain(|flag| !without.iter().any(|name| flag.starts_with(name)));
            member
        });
        start_all(&members).expect("they serve");
        Self { home, members }
    }

    fn dir(&self) -> PathBuf {
        self.home.path().join("certs")
    }

    fn endpoints(&self) -> String {
        self.members.iter().map(Server::client_url).collect::<Vec<_>>().join(",")
    }

    /// Makes the certificate of a client; returns its flags for etcdctl.
    fn client(&self, name: &str) -> Vec<String> {
        let mut flags = flags(&certs(&self.dir(), &format!("add-client {name}")), "mechictl");
        // The members do not listen on etcd's port.
        assert!(flags[0].starts_with("--endpoints=https://127.0.0.1:2379"), "{flags:?}");
        flags[0] = format!("--endpoints={}", self.endpoints());
        flags
    }
}

fn call(program: &Path, flags: &[String], line: &str) -> Ran {
    command::run(program, flags.iter().map(String::as_str).chain(line.split(' ')))
}

/// A call that must succeed, with time limits for a busy machine.
fn patient_call(program: &Path, flags: &[String], line: &str) -> Ran {
    call(program, flags, &format!("--dial-timeout=60s --command-timeout=60s {line}"))
}

/// Repeats a call of `mechictl`, which must fail, until it learns the `reason` within its short time limit.
fn assert_refused(flags: &[String], line: &str, reason: &str) {
    wait::blocking(reason, || {
        let ran = call(&oracle::mechictl(), flags, &format!("{line} --command-timeout=2s"));
        assert!(!ran.is_done, "{ran:?}");
        if ran.err.contains(reason) { Ok(()) } else { Err(ran) }
    });
}

#[test]
fn etcd_etcdctl_and_mechictl_work_with_the_certificates() {
    members_and_clients_work(Kind::Etcd);
}

#[test]
fn mechi_works_with_the_certificates() {
    members_and_clients_work(Kind::Mechi);
}

fn members_and_clients_work(kind: Kind) {
    let cluster = Cluster::start(kind, 3, &[]);
    let root = cluster.client("root");
    for program in [oracle::etcdctl_3_5(), oracle::mechictl()] {
        let put = patient_call(&program, &root, "put k v");
        assert_eq!((put.out.as_str(), put.err.as_str()), ("OK\n", ""), "{}", program.display());
        patient_call(&program, &root, "endpoint health").ok();
    }
    for member in &cluster.members {
        // Among others from the gateway, which is a client of its own member.
        let log = member.log();
        // A client that ends during a handshake with another member gives an EOF or a reset.
        let is_refusal =
            |line: &str| line.contains("rejected connection") && line.to_lowercase().contains("certificate");
        assert!(!log.lines().any(is_refusal), "{log}");
    }
    // A member's certificate is no client's.
    let own = cluster.dir().join("members/m1");
    let file = |flag: &str, name: &str| format!("--{flag}={}", own.join(name).display());
    let as_member = [root[0].clone(), root[1].clone(), file("cert", "peer.crt"), file("key", "peer.key")];
    for flags in [&root[..2], &as_member[..]] {
        assert_refused(flags, "get k", "requires a client certificate");
    }
}

#[test]
fn openssl_accepts_each_certificate_for_its_role_only() {
    let home = tempfile::tempdir().expect("a folder");
    let dir = home.path().join("certs");
    for line in ["init", "add-member m1 --hosts 10.0.0.1,*.example.com", "add-client root", "renew --all"] {
        certs(&dir, line);
    }
    for (file, ca, purpose, is_accepted) in [
        ("members/m1/server.crt", "members", "sslserver", true),
        ("members/m1/peer.crt", "members", "sslserver", true),
        ("members/m1/peer.crt", "members", "sslclient", true),
        ("members/m1/gateway.crt", "clients", "sslclient", true),
        ("clients/root/client.crt", "clients", "sslclient", true),
        ("members/m1/server.crt", "members", "sslclient", false),
        ("members/m1/peer.crt", "clients", "sslclient", false),
        ("clients/root/client.crt", "members", "sslclient", false),
        ("clients/root/client.crt", "clients", "sslserver", false),
    ] {
        let mut verify = Command::new("openssl");
        verify.args(["verify", "-x509_strict", "-purpose", purpose, "-CAfile"]);
        verify.arg(dir.join(format!("ca/{ca}-ca.crt"))).arg(dir.join(file));
        let Ran { is_done, said, .. } = command::output(&mut verify);
        assert_eq!(is_done, is_accepted, "{file} by {ca} as {purpose}: {said}");
    }
}

#[test]
fn members_that_restart_after_each_step_of_a_rotation_accept_the_clients_of_the_step_before() {
    for kind in [Kind::Etcd, Kind::Mechi] {
        let cluster = Cluster::start(kind, 1, &[]);
        let root = cluster.client("root");
        let mut lagging = Vec::new();
        for step in ["trust", "issue", "retire"] {
            let copy = cluster.home.path().join(step);
            command::output(Command::new("cp").arg("-r").arg(cluster.dir()).arg(&copy)).ok();
            let moved = |flag: &String| flag.replace(cluster.dir().to_str().unwrap(), copy.to_str().unwrap());
            lagging.push(root.iter().map(moved).collect::<Vec<_>>());
            certs(&cluster.dir(), &format!("rotate {step}"));
            cluster.members[0].stop().expect("stops");
            start_all(&cluster.members).expect("serves");
            for flags in [&root, lagging.last().unwrap()] {
                patient_call(&oracle::etcdctl_3_5(), flags, "put k v").ok();
            }
        }
        let old_identity = [root[0].clone(), root[1].clone(), lagging[0][2].clone(), lagging[0][3].clone()];
        assert!(!call(&oracle::mechictl(), &old_identity, "get k --command-timeout=2s").is_done);
    }
}

fn tls(folder: &Path) -> Tls {
    let file = |name: &str| folder.join(name);
    Tls::default().ca_file(file("members-ca.crt")).identity_files(file("client.crt"), file("client.key"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_succeed_while_all_certificates_are_renewed() {
    let cluster = Cluster::start(Kind::Etcd, 1, &[]);
    cluster.client("root");
    let dir = cluster.dir();
    let renewing = tokio::task::spawn_blocking({
        let dir = dir.clone();
        move || (0..20).for_each(|_| drop(certs(&dir, "renew --all")))
    });
    let mut connections = 0;
    while !renewing.is_finished() || connections < 20 {
        let config = config([cluster.endpoints()]).tls(tls(&dir.join("clients/root")));
        let client = Client::connect(config).await.expect("connects");
        client.put("k", "v").await.expect("writes");
        connections += 1;
    }
    renewing.await.expect("renews");
    println!("{connections} connections");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_uses_replaced_files_for_its_next_connection() {
    let cluster = Cluster::start(Kind::Etcd, 1, &[]);
    cluster.client("root");
    // Another cluster's certificates, which the server does not accept.
    let other = cluster.home.path().join("other");
    certs(&other, "init");
    certs(&other, "add-client root");
    let (own, used) = (cluster.dir().join("clients/root"), other.join("clients/root"));
    std::fs::copy(own.join("members-ca.crt"), used.join("members-ca.crt")).expect("copies");
    let config = config([cluster.endpoints()]).tls(tls(&used)).request_timeout(Duration::from_secs(2));
    let client = Client::lazy(config).expect("reads the files");
    client.put("k", "v").await.expect_err("has another CA's certificate");
    // The new certificate does not fit the old key, so the old pair stays in use.
    std::fs::copy(own.join("client.crt"), used.join("client.crt")).expect("copies");
    client.put("k", "v").await.expect_err("has another CA's certificate");
    std::fs::copy(own.join("client.key"), used.join("client.key")).expect("copies");
    client.with_timeout(Duration::from_secs(30)).put("k", "v").await.expect("has the renewed certificate");
}

#[test]
fn an_unverified_server_is_used_with_a_warning() {
    let cluster = Cluster::start(Kind::Etcd, 1, &[]);
    let root = cluster.client("root");
    let other_ca = format!("--cacert={}", cluster.dir().join("ca/clients-ca.crt").display());
    let distrusting = [root[0].clone(), other_ca, root[2].clone(), root[3].clone()];
    assert_refused(&distrusting, "put k v", "trust the CA that issued the server's certificate");
    let served = patient_call(&oracle::mechictl(), &distrusting, "put k v --insecure-skip-tls-verify");
    assert_eq!(served.out, "OK\n", "{}", served.err);
    let warning = "Warning: --insecure-skip-tls-verify: any machine on the way to the server can read and change";
    assert!(served.err.starts_with(warning), "{}", served.err);
}

/// Calls `mechictl security status`; returns whether nothing failed, and the result of each check by target and name.
fn status(flags: &[String], line: &str) -> (bool, Vec<String>) {
    let output = call(&oracle::mechictl(), flags, &format!("security status -o json{line}"));
    let findings: Vec<Value> = serde_json::from_str(&output.out).expect(&output.said);
    let field = |finding: &Value, name: &str| finding[name].as_str().unwrap_or_default().to_owned();
    let row = |finding: &Value| {
        let fix = field(finding, "fix");
        assert_eq!(field(finding, "result") == "pass", fix.is_empty(), "{finding}");
        format!("{} {}", field(finding, "check"), field(finding, "result"))
    };
    (output.is_done, findings.iter().map(row).collect())
}

#[test]
fn security_status_passes_a_closed_member_and_fails_an_open_one() {
    let cluster = Cluster::start(Kind::Etcd, 1, &[]);
    let root = cluster.client("root");
    let (_, before) = status(&root, "");
    assert!(before.contains(&"authentication warn".to_owned()), "{before:?}");
    for line in ["user add root:secret", "auth enable"] {
        patient_call(&oracle::mechictl(), &root, line).ok();
    }
    let files = format!(
        " --data-dir={} --certs-dir={}",
        cluster.members[0].data_dir().display(),
        cluster.dir().join("members/m1").display()
    );
    let (is_closed, checks) = status(&root, &files);
    assert!(is_closed && checks.iter().all(|check| check.ends_with("pass")), "{checks:?}");
    for check in ["encryption", "TLS versions", "certificate", "client certificates", "authentication", "file mode"] {
        assert!(checks.contains(&format!("{check} pass")), "{check}: {checks:?}");
    }

    let open = Cluster::start(Kind::Etcd, 1, &["--client-cert-auth", "--trusted-ca-file"]);
    let (is_closed, checks) = status(&open.client("root"), "");
    assert!(!is_closed && checks.contains(&"client certificates fail".to_owned()), "{checks:?}");
    // Without TLS only this machine's programs reach it.
    let plain = Server::start(Kind::Etcd, &[]).expect("starts");
    let (is_closed, checks) = status(&[format!("--endpoints={}", plain.endpoint())], "");
    assert!(is_closed);
    assert_eq!(checks, ["encryption warn", "authentication warn", "advertised URLs pass"]);
}
