//! Invalid flags, each on Mechi and on a real etcd 3.7.5.

use Expect::{Differs, Ours, Same};
use mechi_harness::command::{self, Ran};
use mechi_harness::oracle;
use mechi_harness::process::{Kind, Server, http};
use mechi_harness::wait::SOON;
use std::path::Path;
use std::process::Command;

/// How Mechi's error message compares with etcd's.
enum Expect {
    /// The same text and the same exit code.
    Same,
    /// etcd has another text; this is Mechi's.
    Differs(&'static str),
    /// Only Mechi refuses; its text contains this.
    Ours(&'static str),
}

/// Flags, environment, expectation.
struct Row(&'static [&'static str], &'static [(&'static str, &'static str)], Expect);

/// The exit code of `timeout` for a program that it has ended.
const TIMED_OUT: i32 = 124;

const LISTEN: &str = "--listen-client-urls=http://127.0.0.1:0";
const ADVERTISE: &str = "--advertise-client-urls=http://127.0.0.1:1";

#[rustfmt::skip]
const FLAGS: &[Row] = &[
    Row(&["--nothing"], &[], Same),
    Row(&["-nothing=1"], &[], Same),
    Row(&["---name=a"], &[], Same),
    Row(&["--=a"], &[], Same),
    Row(&["positional"], &[], Same),
    Row(&["--snapshot-count=x"], &[], Same),
    Row(&["--snapshot-count=-1"], &[], Same),
    Row(&["--snapshot-count=99999999999999999999"], &[], Same),
    Row(&["--snapshot-count"], &[], Same),
    Row(&["--quota-backend-bytes=1GiB"], &[], Same),
    Row(&["--max-txn-ops=-1"], &[], Same),
    Row(&["--grpc-keepalive-min-time=5"], &[], Same),
    Row(&["--grpc-keepalive-min-time=soon"], &[], Same),
    Row(&["--pre-vote=maybe"], &[], Same),
    Row(&["--pre-vote=TrUe"], &[], Same),
    Row(&["--heartbeat-interval=100", "--election-timeout=300"], &[], Same),
    Row(&["--heartbeat-interval=0"], &[], Same),
    Row(&["--election-timeout=60000"], &[], Same),
    Row(&[LISTEN], &[], Same),
    Row(&["--listen-client-urls=ftp://127.0.0.1:1", ADVERTISE], &[], Same),
    Row(&["--listen-client-urls=127.0.0.1:1", ADVERTISE], &[], Same),
    Row(&["--listen-client-urls=http://127.0.0.1", ADVERTISE], &[], Same),
    Row(&["--listen-client-urls=http://127.0.0.1:1/path", ADVERTISE], &[], Same),
    Row(&["--listen-client-urls=http://example.org:1", ADVERTISE], &[], Same),
    Row(&["--listen-peer-urls=http://example.org:1"], &[], Same),
    Row(&["--initial-cluster=m1=http://127.0.0.1:1,m2"], &[], Same),
    Row(&["--initial-cluster-state=old"], &[], Same),
    Row(&["--auto-compaction-mode=sometimes"], &[], Same),
    Row(&["--auto-compaction-retention=x"], &[], Same),
    // etcd logs the sentence as fatal, with the variable in a field and a stack trace; Mechi says it in one line.
    Row(&["--name=a"], &[("ETCD_NAME", "b")], Differs(
        "conflicting environment variable is shadowed by corresponding command-line flag (either unset environment \
         variable or disable flag)): ETCD_NAME")),
    Row(&[], &[("ETCD_PRE_VOTE", "maybe")], Same),
    Row(&["--config-file=/nonexistent.yml"], &[], Same),
    Row(&["--listen-client-urls=http://0.0.0.0:0", ADVERTISE], &[], Ours("--insecure-listen allows")),
    Row(&["--insecure-listen", "--listen-peer-urls=http://0.0.0.0:0"], &[], Ours("only loopback addresses and unix sockets are safe")),
    Row(&["--name=“a”"], &[], Ours("it has a typographic quote (U+201C)")),
    Row(&[], &[("ETCD_NAME", "a # the first")], Ours("files of variables have no comments behind a value")),
    Row(&["--log-level=loud"], &[], Ours("--log-level: unrecognized level: \"loud\"")),
    Row(&["--listen-peer-urls=http://10.1.2.3:0"], &[], Ours("only loopback addresses and unix sockets are safe")),
    Row(&["--cert-file=/x"], &[], Ours("cert-file")),
    Row(&["--key-file=/y"], &[], Ours("key-file")),
    Row(&["--client-cert-auth"], &[], Ours("client-cert-auth")),
    Row(&["--cert-file=/x", "--key-file=/y"], &[], Ours("--cert-file=/x: No such file or directory")),
    Row(&["--auto-tls", "--listen-client-urls=https://0.0.0.0:0", ADVERTISE], &[], Ours("without client certificates")),
    Row(&["--auth-token=jwt"], &[], Ours("auth-token")),
    Row(&["--initial-cluster-state=existing"], &[], Ours("initial-cluster-state")),
    Row(&["--client-crl-file=/x"], &[], Ours("client-crl-file")),
    Row(&["--memory-limit=lots"], &[], Ours("memory-limit")),
];

/// Runs a program that refuses to start. Returns its exit code, its output and its error message: the unescaped `error`
/// of its log line, or else the first line.
fn refusal(program: &Path, home: &Path, row: &Row) -> (Option<i32>, String, String) {
    let Row(flags, env, _) = row;
    let mut command = Command::new("timeout");
    command.arg(SOON.as_secs().to_string()).arg(program).args(*flags);
    let Ran { code, said: text, .. } = command::output(command.env_clear().envs(env.iter().copied()).current_dir(home));
    assert_ne!(code, Some(TIMED_OUT), "{} {flags:?} goes on", program.display());
    let json = text.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let logged = json.filter_map(|line| line["error"].as_str().map(str::to_owned)).next_back();
    let sentence = logged.or_else(|| text.lines().next().map(str::to_owned)).unwrap_or_default();
    (code, text, sentence)
}

#[test]
fn wrong_flags_end_the_start_with_an_error() {
    let home = tempfile::tempdir().expect("a folder");
    let mut wrong = Vec::new();
    for row in FLAGS {
        let Row(flags, env, expect) = row;
        let (code, text, sentence) = refusal(&oracle::mechi(), home.path(), row);
        assert!(code.is_some_and(|code| code != 0), "{flags:?}: {code:?} {text}");
        assert!(!text.contains("panicked"), "{flags:?}: {text}");
        assert!(std::fs::read_dir(home.path()).expect("reads").next().is_none(), "{flags:?} left files");
        let etcds = || refusal(&oracle::newest(Kind::Etcd), tempfile::tempdir().expect("a folder").path(), row);
        let real = (!matches!(expect, Ours(_))).then(etcds).map(|(code, _, sentence)| (code, sentence));
        let is_right = match (expect, &real) {
            (Ours(part), _) => sentence.contains(part),
            (Same, Some((its_code, its))) => code == *its_code && sentence == *its,
            (Differs(ours), Some((its_code, its))) => code == *its_code && sentence == *ours && sentence != *its,
            (_, None) => unreachable!("etcd was asked"),
        };
        if !is_right {
            wrong.push(format!("{flags:?} {env:?}\n  mechi {code:?} {sentence}\n  etcd  {real:?}"));
        }
    }
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), FLAGS.len(), wrong.join("\n"));
}

#[test]
fn invalid_http_requests_are_refused_like_by_etcd() {
    let [mechi, etcd] = [Kind::Mechi, Kind::Etcd].map(|kind| Server::newest(kind, &[]).started());
    for request in [
        "POST /health",
        "GET /nothing",
        "DELETE /version",
        "GET /health?exclude=NOSPACE",
        "GET /health?serializable=true",
    ] {
        let mut answers = Vec::new();
        for server in [&mechi, &etcd] {
            let endpoint = server.endpoint();
            let text =
                format!("{request} HTTP/1.1\r\nHost: {endpoint}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            answers.push(http(&endpoint, &text).expect("an answer"));
        }
        assert_eq!(answers[0], answers[1], "{request} (left: mechi, right: etcd)");
    }
}
