//! The table of all commands, with etcdctl's names, flags and help texts.

use super::backup::BACKUP;
use super::command::{Action, Command};
use super::extensions::{COMPLETION, DOCTOR, DOWNGRADE, HISTORY, LS, MIGRATE, OPTIONS, SECURITY, UNDO};
use super::flags::{Flag, Kind, SECOND, bytes, number, switch, text};
use super::inspect::{DU, MEMBER_VERSIONS, TOP, UI};
use super::mirror::MAKE_MIRROR;
use super::quota::QUOTA;

/// The `--help` flag, which every command has. The command's name is appended to the flag's description.
pub(crate) const HELP_FLAG: Flag = Flag::new("help", Kind::Bool(false), "help for ").short('h');

const GLOBAL: &[Flag] = &[
    Flag::new("endpoints", Kind::List("127.0.0.1:2379"), "gRPC endpoints"),
    switch("debug", "enable client-side debug logging"),
    text("write-out", "simple", "set the output format (fields, json, protobuf, simple, table)").short('w'),
    switch("hex", "print byte strings as hex encoded strings"),
    Flag::new("dial-timeout", Kind::Duration(2 * SECOND), "dial timeout for client connections"),
    Flag::new(
        "command-timeout",
        Kind::Duration(5 * SECOND),
        "timeout for short running command (excluding dial timeout)",
    ),
    Flag::new("keepalive-time", Kind::Duration(2 * SECOND), "keepalive time for client connections"),
    Flag::new("keepalive-timeout", Kind::Duration(6 * SECOND), "keepalive timeout for client connections"),
    number("max-request-bytes", 0, "the largest request that is sent; 0 means 2 MiB"),
    number("max-recv-bytes", 0, "the largest response that is accepted; 0 means 2 GiB"),
    text("auth-jwt-token", "", "a token to send instead of logging in with --user"),
    Flag::new("insecure-transport", Kind::Bool(true), "disable transport security for client connections"),
    Flag::new("insecure-discovery", Kind::Bool(true), "accept insecure SRV records describing cluster endpoints"),
    switch(
        "insecure-skip-tls-verify",
        "skip server certificate verification (CAUTION: this option should be enabled only for testing purposes)",
    ),
    bytes("cert", "", "identify secure client using this TLS certificate file"),
    bytes("key", "", "identify secure client using this TLS key file"),
    bytes("cacert", "", "verify certificates of TLS-enabled secure servers using this CA bundle"),
    text("user", "", "username[:password] for authentication (prompt if password is not supplied)"),
    text(
        "password",
        "",
        "password for authentication (if this option is used, --user option shouldn't include password)",
    ),
    text("discovery-srv", "", "domain name to query for SRV records describing cluster endpoints").short('d'),
    text("discovery-srv-name", "", "service name to query when using DNS discovery"),
];

/// The commands of a program that is called `etcdctl`.
pub(crate) static ETCDCTL: Command = Command::group(
    "etcdctl",
    "etcdctl",
    "A simple command line client for etcd3.",
    &[
        &GET,
        &PUT,
        &DEL,
        &TXN,
        &COMPACTION,
        &ALARM,
        &DEFRAG,
        &ENDPOINT,
        &MOVE_LEADER,
        &WATCH,
        &ETCDCTL_VERSION,
        &LEASE,
        &MEMBER,
        &SNAPSHOT,
        &MAKE_MIRROR,
        &LOCK,
        &ELECT,
        &AUTH,
        &USER,
        &ROLE,
        &CHECK,
        &DOWNGRADE,
        &COMPLETION,
        &OPTIONS,
        &HELP,
    ],
)
.persistent(GLOBAL);

