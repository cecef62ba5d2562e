//! The commands for continuous backups. Their flags go to `mechi backup` as they are.

use super::command::{Action, Command};
use super::flags::{Flag, bytes};

/// `--scratch-dir` must stay last: `list` applies no changes, and slices it off.
const SOURCE_FLAGS: &[Flag] = &[
    bytes("key-file", "", "the file that the members' --backup-key-file names"),
    bytes("cluster", "", "only the cluster with this id or this folder"),
    bytes("backup", "", "only the backup with this name or number"),
    bytes("scratch-dir", "", "where values wait while changes are applied (beside the result; for verify, TMPDIR)"),
];

pub(super) static BACKUP: Command = Command::group(
    "backup",
    "backup <subcommand>",
    "Lists, verifies and restores continuous backups",
    &[
        &Command::new(
            "check",
            "check <target>",
            "Tests a target: credentials, list, write, read, delete",
            Action::Backup,
        )
        .flags(&[bytes("key-file", "", "the file for the members' --backup-key-file")]),
        &Command::new("list", "list <source>", "Shows which revisions and times can be restored", Action::Backup)
            .flags(SOURCE_FLAGS.split_at(SOURCE_FLAGS.len() - 1).0),
        &Command::new("verify", "verify <source>", "Replays the backups, and checks their digests", Action::Backup)
            .flags(SOURCE_FLAGS),
        &Command::new(
            "restore",
            "restore <source> [options]",
            "Makes a data directory or an etcd snapshot file from a moment of the backups",
            Action::Backup,
        )
        .long(
            "
The source is the directory or s3://BUCKET/PREFIX that the members' --backup-to names. No member is asked.
A data directory begins a new cluster: stop all old members first, and keep them stopped. For several members, run the
command on each with the same --at=REVISION.

$ mechictl backup restore /mnt/backups/mechi --data-dir=/var/lib/mechi
$ mechictl backup restore s3://bucket/mechi --key-file=backup.key --at=10m --snapshot-file=before.db
",
        )
        .persistent(SOURCE_FLAGS)
        .flags(&[
            bytes(
                "at",
                "",
                "a revision, a time like 2026-03-01T14:05:00Z, or a duration ago like 10m (the newest state)",
            ),
            bytes("snapshot-file", "", "write this snapshot file, which must not exist"),
            bytes("data-dir", "", "make this data directory, which must be empty or missing"),
            bytes("wal-dir", "", "the WAL directory, if the member will have a --wal-dir"),
            bytes("name", "default", "this member's name"),
            bytes("initial-cluster", "", "all members of the new cluster: name=url,... (only this member)"),
            bytes("initial-cluster-token", "etcd-cluster", "choose another one to restore the same moment again"),
            bytes("initial-advertise-peer-urls", "http://localhost:2380", "this member's peer URLs"),
            bytes("bump-revision", "auto", "raise the revision by so much, and compact all older ones"),
        ]),
    ],
);
