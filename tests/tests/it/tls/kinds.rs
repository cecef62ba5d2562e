//! Unusual certificates and keys in a member's own hands, and what it says about them.

use super::cases::{Case, Member, keys, pki, run};
use super::{Cluster, address};
use mechi_client::{Client, Tls};
use mechi_harness::certificates::{Authority, replace};
use mechi_harness::command::{self, Ran};
use mechi_harness::fixtures::config;
use mechi_harness::oracle::{self, etcd_3_7};
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server, start_all};
use mechi_harness::wait::SOON;
use simple_dns::rdata::{PTR, RData};
use simple_dns::{CLASS, Name, Packet, ResourceRecord};
use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;

fn openssl(folder: &Path, line: &str) {
    run(Command::new("openssl").current_dir(folder).args(line.split(' ')));
}

#[test]
fn three_members_that_share_one_self_signed_certificate_have_a_quorum() {
    let authority = Authority::new("ca");
    let cluster = Cluster::prepare(&authority, &[]);
    let hosts = (0..3).map(|n| format!("IP:{}", address(n))).collect::<Vec<_>>().join(",");
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key";
    openssl(
        &cluster.members[0].home,
        &format!("req -x509 {key} -out crt -subj /CN=etcd -addext subjectAltName=IP:127.0.0.1,{hosts}"),
    );
    for (name, source) in [("peer.key", "key"), ("peer.crt", "crt"), ("peer-ca.crt", "crt")] {
        cluster.replace(name, &std::fs::read_to_string(cluster.members[0].home.join(source)).expect("it was made"));
    }
    start_all(&cluster.members).expect("they serve");
    assert!(!cluster.members[0].log_with("ready to serve").contains("will refuse"));
}

#[test]
fn files_in_der_serve_in_a_member_and_in_mechictl() {
    let (_home, cases) = Case::named(["plain", "p521", "ed25519", "rsa2560"]);
    for case in cases {
        for (kind, name) in [("x509", "ca.pem"), ("x509", "cert.pem"), ("pkey", "key.pem")] {
            openssl(&case.0, &format!("{kind} -in {name} -outform DER -out der"));
            std::fs::rename(case.0.join("der"), case.0.join(name)).expect("it was made");
        }
        let member = Member::start(Kind::Mechi, &[case.own(""), case.trusted("")]);
        let own = [case.flag("cert", "cert.pem"), case.flag("key", "key.pem")];
        assert_eq!(run(member.ctl(oracle::mechictl(), &case).args(own).args(["put", "k", "v"])), "OK\n");
    }
}

#[test]
fn a_token_that_is_signed_with_an_unusual_key_is_accepted_by_etcd() {
    let (home, [p521]) = Case::named(["p521+key-without-public-part"]);
    let (rsa, ec) = (keys().join("rsa2560.key"), p521.0.join("key.pem"));
    for (method, private, export) in [("RS256", &rsa, "rsa -RSAPublicKey_out"), ("ES512", &ec, "ec -pubout")] {
        std::fs::copy(private, home.path().join("private")).expect("it is there");
        openssl(home.path(), &format!("{export} -in private -out public"));
        let files = format!("priv-key={0}/private,pub-key={0}/public", home.path().display());
        let flag = format!("--auth-token=jwt,sign-method={method},{files}");
        let [mechi, etcd] = [Kind::Mechi, Kind::Etcd].map(|kind| {
            let mut member = Member::new(kind, &[p521.own("")]);
            member.server.flags.extend([
                flag.clone(),
                "--bcrypt-cost=4".into(),
                format!("--enable-grpc-gateway={}", kind == Kind::Mechi),
            ]);
            member.server.spawn().expect("it starts");
            for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
                member.server.mechictl(line).ok();
            }
            member
        });
        let login = r#"{"name":"root","password":"secret"}"#;
        let request = format!(
            "POST /v3/auth/authenticate HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{login}",
            login.len()
        );
        let (_, answer) = mechi_harness::process::http(&mechi.server.endpoint(), &request).expect("it answers");
        let token = answer.split('"').find(|part| part.starts_with("ey")).unwrap_or_else(|| panic!("{answer}"));
        for member in [&mechi, &etcd] {
            let mut etcdctl = Command::new(etcd_3_7("etcdctl"));
            etcdctl.args(["--endpoints", &member.server.endpoint(), "--auth-jwt-token", token, "user", "list"]);
            assert_eq!(run(&mut etcdctl), "root\n", "{method}");
        }
    }
}

