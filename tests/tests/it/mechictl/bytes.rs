//! mechictl passes arbitrary bytes through unchanged, from every source.

use super::script::Call;
use super::{Tool, run_as};
use mechi_harness::cluster::NO_ELECTIONS;
use mechi_harness::process::Server;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// "größe" in Latin-1, which is not valid UTF-8.
const LATIN: &[u8] = b"gr\xf6\xdfe";

struct Rig(Server);

impl Rig {
    /// Runs a call and returns its output. The call must succeed, unless it is ended after `lines` lines.
    fn out(&self, call: Call) -> Vec<u8> {
        let ended = run_as("mechictl", Tool::Mechictl, &self.0.endpoint(), &call);
        let said = String::from_utf8_lossy(&ended.err).into_owned();
        assert!(call.lines.is_some() || ended.code == Some(0), "{call:?}: {said}");
        ended.out
    }

    fn words(&self, words: &[&[u8]]) -> Vec<u8> {
        self.out(call(words))
    }
}

fn call(words: &[&[u8]]) -> Call {
    Call { words: words.iter().map(|word| word.to_vec()).collect(), ..Call::default() }
}

/// Replaces each `LATIN` by these bytes.
fn latin(template: &str) -> Vec<u8> {
    let parts: Vec<&[u8]> = template.split("LATIN").map(str::as_bytes).collect();
    parts.join(LATIN)
}

#[test]
fn binary_data_is_kept_from_every_input() {
    let rig = Rig(Server::mechi(&NO_ELECTIONS).started());
    let stored = |key: &[u8]| rig.words(&[b"get", key, b"--print-value-only"]);
    let value = latin("LATIN\n");

    // Arguments, and standard input.
    rig.words(&[b"put", LATIN, LATIN]);
    assert_eq!(rig.words(&[b"get", LATIN]), latin("LATIN\nLATIN\n"));
    rig.out(Call { input: LATIN.to_vec(), ..call(&[b"put", b"stdin"]) });
    assert_eq!(stored(b"stdin"), value);

    // A transaction's comparisons and operations.
    let txn = |lines: &str| rig.out(Call { input: latin(lines), ..call(&[b"txn"]) });
    assert_eq!(txn("mod(\"LATIN\") > \"0\"\n\nput a LATIN\n\n\n"), b"SUCCESS\n\nOK\n");
    assert_eq!(stored(b"a"), value);
    assert_eq!(txn("val(\"a\") = \"LATIN\"\n\nput b 'LATIN'\nput c \"LATIN\"\n\n\n"), b"SUCCESS\n\nOK\n\nOK\n");
    assert_eq!((stored(b"b"), stored(b"c")), (value.clone(), value));

    // Watches: an interactive one, and one from the environment.
    let event = latin("PUT\nLATIN\nLATIN\n");
    let line = Call { input: latin("watch LATIN --rev=2\n"), lines: Some(3), ..call(&[b"watch", b"-i"]) };
    assert_eq!(rig.out(line), event);
    let variables = vec![("ETCDCTL_WATCH_KEY".to_owned(), OsString::from_vec(LATIN.to_vec()))];
    assert_eq!(rig.out(Call { variables, lines: Some(3), ..call(&[b"watch", b"--rev=2"]) }), event);

    // A lock's name, also in the environment of the program under the lock; an election's name and proposal.
    let seen = rig.words(&[b"lock", LATIN, b"--", b"sh", b"-c", b"printf %s \"$ETCD_LOCK_KEY\""]);
    assert!(seen.starts_with(&latin("LATIN/")), "{seen:?}");
    let led = rig.out(Call { lines: Some(2), ..call(&[b"elect", LATIN, LATIN]) });
    assert!(led.starts_with(&latin("LATIN/")) && led.ends_with(&latin("\nLATIN\n")), "{led:?}");

    // The keys of a lease.
    let granted = String::from_utf8(rig.words(&[b"lease", b"grant", b"1000"])).expect("text");
    let lease = granted.split(' ').nth(1).expect("an id");
    rig.words(&[b"put", LATIN, b"v", format!("--lease={lease}").as_bytes()]);
    let keys = rig.words(&[b"lease", b"timetolive", b"--keys", lease.as_bytes()]);
    assert!(keys.ends_with(&latin(", attached keys([LATIN])\n")), "{keys:?}");
}

#[test]
fn an_argument_that_is_not_utf_8_is_refused_before_it_is_sent() {
    // These calls must not need a server, and none listens there.
    let refused = |words: &[&[u8]]| {
        let ended = run_as("mechictl", Tool::Mechictl, "127.0.0.1:1", &call(words));
        (ended.code, String::from_utf8(ended.err).expect("text"))
    };
    let argument = (Some(128), "Error: argument 1 is not UTF-8\n".to_owned());
    assert_eq!(refused(&[b"user", b"get", LATIN]), argument);
    assert_eq!(refused(&[b"role", b"add", LATIN]), argument);
    let (code, why) = refused(&[b"get", b"k", b"--user", LATIN]);
    assert!(code == Some(1) && why.contains("the value of --user is not UTF-8"), "{why}");
}