/// The commands of a program with any other name: etcdctl's, and Mechi's own.
pub(crate) static MECHICTL: Command = Command::group(
    "mechictl",
    "mechictl",
    "A command line client for Mechi and etcd.",
    &[
        &MECHICTL_GET,
        &PUT,
        &DEL,
        &TXN,
        &COMPACTION,
        &ALARM,
        &DEFRAG,
        &ENDPOINT,
        &MOVE_LEADER,
        &WATCH,
        &MECHICTL_VERSION,
        &LEASE,
        &MECHICTL_MEMBER,
        &MECHICTL_SNAPSHOT,
        &BACKUP,
        &MAKE_MIRROR,
        &LOCK,
        &MECHICTL_ELECT,
        &AUTH,
        &USER,
        &ROLE,
        &CHECK,
        &DOWNGRADE,
        &DOCTOR,
        &DU,
        &QUOTA,
        &TOP,
        &UI,
        &LS,
        &HISTORY,
        &UNDO,
        &SECURITY,
        &MIGRATE,
        &COMPLETION,
        &OPTIONS,
        &HELP,
    ],
)
.persistent(GLOBAL);

pub(crate) static GET: Command =
    Command::new("get", "get [options] <key> [range_end]", "Gets the key or a range of keys", Action::Get)
        .flags(GET_FLAGS.split_at(1).1);

static MECHICTL_GET: Command = Command { flags: GET_FLAGS, ..GET };

/// The flags of `get`. `--decode` must stay first: only mechictl has it, and [`GET`] slices it off.
const GET_FLAGS: &[Flag] = &[
    switch("decode", "Print Kubernetes objects and JSON values as YAML"),
    text("consistency", "l", "Linearizable(l) or Serializable(s)"),
    text("order", "", "Order of results; ASCEND or DESCEND (ASCEND by default)"),
    text("sort-by", "", "Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION"),
    number("limit", 0, "Maximum number of results"),
    switch("prefix", "Get keys with matching prefix"),
    switch("from-key", "Get keys that are greater than or equal to the given key using byte compare"),
    number("rev", 0, "Specify the kv revision"),
    switch("keys-only", "Get only the keys"),
    switch("count-only", "Get only the count"),
    switch("print-value-only", "Only write values when using the \"simple\" output format"),
    number("min-create-rev", 0, "Only keys that were created at this revision or later"),
    number("max-create-rev", 0, "Only keys that were created at this revision or earlier"),
    number("min-mod-rev", 0, "Only keys that were last changed at this revision or later"),
    number("max-mod-rev", 0, "Only keys that were last changed at this revision or earlier"),
    switch("stream", "Receive the keys in parts, by RangeStream"),
];

pub(crate) static PUT: Command = Command::new(
    "put",
    "put [options] <key> <value> (<value> can also be given from stdin)",
    "Puts the given key into the store",
    Action::Put,
)
.long(
    "
Puts the given key into the store.

When <value> begins with '-', <value> is interpreted as a flag.
Insert '--' for workaround:

$ put <key> -- <value>
$ put -- <key> <value>

If <value> isn't given as a command line argument and '--ignore-value' is not specified,
this command tries to read the value from standard input.

If <lease> isn't given as a command line argument and '--ignore-lease' is not specified,
this command tries to read the value from standard input.

For example,
$ cat file | put <key>
will store the content of the file to <key>.
",
)
.flags(&[
    text("lease", "0", "lease ID (in hexadecimal) to attach to the key"),
    switch("prev-kv", "return the previous key-value pair before modification"),
    switch("ignore-value", "updates the key using its current value"),
    switch("ignore-lease", "updates the key using its current lease"),
]);

pub(crate) static DEL: Command = Command::new(
    "del",
    "del [options] <key> [range_end]",
    "Removes the specified key or range of keys [key, range_end)",
    Action::Del,
)
.flags(&[
    switch("prefix", "delete keys with matching prefix"),
    switch("prev-kv", "return deleted key-value pairs"),
    switch("range", "confirm that the two arguments are a range; they are one without it, too"),
    switch("from-key", "delete keys that are greater than or equal to the given key using byte compare"),
]);

static TXN: Command =
    Command::new("txn", "txn [options]", "Txn processes all the requests in one transaction", Action::Txn)
        .flags(&[switch("interactive", "Input transaction in interactive mode").short('i')]);

