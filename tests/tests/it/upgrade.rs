//! Members of the released versions are upgraded one by one under load, and downgraded again.

use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::fill::churn;
use mechi_harness::oracle;
use mechi_harness::process::{Kind, Server};
use mechi_server::storage::recovery::folder::STORE_DIR;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// What a member logs once every member supports the newest feature level.
const LEVEL_ROSE: &str = "all members support this feature level";

/// How long an older version may take to refuse its data.
const REFUSAL_MAX: Duration = Duration::from_secs(60);

/// Puts `upgrade/N` = N, one after the other, each through any member that takes it; returns the last N. Every one is
/// acknowledged.
async fn write(endpoints: Vec<String>, stop: Arc<AtomicBool>) -> u64 {
    let mut written = 0;
    for endpoint in endpoints.iter().cycle() {
        let Ok(mut client) = Client::connect(endpoint).await else { continue };
        while !stop.load(Relaxed) {
            let next = written + 1;
            if client.put(format!("upgrade/{next:08}"), next.to_string()).await.is_err() {
                break;
            }
            written = next;
        }
        if stop.load(Relaxed) {
            break;
        }
    }
    written
}

/// Stops member `n` and starts it again with another program.
fn replace(cluster: &mut Cluster, n: usize, program: &Path) {
    tokio::task::block_in_place(|| {
        cluster.members[n].stop().expect("it runs");
        cluster.members[n].program = Some(program.to_owned());
        cluster.members[n].spawn().expect("the other version starts");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_is_upgraded_and_downgraded_under_load_and_loses_nothing() {
    let Some(released) = oracle::released_mechi("891b699") else { return };
    let mechi = oracle::mechi();
    let mut cluster = Cluster::direct(Kind::Mechi, Some(&released), 3, &NO_ELECTIONS).expect("the old version starts");
    let endpoints = cluster.members.iter().map(|member| member.endpoint()).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn(write(endpoints, stop.clone()));
    replace(&mut cluster, 0, &mechi);
    replace(&mut cluster, 1, &mechi);
    replace(&mut cluster, 1, &released);
    replace(&mut cluster, 0, &released);
    replace(&mut cluster, 0, &mechi);
    replace(&mut cluster, 1, &mechi);
    for member in &cluster.members[..2] {
        assert!(!member.log().contains(LEVEL_ROSE), "one member is still old:\n{}", member.log());
    }
    replace(&mut cluster, 2, &mechi);
    cluster.members.iter().for_each(|member| drop(member.log_with(LEVEL_ROSE)));

    let last = &mut cluster.members[2];
    last.stop().expect("it runs");
    last.program = Some(released);
    last.spawn_only().expect("the old version starts");
    let ended = last.wait_exit(REFUSAL_MAX).expect("it refuses the data");
    assert!(!ended.success(), "{ended}");
    assert!(last.log().contains("written by a newer mechi"), "{}", last.log());
    last.program = Some(mechi);
    last.spawn().expect("the new version starts again");

    stop.store(true, Relaxed);
    let written = writer.await.expect("no panic");
    assert!(written > 0);
    cluster.wait_until_equal().await.expect("all members hold the same");
    let mut client = cluster.connect(2).await.expect("answers");
    let kvs = client.all().await.expect("reads").kvs;
    println!("upgrade: {written} writes");
    for n in 1..=written {
        let found = &kvs[n as usize - 1];
        assert_eq!(
            (&found.key[..], &found.value[..]),
            (format!("upgrade/{n:08}").as_bytes(), n.to_string().as_bytes())
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_22d1609_is_upgraded_and_goes_back_one_member_at_a_time() {
    let Some(released) = oracle::released_mechi("22d1609") else { return };
    let flags = [&NO_ELECTIONS[..], &["--snapshot-log-bytes=1MiB"]].concat();
    let mut cluster = Cluster::direct(Kind::Mechi, Some(&released), 3, &flags).expect("the old version starts");
    // One member of the old version has a database.
    cluster.members[1].flags.push("--store-flush-interval=100ms".into());
    replace(&mut cluster, 1, &released);
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn(write(cluster.members.iter().map(Server::endpoint).collect(), stop.clone()));
    for (round, program) in [oracle::mechi(), released, oracle::mechi()].iter().enumerate() {
        churn(&cluster.members[0].endpoint(), 4, round as u64).await;
        if round == 1 {
            let endpoints = cluster.members.iter().map(Server::endpoint).collect::<Vec<_>>().join(",");
            until_it_succeeds(&endpoints, "downgrade enable 5").await;
            until_it_succeeds(&endpoints, "downgrade status").await;
        }
        // One member goes on after a kill.
        cluster.members[2].kill().expect("it runs");
        cluster.members[2].program = Some(program.clone());
        tokio::task::block_in_place(|| cluster.members[2].spawn()).expect("the other version starts");
        (0..2).for_each(|n| replace(&mut cluster, n, program));
        let is_left = cluster.members.iter().any(|member| member.data_dir().join(STORE_DIR).exists());
        assert_eq!(is_left, round != 1, "the old version removes the database of the new one");
    }
    stop.store(true, Relaxed);
    let written = writer.await.expect("no panic");
    cluster.wait_until_equal().await.expect("all members hold the same");
    for n in 0..3 {
        let kvs = cluster.connect(n).await.expect("answers").all().await.expect("reads").kvs;
        assert!(written > 0 && kvs.len() as u64 >= written + 32, "member {n}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_released_version_names_the_format_when_it_refuses_a_newer_snapshot() {
    let Some(released) = oracle::released_mechi("891b699") else { return };
    let mut server = Server::start(Kind::Mechi, &["--snapshot-log-bytes=1MiB"]).expect("it starts");
    server.log_with(LEVEL_ROSE);
    churn(&server.endpoint(), 4, 1).await;
    server.log_with("saved snapshot");
    server.stop().expect("it runs");
    server.program = Some(released);
    server.spawn_only().expect("the old version starts");
    assert!(!server.wait_exit(REFUSAL_MAX).expect("it refuses the data").success());
    assert!(server.log().contains("its format 3 is not known to this version"), "{}", server.log());
}

/// Runs mechictl; returns its output, or its error message.
fn mechictl(endpoints: &str, line: &str) -> Result<String, String> {
    let ran = Command::new(oracle::mechictl()).args(["--endpoints", endpoints]).args(line.split(' ')).output();
    let (ran, text) = (ran.expect("it starts"), |bytes| String::from_utf8(bytes).expect("text"));
    if ran.status.success() { Ok(text(ran.stdout)) } else { Err(text(ran.stderr)) }
}

async fn until_it_succeeds(endpoints: &str, line: &str) {
    let deadline = Instant::now() + REFUSAL_MAX;
    while let Err(why) = mechictl(endpoints, line) {
        assert!(Instant::now() < deadline, "{line}: {why}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_downgrade_enable_the_released_version_takes_over_under_load() {
    let Some(released) = oracle::released_mechi("891b699") else { return };
    let flags = [&NO_ELECTIONS[..], &["--snapshot-log-bytes=1MiB"]].concat();
    let mut cluster = Cluster::direct(Kind::Mechi, None, 3, &flags).expect("it starts");
    let all = cluster.endpoints();
    until_it_succeeds(&all, "role add app").await;
    churn(&cluster.members[0].endpoint(), 4, 1).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn(write(all.split(',').map(str::to_owned).collect(), stop.clone()));
    let refuses = |line, why| {
        let refusal = mechictl(&all, line).expect_err(line);
        assert!(refusal.contains(why), "{line}: {refusal}");
    };
    refuses("downgrade cancel", "no inflight downgrade job");
    refuses("downgrade status", "not all members are ready");
    refuses("downgrade validate 0", "it has users or roles");
    for line in ["role delete app", "downgrade validate 0", "downgrade enable 0", "downgrade status"] {
        until_it_succeeds(&all, line).await;
    }
    refuses("role add app", "not capable");
    (0..3).for_each(|n| replace(&mut cluster, n, &oracle::mechi()));
    refuses("downgrade enable 0", "has a downgrade job in progress");
    (0..3).for_each(|n| replace(&mut cluster, n, &released));
    (0..3).for_each(|n| replace(&mut cluster, n, &oracle::mechi()));
    // Refused if the older version has forgotten the downgrade: then the level has risen by itself.
    let _ = mechictl(&all, "downgrade cancel");
    until_it_succeeds(&all, "role add app").await;

    stop.store(true, Relaxed);
    let written = writer.await.expect("no panic");
    cluster.wait_until_equal().await.expect("all members hold the same");
    let kvs = cluster.connect(2).await.expect("answers").all().await.expect("reads").kvs;
    let count = |prefix: &[u8]| kvs.iter().filter(|kv| kv.key.starts_with(prefix)).count() as u64;
    assert!(written > 0 && count(b"upgrade/") >= written && count(b"churn/") == 32);
    assert!(!cluster.logs().contains("differs from"), "{}", cluster.logs());
}
