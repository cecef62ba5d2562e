//! Members find their cluster without `--initial-cluster`: with a join token, or in DNS.

use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server, initial_cluster};
use mechi_harness::{command, oracle, wait};
use simple_dns::rdata::{RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, ResourceRecord};
use std::io::{Read, Write};
use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// Runs a program in `folder`; returns its output, or its errors if it fails.
fn run(program: &Path, folder: &Path, line: &str) -> Result<String, String> {
    command::output(Command::new(program).current_dir(folder).args(line.split(' ')))
        .result()
        .map(|out| out.trim().to_owned())
}

/// Describes a member with TLS, and without `--initial-cluster`. `line` comes before its name, directory and URLs.
fn machine(home: &Path, name: &str, line: &str) -> Server {
    std::fs::create_dir_all(home.join(name)).expect("a folder");
    let mut server = Server::at(Kind::Mechi, &home.join(name), &[]);
    (server.name, server.tls_port, server.has_peer_tls) = (name.to_owned(), Some(Port::keep()), true);
    let [identity @ .., _] = server.identity_flags();
    server.command_line = Some(line.split(' ').map(str::to_owned).chain(identity).chain(server.url_flags()).collect());
    server
}

/// A cluster whose first member has the CA's key.
struct Signed {
    first: Server,
    home: TempDir,
}

/// Makes the certificates of a member; returns its flags.
fn certified(home: &Path, name: &str) -> String {
    run(&oracle::mechi(), home, &format!("certs add-member {name} --hosts 127.0.0.1")).expect("certificates");
    "--cert-file=@server.crt --key-file=@server.key --trusted-ca-file=@clients-ca.crt --client-cert-auth \
     --peer-cert-file=@peer.crt --peer-key-file=@peer.key --peer-trusted-ca-file=@members-ca.crt"
        .replace('@', &format!("{}/certs/members/{name}/", home.display()))
}

impl Signed {
    fn start() -> Self {
        Self::start_with("--log-level=info")
    }

    /// `flags` are the first member's, and `@` in them is the folder of the test.
    fn start_with(flags: &str) -> Self {
        let home = tempfile::tempdir().expect("a folder");
        for line in ["certs init", "certs add-client root", "certs add-client app"] {
            run(&oracle::mechi(), home.path(), line).expect(line);
        }
        let key = format!("--ca-key-file={}/certs/ca/members-ca.key", home.path().display());
        let flags = flags.replace('@', &home.path().display().to_string());
        std::fs::create_dir(home.path().join("backups")).expect("a folder");
        let first = machine(home.path(), "m1", &format!("{key} {flags} {}", certified(home.path(), "m1")));
        first.spawn().expect("it serves");
        Self { first, home }
    }

    fn ctl_as(&self, user: &str, at: &Server, line: &str) -> Result<String, String> {
        let tls = "--cacert=@members-ca.crt --cert=@client.crt --key=@client.key"
            .replace('@', &format!("certs/clients/{user}/"));
        run(
            &oracle::mechictl(),
            self.home.path(),
            &format!("--dial-timeout=30s --command-timeout=30s --endpoints={} {tls} {line}", at.client_url()),
        )
    }

    fn ctl(&self, line: &str) -> String {
        self.ctl_as("root", &self.first, line).expect(line)
    }

    fn joining(&self, name: &str, through: &Server, token: &str) -> Server {
        machine(self.home.path(), name, &format!("join {} --token {token}", through.peer_url()))
    }
}

#[test]
fn a_recovery_of_a_joined_member_asks_the_others_with_the_certificates_in_its_directory() {
    let cluster = Signed::start();
    let second = cluster.joining("m2", &cluster.first, &cluster.ctl("member token"));
    second.spawn().expect("it joins");
    second.stop().expect("it stops");
    let line = format!("recover --data-dir={} --new-cluster", second.data_dir().display());
    let refused = run(&oracle::mechi(), cluster.home.path(), &line).expect_err("the first member runs");
    assert!(refused.contains("part of a majority"), "{refused}");
}

#[test]
fn a_machine_joins_only_with_what_protects_the_others_and_keeps_it() {
    let cluster = Signed::start_with("--backup-to=@/backups --max-txn-ops=7");
    let mut second = cluster.joining("m2", &cluster.first, &cluster.ctl("member token"));
    second.refuses("runs with --backup-to");

    second.command_line.as_mut().expect("it has one").push("--backup-to=typo".into());
    second.refuses("--backup-to: typo");

    let backups = format!("--backup-to={}/backups", cluster.home.path().display());
    second.command_line.as_mut().expect("it has one").push(backups);
    second.spawn().expect("it joins with the same token");

    let shown = command::mechi(&format!("config --data-dir={}", second.data_dir().display())).ok();
    let has = |flag: &str, end: &str| shown.lines().any(|line| line.starts_with(flag) && line.ends_with(end));
    assert!(has("backup-to ", "/backups") && has("max-txn-ops ", " 7"), "{shown}");
}

