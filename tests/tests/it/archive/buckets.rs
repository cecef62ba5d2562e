//! What providers of S3 demand, and what is in their buckets besides backups.

use super::mock::{Mock, WRONG_READS};
use super::rules::{KEY_ID, SECRET};
use super::*;
use mechi_harness::size;

#[test]
fn a_check_names_the_step_that_fails_with_the_explanation_and_without_the_key() {
    let mut source = Source::new();
    assert!(source.run("check", &[]).is_ok() && fs::read_dir(&source.location).is_ok_and(|it| it.count() == 0));
    let mock = Mock::serve(&mut source);
    assert_eq!(source.run("check", &[]).as_deref(), Ok("list: ok\nwrite: ok\nread: ok\ndelete: ok\n"));
    assert!(mock.keys("").is_empty());
    mock.state().demands = Some("x-amz-server-side-encryption");
    is_refused(source.run("check", &[]), "write failed");
    is_refused(source.run("check", &[]), "AccessDenied: The policy demands encryption");
    source.set("AWS_SERVER_SIDE_ENCRYPTION", "AES256");
    mock.state().forbids_deletes = true;
    is_refused(source.run("check", &[]), "delete failed");
    source.set("AWS_SECRET_ACCESS_KEY", "another");
    is_refused(source.run("check", &[]), "SignatureDoesNotMatch");
    source.set("AWS_ACCESS_KEY_ID", "hunter2");
    let said = source.run("check", &[]).expect_err("the key is wrong");
    assert!(said.contains("list failed") && said.contains("No such key") && !said.contains("hunter2"), "{said}");
}

#[test]
fn prefixes_virtual_hosts_proxies_and_sts_mean_what_they_mean_to_the_sdks_of_aws() {
    let mut source = Source::new();
    let mock = Mock::serve(&mut source);
    mock.state().forbids_deletes = true;
    let written = |source: &mut Source, location: &str| {
        source.location = location.into();
        is_refused(source.run("check", &[]), "delete failed");
        let (key, _) = mock.state().objects.pop_last().expect("a probe");
        key.split_once("/check-").expect("a probe").0.to_owned()
    };
    assert_eq!(written(&mut source, "s3://b/prod~eu/été"), "b/prod~eu/été");
    mock.state().objects.insert("b/prod%7Eeu/1-00000000-plain/x".into(), Vec::new());
    assert_eq!(written(&mut source, "s3://b/prod~eu"), "b/prod%7Eeu", "0.2.0 has written there");

    source.env.retain(|(_, value)| value != KEY_ID && value != SECRET);
    fs::write(source.path("token"), "a token").expect("ours");
    source.set("AWS_WEB_IDENTITY_TOKEN_FILE", &source.path("token"));
    source.set("AWS_ROLE_ARN", "role");
    // Should the endpoint not be used for STS, the request still stays on this machine.
    ["http_proxy", "https_proxy"].into_iter().for_each(|name| source.set(name, &mock.url()));
    source.set("no_proxy", "none.invalid");
    assert_eq!(written(&mut source, "s3://one/other"), "one/other");

    source.set("AWS_ENDPOINT_URL_S3", "http://s3.invalid");
    source.set("AWS_ALLOW_HTTP", "true");
    source.set("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true");
    assert_eq!(written(&mut source, "s3://one/other"), "one/other");
}

