//! The data directories, snapshot file and continuous backups that 0.2.0 and later releases wrote have the same
//! content in this version. For those of older versions see `start.rs`.

use mechi_client::{Client, Get, Kind as Why};
use mechi_harness::command;
use mechi_harness::fixtures::config;
use mechi_harness::oracle;
use mechi_harness::process::{Server, start_all};
use mechi_tests::released::{CHECKPOINT, ONE, PEER_URL, RESTORED, Released, TAKEN, THREE, v0_3_0, v0_4_0};

/// The revision and hash of `one.db`.
const SAVED: (i64, u32) = (38, 366_582_128);

/// Checks a member's newest revision and its hash, and the users, permissions and leases that all samples have.
async fn check(server: &Server, (revision, hash): (i64, u32), what: &str) -> Client {
    let log_in = async |user| Client::connect(config([server.endpoint()]).credentials(user, user)).await.expect(what);
    let (root, app, viewer) = (log_in("root").await, log_in("app").await, log_in("viewer").await);
    let leased = root.get_with(Get::prefix("/app/leased/")).await.expect(what).kvs;
    let found = root.hash_kv(0).await.expect(what);
    assert_eq!((found.hash_revision, found.hash), (revision, hash), "{what}");
    assert_eq!(root.user_list().await.expect(what).users, ["app", "cert-only", "root", "viewer"], "{what}");
    assert_eq!((leased.len(), root.leases().await.expect(what).leases.len()), (2, 2), "{what}");
    for kv in leased {
        assert_eq!(root.lease_time_to_live(kv.lease, true).await.expect(what).keys, [kv.key], "{what}");
    }
    // A delete of nothing needs the permission to write, and makes no revision.
    app.delete("/app/none").await.expect(what);
    assert!(viewer.get("/app/config").await.expect(what).is_some(), "{what}");
    for refused in [app.delete("/other").await, viewer.delete("/app/config").await] {
        assert_eq!(refused.expect_err(what).kind(), Why::PermissionDenied, "{what}");
    }
    root
}

#[tokio::test(flavor = "multi_thread")]
async fn single_members_of_0_2_0_open_whole() {
    check(&ONE.member(&[]).started(), (ONE.revision, ONE.hash), ONE.name).await;
    let taken = TAKEN.member(&[]).started();
    let root = check(&taken, (TAKEN.revision, TAKEN.hash), TAKEN.name).await;
    assert_eq!(root.hash_kv(34).await.expect("a hash").hash, 3_119_183_281, "the hash that etcd had");
}

#[tokio::test(flavor = "multi_thread")]
async fn single_members_of_later_releases_open_whole_with_their_quota_rules() {
    for sample in [v0_3_0::ONE, v0_3_0::TAKEN, v0_4_0::ONE, v0_4_0::TAKEN] {
        let server = sample.member(&[]).started();
        let root = check(&server, (sample.revision, sample.hash), sample.name).await;

        let refusal = root.put("/jobs/one-too-many", "").await.expect_err("the prefix is at its limit");
        assert!(refusal.to_string().contains("/jobs/"), "{}: {refusal}", sample.name);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_that_a_release_has_prepared_is_taken_over_whole() {
    for sample in [v0_3_0::PREPARED, v0_4_0::PREPARED] {
        let mut server = sample.member(&[]);
        "default".clone_into(&mut server.name);
        server.advertised_peer_url = Some(PEER_URL.to_owned());

        check(&server.started(), (sample.revision, sample.hash), sample.name).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn aged_members_of_0_4_0_and_of_format_5_open_whole() {
    let folder = tempfile::tempdir().expect("a folder");
    let wal = folder.path().join("wal");
    v0_4_0::AGED_WAL.unpack_item("aged-wal.log", &wal).expect("unpacks");
    let wal_flag = format!("--wal-dir={}", wal.display());

    for (sample, flags) in [(v0_4_0::AGED, &[][..]), (v0_4_0::AGED_WAL, &[wal_flag.as_str()]), (CHECKPOINT, &[])] {
        let server = sample.member(flags).started();
        let client = Client::connect(config([server.endpoint()])).await.expect(sample.name);

        client.get("any").await.expect("the WAL is applied");
        let found = client.hash_kv(0).await.expect(sample.name);
        assert_eq!((found.hash_revision, found.hash), (sample.revision, sample.hash), "{}", sample.name);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_with_a_manifest_of_format_3_opens_whole_and_raises_its_revision() {
    let (_server, mut client) = RESTORED.member(&[]).connected().await;

    for (key, value) in [("/a", "1"), ("/b", "2")] {
        let found = client.get(key).await.expect("reads");
        assert_eq!(found.kvs[0].value, value);
        assert!(found.header.expect("a header").revision > 1_000 * RESTORED.revision);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_of_0_2_0_open_whole_at_new_addresses() {
    check_three_members(THREE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_of_0_3_0_open_whole_at_new_addresses() {
    check_three_members(v0_3_0::THREE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_of_0_4_0_open_whole_at_new_addresses() {
    check_three_members(v0_4_0::THREE).await;
}

async fn check_three_members(sample: Released) {
    let mut members = Server::group(3, |_| Server::mechi(&[]));
    for member in &mut members {
        member.name = member.name.replace('m', "n");
        member.initial_cluster = member.initial_cluster.as_ref().map(|all| all.replace('m', "n"));
        sample.unpack_item(&format!("{}/{}", sample.name, member.name), &member.data_dir()).expect("unpacks");
    }

    start_all(&members).expect("they serve");
    for member in &members {
        check(member, (sample.revision, sample.hash), &member.name).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_snapshot_and_the_backups_of_0_2_0_are_restored_whole() {
    let restores = [
        ("snapshot restore one.db", SAVED),
        ("backup restore backup-plain", (ONE.revision, ONE.hash)),
        ("backup restore backup-plain --backup 2 --at 38", SAVED),
        ("backup restore backup-encrypted --key-file backup.key", (THREE.revision, THREE.hash)),
    ];
    check_restores(ONE, &restores).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_snapshots_and_the_backups_of_later_releases_are_restored_whole() {
    let content = |sample: Released| (sample.revision, sample.hash);

    for (saved, one, three) in
        [(v0_3_0::SAVED, v0_3_0::ONE, v0_3_0::THREE), (v0_4_0::SAVED, v0_4_0::ONE, v0_4_0::THREE)]
    {
        let restores = [
            ("snapshot restore one.db", content(saved)),
            ("backup restore backup-plain", content(one)),
            ("backup restore backup-encrypted --key-file backup.key", content(three)),
        ];
        check_restores(one, &restores).await;
    }
}

/// Runs each command of mechictl on the files in this sample's archive, and checks the revision and hash that result.
async fn check_restores(sample: Released, restores: &[(&str, (i64, u32))]) {
    let folder = tempfile::tempdir().expect("a folder");
    for item in ["one.db", "backup-plain", "backup-encrypted", "backup.key"] {
        sample.unpack_item(item, &folder.path().join(item)).expect("unpacks");
    }

    for (line, wanted) in restores {
        let server = Server::mechi(&[]);
        let mut restore = std::process::Command::new(oracle::mechictl());
        restore.current_dir(&folder).args(line.split(' ')).arg("--bump-revision=0").args(server.identity_flags());
        command::output(&mut restore).ok();

        check(&server.started(), *wanted, line).await;
    }
}