static COMPACTION: Command = Command::new(
    "compaction",
    "compaction [options] <revision>",
    "Compacts the event history in etcd",
    Action::Compaction,
)
.flags(&[switch("physical", "'true' to wait for compaction to physically remove all old revisions")]);

static ALARM: Command = Command::group(
    "alarm",
    "alarm <subcommand>",
    "Alarm related commands",
    &[
        &Command::new("disarm", "disarm", "Disarms all alarms", Action::AlarmDisarm),
        &Command::new("list", "list", "Lists all alarms", Action::AlarmList),
    ],
);

const CLUSTER: Flag = switch("cluster", "use all endpoints from the cluster member list");

static DEFRAG: Command = Command::new(
    "defrag",
    "defrag",
    "Defragments the storage of the etcd members with given endpoints",
    Action::Defrag,
)
.flags(&[text("data-dir", "", "Optional. If present, defragments a data directory not in use by etcd.").hidden()])
.persistent(&[CLUSTER]);

static ENDPOINT: Command = Command::group(
    "endpoint",
    "endpoint <subcommand>",
    "Endpoint related commands",
    &[
        &Command::new(
            "health",
            "health",
            "Checks the healthiness of endpoints specified in `--endpoints` flag",
            Action::EndpointHealth,
        ),
        &Command::new(
            "status",
            "status",
            "Prints out the status of endpoints specified in `--endpoints` flag",
            Action::EndpointStatus,
        )
        .long(
            "When --write-out is set to simple, this command prints out comma-separated status lists for each endpoint.
The items in the lists are endpoint, ID, version, db size, is leader, is learner, raft term, raft index, raft applied index, errors.
",
        ),
        &Command::new(
            "hashkv",
            "hashkv",
            "Prints the KV history hash for each endpoint in --endpoints",
            Action::EndpointHashKv,
        )
        .persistent(&[number("rev", 0, "maximum revision to hash (default: all revisions)")]),
    ],
)
.persistent(&[CLUSTER]);

static MOVE_LEADER: Command = Command::new(
    "move-leader",
    "move-leader <transferee-member-id>",
    "Transfers leadership to another etcd cluster member.",
    Action::MoveLeader,
);

pub(crate) static WATCH: Command = Command::new(
    "watch",
    "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
    "Watches events stream on keys or prefixes",
    Action::Watch,
)
.flags(&[
    switch("interactive", "Interactive mode").short('i'),
    switch("prefix", "Watch on a prefix if prefix is set"),
    number("rev", 0, "Revision to start watching"),
    switch("prev-kv", "get the previous key-value pair before the event happens"),
    switch("progress-notify", "get periodic watch progress notification from server"),
]);

static ETCDCTL_VERSION: Command = Command::new("version", "version", "Prints the version of etcdctl", Action::Version);

static MECHICTL_VERSION: Command =
    Command::new("version", "version", "Prints the version of mechictl", Action::Version);

static LEASE: Command = Command::group(
    "lease",
    "lease <subcommand>",
    "Lease related commands",
    &[
        &Command::new("grant", "grant <ttl>", "Creates leases", Action::LeaseGrant),
        &Command::new("revoke", "revoke <leaseID>", "Revokes leases", Action::LeaseRevoke),
        &Command::new("timetolive", "timetolive <leaseID> [options]", "Get lease information", Action::LeaseTimeToLive)
            .flags(&[switch("keys", "Get keys attached to this lease")]),
        &Command::new("list", "list", "List all active leases", Action::LeaseList),
        &Command::new(
            "keep-alive",
            "keep-alive [options] <leaseID>",
            "Keeps leases alive (renew)",
            Action::LeaseKeepAlive,
        )
        .flags(&[switch("once", "Resets the keep-alive time to its original value and cobrautl.Exits immediately")]),
    ],
);

static MEMBER_ADD: Command =
    Command::new("add", "add <memberName> [options]", "Adds a member into the cluster", Action::MemberAdd).flags(&[
        text("peer-urls", "", "comma separated peer URLs for the new member."),
        switch("learner", "indicates if the new member is raft learner"),
    ]);