#[test]
fn a_certificate_whose_name_is_no_user_may_probe_and_not_read() {
    let (_home, cases) = Case::named(["no-user", "no-common-name"]);
    for (case, kind) in cases.iter().flat_map(|case| [(case, Kind::Mechi), (case, Kind::Etcd)]) {
        let member = Member::start(kind, &[case.own(""), case.trusted("")]);
        member.add_users(&[]);
        let ctl = |line: &str| {
            let mut command = member.ctl(oracle::mechictl(), case);
            command.args([case.flag("cert", "cert.pem"), case.flag("key", "key.pem")]).args(line.split(' '));
            command::output(&mut command)
        };
        for line in ["endpoint health", "endpoint status", "alarm list", "member list"] {
            ctl(line).ok();
        }
        for line in ["get k", "put k v", "user list", "defrag"] {
            let Ran { is_done, err, .. } = ctl(line);
            let reasons = ["permission denied", "user name is empty", "user name not found"];
            assert!(!is_done && reasons.iter().any(|reason| err.contains(reason)), "{kind:?}, {line}: {err}");
        }
    }
}

/// A name server for so many questions, at which 127.0.0.77 has these names; returns its address.
fn name_server(names: &'static [&'static str], questions: usize) -> String {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
    socket.set_read_timeout(Some(SOON)).expect("a timeout");
    let address = socket.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        for _ in 0..questions {
            let mut bytes = [0; 512];
            let Ok((length, from)) = socket.recv_from(&mut bytes) else { return };
            let mut reply = Packet::parse(&bytes[..length]).expect("a question").into_reply();
            let asked = reply.questions[0].qname.clone();
            for name in names.iter().filter(|_| asked.to_string() == "77.0.0.127.in-addr.arpa") {
                let record = RData::PTR(PTR(Name::new_unchecked(name)));
                reply.answers.push(ResourceRecord::new(asked.clone(), CLASS::IN, 1, record));
            }
            socket.send_to(&reply.build_bytes_vec().expect("an answer"), from).expect("it is sent");
        }
    });
    address
}

#[test]
fn a_wildcard_certificate_of_an_unknown_member_is_accepted_by_reverse_dns() {
    let (_home, cases) = Case::named(["wildcard"]);
    let mut member = Member::new(Kind::Mechi, &[cases[0].own(""), cases[0].own("peer-"), cases[0].trusted("peer-")]);
    member.server.env.push(("MECHI_NAME_SERVER".into(), name_server(&["pod.other.test", "m4.zone.hl.test"], 2)));
    member.server.spawn().expect("it starts");
    assert_eq!(member.on_peers("127.0.0.77", &cases), ["accepted"]);
    assert_eq!(member.on_peers("127.0.0.78", &cases), ["refused"]);
}

#[tokio::test]
async fn the_name_of_a_server_is_matched_as_in_go() {
    let (authority, home) = (Authority::new("ca"), tempfile::tempdir().expect("a folder"));
    let made = authority.issue("common.example", &["*.svc", "m*.part.example", "a.*.example", "Under_Score.example"]);
    replace(&home.path().join("cert.pem"), &made.certificate);
    replace(&home.path().join("key.pem"), &made.key);
    let member = Member::start(Kind::Mechi, &[Case(home.path().to_owned()).own("")]);
    let accepted = ["m1.svc", "M1.SVC.", "under_score.example"].map(|name| (name, true));
    let refused = ["svc", "a.m1.svc", "m1.part.example", "a.b.example", "common.example"].map(|name| (name, false));
    for (name, is_accepted) in accepted.into_iter().chain(refused) {
        let tls = Tls::ca(authority.pem()).server_name(name);
        let mut config = config([format!("https://127.0.0.1:{}", member.port)]).tls(tls);
        config.dial_timeout = SOON;
        let connected = Client::connect(config).await;
        assert_eq!(connected.is_ok(), is_accepted, "{name}: {:?}", connected.err());
    }
}