#[tokio::test(flavor = "multi_thread")]
async fn small_objects_are_combined_and_fetched_ahead_and_foreign_ones_are_ignored() {
    let mut source = Source::new().encrypted();
    let mock = Mock::serve(&mut source);
    let (server, mut client) = source.member(&["--backup-interval=10ms"]).await;
    let folder = source.proven(1).await.display().to_string().replace("s3://", "");
    let foreign = ["b/p//snap.db".to_owned(), format!("{folder}/."), format!("{folder}/a\tb"), format!("{folder}/x")];
    mock.state().objects.extend(foreign.iter().map(|key| (key.clone(), b"x".to_vec())));
    let (mut seen, mut revision) = (BTreeSet::new(), 0);
    while seen.len() < 250 {
        revision = client.put("k", revision.to_string()).await.expect("put");
        seen.extend(mock.keys("/changes-"));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    source.proven(revision).await;
    until("few objects", async || mock.keys("/changes-").len() < 100).await;
    // The next objects stay, though they are combined.
    mock.state().forbids_deletes = true;
    while mock.keys("/changes-").len() < 250 {
        revision = client.put("k", revision.to_string()).await.expect("put");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    source.proven(revision).await;
    server.must_stop();
    server.never_logged("is damaged");
    mock.state().delay = Duration::from_millis(30);
    for at in [3, revision / 2, revision] {
        assert_eq!(source.restore(&[&format!("--at={at}")]).expect("whole").1[0].value, (at - 1).to_string());
    }
    assert!(foreign.iter().all(|key| mock.state().objects.contains_key(key)));
    // Without the combined objects after the refused removal, a restore needs many small ones.
    let span = |key: &String| {
        let numbers: Vec<_> = key.rsplit('/').next().expect("a name").split('-').map(str::parse::<i64>).collect();
        (numbers[5].clone().expect("an index"), numbers[1].clone().expect("an index"))
    };
    let spans: Vec<_> = mock.keys("/changes-").iter().map(span).filter(|(first, last)| first <= last).collect();
    let has_parts = |(first, last)| spans.iter().any(|it| it.1 == last && it.0 > first);
    mock.state().objects.retain(|key, _| !key.contains("/changes-") || !has_parts(span(key)));
    mock.state().most_at_once = 0;
    assert_eq!(source.restore(&[]).expect("whole").0, revision);
    assert!(mock.state().most_at_once > 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_makes_room_in_a_full_bucket_while_no_backup_can_be_written() {
    let mut source = Source::new();
    let mock = Mock::serve(&mut source);
    let (mut server, mut client) = source.member(&["--backup-full-interval=20ms"]).await;
    let revision = client.put("k", Rng::new(1).bytes(100_000)).await.expect("put");
    let has_it = |backup: &&Value| backup["from"]["revision"] == revision && !backup["proven"].is_null();
    // The next copy is a little larger than each of these, so retention must be able to remove two.
    until("four copies", async || source.list().iter().filter(has_it).count() >= 4).await;
    server.must_stop();
    // The newest backup cannot be continued.
    let newest = source.list().last().expect("a backup")["folder"].as_str().expect("a folder").to_owned();
    mock.state().objects.retain(|key, _| !key.contains(&format!("{newest}/chunk")));
    mock.fill();
    server.flags = source.flags(&[OFTEN, "--backup-retention=0s"]);
    server.spawn().expect("it starts");
    source.proven(server.client().await.put("k", "2").await.expect("put")).await;
    server.log_with("The bucket is full");
}

#[tokio::test(flavor = "multi_thread")]
async fn proofs_go_on_without_room_for_the_next_copy_and_retention_then_makes_some() {
    let mut source = Source::new();
    let mock = Mock::serve(&mut source);
    let (mut server, mut client) = source.member(&["--backup-full-interval=20ms"]).await;
    let large = client.put("k", Rng::new(1).bytes(200_000)).await.expect("put");
    let has_copy = |backup: &Value, revision| backup["from"]["revision"] == revision && !backup["proven"].is_null();
    until("three copies", async || source.list().iter().filter(|backup| has_copy(backup, large)).count() >= 3).await;

    mock.fill();
    *mock.state().capacity.as_mut().expect("it is full") += 100_000;
    server.log_with("The bucket is full");
    let revision = client.put("small", "1").await.expect("put");
    source.proven(revision).await;
    server.must_stop();

    // A leader that was killed has left a part of its copy.
    let cluster = source.list()[0]["folder"].as_str().and_then(|folder| folder.split('/').next()).map(str::to_owned);
    let abandoned = format!("b/p/{}/009000-20260101T000000.000Z-1/", cluster.expect("a folder"));
    for name in ["chunk-000000", "bad-notes.txt"] {
        mock.state().objects.insert(format!("{abandoned}{name}"), vec![0; 1000]);
    }
    server.flags = source.flags(&[OFTEN, "--backup-full-interval=20ms", "--backup-retention=1s"]);
    server.spawn().expect("it starts");
    until("a new copy", async || source.list().iter().any(|backup| has_copy(backup, revision))).await;
    assert_eq!(mock.keys(&abandoned), [format!("{abandoned}bad-notes.txt")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_survives_each_wrong_response_and_waits_out_throttling_but_refuses_a_cut_listing() {
    let mut source = Source::new();
    let mock = Mock::serve(&mut source);
    let (server, mut client) = source.member(&[]).await;
    let revision = client.put("k", "1").await.expect("put");
    let wanted = Ok((revision, client.all().await.expect("keys").kvs));
    source.proven(revision).await;
    server.must_stop();

    for (request, wrong) in WRONG_READS {
        mock.state().wrong.push((request.into(), wrong));
        assert_eq!(source.restore(&[]), wanted, "{wrong:?} for {request}");
        assert!(mock.state().wrong.is_empty());
    }

    // A command says that it waits if a request fails after 2 s. The pauses before the seventh failure take 3 to 6 s,
    // depending on their jitter. In the long tier they add up to about a minute.
    mock.state().throttles = size::fixed(7, 28) as usize;
    let said = source.run("restore", &["--snapshot-file", &source.path("throttled.db")]).expect("it waits");
    assert!(said.contains("waiting for the bucket") && said.contains("SlowDown"), "{said}");

    mock.state().cuts_listings = Some(2);
    is_refused(source.run("list", &[]), "a listing is truncated");
    mock.state().cuts_listings = Some(1000);
    is_refused(source.run("check", &[]), "a listing is truncated");
    assert!(mock.keys("/check-").is_empty());
}