static MEMBER_REMOVE: Command =
    Command::new("remove", "remove <memberID>", "Removes a member from the cluster", Action::MemberRemove);

static MEMBER_UPDATE: Command =
    Command::new("update", "update <memberID> [options]", "Updates a member in the cluster", Action::MemberUpdate)
        .flags(&[text("peer-urls", "", "comma separated peer URLs for the updated member.")]);

static MEMBER_LIST: Command = Command::new("list", "list", "Lists all members in the cluster", Action::MemberList)
    .long(
        "When --write-out is set to simple, this command prints out comma-separated member lists for each endpoint.
The items in the lists are ID, Status, Name, Peer Addrs, Client Addrs, Is Learner.
",
    )
    .flags(&[text("consistency", "l", "Linearizable(l) or Serializable(s), which needs no quorum")]);

static MEMBER_PROMOTE: Command =
    Command::new("promote", "promote <memberID>", "Promotes a non-voting member in the cluster", Action::MemberPromote)
        .long("Promotes a non-voting learner member to a voting one in the cluster.\n");

static MEMBER_REPLACE: Command = Command::new(
    "replace",
    "replace <memberName|memberID>",
    "Replaces a member that has lost its data",
    Action::MemberReplace,
)
.long(
    "
Removes a member and adds a new one at the same peer URLs, for a machine that lost its disk or whose data directory is a
restored backup. Then delete what is left of the directory, and start the member with the printed variables.

$ mechictl --endpoints=https://10.0.0.1:2379 member replace db3
",
);

static MEMBER_SHRINK: Command =
    Command::new("shrink", "shrink [options]", "Removes the members that a new list leaves out", Action::MemberShrink)
        .long(
            "
Removes each member whose name is in --from and not in --to. It finds them by their peer URLs, and can be repeated.
If --to has all names, it connects to no endpoint. Give it endpoints of the members that stay.

$ mechictl member shrink --from=a=https://10.0.0.1:2380,b=https://10.0.0.2:2380 --to=a=https://10.0.0.1:2380
",
        )
        .flags(&[
            text("from", "", "the members so far, as in --initial-cluster"),
            text("to", "", "the members that stay, in the same form"),
        ]);

static MEMBER_TOKEN: Command =
    Command::new("token", "token", "Creates a token with which `mechi join` adds one machine", Action::MemberToken)
        .flags(&[Flag::new(
            "ttl",
            Kind::Duration(900 * SECOND),
            "time to use the token, and then for the member to start",
        )]);

static MEMBER: Command = Command::group(
    "member",
    "member <subcommand>",
    "Membership related commands",
    &[&MEMBER_ADD, &MEMBER_REMOVE, &MEMBER_UPDATE, &MEMBER_LIST, &MEMBER_PROMOTE],
);

static MECHICTL_MEMBER: Command = Command::group(
    "member",
    "member <subcommand>",
    "Lists, adds, removes and replaces members",
    &[
        &MEMBER_ADD,
        &MEMBER_REMOVE,
        &MEMBER_REPLACE,
        &MEMBER_SHRINK,
        &MEMBER_TOKEN,
        &MEMBER_UPDATE,
        &MEMBER_LIST,
        &MEMBER_PROMOTE,
        &MEMBER_VERSIONS,
    ],
);

const RESTORE_FLAGS: &[Flag] = &[
    text("data-dir", "", "Path to the data directory"),
    text("wal-dir", "", "Path to the WAL directory (use --data-dir if none given)"),
    text("initial-cluster", "default=http://localhost:2380", "Initial cluster configuration for restore bootstrap"),
    text(
        "initial-cluster-token",
        "etcd-cluster",
        "Initial cluster token for the etcd cluster during restore bootstrap",
    ),
    text(
        "initial-advertise-peer-urls",
        "http://localhost:2380",
        "List of this member's peer URLs to advertise to the rest of the cluster",
    ),
    text("name", "default", "Human-readable name for this member"),
    switch("skip-hash-check", "Ignore snapshot integrity hash value (required if copied from data directory)"),
];

