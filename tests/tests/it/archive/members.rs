//! What members do when a target is absent, damaged, their own or shared with another cluster.

use super::*;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::fill::{churn, fill};
use mechi_harness::wait;
use std::io::{Read, Write};

#[tokio::test(flavor = "multi_thread")]
async fn an_absent_directory_is_not_created_and_a_long_absence_leaves_a_gap() {
    let source = Source::new();
    // The member keeps 8 MiB of changes in memory, and 64 MiB on its disk.
    let (server, mut client) = source.member(&["--memory-limit=64MiB"]).await;
    source.proven(client.put("before", "1").await.expect("put")).await;
    fs::rename(&source.location, source.path("away")).expect("ours");
    let spooled = client.put("spooled", "1").await.expect("put");
    churn(&server.endpoint(), 100, 1).await;
    server.log_with("wait only in memory");
    assert!(!Path::new(&source.location).exists() && metric(&server, "failures_total") > 0.0);
    let last = client.put("after", "1").await.expect("put");
    fs::rename(source.path("away"), &source.location).expect("ours");
    source.proven(last).await;
    server.log_with("a new backup begins after a gap");
    let missed = source.list()[0]["to"]["revision"].as_i64().expect("a revision") + 1;
    assert!(source.run("list", &[]).expect("listed").contains(&format!("gap: no backup has the revisions {missed}-")));
    until("the metric has the gap", async || metric(&server, "gap_revisions") == (last - missed) as f64).await;
    is_refused(source.restore(&[&format!("--at={missed}")]), "no backup has revision");
    assert_eq!(source.restore(&[&format!("--at={spooled}")]).expect("whole").1.len(), 2);
    assert_eq!(source.restore(&[]), Ok((last, client.all().await.expect("keys").kvs)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_downgrade_is_ready_only_after_a_new_full_copy_and_leaves_no_gap() {
    let Some(released) = oracle::released_mechi() else { return };
    let source = Source::new();
    let (mut server, mut client) = source.member(&[]).await;
    server.log_with("all members support this feature level");
    source.proven(1).await;
    let first = source.proven(client.put("before", "1").await.expect("put")).await;
    fs::rename(&source.location, source.path("away")).expect("ours");

    // No target is valid for this version, so the last release enables the downgrade.
    server.flags.retain(|flag| flag != "--backup-unencrypted");
    mechi_tests::released::go_back(&mut server, &released);
    server.wait_ready().expect("the last release serves");
    server.mechictl("downgrade enable 6").ok();
    server.swap(&oracle::mechi());
    server.wait_ready().expect("this version serves");
    let mut client = server.client().await;
    let downgrade = |line: &str| server.mechictl(&format!("downgrade {line}"));
    downgrade("status").fails_with("not all members are ready");

    fs::rename(source.path("away"), &source.location).expect("ours");
    wait::blocking("the member is ready", || downgrade("status").result());
    assert_eq!(source.list().len(), 2);
    assert_ne!(source.proven(client.put("after", "1").await.expect("put")).await, first);
    assert_eq!((metric(&server, "gap_revisions"), metric(&server, "damaged_total")), (0.0, 0.0));
    assert_eq!(source.restore(&["--at=1"]), Ok((1, Vec::new())));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_beyond_memory_and_rate_leaves_no_gap() {
    let source = Source::new();
    let (server, mut client) =
        source.member(&["--memory-limit=64MiB", "--backup-interval=30s", "--backup-rate=8MiB"]).await;
    source.proven(1).await;
    for n in 0..32 {
        client.put("k", Rng::new(n).bytes(1_000_000)).await.expect("put");
    }
    // The last object may wait for the interval.
    until("the burst is written", async || source.list()[0]["to"]["revision"].as_i64() >= Some(29)).await;
    server.must_stop();
    server.never_logged("after a gap");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bit_that_flips_after_the_proof_is_found_in_the_current_and_in_an_older_backup() {
    let source = Source::new();
    let (server, mut client) = source.member(&[]).await;
    source.proven(1).await;
    let mut folder = PathBuf::new();
    for _ in 0..3 {
        folder = source.proven(client.put("k", "1").await.expect("put")).await;
    }
    for (revision, gap) in [(4, 0), (2, 2)] {
        let has_it = |path: &PathBuf| files::name(path).split('-').nth(3) == Some(&revision.to_string());
        files::flip(&objects(&folder, "changes").into_iter().find(has_it).expect("an object"), 20);
        let flaw = format!("changes after revision {} are damaged", revision - 1);
        until("the list has it", async || source.list()[0]["damage"] == flaw).await;
        assert!(source.proven(4).await != folder);
        until("the metric has it", async || metric(&server, "gap_revisions") == f64::from(gap)).await;
    }
    assert!(source.run("list", &[]).expect("listed").contains("gap: no backup has the revisions 2-3"));
    assert_eq!((source.restore(&["--at=4"]).expect("healed").0, metric(&server, "damaged_total")), (4, 2.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_the_key_writes_nothing_and_each_key_finds_its_own_backups() {
    let mut source = Source::new().encrypted();
    let (mut server, mut client) = source.member(&[]).await;
    source.proven(client.put("k", "old key").await.expect("put")).await;
    let old = source.key_file.take();
    let mut restart = |source: &Source| {
        server.must_stop();
        server.flags = source.flags(&[OFTEN]);
        server.spawn().expect("it starts");
        source.key_file.is_none().then(|| server.log_with("this member has no --backup-key-file"));
    };
    restart(&source);
    assert!(source.list().iter().all(|backup| backup["encrypted"] == true));
    fs::write(source.path("new"), "4d".repeat(32)).expect("ours");
    source.key_file = Some(source.path("new"));
    restart(&source);
    source.proven(server.client().await.put("k", "new key").await.expect("put")).await;
    assert!(source.run("verify", &[]).is_ok());
    assert_eq!(source.restore(&[]).expect("whole").1[0].value, "new key");
    source.key_file = old;
    is_refused(source.restore(&[]), "newer backups have another key");
    is_refused(source.run("verify", &[]), "the newest backups have another key");
    is_refused(source.restore(&["--at=3"]), "has another key, and reaches revision 3");
    server.mechictl(&format!("undo k --yes --to 2 --from {} --key-file {}", source.location, source.path("key"))).ok();
    assert_eq!(server.client().await.value("k").await.as_deref(), Some("old key"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_index_beyond_the_memory_of_a_proof_is_checked_by_its_sums() {
    let source = Source::new();
    let (server, mut client) = source.member(&["--memory-limit=64MiB"]).await;
    source.proven(1).await;
    // Keys cannot leave memory, of which the proof has 16 MiB.
    for round in 0..4 {
        for n in 0..8 {
            client.put(format!("{round}{n}").repeat(256 << 10), "").await.expect("put");
        }
        source.proven(client.put("last", "").await.expect("put")).await;
    }
    assert_eq!((metric(&server, "proof_replays"), metric(&server, "damaged_total")), (0.0, 0.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_backup_is_replaced_and_retention_keeps_only_what_is_needed() {
    let source = Source::new();
    let (mut server, mut client) = source.member(&[]).await;
    let damaged = source.proven(client.put("a", "1").await.expect("put")).await;
    fs::write(&objects(&damaged, "full")[0], "damaged").expect("ours");
    server.log_with("the backup is damaged");
    assert_eq!(metric(&server, "damaged_total"), 1.0);
    let second = source.proven(client.put("b", "1").await.expect("put")).await;
    assert!(second != damaged && damaged.exists(), "the retention is a week");
    until("the mark", async || source.list()[0]["damage"].is_string()).await;
    is_refused(source.run("verify", &[]), "is truncated");
    server.stop().expect("it stops");

    let foreign = second.with_file_name("000001-kept-by-hand");
    files::copy(&second, &foreign);
    server.flags.extend(["--backup-full-interval=20ms".into(), "--backup-retention=0s".into()]);
    server.spawn().expect("it starts");
    until("the removal", async || !damaged.exists() && !second.exists()).await;
    server.must_kill();
    assert!(foreign.exists() && source.list().iter().any(|backup| !backup["proven"].is_null()));
    assert_eq!(source.restore(&[]).expect("whole").1.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scheduled_backup_begins_before_the_last_one_ends() {
    let source = Source::new();
    let (server, _) = source.member(&["--backup-full-interval=20ms"]).await;
    let is_proven = |backups: &Vec<Value>| backups.get(2).is_some_and(|third| !third["proven"].is_null());
    until("three backups", async || Some(source.list()).filter(is_proven)).await;
    server.stop().expect("it stops");
    for pair in source.list()[..3].windows(2) {
        let [end, begin] = [&pair[0]["to"], &pair[1]["from"]].map(|moment| moment["time"].as_str().expect("a time"));
        assert!(end >= begin, "{pair:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_leader_keeps_a_whole_backup_on_a_disk_of_its_own() {
    let sources = [(); 3].map(|()| Source::new());
    let mut cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &[])).expect("prepared");
    cluster.members.iter_mut().zip(&sources).for_each(|(member, source)| member.flags = source.flags(&[OFTEN]));
    let cluster = cluster.started().expect("they serve");
    for (round, n) in [0, 1, 0].into_iter().enumerate() {
        // A busy machine may cause a further election, and fail the put.
        let (revision, keys) = until("the leader has a backup", async || {
            let (_, mut client) = (cluster.move_leader(n).await, cluster.members[n].client().await);
            client.put(format!("k{round}"), "1").await.ok()?;
            let all = client.all().await.ok()?;
            let revision = all.header.expect("a header").revision;
            let has_it = || sources[n].list().iter().any(|backup| backup["to"]["revision"].as_i64() >= Some(revision));
            wait::blocking("a backup", || has_it() || cluster.members[n].metric("etcd_server_is_leader") == 0.0);
            has_it().then_some((revision, all.kvs))
        })
        .await;
        assert_eq!(sources[n].restore(&[&format!("--at={revision}")]), Ok((revision, keys)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_with_the_same_id_do_not_mix_their_backups() {
    let source = Source::new();
    let (server, mut client) = source.member(&[]).await;
    let first = source.proven(client.put("a", "first").await.expect("put")).await;
    let restart = async |change: &dyn Fn(), value: &'static str| {
        server.stop().expect("it stops");
        change();
        server.spawn().expect("it starts");
        let mut client = server.client().await;
        let revision = client.put("a", value).await.expect("put");
        until("a proof", async || metric(&server, "proven_revision") == revision as f64).await;
    };
    let (old, data) = (PathBuf::from(source.path("old")), server.data_dir());
    // Only a start without the backups can found the cluster again.
    let wipe = || {
        fs::remove_dir_all(&data).expect("ours");
        fs::rename(&source.location, source.path("away"))
            .and_then(|()| fs::create_dir(&source.location))
            .expect("ours");
        server.spawn().expect("it starts");
        server.stop().expect("it stops");
        fs::remove_dir_all(&source.location)
            .and_then(|()| fs::rename(source.path("away"), &source.location))
            .expect("ours");
    };
    let value = |flags: &[&str]| source.restore(flags).map(|(_, keys)| keys[0].value.clone());
    restart(&|| files::copy(&data, &old), "abandoned").await;
    restart(&|| (), "abandoned too").await;
    assert_eq!(source.list().len(), 1, "a restart continues the backup");

    // An old copy of the data directory writes other entries at the same indexes.
    restart(&|| files::copy(&old, &data), "put back").await;
    assert_eq!(value(&["--backup=1", "--at=3"]), Ok("abandoned".into()));
    assert_eq!(value(&["--backup=2"]), Ok("put back".into()));
    is_refused(value(&["--at=3"]), "history has forked");

    restart(&wipe, "founded again").await;
    is_refused(value(&[]), "several clusters");
    let folder = first.parent().and_then(Path::file_name).and_then(|name| name.to_str()).expect("a name");
    assert_eq!(value(&["--cluster", folder, "--backup=1"]), Ok("abandoned too".into()));
    assert!(source.run("verify", &["--cluster", folder]).is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_that_refuses_or_hangs_delays_no_client_and_no_credential_is_logged() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    // A first start would wait for the bucket.
    let mut server = Server::mechi(&["--log-level=debug"]).started();
    server.must_stop();
    server.flags.extend(["--backup-to=s3://bucket/x", "--backup-unencrypted", OFTEN].map(str::to_owned));
    let endpoint = format!("http://{}", listener.local_addr().expect("bound"));
    let secrets = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"].map(|name| (name, "hunter2\n"));
    let env = secrets.into_iter().chain([("AWS_ENDPOINT_URL_S3", endpoint.as_str())]);
    server.env = env.map(|(name, value)| (name.into(), value.into())).collect();
    server.spawn().expect("it starts");
    // As S3 does, the error repeats the request.
    let (mut connection, mut request) = (listener.accept().expect("a request").0, Vec::new());
    while !request.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        connection.read_exact(&mut byte).expect("a head");
        request.extend(byte);
    }
    let body = format!("<Error><Code>SignatureDoesNotMatch</Code>{}</Error>", String::from_utf8_lossy(&request));
    assert!(body.contains("hunter2"));
    write!(connection, "HTTP/1.1 403 Forbidden\r\ncontent-length: {}\r\n\r\n{body}", body.len()).expect("sent");
    server.log_with("SignatureDoesNotMatch");
    // No further request gets a response.
    fill(&server.endpoint(), 1, 100, 100, |n| n.to_string()).await;
    server.must_stop();
    server.never_logged("hunter2");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_cluster_reports_no_lag_between_its_objects() {
    let source = Source::new();
    let (server, _) = source.member(&["--backup-interval=500ms"]).await;
    source.proven(1).await;
    until("the metric is ahead of the last object", async || {
        let written = mechi_text::moment::time(metric(&server, "written_timestamp_seconds") as i64 * 1000);
        source.list()[0]["to"]["time"].as_str().is_some_and(|time| *time < *written)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_member_does_not_found_a_cluster_that_has_backups() {
    let source = Source::new();
    let (mut server, mut client) = source.member(&[]).await;
    source.proven(client.put("k", "v").await.expect("put")).await;
    server.stop().expect("it runs");
    fs::remove_dir_all(server.data_dir()).expect("ours");
    server.refuses("mechictl backup restore");

    server.flags.push("--initial-cluster-token=anew".into());
    server.spawn().expect("it founds another cluster");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_start_waits_for_a_target_that_is_absent() {
    let source = Source::new();
    fs::remove_dir(&source.location).expect("ours");
    let mut server = Server::mechi(&[]);
    server.flags = source.flags(&[]);
    server.spawn_only().expect("starts");
    server.log_with("--backup-to, which may hold the data");

    fs::create_dir(&source.location).expect("ours");
    server.wait_ready().expect("it serves");
}
