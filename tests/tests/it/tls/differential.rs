//! Mechi and etcd 3.7.5 judge the same certificates, as those of a client, of a member and of a server.

use super::cases::{Case, Member, keys, pki, run};
use mechi_client::{Client, Tls};
use mechi_harness::certificates::replace;
use mechi_harness::fixtures::config;
use mechi_harness::oracle::{self, etcd_3_7};
use mechi_harness::process::Kind;
use mechi_harness::size;
use mechi_harness::wait::SOON;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

/// Cases whose CAs share a file. A handshake has room for the names of some hundreds.
const BATCH: usize = 100;

#[test]
fn certificates_of_many_kinds_get_etcds_verdict_and_user() {
    // The first 100 are one for each trait, and a few mixtures.
    let (count, seed) = (size::scaled(100, 200) as usize, size::chosen_seed().unwrap_or(1));
    let home = tempfile::tempdir().expect("a folder");
    run(pki().arg("make").arg(home.path()).arg(keys()).args([seed.to_string(), count.to_string()]));
    let cases: Vec<_> = (0..count).map(|n| Case(home.path().join(n.to_string()))).collect();
    let (mut differences, mut accepted) = (Vec::new(), [0; 3]);
    for batch in cases.chunks(BATCH) {
        let [ours, theirs] = std::thread::scope(|scope| {
            let plain = &cases[0];
            let judges = [Kind::Mechi, Kind::Etcd].map(|kind| scope.spawn(move || verdicts(kind, plain, batch)));
            judges.map(|judge| judge.join().expect("it gives verdicts"))
        });
        for (n, case) in batch.iter().enumerate() {
            let name = format!("{} ({})", case.0.display(), case.read("traits"));
            assert!(theirs[0][n].starts_with(&case.read("verdict")), "{name} lacks its trait: {}", theirs[0][n]);
            for (at, role) in ["client", "peer", "server"].into_iter().enumerate() {
                let (ours, theirs) = (&ours[at][n], &theirs[at][n]);
                accepted[at] += usize::from(ours != "refused");
                // The deliberate difference. A weak key that has signed nothing in the chain does no harm.
                let is_weak = !case.read("weak").is_empty();
                let is_alone = !case.read("verdict").is_empty();
                let is_right =
                    if is_weak { ours == "refused" || (!is_alone && ours == theirs) } else { ours == theirs };
                if !is_right {
                    differences.push(format!("{name} as {role}: Mechi {ours}, etcd {theirs}"));
                }
            }
        }
    }
    println!("certificates: of {count} with seed {seed}, {accepted:?} are accepted as client, peer and server");
    assert!(accepted.iter().all(|accepted| (count / 10..count).contains(accepted)), "a role accepts all or too few");
    assert!(differences.is_empty(), "{} differences with seed {seed}:\n{}", differences.len(), differences.join("\n"));
}

/// The verdicts on the cases as clients, as members and as servers.
fn verdicts(kind: Kind, plain: &Case, cases: &[Case]) -> [Vec<String>; 3] {
    let home = tempfile::tempdir().expect("a folder");
    let all = Case(home.path().to_owned());
    replace(&all.0.join("ca.pem"), &cases.iter().map(|case| whole_blocks(&case.read("ca.pem"))).collect::<String>());
    let judge = Member::start(kind, &[plain.own(""), plain.own("peer-"), all.trusted(""), all.trusted("peer-")]);
    judge.add_users(&["alice", "bob", "jürgen"]);
    let (clients, peers) = (judge.on_clients(cases), judge.on_peers("127.0.0.1", cases));
    drop(judge);
    let take = |case: &Case| ["cert.pem", "key.pem"].map(|name| replace(&all.0.join(name), &case.read(name)));
    let servers: Vec<bool> = match kind {
        Kind::Mechi => cases.iter().map(mechi_serves).collect(),
        // etcd reads its files at each handshake, so one process does for all.
        Kind::Etcd => {
            take(plain);
            let etcd = Member::start(kind, &[all.own("")]);
            let serves = |case| {
                take(case);
                etcdctl_connects(etcd.ctl(etcd_3_7("etcdctl"), case))
            };
            cases.iter().map(serves).collect()
        }
    };
    [clients, peers, servers.into_iter().map(|serves| if serves { "accepted" } else { "refused" }.into()).collect()]
}

/// A CA file without a cut block at its end, so that the verdict on one case never decides that on the next.
fn whole_blocks(text: &str) -> String {
    const END: &str = "-----END CERTIFICATE-----";
    format!("{}{END}\n", text.rsplit_once(END).expect("it has a certificate").0)
}

/// Whether Mechi starts with the certificate, and the client library and mechictl accept it.
fn mechi_serves(case: &Case) -> bool {
    let member = Member::new(Kind::Mechi, &[case.own("")]);
    if let Err(refusal) = member.server.spawn() {
        assert!(["--cert-file", "--key-file"].iter().any(|flag| format!("{refusal}").contains(flag)), "{refusal}");
        return false;
    }
    let endpoint = format!("https://{}:{}", case.read("host"), member.port);
    let mut config = config([endpoint]).tls(Tls::ca(case.read("ca.pem")));
    config.dial_timeout = SOON;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let by_library = runtime.block_on(Client::connect(config)).is_ok();
    let mut mechictl = member.ctl(oracle::mechictl(), case);
    if !by_library {
        // It repeats a failed handshake until its time is over.
        mechictl.args(["--dial-timeout=150ms", "--command-timeout=150ms"]);
    }
    let by_program = mechictl.args(["get", "k"]).output().expect("it runs").status.success();
    assert_eq!(by_library, by_program, "the library and mechictl differ on {}", case.read("traits"));
    by_program
}

/// etcdctl repeats a failed handshake until its time is over, but logs each one.
fn etcdctl_connects(mut command: Command) -> bool {
    let mut child =
        command.args(["--debug", "get", "k"]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it runs");
    let mut lines = BufReader::new(child.stderr.take().expect("it is piped")).lines().map_while(Result::ok);
    if lines.any(|line| line.contains("authentication handshake failed")) {
        child.kill().expect("it is ours");
    }
    child.wait().expect("it ends").success()
}