#[test]
fn a_member_says_at_its_start_why_its_certificate_will_be_refused() {
    let reasons = [
        ("for-servers", "does not allow client authentication"),
        ("for-clients", "does not allow server authentication"),
        ("other-address", "is not for the advertised host 127.0.0.1, only for 127.0.0.9"),
        ("missing-middle", "which is not a trusted CA"),
        ("twin-root", "is signed by another CA"),
        ("expired-root", "has expired on"),
        ("not-yet-valid", "is not valid before"),
        ("root-is-no-ca", "lacks CA:TRUE"),
        ("root-without-cert-sign", "lacks keyCertSign"),
        ("path-0-above-middle", "allows 0 intermediate CAs"),
        ("sha1", "SHA-1"),
        ("plain", ""),
    ];
    let (_home, cases) = Case::named(reasons.map(|(name, _)| name));
    for (case, (name, reason)) in cases.iter().zip(reasons) {
        let member = Member::start(Kind::Mechi, &[case.own(""), case.own("peer-"), case.trusted("peer-")]);
        let log = member.server.log_with("ready to serve");
        let mut warnings = log.lines().filter(|line| line.contains("will refuse this member's certificate"));
        match reason {
            "" => assert_eq!(warnings.next(), None),
            _ => assert!(warnings.any(|line| line.contains(reason)), "{name}: {log}"),
        }
    }
}

#[test]
fn the_control_plane_judges_client_certificates_as_a_member_does() {
    let names = ["p521", "version-1", "self-signed-ca", "expired-root", "root-is-no-ca", "root-for-servers"];
    let (home, cases) = Case::named(names);
    replace(&home.path().join("ca.pem"), &cases.iter().map(|case| case.read("ca.pem")).collect::<String>());
    let port = Port::keep();
    let line = vec![
        "up".to_owned(),
        format!("--listen=127.0.0.1:{port}"),
        cases[0].flag("tls-cert", "cert.pem"),
        cases[0].flag("tls-key", "key.pem"),
        Case(home.path().to_owned()).flag("client-ca", "ca.pem"),
        Case(home.path().to_owned()).flag("kubeconfig", "kubeconfig"),
    ];
    let mut plane = Server::at(Kind::Mechi, home.path(), &[]);
    (plane.program, plane.command_line) = (Some(oracle::mechi_control()), Some(line));
    plane.spawn_only().expect("it starts");
    plane.log_with("ready; set KUBECONFIG");
    let verdicts =
        run(pki().args(["peer", &format!("127.0.0.1:{port}"), "127.0.0.1"]).args(cases.iter().map(|case| &case.0)));
    assert_eq!(verdicts.lines().collect::<Vec<_>>(), cases.each_ref().map(|case| case.read("verdict")));
}

#[test]
fn a_file_in_another_format_is_refused_by_its_name_with_etcdctls_exit_code() {
    let folder = tempfile::tempdir().expect("a folder");
    let folder = folder.path();
    openssl(
        folder,
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=a -keyout key -out cert -addext subjectAltName=DNS:127.0.0.1",
    );
    openssl(folder, "pkcs12 -export -in cert -inkey key -passout pass: -out p12");
    openssl(folder, "crl2pkcs7 -nocrl -certfile cert -out p7");
    openssl(folder, "crl2pkcs7 -nocrl -certfile cert -outform der -out p7der");
    openssl(folder, "x509 -in cert -trustout -addtrust serverAuth -out trusted");
    openssl(folder, "base64 -in cert -out base64");
    let pem = std::fs::read_to_string(folder.join("cert")).expect("is text");
    let utf16: Vec<u8> = format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(folder.join("utf16"), utf16).expect("writes");
    let formats = [("p12", "PKCS #12"), ("p7", "PKCS #7"), ("p7der", "PKCS #7"), ("trusted", "trust settings")];
    for (file, format) in formats.into_iter().chain([("base64", "PEM in base64"), ("utf16", "UTF-16")]) {
        let flags = ["--endpoints=https://127.0.0.1:1", "--key=key", "--cert", file, "get", "a"];
        let Ran { code, err, .. } = command::output(Command::new(oracle::mechictl()).current_dir(folder).args(flags));
        assert!(code == Some(128) && err.contains(format), "{file}: {code:?}: {err}");
    }
    let bundle = mechi_pki::file::certificates(format!("\u{feff}{pem}").repeat(2).as_bytes()).expect("is valid");
    assert_eq!(bundle.len(), 2, "a byte order mark hides the second certificate");
    assert_eq!(bundle[0].hosts(), ["DNS:127.0.0.1 (an address must be written IP:127.0.0.1)"]);
}
