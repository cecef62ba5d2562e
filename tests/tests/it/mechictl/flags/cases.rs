//! How each command is tried, and the flags that are not.

/// Lines of one command, and the flags that are tried on each line.
pub(super) struct Case {
    pub(super) command: &'static str,
    /// The words after the command. Each line must work as it is.
    pub(super) lines: &'static [&'static str],
    /// Each flag must be honoured on at least one line; a flag that a line has is tried by leaving it out. A flag after
    /// `!` has a value that the command cannot use, and must make it fail. That is the weaker proof.
    pub(super) flags: &'static str,
    pub(super) end: End,
}

/// How a run ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Exit,
    /// It exits, and prints numbers that differ between runs.
    Measured,
    /// It is stopped after its first line of output. Only that line and the requests for leases are compared.
    FirstLine,
    /// It is stopped at its first request of this method. Only the earlier requests are compared.
    Request(&'static str),
}

const fn case(command: &'static str, lines: &'static [&'static str], flags: &'static str) -> Case {
    Case { command, lines, flags, end: End::Exit }
}

impl Case {
    const fn until(self, end: End) -> Self {
        Self { end, ..self }
    }
}

/// etcd's flags without a meaning here. They are accepted, and do nothing.
pub(super) const WITHOUT_MEANING: &[(&str, &str)] =
    &[("del", "--range"), ("snapshot restore", "--initial-memory-map-size")];

/// Flags that ask for what a command does anyway: the command, the flag, and a word beside which that holds, if any.
#[rustfmt::skip]
pub(super) const ALREADY_SO: &[(&str, &str, &str)] = &[
    // These print a table by default.
    ("du", "--write-out=table", ""),
    ("top", "--write-out=table", ""),
    ("quota list", "--write-out=table", ""),
    ("member versions", "--write-out=table", ""),
    ("backup list", "--write-out=table", ""),
    // Without an alarm, both formats are empty.
    ("alarm disarm", "--write-out=protobuf", ""),
    // There is nothing to ask for.
    ("user add", "--interactive=false", "--no-password"),
    ("user add", "--interactive=false", "--new-user-password=other"),
    // Two names of one flag.
    ("security status", "--write-out=json", "--output=json"),
    ("security status", "--output=json", "--write-out=json"),
];

/// Flags whose effect needs a special state or much time, with the test that shows it. That file must pass the flag.
#[rustfmt::skip]
pub(super) const ELSEWHERE: &[(&str, &str, &str)] = &[
    ("get", "--endpoints", "tests/it/mechictl/own.rs"),
    ("get", "--insecure-skip-tls-verify", "tests/it/certs.rs"),
    ("lease keep-alive", "--once", "tests/it/mechictl/own.rs"),
    ("snapshot restore", "--skip-hash-check --fewer-members --without-log", "tests/it/backup/restore.rs"),
    ("doctor", "--metrics-urls", "tests/it/mechictl/doctor/mod.rs"),
    ("top", "--once --window", "clients/test_inspect.py"),
    ("ui", "--allow-uid", "clients/test_inspect.py"),
    ("undo", "--all --from --namespace --yes --pause --other-cluster --key-file", "clients/test_undo.py"),
    ("undo", "--only-deleted --without-leases --live-leases --terminating --values", "clients/test_undo.py"),
    ("undo", "--kubeconfig --save-left", "clients/test_undo_objects.py"),
];

/// Flags whose effect no test observes.
#[rustfmt::skip]
pub(super) const NOT_OBSERVED: &[(&str, &str)] = &[
    // They need a network that drops packets, or DNS.
    ("get", "--dial-timeout --keepalive-time --keepalive-timeout --insecure-discovery"),
    // They need a member with a certificate that the system trusts.
    ("get", "--insecure-transport"),
    ("make-mirror", "--dest-insecure-transport"),
    // They act after the whole load, which takes up to a minute.
    ("check perf", "--auto-compact --auto-defrag"),
    ("check datascale", "--auto-compact --auto-defrag"),
];

#[rustfmt::skip]
pub(super) const CASES: &[Case] = &[
    case("get", &["/d/a"],
        "--decode --consistency=s --order=DESCEND --sort-by=VALUE --limit=1 --prefix --from-key --rev=3 --keys-only \
         --print-value-only --min-create-rev=1 --max-create-rev=90 --min-mod-rev=1 --max-mod-rev=90 --stream"),
    case("get", &["/d/a --write-out=fields"], "--count-only --stream --prefix --rev=3"),
    // The flags of the connection.
    case("get", &["/d/a"],
        "--debug --user=app:word --auth-jwt-token=t !--password=word !--max-request-bytes=1 !--max-recv-bytes=1 \
         !--cacert=missing !--cert=missing !--key=missing !--discovery-srv=a.invalid !--discovery-srv-name=a"),
    case("put", &["k", "k --prev-kv"], "--lease=$lease --prev-kv --ignore-value --ignore-lease"),
    case("del", &["k", "k --prev-kv"], "--prefix --from-key --prev-kv"),
    case("txn", &[""], "--interactive"),
    // The program fails, and so ends the watch after its first events.
    case("watch", &["/d/a --rev=2 -- false"], "--prefix --rev=3 --prev-kv --progress-notify !--interactive"),
    case("ls", &["/d"], ""),
    case("compaction", &["2"], "--physical"),
    case("defrag", &[""], "--cluster !--data-dir=folder"),
    case("alarm list", &[""], ""),
    case("alarm disarm", &[""], ""),
    case("endpoint health", &[""], "--cluster").until(End::Measured),
    case("endpoint status", &[""], "--cluster"),
    case("endpoint hashkv", &[""], "--cluster --rev=3"),
    case("move-leader", &["m1"], ""),

    case("lease grant", &["3600"], ""),
    case("lease revoke", &["$lease"], ""),
    case("lease timetolive", &["$lease"], "--keys"),
    case("lease list", &[""], ""),
    case("lease keep-alive", &["$lease"], "").until(End::FirstLine),

    case("member add", &["m2 --peer-urls=http://127.0.0.1:1"], "--peer-urls=http://127.0.0.1:2 --learner"),
    case("member remove", &["m1"], ""),
    case("member replace", &["m1"], ""),
    case("member shrink", &["--from=a=http://a:1,b=http://b:1 --to=a=http://a:1"],
        "--from=a=http://a:1,b=http://b:1 --to=a=http://a:1"),
    case("member token", &[""], "--ttl=1m"),
    case("member update", &["m1 --peer-urls=http://127.0.0.1:1"], "--peer-urls=http://127.0.0.1:2"),
    case("member list", &["", "--write-out=json"], "--consistency=s"),
    case("member promote", &["m1"], ""),
    case("member versions", &[""], ""),
    case("downgrade validate", &["1.0"], ""),
    case("downgrade enable", &["1.0"], ""),
    case("downgrade status", &[""], ""),
    case("downgrade cancel", &[""], ""),

    case("auth enable", &[""], ""),
    case("auth disable", &[""], ""),
    case("auth status", &[""], ""),
    case("user add", &["new"], "--interactive=false --new-user-password=other --no-password"),
    case("user delete", &["app"], ""),
    case("user get", &["app"], "--detail"),
    case("user list", &[""], ""),
    case("user passwd", &["app"], "--interactive=false"),
    case("user grant-role", &["app app"], ""),
    case("user revoke-role", &["app app"], ""),
    case("role add", &["new"], ""),
    case("role delete", &["app"], ""),
    case("role get", &["app"], ""),
    case("role list", &[""], ""),
    case("role grant-permission", &["app read k"], "--prefix --from-key"),
    case("role revoke-permission", &["app k"], "--prefix --from-key"),

    case("snapshot save", &["a.db"], "--allow-stale"),
    case("snapshot status", &["$files/snapshot.db"], ""),
    case("snapshot restore", &["$files/snapshot.db --bump-revision=5"],
        "--data-dir=data --wal-dir=wal --name=a --initial-cluster-token=t --bump-revision=7 !--mark-compacted=false \
         --initial-advertise-peer-urls=http://127.0.0.1:1 !--initial-cluster=b=http://127.0.0.1:2"),
    case("backup check", &["$files/backups"], "!--key-file=missing"),
    case("backup list", &["$files/backups"], "--key-file=$files/key !--cluster=1 !--backup=9"),
    case("backup verify", &["$files/backups"], "!--key-file=missing !--cluster=1 !--backup=9 !--scratch-dir=missing"),
    case("backup restore", &["$files/backups --data-dir=data --bump-revision=5"],
        "--at=3 --data-dir=other --wal-dir=wal --name=a --initial-cluster-token=t --bump-revision=7 \
         --initial-advertise-peer-urls=http://127.0.0.1:1 !--initial-cluster=b=http://127.0.0.1:2 \
         !--key-file=missing !--cluster=1 !--backup=9 !--scratch-dir=missing"),
    case("backup restore", &["$files/backups --snapshot-file=a.db"],
        "--snapshot-file=b.db --at=3 !--wal-dir=wal !--name=a !--bump-revision=7"),

    case("history", &["/d/a", "/d/a --from=$files/snapshot.db", "/d/a --from=$files/backups"],
        "--limit=1 --rev=4 !--key-file=missing !--cluster=1 !--backup=9"),
    case("history", &["/d/ --prefix", "/d/ --prefix --from=$files/backups"],
        "--prefix --limit=1 --rev=4 --from=$files/backups !--skip-hash-check"),
    case("undo", &["/d/ --prefix --to=2 --dry-run"],
        "--prefix --to=3 --dry-run !--cluster=1 !--backup=9 !--skip-hash-check"),

    case("doctor", &[""], "").until(End::Measured),
    case("security status", &[""], "--output=json --data-dir=$files/data !--certs-dir=$files/backups"),
    case("migrate check", &[""], "").until(End::Measured),
    case("du", &[""], "--depth=1 --limit=2"),
    case("quota set", &["/q/ --keys=1"], "--keys=2 --bytes=1MiB --write-rate=1MiB --report-only"),
    case("quota delete", &["/d/*/"], ""),
    case("quota list", &[""], "--limit=1"),
    case("quota propose", &[""], "--apply=report --etcd-prefix=/registry/pods --etcd-compaction-interval=1m"),

    case("version", &[""], ""),
    case("options", &[""], ""),
    case("completion", &["bash"], ""),
    case("help", &["get"], ""),

    // These come last, since their writes reach the member.
    case("top", &[""], "!--sort=none !--limit=0").until(End::FirstLine),
    case("ui", &[""], "!--port=$busy_port").until(End::FirstLine),
    case("lock", &["held", "run -- echo held"], "--ttl=90").until(End::FirstLine),
    case("elect", &["won me", "ran me -- echo won", "observed --listen"], "--listen").until(End::FirstLine),
    case("check perf", &[""], "--prefix=/check/ !--load=none").until(End::Request("Put")),
    case("check datascale", &[""], "--prefix=/check/ !--load=none").until(End::Request("Put")),
    case("make-mirror", &["$recorder --prefix=/d/ --dest-prefix=/copy/"],
        "--prefix=/registry/ --dest-prefix=/other/ --dest-user=app:word !--no-dest-prefix !--max-txn-ops=0 \
         !--dest-cert=missing !--dest-key=missing !--dest-cacert=missing !--dest-password=word")
        .until(End::Request("Watch")),
    // With --rev, it writes nothing before its watch, so the flags above would show no effect.
    case("make-mirror", &["$recorder --prefix=/d/ --dest-prefix=/copy/"], "--rev=3").until(End::Request("Watch")),
];
