//! The commands for quotas by prefix.

use super::command::{Action, Command};
use super::flags::{Flag, Kind, SECOND, bytes, number, switch, text};

const SET: Command = Command::new("set", "set <prefix> [options]", "Sets the limits of a prefix", Action::QuotaSet)
    .long(
        "
A prefix that ends with */ gives each folder there these limits by itself. A rule for one of these folders
replaces them. If the prefix has a rule, the limits that the command does not name stay; 0 lifts a limit.

$ mechictl quota set /registry/events/ --keys=200000 --write-rate=1MiB
$ mechictl quota set '/registry/*/' --bytes=1GiB --report-only
",
    )
    .flags(&[
        number("keys", 0, "live keys; 0 for no limit"),
        text("bytes", "0", "bytes of their newest versions, such as 512MiB or 1.5GB; 0 for no limit"),
        text("write-rate", "0", "bytes written per second, with a burst of 60 s; 0 for no limit"),
        switch("report-only", "refuse nothing, and count what would be refused"),
    ]);

const PROPOSE: Command =
    Command::new("propose", "propose [options]", "Proposes rules for Kubernetes' keys", Action::QuotaPropose)
        .long(
            "
Prints the commands for rules with which a flooded resource takes only a part of the free space. They follow from
the store's quota and present use, so run it on a cluster in good health.

$ mechictl quota propose
$ mechictl quota propose --apply=report
",
        )
        .flags(&[
            text("apply", "", "also set the rules: report, or enforce"),
            bytes("etcd-prefix", "/registry", "kube-apiserver's flag of this name"),
            Flag::new("etcd-compaction-interval", Kind::Duration(300 * SECOND), "kube-apiserver's flag of this name"),
        ]);

pub(super) static QUOTA: Command =
    Command::group(
        "quota",
        "quota <subcommand>",
        "Limits the keys, bytes and write rate of a prefix",
        &[
            &SET,
            &Command::new("delete", "delete <prefix>", "Deletes the rule of a prefix", Action::QuotaDelete),
            &Command::new("list", "list [options]", "Shows the rules with their use", Action::QuotaList)
                .flags(&[number("limit", 5, "the fullest folders of each rule with */")]),
            &PROPOSE,
        ],
    );
