//! What members do when a target is absent, damaged, their own or shared with another cluster.

use super::*;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::fill::{churn, fill};
use mechi_harness::wait;
use std::io::{Read, Write};

#[tokio::test(flavor = "multi_thread")]
async fn an_absent_directory_is_not_created_and_a_long_absence_leaves_a_gap() {
    let source = Source::new();
    // The member keeps 8 MiB of changes.
    let (server, mut client) = source.member(&["--memory-limit=64MiB"]).await;
    source.proven(client.put("before", "1").await.expect("put")).await;
    fs::rename(&source.location, source.path("away")).expect("ours");
    let missed = client.put("missed", "1").await.expect("put");
    churn(&server.endpoint(), 9, 1).await;
    server.log_with("a new backup begins after a gap");
    assert!(!Path::new(&source.location).exists() && metric(&server, "failures_total") > 0.0);
    let last = client.put("after", "1").await.expect("put");
    fs::rename(source.path("away"), &source.location).expect("ours");
    source.proven(last).await;
    assert!(source.run("list", &[]).expect("listed").contains(&format!("gap: no backup has the revisions {missed}-")));
    is_refused(source.restore(&[&format!("--at={missed}")]), "no backup has revision");
    assert_eq!(source.restore(&[]), Ok((last, client.all().await.expect("keys").kvs)));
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
    assert!(source.list()[0]["damage"].is_string());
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
    let wipe = || fs::remove_dir_all(&data).expect("ours");
    let value = |flags: &[&str]| source.restore(flags).map(|(_, keys)| keys[0].value.clone());
    restart(&|| files::copy(&data, &old), "abandoned").await;
    restart(&|| (), "abandoned too").await;
    assert_eq!(source.list().len(), 1, "a restart continues the backup");

    // An old copy of the data directory writes other entries at the same indexes.
    restart(&|| files::copy(&old, &data), "put back").await;
    assert_eq!(value(&["--backup=1", "--at=3"]), Ok("abandoned".into()));
    assert_eq!(value(&["--backup=2"]), Ok("put back".into()));
    assert_eq!(value(&["--at=3"]), Ok("put back".into()));

    restart(&wipe, "founded again").await;
    is_refused(value(&[]), "several clusters");
    let folder = first.parent().and_then(Path::file_name).and_then(|name| name.to_str()).expect("a name");
    assert_eq!(value(&["--cluster", folder, "--backup=1"]), Ok("abandoned too".into()));
    assert!(source.run("verify", &["--cluster", folder]).is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_that_refuses_or_hangs_delays_no_client_and_no_credential_is_logged() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut server = Server::mechi(&["--backup-to=s3://bucket/x", OFTEN, "--log-level=debug"]);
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
