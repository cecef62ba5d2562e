//! The commands that etcdctl 3.5 does not have.

use super::command::{Action, Command};
use super::flags::{Flag, Kind, SECOND, bytes, switch, text};

pub(super) static DOWNGRADE: Command = Command::group(
    "downgrade",
    "downgrade <subcommand>",
    "Prepares the cluster for an older version",
    &[
        &Command::new(
            "validate",
            "validate <level>",
            "Checks that the feature level can be lowered",
            Action::DowngradeValidate,
        ),
        &Command::new("enable", "enable <level>", "Lowers the feature level", Action::DowngradeEnable),
        &Command::new(
            "status",
            "status",
            "Shows which members are ready for the older version; fails unless all are",
            Action::DowngradeStatus,
        ),
        &Command::new("cancel", "cancel", "Raises the feature level again", Action::DowngradeCancel),
    ],
);

pub(super) static SECURITY: Command = Command::group(
    "security",
    "security <subcommand>",
    "Checks how a cluster is protected",
    &[&Command::new(
        "status",
        "status [options]",
        "Checks encryption, certificates and authentication of the endpoints",
        Action::SecurityStatus,
    )
    .long(
        "
Prints a line for each check: pass, warn or fail, the reason, and the flag or command that improves it.
The exit code is 0 if all checks could be made, and none fails.
It connects to the endpoints in --endpoints only; with files alone, to none.

$ mechictl security status --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --cert=root.crt --key=root.key
$ mechictl security status --data-dir=/var/lib/mechi --certs-dir=/etc/mechi/certs    # on a member's machine
",
    )
    .flags(&[
        text("output", "", "simple or json; the same as --write-out").short('o'),
        bytes("data-dir", "", "also checks who can read this data directory of a member"),
        bytes("certs-dir", "", "also checks the certificates and keys in this folder"),
    ])],
);

pub(super) static MIGRATE: Command = Command::group(
    "migrate",
    "migrate <subcommand>",
    "Prepares the takeover of an etcd cluster",
    &[&Command::new("check", "check", "Checks a running etcd cluster, and prints the steps", Action::MigrateCheck)
        .long(
            "
Checks versions, health, alarms, the size, and URLs and certificates that Mechi would refuse. It changes nothing.
It connects to --endpoints, and to the client and peer URLs that the members announce.
If no check fails, it prints the order in which to replace the members, and the exit code is 0.

$ mechictl migrate check --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --cert=root.crt --key=root.key
",
        )],
);

pub(super) static DOCTOR: Command = Command::new(
    "doctor",
    "doctor [options]",
    "Says what is wrong with a cluster, and what to type next",
    Action::Doctor,
)
.long(
    "
Checks connections, certificates, the members and their last hour, failing clients, space, disks, clocks and backups.
It changes nothing, and works without a quorum. It asks --endpoints and the members' client URLs, and ends within
--command-timeout.
The most urgent finding comes first. The exit code is 0 if there is none.

$ mechictl doctor
$ mechictl doctor -w json
",
)
.flags(&[text("metrics-urls", "", "URLs with the members' /metrics, if their client URLs serve only gRPC")]);

pub(super) static LS: Command =
    Command::new("ls", "ls [folder]", "Lists one level of keys, with / as separator", Action::Ls);

const PREFIX: Flag = Flag::new("prefix", Kind::Attached, "all keys with this prefix, which may also be the argument");

const FROM: Flag =
    bytes("from", "", "a snapshot file, or the folder or s3:// URL of a continuous backup; default: the history");
const KEY_FILE: Flag = bytes("key-file", "", "the key of an encrypted continuous backup");
const CLUSTER: Flag = bytes("cluster", "", "the id or folder of a cluster, if a continuous backup has several");
const BACKUP: Flag = bytes("backup", "", "the name or number of one continuous backup, as after a fork");
const SKIP_HASH_CHECK: Flag = switch("skip-hash-check", "accept a snapshot file without a checksum");

pub(super) static HISTORY: Command =
    Command::new("history", "history [options] <key>", "Shows who changed a key or a prefix, and when", Action::History)
        .long(
            "
Lists the changes of a key that no compaction has removed, with their authors and times. Changes from before the cluster kept
these, and those of clients without a user, have none.
With --prefix, it lists the newest revisions that changed such keys. With --from, it reads a backup and needs no server.

$ mechictl history /registry/pods/default/web
$ mechictl history --prefix /config/
$ mechictl history --prefix /config/ --from /mnt/backups/mechi
",
        )
        .flags(&[
            PREFIX,
            Flag::new("limit", Kind::Number(100), "the number of newest revisions to list; for one key, all unless it is given"),
            Flag::new("rev", Kind::Number(0), "the newest revision to list"),
            FROM,
            KEY_FILE,
            CLUSTER,
            BACKUP,
            SKIP_HASH_CHECK,
        ]);

pub(super) static UNDO: Command =
    Command::new("undo", "undo [options] <key>", "Brings back deleted keys, or an earlier state", Action::Undo)
        .long(
            "
Finds the last deletion of the key, the prefix or the namespace, and creates the keys that are missing since. If the
history is compacted, it reads the cluster's backups. With --to, it also reverts changed keys and deletes new ones, but
never replaces or deletes an object of Kubernetes. It shows its writes and asks first.

Exit codes: 0 done, 1 nothing was changed, 5 unfinished (repeat it), 6 done, except for the keys listed as left.

$ mechictl undo --namespace shop
$ mechictl undo --prefix /config/ --dry-run
$ mechictl undo --prefix /config/ --to 4711
$ mechictl undo --prefix /config/ --from backup.db
",
        )
        .flags(&[
            PREFIX,
            switch("all", "all keys"),
            text("to", "", "a revision, a time in RFC 3339, a duration ago such as 10m, or the word deletion"),
            FROM,
            text("namespace", "", "only this namespace of Kubernetes and its objects"),
            switch("only-deleted", "with --to, only restore keys that are missing or being deleted"),
            switch("without-leases", "write keys whose lease is gone without one"),
            switch("live-leases", "also change keys that a live lease holds, such as locks"),
            switch("terminating", "also write objects of Kubernetes whose deletion had begun"),
            bytes("kubeconfig", "", "read objects back with kubectl, if the store cannot prove that they will work"),
            bytes("save-left", "", "a new file for the objects of Kubernetes that are left, as JSON"),
            switch("dry-run", "show all changes, and write nothing"),
            switch("values", "show values also if the output is no terminal"),
            switch("yes", "do not ask").short('y'),
            Flag::new("pause", Kind::Duration(2 * SECOND), "time for Kubernetes' controllers between two steps"),
            KEY_FILE,
            switch("other-cluster", "accept a backup of another cluster"),
            CLUSTER,
            BACKUP,
            SKIP_HASH_CHECK,
        ]);

pub(super) static COMPLETION: Command = Command::new(
    "completion",
    "completion <bash|zsh|fish|powershell>",
    "Prints a completion script for a shell",
    Action::Completion,
)
.long(
    "
Prints a script that makes a shell complete this program's commands and flags.

$ source <(mechictl completion bash)
$ mechictl completion zsh > \"${fpath[1]}/_mechictl\"
$ mechictl completion fish | source
$ mechictl completion powershell | Out-String | Invoke-Expression
",
);

pub(super) static OPTIONS: Command =
    Command::new("options", "options", "Prints the flags that every command knows", Action::Options);
