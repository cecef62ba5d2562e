//! Commands that etcdctl does not have, and what mechictl adds to the others.

use super::script::Call;
use super::{Tool, call, run_as, text};
use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::fill::fill;
use mechi_harness::process::{Kind, Server};
use mechi_harness::{command, fixtures, oracle};
use std::process::Command;

#[tokio::test(flavor = "multi_thread")]
async fn ls_names_each_key_and_folder_of_a_level_once() {
    let server = Server::mechi(&[]).started();
    fill(&server.endpoint(), 0, 1_200, 8, |n| format!("/r/pods/{n}")).await;
    for key in ["/r/", "/r/pods", "/r/pods0", "/r/two\nlines", "/rest", "top"] {
        server.mechictl(&format!("put {key} v")).ok();
    }
    assert_eq!(server.mechictl("ls").ok(), "/\ntop\n");
    assert_eq!(server.mechictl("ls /r").ok(), "/r/\n/r/pods\n/r/pods/\n/r/pods0\n\"/r/two\\nlines\"\n");
    assert_eq!(server.mechictl("ls /r/pods/").ok().lines().count(), 1_200);
}

#[test]
fn the_command_of_each_next_winner_gets_a_higher_revision() {
    let server = Server::mechi(&[]).started();
    assert_eq!(server.mechictl("elect e me -- printenv ETCD_ELECT_REV").ok(), "2\n");
    assert_eq!(server.mechictl("lock e -- printenv ETCD_LOCK_REV").ok(), "4\n");
}