#[test]
fn a_ca_key_in_openssls_format_that_the_group_may_read_signs() {
    let cluster = Signed::start();
    cluster.first.stop().expect("it stops");
    let convert = "openssl ec -in members-ca.key -out new && mv new members-ca.key && chmod 640 members-ca.key && \
                   grep -q 'EC PRIVATE KEY' members-ca.key";
    command::output(Command::new("sh").args(["-c", convert]).current_dir(cluster.home.path().join("certs/ca"))).ok();

    cluster.first.spawn().expect("it serves");
    cluster.joining("m2", &cluster.first, &cluster.ctl("member token")).spawn().expect("it joins");
}

#[test]
fn a_joined_member_starts_with_its_data_directory_alone() {
    let cluster = Signed::start();
    let mut second = cluster.joining("m2", &cluster.first, &cluster.ctl("member token"));
    second.spawn().expect("it joins");
    second.stop().expect("it stops");
    let line = second.command_line.as_mut().expect("it has one");
    line.retain(|word| word.starts_with("--data-dir") || word.starts_with("--listen-metrics-urls"));
    second.spawn().expect("it serves");
    assert_eq!(cluster.ctl_as("root", &second, "put a 1").as_deref(), Ok("OK"));
}

#[test]
fn a_join_under_a_name_that_the_members_would_refuse_leaves_the_token_unused() {
    let mut cluster = Signed::start();
    cluster.first.stop().expect("it stops");
    cluster.first.command_line.as_mut().expect("it has one").push("--peer-cert-allowed-cn=m1,m3".into());
    cluster.first.spawn().expect("it serves");
    let token = cluster.ctl("member token");
    cluster.joining("m2", &cluster.first, &token).refuses("allows only m1,m3");
    cluster.joining("m3", &cluster.first, &token).spawn().expect("it joins");
}

#[test]
fn a_token_adds_one_machine_that_has_no_certificate() {
    let cluster = Signed::start();
    for line in ["put a 1", "user add root --no-password", "user add app --no-password", "auth enable"] {
        cluster.ctl(line);
    }
    assert!(cluster.ctl_as("app", &cluster.first, "member token").expect_err("not root").contains("permission denied"));
    let token = cluster.ctl("member token");
    cluster.first.restart();
    let second = cluster.joining("m2", &cluster.first, &token);
    second.spawn().expect("it joins");
    assert_eq!(cluster.ctl_as("root", &second, "get a").as_deref(), Ok("a\n1"));
    cluster.joining("m3", &cluster.first, &token).refuses("unknown, used or expired");

    // Only the first member signs, but a machine with certificates joins through any.
    let next = cluster.ctl("member token");
    cluster.joining("m3", &second, &next).refuses("--ca-key-file");
    let third = cluster.joining("m3", &second, &format!("{next} {}", certified(cluster.home.path(), "m3")));
    third.spawn().expect("it joins");

    second.restart();
    let list = cluster.ctl("member list");
    let id = list.lines().find(|line| line.contains("m2")).and_then(|line| line.split(',').next()).expect("listed");
    let leads = |at| cluster.ctl_as("root", at, &format!("move-leader {id}")).is_ok();
    wait::blocking("m2 gets a vote", || [&cluster.first, &second, &third].into_iter().any(leads));

    cluster.ctl("snapshot save m1/backup.db");
    let key = std::fs::read_to_string(cluster.home.path().join("certs/ca/members-ca.key")).expect("the key");
    for secret in [token.split('.').nth(1), key.lines().nth(2)] {
        let found =
            run("grep".as_ref(), cluster.home.path(), &format!("-rlF -- {} m1 m2 m3", secret.expect("a secret")));
        assert_eq!(found, Err(String::new()), "no file or log holds a secret");
    }
}

#[test]
fn a_new_member_with_a_certificate_of_another_ca_says_that_tls_refused_it() {
    let (cluster, other) = (Signed::start(), tempfile::tempdir().expect("a folder"));
    run(&oracle::mechi(), other.path(), "certs init").expect("another CA");
    let flags = certified(other.path(), "m2");
    let trusted = |home: &Path, name| home.join(format!("certs/members/{name}/members-ca.crt"));
    std::fs::copy(trusted(cluster.home.path(), "m1"), trusted(other.path(), "m2")).expect("it trusts the cluster");
    let mut second = machine(other.path(), "m2", &format!("--initial-cluster-state=existing {flags}"));
    let members = format!("--initial-cluster={}", initial_cluster([&cluster.first, &second]));
    second.command_line.as_mut().expect("it has one").push(members);
    second.refuses("received fatal alert");
}