static SNAPSHOT: Command = Command::group(
    "snapshot",
    "snapshot <subcommand>",
    "Manages etcd node snapshots",
    &[
        &Command::new(
            "save",
            "save <filename>",
            "Stores an etcd node backend snapshot to a given file",
            Action::SnapshotSave,
        ),
        &Command::new(
            "restore",
            "restore <filename> [options]",
            "Restores an etcd member snapshot to an etcd directory",
            Action::SnapshotRestore,
        )
        .long("Moved to `etcdctl snapshot restore ...`\n")
        .flags(RESTORE_FLAGS),
        &Command::new(
            "status",
            "status <filename>",
            "[deprecated] Gets backend snapshot status of a given file",
            Action::SnapshotStatus,
        )
        .long(
            "When --write-out is set to simple, this command prints out comma-separated status lists for each endpoint.
The items in the lists are hash, revision, total keys, total size.

Moved to 'etcdctl snapshot status ...'
",
        ),
    ],
);

static MECHICTL_SNAPSHOT: Command = Command::group(
    "snapshot",
    "snapshot <subcommand>",
    "Saves, checks and restores snapshots",
    &[
        &Command::new("save", "save <filename>", "Saves a snapshot of one endpoint to a file", Action::SnapshotSave)
            .flags(&[switch("allow-stale", "Also save from a member without a quorum, which may lack acknowledged writes")]),
        &Command::new("status", "status <filename>", "Checks a snapshot, and prints what it holds", Action::SnapshotStatus)
            .long("The columns are hash, revision, total keys, total size and version.\n"),
        &Command::new(
            "restore",
            "restore <filename> [options]",
            "Makes a member's data directory from a snapshot",
            Action::SnapshotRestore,
        )
        .long(
            "
Begins a new cluster, which members of earlier ones cannot join. Stop all old members first, and keep them stopped.
Run it on each member with the same file. All writes after the snapshot are lost.
The revision is raised and all older ones are compacted, so that clients that know later revisions than the snapshot read
everything again; --bump-revision=0 keeps the revisions.

$ mechictl snapshot restore backup.db --data-dir=/var/lib/mechi
",
        )
        .flags(RESTORE_FLAGS)
        .persistent(&[
            text("bump-revision", "auto", "How much to increase the latest revision after restore"),
            Flag::new(
                "mark-compacted",
                Kind::Bool(true),
                "Mark the latest revision after restore as the point of scheduled compaction (required if --bump-revision > 0)",
            ),
            number("initial-memory-map-size", 0, "has no effect").hidden(),
            switch("fewer-members", "Restore a file from a data directory although its cluster has more members than --initial-cluster"),
            switch("without-log", "Restore a file from a data directory although the WAL beside it has later writes"),
        ]),
    ],
);

static LOCK: Command =
    Command::new("lock", "lock <lockname> [exec-command arg1 arg2 ...]", "Acquires a named lock", Action::Lock)
        .flags(&[number("ttl", 10, "timeout for session")]);

static ELECT: Command = Command::new(
    "elect",
    "elect <election-name> [proposal]",
    "Observes and participates in leader election",
    Action::Elect,
)
.flags(&[switch("listen", "observation mode").short('l')]);

static MECHICTL_ELECT: Command = Command { usage: "elect <election-name> [proposal [-- command arg1 ...]]", ..ELECT };

static AUTH: Command = Command::group(
    "auth",
    "auth <enable or disable>",
    "Enable or disable authentication",
    &[
        &Command::new("enable", "enable", "Enables authentication", Action::AuthEnable),
        &Command::new("disable", "disable", "Disables authentication", Action::AuthDisable),
        &Command::new("status", "status", "Returns authentication status", Action::AuthStatus),
    ],
);