#[test]
fn a_command_that_has_outlived_its_lock_or_leadership_is_no_success() {
    let server = Server::mechi(&[]).started();
    let endpoints = format!("--endpoints={} --command-timeout=60s", server.endpoint());
    let loses_key = format!("-- {} {endpoints} del --prefix e/", oracle::mechictl().display());

    for holder in ["lock e", "elect e me"] {
        server.mechictl(&format!("{holder} {loses_key}")).fails_with("another holder may have run");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_negative_lease_id_is_accepted_as_it_is_listed() {
    let (server, client) = fixtures::served(Kind::Mechi).await;
    client.lease_grant(3600, -5).await.expect("a client may choose any id");

    let listed = server.mechictl("lease list").ok();
    let id = listed.lines().nth(1).expect("it is listed");
    server.mechictl(&format!("put k v --lease={id}")).ok();
    server.mechictl(&format!("lease keep-alive --once {id}")).ok();
    assert!(server.mechictl(&format!("lease timetolive --keys {id}")).ok().contains("[k]"));

    let input = format!("lease(\"k\") = \"{id}\"\n\n\n\n").into_bytes();
    let compared = run_as("mechictl", Tool::Mechictl, &server.endpoint(), &Call { input, ..call("txn") });
    assert_eq!(text(&compared.out), "SUCCESS\n");

    server.mechictl(&format!("lease revoke {id}")).ok();
    assert_eq!(server.mechictl("get k").ok(), "");
}

#[test]
fn a_piped_password_logs_in_however_a_release_or_etcdctl_has_stored_it() {
    let server = Server::mechi(&["--bcrypt-cost=4"]).started();
    let piped = |line: &str, input: &str| {
        let call = Call { input: input.into(), ..call(&format!("--command-timeout=60s {line}")) };
        run_as("mechictl", Tool::Mechictl, &server.endpoint(), &call).code
    };

    let line = "\u{feff}secret  \r\n";
    let stored = ["secret", "secret  ", "\u{feff}secret  ", "\u{feff}secret"];
    for (number, password) in stored.iter().enumerate() {
        let user = format!("user{number}:{password}");
        command::run(oracle::mechictl(), ["--endpoints", &server.endpoint(), "user", "add", &user]).ok();
    }
    assert_eq!(piped("user add root", &line.repeat(2).replacen("\n\u{feff}", "\n", 1)), Some(0));
    server.mechictl("auth enable").ok();

    server.mechictl("get k --user=root:secret").ok();
    for number in 0..stored.len() {
        assert_eq!(piped(&format!("user get user{number} --user=user{number}"), line), Some(0), "{number}");
    }
    assert_eq!(piped("user get user1 --user=user1", "\u{feff}wrong  \n"), Some(2));
}

#[test]
fn with_all_members_in_the_variable_a_flag_overrides_it_and_a_snapshot_chooses_one() {
    let cluster = Cluster::direct(Kind::Mechi, None, 3, &NO_ELECTIONS).expect("the members start");
    let mechictl = |words: &[&str]| {
        let variables = [("ETCDCTL_ENDPOINTS", cluster.endpoints()), ("ETCDCTL_COMMAND_TIMEOUT", "60s".into())];
        command::output(Command::new(oracle::mechictl()).envs(variables).args(words).current_dir(cluster.home()))
    };

    let status = mechictl(&["endpoint", "status", "--endpoints", &cluster.members[1].endpoint()]).ok();
    assert!(status.lines().count() == 1 && status.starts_with(&cluster.members[1].endpoint()), "{status}");

    mechictl(&["put", "k", "v"]).ok();
    assert!(mechictl(&["snapshot", "save", "all.db"]).ok().starts_with("Snapshot saved at all.db\n"));
    assert!(mechictl(&["snapshot", "status", "all.db", "-w", "json"]).ok().contains(r#""totalKey":1"#));

    let other = Server::mechi(&[]).started();
    let mixed = format!("{},{}", cluster.members[0].endpoint(), other.endpoint());
    mechictl(&["snapshot", "save", "mixed.db", "--endpoints", &mixed]).fails_with("of different clusters");
}

#[test]
fn json_has_escapes_for_names_that_would_act_on_a_terminal() {
    let server = Server::mechi(&["--bcrypt-cost=4"]).started();
    let name = "a\u{9b}\u{202e}b";
    for line in ["user add root:r", &format!("user add {name}:p"), "auth enable"] {
        server.mechictl(line).ok();
    }
    server.mechictl(&format!("user grant-role {name} root --user=root:r")).ok();
    server.mechictl(&format!("put k v --user={name}:p")).ok();

    for line in ["history k", "history --prefix k", "user list"] {
        let json = server.mechictl(&format!("{line} -w json --user=root:r")).ok();
        assert!(json.contains(r"a\u009b\u202eb") && json.is_ascii(), "{line}: {json}");
    }
}

#[test]
fn the_help_begins_with_the_commands_that_find_trouble_and_abbreviations_keep_their_meaning() {
    let mechictl = |line: &str| command::run(oracle::mechictl(), line.split(' ')).ok();

    let help = mechictl("--help");
    let commands = help.split("COMMANDS:\n").nth(1).expect("it lists commands");
    let first = Vec::from_iter(commands.lines().skip(1).take(4).filter_map(|line| line.split_whitespace().next()));
    assert_eq!(first, ["doctor", "ui", "top", "du"]);
    assert!(commands.contains("  Get data back\n    undo "), "{help}");
}

#[test]
fn a_command_that_loses_its_lock_is_ended_with_all_its_processes() {
    let server = Server::mechi(&[]).started();
    let (script, pid) = (server.home.join("job"), server.home.join("pid"));
    let job = format!(
        "trap '' TERM; sleep 600 & echo $! >{}; {} --endpoints={} --command-timeout=60s del --prefix e/; wait",
        pid.display(),
        oracle::mechictl().display(),
        server.endpoint()
    );
    std::fs::write(&script, job).expect("writes");

    // The output ends only once no process is left that could write to it.
    for holder in ["lock e", "elect e me"] {
        server.mechictl(&format!("{holder} -- sh {}", script.display())).fails_with("the command was ended");
    }
}

#[test]
fn a_piped_password_is_its_whole_line_and_never_empty() {
    let server = Server::mechi(&["--bcrypt-cost=4"]).started();
    let piped = |input: &str, line: &str| {
        let ctl = format!("{} --command-timeout=60s --endpoints={}", oracle::mechictl().display(), server.endpoint());
        command::run("sh", ["-c", &format!("printf '{input}' | {ctl} {line}")])
    };

    piped("", "user add root --interactive=false").fails_with("the password is empty");
    piped("", "user add root:").fails_with("the password is empty");
    piped("two words\\n", "user add root --interactive=false").ok();
    server.mechictl("auth enable").ok();
    piped("", "--user=root:two get k").fails_with("authentication failed");
    piped("", "--user='root:two words' get k").ok();
}

#[test]
fn a_narrower_grant_replaces_the_permission_also_behind_another_at_the_same_key() {
    let server = Server::mechi(&[]).started();
    server.mechictl("role add app").ok();
    for grant in ["read /a", "readwrite /a --prefix", "read /a --prefix"] {
        server.mechictl(&format!("role grant-permission app {grant}")).ok();
    }
    let role = server.mechictl("role get app").ok();
    assert!(role.contains("prefix /a") && role.trim_end().ends_with("KV Write:"), "{role}");
}

#[test]
fn a_flag_is_honoured_or_refused() {
    let server = Server::mechi(&[]).started();
    for value in 1..=4 {
        server.mechictl(&format!("put k {value}")).ok();
    }
    let listed: serde_json::Value =
        serde_json::from_str(&server.mechictl("history k --rev=4 --limit=2 -w json").ok()).expect("JSON");
    assert_eq!(Vec::from_iter(listed.as_array().expect("a list").iter().map(|row| row["revision"].clone())), [3, 4]);

    for line in ["ls", "backup verify folder", "downgrade status", "compact 2"] {
        server.mechictl(&format!("{line} -w json")).fails_with("--write-out must be simple");
    }

    server.mechictl("quota set /a/ --keys=7 --bytes=1MiB").ok();
    server.mechictl("quota set /a/ --keys=1").ok();
    let rules = server.mechictl("quota list -w json").ok();
    assert!(rules.contains("1048576"), "{rules}");
}

#[test]
fn undo_and_dump_print_no_value_into_a_pipe_unless_asked() {
    let server = Server::mechi(&[]).started();
    server.mechictl("put /db postgres://u:hunter2@h").ok();
    server.mechictl("del /db").ok();
    let undo = |flag: &str| server.mechictl(&format!("undo /db --dry-run {flag}")).ok();
    assert!(!undo("").contains("hunter2") && undo("--values").contains("hunter2"));

    server.stop().expect("it stops");
    let dump = |flags: &str| command::mechi(&format!("dump --data-dir={} {flags}", server.data_dir().display())).ok();
    assert!(!dump("--wal").contains("hunter2") && dump("--values").contains("hunter2"));
    assert!(!dump("-w json").contains("68756e74657232"));
}