#[test]
fn a_wrong_token_is_refused_and_a_member_that_never_starts_is_removed() {
    let (cluster, other) = (Signed::start(), Signed::start());
    let token = cluster.ctl("member token");
    for (token, reason) in [
        (other.ctl("member token"), "UnknownIssuer"),
        (token.replacen('.', ".x", 1), "unknown, used or expired"),
        (token[..token.len() - 3].to_owned(), "malformed"),
    ] {
        cluster.joining("m2", &cluster.first, &token).refuses(reason);
    }
    wait::blocking("a member is added and listed before its token expires", || {
        let brief = cluster.ctl("member token --ttl=8s");
        let log = cluster.joining("m2", &cluster.first, &format!("{brief} --heartbeat-interval=0")).refuses("");
        let is_added = log.contains("must be >0");
        assert!(is_added || log.contains("unknown, used or expired"), "{log}");
        is_added && cluster.ctl("member list").contains("unstarted")
    });
    cluster.ctl("put a 1");
    wait::blocking("the leader removes it", || !cluster.ctl("member list").contains("unstarted"));
    cluster.joining("m2", &cluster.first, &token).spawn().expect("the same directory joins with another token");
}

#[tokio::test]
async fn a_machine_without_a_certificate_reaches_no_other_route() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let cluster = Signed::start();
    let token = mechi_server::member::join::token::Token::parse(&cluster.ctl("member token")).expect("a token");
    for request in ["GET /members HTTP/1.0\r\n\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
        let socket = tokio::net::TcpStream::connect(("127.0.0.1", cluster.first.peer_port.number())).await;
        let stream = mechi_server::tls::join::connect("127.0.0.1", socket.expect("listens"), &token.authorities).await;
        let (mut stream, mut answer) = (stream.expect("a handshake"), Vec::new());
        stream.write_all(request.as_bytes()).await.expect("sends");
        let _ = stream.read_to_end(&mut answer).await;
        assert!(answer.is_empty() || answer.starts_with(b"HTTP/1.0 404"), "{}", answer.escape_ascii());
    }
}

/// Serves SRV records (name, port) on loopback. Its answers over UDP are truncated.
fn serve_names(port: &Port, records: Vec<(&'static str, u16)>) {
    let address = ("127.0.0.1", port.number());
    let (udp, tcp) = (UdpSocket::bind(address).expect("free"), TcpListener::bind(address).expect("free"));
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((bytes, from)) = udp.recv_from(&mut query) {
            let mut answer = Packet::parse(&query[..bytes]).expect("a query").into_reply();
            answer.set_flags(PacketFlag::TRUNCATION);
            udp.send_to(&answer.build_bytes_vec().expect("encodes"), from).expect("sends");

            let mut stream = tcp.accept().expect("the resolver asks again").0;
            let bytes = stream.read(&mut query).expect("reads");
            let mut answer = Packet::parse(&query[2..bytes]).expect("a query").into_reply();
            let name = answer.questions[0].qname.clone();
            for (_, port) in records.iter().filter(|(known, _)| name.to_string() == *known) {
                let srv = SRV { priority: 0, weight: 0, port: *port, target: Name::new_unchecked("localhost") };
                answer.answers.push(ResourceRecord::new(name.clone(), CLASS::IN, 0, RData::SRV(srv)));
            }
            let answer = answer.build_bytes_vec().expect("encodes");
            stream.write_all(&[&(answer.len() as u16).to_be_bytes(), &answer[..]].concat()).expect("sends");
        }
    });
}

#[test]
fn srv_records_found_a_cluster_and_lead_clients_to_it() {
    let port = Port::keep();
    let variable = ("MECHI_NAME_SERVER".to_owned(), format!("127.0.0.1:{port}"));
    let flags = ["--discovery-srv=example.test", "--discovery-srv-name=one"];
    let mut members = [(); 4].map(|()| Server::mechi(&flags));
    for (n, member) in members.iter_mut().enumerate() {
        (member.name, member.initial_cluster, member.env) =
            (format!("m{n}"), Some(String::new()), vec![variable.clone()]);
    }
    let [listed @ .., stranger] = &members;
    let mut records =
        listed.each_ref().map(|member| ("_etcd-server-one._tcp.example.test", member.peer_port.number())).to_vec();
    records.push(("_etcd-client-one._tcp.example.test", listed[0].client_port.number()));
    serve_names(&port, records);

    listed.iter().for_each(|member| member.spawn_only().expect("it starts"));
    listed.iter().for_each(|member| drop(member.log_with("ready to serve")));
    let list =
        command::output(Command::new(oracle::mechictl()).envs([variable]).args(flags).args(["member", "list"])).ok();
    assert_eq!(list.matches(", started").count(), 3, "{list}");
    stranger.refuses("in SRV records");
    listed[0].stop().expect("it runs");
    listed[0].spawn_with(&[("MECHI_NAME_SERVER", "none")]).expect("it starts");
    listed[0].wait_ready().expect("a restart needs no DNS");
}
