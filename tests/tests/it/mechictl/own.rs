//! Commands that etcdctl does not have.

use mechi_harness::fill::fill;
use mechi_harness::process::Server;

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
