//! The commands that inspect a cluster: its use of space, its load, and its members' versions.

use super::command::{Action, Command};
use super::flags::{Flag, Kind, SECOND, number, switch, text};

pub(super) static DU: Command =
    Command::new("du", "du [options] [prefix]", "Shows the keys and bytes of each folder", Action::Du)
        .long(
            "
Lists the largest folders and keys below a prefix, with / as separator. LIVE is the newest version of each key. HISTORY
is what a compaction would free. The quota counts both. Keys that the user may not read are left out.

$ mechictl du
$ mechictl du /registry/pods/ --depth=1 -w json
",
        )
        .flags(&[
            number("depth", 2, "levels below the prefix"),
            number("limit", 100, "rows of all levels together; smaller ones are added up as (others)"),
        ]);

pub(super) static TOP: Command =
    Command::new("top", "top [options]", "Shows which clients and prefixes cause the load", Action::Top)
        .long(
            "
Shows the last two seconds of all members until Ctrl-C: clients, connections and prefixes by requests, bytes and time,
the most written keys, and watchers that lag. It needs the role root. A longer --window also shows clients that come
now and then.

$ mechictl top --sort=bytes
$ mechictl top --window=1m
$ mechictl top --once -w json
",
        )
        .flags(&[
            switch("once", "print one view and exit; it first waits for a longer --window to fill"),
            Flag::new("window", Kind::Duration(2 * SECOND), "the time over which rates are averaged, from 2s to 1m"),
            text("sort", "requests", "requests, bytes or time"),
            number("limit", 10, "rows of each list"),
        ]);

pub(super) static MEMBER_VERSIONS: Command =
    Command::new("versions", "versions", "Prints each member's version of Mechi", Action::MemberVersions).long(
        "
Reads the version and the commit from /metrics at each member's client URL. The exit code is 0 if all are known.

$ mechictl member versions
$ mechictl member versions -w json
",
    );

pub(super) static UI: Command = Command::new("ui", "ui [options]", "Serves a read-only page for a browser", Action::Ui)
    .long(
        "
Serves members, charts, space, clients, keys, leases and quotas on 127.0.0.1 until Ctrl-C, with this command's
credentials. It prints a link that works once.

$ mechictl ui --user=root
",
    )
    .flags(&[
        number("port", 0, "the port on 127.0.0.1; 0 for any free one"),
        number("allow-uid", 0, "another local user who may open the link, such as the one who runs a tunnel"),
    ]);
