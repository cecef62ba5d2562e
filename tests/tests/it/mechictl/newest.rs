//! mechictl has the commands and flags of etcdctl 3.7.5, under both of its names.

use super::script::Call;
use super::{Tool, call, run_as, text};
use mechi_harness::cluster::NO_ELECTIONS;
use mechi_harness::process::Server;
use mechi_harness::{command, oracle};

/// The commands and flags whose lines differ from those in the help of etcdctl 3.5.1.
#[rustfmt::skip]
const NEWER: [&str; 16] = [
    "completion", "downgrade", "options", "--auth-jwt-token", "--max-recv-bytes", "--max-request-bytes",
    "--min-create-rev", "--max-create-rev", "--min-mod-rev", "--max-mod-rev", "--stream", "--range", "--max-txn-ops",
    "--consistency", "--rev", "--data-dir",
];

/// Output without these lines of a help, and without the alignment that they change.
pub(super) fn without_newer_help(out: &str) -> String {
    if !out.starts_with("NAME:") && !out.ends_with(":4\n") {
        return out.to_owned();
    }
    let is_newer = |line: &&str| line.trim().split([' ', '\t', '=', '[']).next().is_some_and(|it| NEWER.contains(&it));
    let lines = out.lines().filter(|line| !is_newer(line));
    lines.map(|line| line.split('\t').filter(|cell| !cell.is_empty()).collect::<Vec<_>>().join("\t") + "\n").collect()
}

/// The flags of a help, each as `--name` or `-n, --name`.
fn flags(help: &str) -> Vec<String> {
    let flag = |line: &str| {
        let name = line.find("--").filter(|at| line.starts_with("  ") && *at <= 6)?;
        Some(line[..name + line[name..].find([' ', '=', '[', '\t'])?].trim().to_owned())
    };
    help.lines().filter_map(flag).collect()
}

#[test]
fn the_help_has_every_command_and_flag_of_etcdctl_3_7() {
    let etcdctl = |words: &str| command::run(oracle::etcd_3_7("etcdctl"), words.split_whitespace()).ok();
    let (global, mut commands, mut count) = (flags(&etcdctl("options")), vec![String::new()], 0);
    while let Some(command) = commands.pop() {
        let words = format!("{command} --help");
        let help = etcdctl(&words);
        let lists = help.split("\n\n").filter(|it| it.lines().next().is_some_and(|head| head.contains("ommands")));
        let names = lists.flat_map(|list| list.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()));
        commands.extend(names.map(|name| format!("{command} {name}").trim().to_owned()));
        for program in ["etcdctl", "mechictl"] {
            let own = text(&run_as(program, Tool::Mechictl, "a:1", &call(words.trim())).out);
            let name = if command.is_empty() { program } else { &command };
            assert!(own.starts_with(&format!("NAME:\n\t{name} - ")), "{program} lacks {command}");
            for flag in flags(&help).iter().chain(&global) {
                assert!(flags(&own).contains(flag), "{program} {command} lacks {flag}");
            }
        }
        count += 1;
    }
    assert!(count > 50 && global.len() > 20, "no verdict: {count} commands, and the flags {global:?}");
}

#[test]
fn the_flags_that_etcdctl_3_5_lacks_act_as_in_etcdctl_3_7() {
    let server = Server::mechi(&[&NO_ELECTIONS[..], &["--bcrypt-cost=4"]].concat()).started();
    (0..40).for_each(|n| drop(server.mechictl(&format!("put k{} {n}", n % 25)).ok()));
    let both = |line: &str, is_done: bool| {
        let [etcdctl, mechictl] = [oracle::etcd_3_7("etcdctl"), oracle::mechictl()]
            .map(|program| command::ctl(program, &server.endpoint(), line));
        assert_eq!((mechictl.is_done, etcdctl.is_done), (is_done, is_done), "{line}: {}", mechictl.said);
        assert_eq!(mechictl.out, etcdctl.out, "{line}");
    };
    for line in [
        "get --prefix k --min-mod-rev=30 --max-mod-rev=35",
        "get --prefix k --min-create-rev=5 --max-create-rev=9",
        "get --prefix k --stream -w json",
        "get --prefix k --stream --limit=12 -w json",
        "get x --stream -w json",
        "del x y --range",
        "member list --consistency=s",
    ] {
        both(line, true);
    }
    for line in [
        "get k --min-mod-rev=3 --max-mod-rev=2",
        "get --prefix k --stream --order=DESCEND",
        "get --prefix k --max-recv-bytes=100",
        "put k a-long-value --max-request-bytes=10",
    ] {
        both(line, false);
    }
    ["user add root:secret", "auth enable"].iter().for_each(|line| drop(server.mechictl(line).ok()));
    let (_, login) = crate::http::gateway::post(&server, "auth/authenticate", r#"{"name":"root","password":"secret"}"#);
    both(&format!("get k1 --auth-jwt-token={}", login["token"].as_str().expect("a token")), true);
    both("get k1 --auth-jwt-token=invented.1", false);
}

#[test]
fn a_password_file_is_read_however_it_was_saved() {
    let server = Server::mechi(&["--bcrypt-cost=4"]).started();
    ["user add root:sécret", "auth enable"].iter().for_each(|line| drop(server.mechictl(line).ok()));
    let utf16 = |unit: fn(u16) -> [u8; 2]| "\u{feff}sécret\r\n".encode_utf16().flat_map(unit).collect();
    for input in ["sécret".into(), "\u{feff}sécret\r\n".into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        let file = server.home.join("password");
        std::fs::write(&file, &input).expect("writes");
        let flags = [format!("--endpoints={}", server.endpoint()), format!("--password-file={}", file.display())];
        command::run(oracle::mechi_control(), ["audit", "--user=root", &flags[0], &flags[1]]).ok();
        let ended =
            run_as("mechictl", Tool::Mechictl, &server.endpoint(), &Call { input, ..call("get k --user=root") });
        assert_eq!(ended.code, Some(0), "{}", text(&ended.err));
    }
}