static USER: Command = Command::group(
    "user",
    "user <subcommand>",
    "User related commands",
    &[
        &Command::new("add", "add <user name or user:password> [options]", "Adds a new user", Action::UserAdd).flags(
            &[
                Flag::new("interactive", Kind::Bool(true), "Read password from stdin instead of interactive terminal"),
                text("new-user-password", "", "Supply password from the command line flag"),
                switch("no-password", "Create a user without password (CN based auth only)"),
            ],
        ),
        &Command::new("delete", "delete <user name>", "Deletes a user", Action::UserDelete),
        &Command::new("get", "get <user name> [options]", "Gets detailed information of a user", Action::UserGet)
            .flags(&[switch("detail", "Show permissions of roles granted to the user")]),
        &Command::new("list", "list", "Lists all users", Action::UserList),
        &Command::new("passwd", "passwd <user name> [options]", "Changes password of user", Action::UserPasswd).flags(
            &[Flag::new(
                "interactive",
                Kind::Bool(true),
                "If true, read password from stdin instead of interactive terminal",
            )],
        ),
        &Command::new(
            "grant-role",
            "grant-role <user name> <role name>",
            "Grants a role to a user",
            Action::UserGrantRole,
        ),
        &Command::new(
            "revoke-role",
            "revoke-role <user name> <role name>",
            "Revokes a role from a user",
            Action::UserRevokeRole,
        ),
    ],
);

static ROLE: Command = Command::group(
    "role",
    "role <subcommand>",
    "Role related commands",
    &[
        &Command::new("add", "add <role name>", "Adds a new role", Action::RoleAdd),
        &Command::new("delete", "delete <role name>", "Deletes a role", Action::RoleDelete),
        &Command::new("get", "get <role name>", "Gets detailed information of a role", Action::RoleGet),
        &Command::new("list", "list", "Lists all roles", Action::RoleList),
        &Command::new(
            "grant-permission",
            "grant-permission [options] <role name> <permission type> <key> [endkey]",
            "Grants a key to a role",
            Action::RoleGrant,
        )
        .flags(&[
            switch("prefix", "grant a prefix permission"),
            switch(
                "from-key",
                "grant a permission of keys that are greater than or equal to the given key using byte compare",
            ),
        ]),
        &Command::new(
            "revoke-permission",
            "revoke-permission <role name> <key> [endkey]",
            "Revokes a key from a role",
            Action::RoleRevoke,
        )
        .flags(&[
            switch("prefix", "revoke a prefix permission"),
            switch(
                "from-key",
                "revoke a permission of keys that are greater than or equal to the given key using byte compare",
            ),
        ]),
    ],
);

static CHECK: Command = Command::group(
    "check",
    "check <subcommand>",
    "commands for checking properties of the etcd cluster",
    &[
        &Command::new("perf", "perf [options]", "Check the performance of the etcd cluster", Action::CheckPerf).flags(
            &[
                text(
                    "load",
                    "s",
                    "The performance check's workload model. Accepted workloads: s(small), m(medium), l(large), xl(xLarge)",
                ),
                bytes("prefix", "/etcdctl-check-perf/", "The prefix for writing the performance check's keys."),
                switch("auto-compact", "Compact storage with last revision after test is finished."),
                switch("auto-defrag", "Defragment storage after test is finished."),
            ],
        ),
        &Command::new(
            "datascale",
            "datascale [options]",
            "Check the memory usage of holding data for different workloads on a given server endpoint.",
            Action::CheckDatascale,
        )
        .long(
            "If no endpoint is provided, localhost will be used. If multiple endpoints are provided, first endpoint will be used.",
        )
        .flags(&[
            text(
                "load",
                "s",
                "The datascale check's workload model. Accepted workloads: s(small), m(medium), l(large), xl(xLarge)",
            ),
            bytes("prefix", "/etcdctl-check-datascale/", "The prefix for writing the datascale check's keys."),
            switch("auto-compact", "Compact storage with last revision after test is finished."),
            switch("auto-defrag", "Defragment storage after test is finished."),
        ]),
    ],
);

static HELP: Command = Command::new("help", "help [command]", "Help about any command", Action::Help)
    .long("Help provides help for any command in the application.\nSimply type etcdctl help [path to command] for full details.");
