//! The texts of `--version`, `--help` and of the usage that follows a malformed flag.

use super::ETCD_VERSION;
use super::table::{FLAGS, Group};
use std::fmt::Write;

/// etcd's four lines; the second says which server this really is.
pub fn version() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: mechi-{}\nGo Version: none (Rust)\nGo OS/Arch: {}/{arch}\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::OS,
    )
}

/// How the program is called.
pub fn usage() -> String {
    "Usage:

  mechi [flags]
    Start a member of a Mechi cluster, which speaks etcd's API.

  mechi local [--members N] [--dir DIR]
    Run a whole cluster on this machine; mechi local --help says more.

  mechi dump [--data-dir DIR]
    Print what a stopped member's files hold; mechi dump --help says more.

  mechi import SOURCE [--data-dir DIR]
    Make a data directory from a snapshot or from etcd's data directory; mechi import --help says more.

  mechi join URL --token TOKEN [flags]
    Add this machine to a running cluster, and start its member; mechi join --help says more.

  mechi recover [flags] [--new-cluster]
    Go on with one member after a majority is lost; mechi recover --help says more.

  mechi certs COMMAND
    Make and renew the TLS certificates of members and clients; mechi certs --help says more.

  mechi config [flags]
    Print the settings that a member would start with, or all that is wrong with them.

  mechi --version
    Show the version of etcd that it stands for, and its own.

  mechi -h | --help
    Show all flags.

  mechi --config-file PATH
    Read the configuration from a YAML or JSON file; all other flags and ETCD_* variables are then ignored.
"
    .into()
}

/// The usage and all flags by group.
pub fn help() -> String {
    let mut text = usage();
    text.push_str("\nEvery flag has a variable: --data-dir is ETCD_DATA_DIR. Setting both is an error.\n");
    for (group, title) in [
        (Group::Member, "Member"),
        (Group::Clustering, "Clustering"),
        (Group::Security, "Security"),
        (Group::Auth, "Auth"),
        (Group::Profiling, "Profiling and Monitoring"),
        (Group::Logging, "Logging"),
        (Group::Tracing, "Distributed tracing"),
        (Group::Features, "Features"),
        (Group::Mechi, "Mechi's own"),
        (Group::Unsafe, "Unsafe feature"),
        (Group::Misc, "Misc"),
    ] {
        write!(text, "\n{title}:\n").expect("writing to a string does not fail");
        for flag in FLAGS.iter().filter(|flag| flag.group == group) {
            let note = match flag.effect {
                super::table::Effect::Inert => " (accepted, does not act)",
                super::table::Effect::Refused(_) => " (refused)",
                _ => "",
            };
            write!(text, "  --{} '{}'\n    {}{note}\n", flag.name, flag.default, flag.help)
                .expect("writing to a string does not fail");
        }
    }
    text
}
