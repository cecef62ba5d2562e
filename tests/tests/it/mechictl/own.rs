//! Commands that etcdctl does not have.

use mechi_harness::fill::fill;
use mechi_harness::oracle;
use mechi_harness::process::{Kind, Server};
use std::process::Command;

fn mechictl(server: &Server, line: &str) -> String {
    let mut command = Command::new(oracle::mechictl());
    let ran = command.args(["--endpoints", &server.endpoint()]).args(line.split(' ')).output().expect("it runs");
    assert!(ran.status.success(), "{line}: {ran:?}");
    String::from_utf8(ran.stdout).expect("text")
}

#[tokio::test(flavor = "multi_thread")]
async fn ls_names_each_key_and_folder_of_a_level_once() {
    let server = Server::start(Kind::Mechi, &[]).expect("it starts");
    fill(&server.endpoint(), 0, 1_200, 8, |n| format!("/r/pods/{n}")).await;
    for key in ["/r/", "/r/pods", "/r/pods0", "/r/two\nlines", "/rest", "top"] {
        mechictl(&server, &format!("put {key} v"));
    }
    assert_eq!(mechictl(&server, "ls"), "/\ntop\n");
    assert_eq!(mechictl(&server, "ls /r"), "/r/\n/r/pods\n/r/pods/\n/r/pods0\n\"/r/two\\nlines\"\n");
    assert_eq!(mechictl(&server, "ls /r/pods/").lines().count(), 1_200);
}

#[test]
fn the_command_of_each_next_winner_gets_a_higher_revision() {
    let server = Server::start(Kind::Mechi, &[]).expect("it starts");
    assert_eq!(mechictl(&server, "elect e me -- printenv ETCD_ELECT_REV"), "2\n");
    assert_eq!(mechictl(&server, "lock e -- printenv ETCD_LOCK_REV"), "4\n");
}
