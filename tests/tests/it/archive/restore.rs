//! What a restore gives back, and what it refuses.

use super::*;
use mechi_proto::etcdserverpb as pb;

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_member_has_the_keys_leases_and_users_of_the_moment() {
    let source = Source::new().encrypted();
    let (server, mut client) = source.member(&[]).await;
    source.proven(1).await;
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.expect("granted");
    let put = pb::PutRequest { key: "leased".into(), value: "a secret value".into(), lease: 7, ..Default::default() };
    client.kv.put(put).await.expect("put");
    let options = Some(mechi_proto::authpb::UserAddOptions { no_password: true });
    let user = pb::AuthUserAddRequest { name: "ann".into(), options, ..Default::default() };
    client.auth.user_add(user).await.expect("added");
    let good = client.put("plain", "1").await.expect("put");
    let wanted = client.all().await.expect("keys").kvs;
    source.proven(good).await;
    let time = source.list()[0]["to"]["time"].as_str().expect("a time").to_owned();
    // The clock of a change lags by up to a tick, so the backup must go on for a while.
    for _ in 0..3 {
        let last = source.list()[0]["proven"]["time"].clone();
        until("a later proof", async || source.list()[0]["proven"]["time"] != last).await;
    }
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.expect("revoked");
    client.auth.user_delete(pb::AuthUserDeleteRequest { name: "ann".into() }).await.expect("deleted");
    let last = client.put("plain", "2").await.expect("put");
    client.kv.compact(pb::CompactionRequest { revision: last, physical: true }).await.expect("compacted");
    let newest = client.all().await.expect("keys").kvs;
    let folder = source.proven(last).await;
    let proof = || (metric(&server, "proof_replays"), metric(&server, "proven_revision"));
    until("the metrics have the proof", async || proof() == (1.0, last as f64)).await;
    server.stop().expect("it stops");

    assert_eq!(source.restore(&[]), Ok((last, newest)));
    assert_eq!(source.restore(&["--at", &time]), Ok((good, wanted.clone())));
    let restored = source.revive(&[&format!("--at={good}")]);
    let mut client = restored.client().await;
    let all = client.all().await.expect("keys");
    assert_eq!(all.kvs, wanted);
    assert!(all.header.expect("a header").revision >= good + 1_000_000_000);
    let lease = client.lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: true }).await.expect("asked");
    assert_eq!((lease.get_ref().granted_ttl, lease.get_ref().keys.len()), (600, 1));
    assert_eq!(client.auth.user_list(pb::AuthUserListRequest {}).await.expect("users").into_inner().users, ["ann"]);
    for object in objects(&folder, "") {
        assert!(!fs::read(object).expect("ours").windows(6).any(|bytes| bytes == b"secret"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_has_the_later_changes_of_users_and_an_earlier_one_lists_those_that_it_undoes() {
    let source = Source::new();
    let (server, _) = source.member(&[]).await;
    source.proven(1).await;
    let lines = "user add root:pw,user add fired:pw,put a 1,del none,role add r,put a 2,\
                 user delete fired,lease grant 600,auth enable";
    lines.split(',').for_each(|line| drop(server.mechictl(line).ok()));
    server.must_stop();
    let restored = source.revive(&["--at=3"]);
    restored.mechictl("get a").fails_with("user name is empty");
    assert_eq!(restored.mechictl("--user=root:pw user list").ok().trim(), "root");
    let restored = source.revive(&["--at=2"]);
    assert_eq!(restored.mechictl("role list").ok().trim(), "r");
    let said = source.run("restore", &["--at=2", "--snapshot-file", &source.path("2.db")]).expect("whole");
    for line in [
        "AUTHENTICATION IS OFF",
        r#"user "fired" is back"#,
        r#"user "root" has its earlier roles"#,
        "1 that were granted",
    ] {
        assert!(said.contains(line), "{line} is not in: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_takes_a_compacted_state_from_the_backup() {
    let source = Source::new().encrypted();
    let (server, mut client) = source.member(&[]).await;
    source.proven(1).await;
    let good = client.put("/a", "good").await.expect("put");
    let revision = client.put("/a", "bad").await.expect("put");
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("compacted");
    source.proven(revision).await;
    server
        .mechictl(&format!(
            "undo --prefix=/a --yes --to {good} --from {} --key-file {}",
            source.location,
            source.path("key")
        ))
        .ok();
    assert_eq!(client.get("/a").await.expect("read").kvs[0].value, "good");
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_keys_moments_and_places_are_refused() {
    let mut source = Source::new().encrypted();
    is_refused(source.restore(&[]), "there are no backups");
    let (server, mut client) = source.member(&[]).await;
    source.proven(client.put("a", "1").await.expect("put")).await;
    server.stop().expect("it stops");
    for (flag, words) in [
        ("--at=3", "no backup has revision 3"),
        ("--at=2d", "no backup has 20"),
        ("--at=2999-01-01T00:00:00Z", "no backup has 2999"),
        ("--at=2026-03-01T14:05:00", "has no time zone"),
        ("--at=yesterday", "is no revision"),
        ("--cluster=ab", "no backups of the cluster \"ab\""),
        ("--backup=9", "has no backup \"9\""),
    ] {
        is_refused(source.restore(&[flag]), words);
    }
    let data_dir = format!("--data-dir={}", server.data_dir().display());
    is_refused(source.run("restore", &[&data_dir]), "is not empty");
    is_refused(source.run("restore", &["--snapshot-file", &source.path("key")]), "exists");
    is_refused(source.run("restore", &[]), "--snapshot-file");
    for (content, words) in [("3d".repeat(32), "need the key with the id"), ("hunter2".into(), "must hold 32 bytes")] {
        fs::write(source.path("key"), content).expect("ours");
        is_refused(source.restore(&[]), words);
    }
    source.key_file = None;
    is_refused(source.restore(&[]), "are encrypted");
    assert!(source.run("list", &[]).expect("it needs no key").contains("proven to revision 2"));
    source.location = "s3://user:hunter2@bucket".into();
    assert!(source.restore(&[]).is_err_and(|text| text.contains("no user") && !text.contains("hunter2")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_truncated_swapped_or_missing_object_is_reported_before_anything_is_written() {
    let source = Source::new();
    let (server, mut client) = source.member(&[]).await;
    client.put("early", "1").await.expect("put");
    server.stop().expect("it stops");
    // The next backup has a chunk.
    fs::remove_dir_all(&source.location).and_then(|()| fs::create_dir(&source.location)).expect("ours");
    server.spawn().expect("it starts");
    let (mut client, mut folder) = (server.client().await, source.proven(2).await);
    for key in ["a", "b", "c"] {
        folder = source.proven(client.put(key, "1").await.expect("put")).await;
    }
    server.stop().expect("it stops");
    assert!(source.run("verify", &[]).expect("whole").contains("verified, 4 keys at revision 5"));

    let with_entries = |path: &PathBuf| fs::metadata(path).expect("ours").len() > 60;
    let changes: Vec<_> = objects(&folder, "changes").into_iter().filter(with_entries).collect();
    let (chunk, full) = (objects(&folder, "chunk").remove(0), objects(&folder, "full").remove(0));
    let [.., other, middle, _] = &changes[..] else { panic!("three objects: {changes:?}") };
    for object in [&chunk, &full, middle] {
        let whole = fs::read(object).expect("ours");
        let mut flipped = whole.clone();
        flipped[whole.len() - 9] ^= 1;
        for damaged in [Some(flipped), Some(whole[..whole.len() - 1].to_vec()), fs::read(other).ok(), None] {
            let words = match &damaged {
                Some(_) => files::name(object),
                None => "missing",
            };
            damaged.map_or_else(|| fs::remove_file(object), |bytes| fs::write(object, bytes)).expect("ours");
            is_refused(source.run("restore", &["--data-dir", &source.path("data")]), words);
            assert!(!Path::new(&source.path("data")).exists());
            is_refused(source.run("verify", &[]), words);
        }
        fs::write(object, whole).expect("ours");
    }
    // Without its last objects, a backup still has its proof, and all earlier revisions.
    let is_late = |path: &&PathBuf| *path >= middle;
    objects(&folder, "changes").iter().filter(is_late).for_each(|path| fs::remove_file(path).expect("ours"));
    is_refused(source.restore(&[]), "changes after revision 3 are missing");
    assert_eq!(source.restore(&["--at=3"]).expect("whole").1.len(), 2);
    let said = source.run("restore", &["--at=2", "--snapshot-file", &source.path("2.db")]).expect("whole");
    assert!(said.contains("are undone, and cannot be listed"), "{said}");
}

#[test]
fn the_backups_of_the_first_format_are_restored() {
    let mut source = Source::new().encrypted();
    source.location = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/archive/sample").into();
    for key_file in [source.key_file.clone(), None] {
        source.key_file = key_file;
        let is_it = |backup: &Value| backup["encrypted"] == source.key_file.is_some();
        let backup = source.list().into_iter().find(is_it).expect("a backup");
        let cluster = backup["folder"].as_str().and_then(|folder| folder.split('/').next()).expect("a folder");
        let (_, keys) = source.restore(&["--cluster", cluster]).expect("whole");
        let keys: Vec<_> = keys.iter().map(|kv| (&kv.key[..], &kv.value[..])).collect();
        assert_eq!(keys, [(&b"changed"[..], &b"2"[..]), (b"copied", b"1")]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_names_the_alarm_that_it_brings_back() {
    let source = Source::new();
    let (server, mut client) = source.member(&[]).await;
    source.proven(1).await;
    let action = pb::alarm_request::AlarmAction::Activate.into();
    let alarm = pb::AlarmRequest { action, member_id: 7, alarm: pb::AlarmType::Nospace.into() };
    client.maintenance.alarm(alarm).await.expect("raised");
    server.must_stop();

    let restored = Server::mechi(&[]);
    let identity = restored.identity_flags();
    for flags in [&identity[..], &[format!("--snapshot-file={}", source.path("full.db"))]] {
        let said = source.run("restore", &Vec::from_iter(flags.iter().map(String::as_str))).expect("whole");
        assert_eq!(said.matches("the alarm NOSPACE is raised").count(), 1, "{said}");
    }

    // The advice works, although the alarm is of a member of the old cluster.
    restored.spawn_only().expect("it starts");
    restored.log_with("serving client traffic");
    restored.mechictl("put k 1").fails_with("database space exceeded");
    restored.mechictl("alarm disarm").ok();
    restored.mechictl("put k 1").ok();
}
