//! The commands that etcdctl 3.5 does not have.

use super::command::{Action, Command};
use super::table::{bytes, text};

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
            "Shows which members are ready for the older version",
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
The exit code is 0 if no check fails. It connects to the endpoints in --endpoints only; with files alone, to none.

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

pub(super) static LS: Command =
    Command::new("ls", "ls [folder]", "Lists one level of keys, with / as separator", Action::Ls);

pub(super) static HISTORY: Command =
    Command::new("history", "history <key>", "Shows who changed a key, and when", Action::History).long(
        "
Lists the changes of a key that no compaction has removed, with their authors and times. Changes from before the cluster kept
these, and those of clients without a user, have none.

$ mechictl history /registry/pods/default/web
",
    );

pub(super) static COMPLETION: Command = Command::new(
    "completion",
    "completion <bash|zsh|fish>",
    "Prints a completion script for a shell",
    Action::Completion,
)
.long(
    "
Prints a script that makes a shell complete this program's commands and flags.

$ source <(mechictl completion bash)
$ mechictl completion zsh > \"${fpath[1]}/_mechictl\"
$ mechictl completion fish | source
",
);

pub(super) static OPTIONS: Command =
    Command::new("options", "options", "Prints the flags that every command knows", Action::Options);
