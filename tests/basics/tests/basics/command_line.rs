//! `mechictl` does the everyday jobs on a member: keys, history and leases.

use mechi_harness::process::Server;

#[test]
fn mechictl_writes_reads_and_deletes_keys() {
    let server = Server::mechi(&[]).started();
    assert_eq!(server.mechictl("put /app/image web:1").ok(), "OK\n");
    assert_eq!(server.mechictl("put /app/image web:2").ok(), "OK\n");

    assert_eq!(server.mechictl("get /app/image").ok(), "/app/image\nweb:2\n");
    assert_eq!(server.mechictl("get /app/image --rev=2").ok(), "/app/image\nweb:1\n");

    assert_eq!(server.mechictl("del --prefix /app/").ok(), "1\n");
    assert_eq!(server.mechictl("get /app/image").ok(), "");

    server.mechictl("compact 4").ok();
    server.mechictl("get /app/image --rev=2").fails_with("required revision has been compacted");
}

#[test]
fn a_key_goes_when_mechictl_revokes_its_lease() {
    let server = Server::mechi(&[]).started();
    let granted = server.mechictl("lease grant 3600").ok();
    let id = granted.split(' ').nth(1).expect("the line names the lease");

    server.mechictl(&format!("put leader me --lease={id}")).ok();
    assert_eq!(server.mechictl("get leader").ok(), "leader\nme\n");

    server.mechictl(&format!("lease revoke {id}")).ok();
    assert_eq!(server.mechictl("get leader").ok(), "");
}
