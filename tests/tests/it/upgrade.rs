//! Members of the released versions are upgraded one by one under load, and downgraded again.

use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::counter::Counter;
use mechi_harness::fill::churn;
use mechi_harness::process::{Kind, Server};
use mechi_harness::{command, oracle, wait};
use mechi_server::storage::recovery::folder::STORE_DIR;
use std::path::Path;

/// What a member logs once every member supports the newest feature level.
const LEVEL_ROSE: &str = "all members support this feature level";

/// The number of keys that `churn` has written.
async fn churned(cluster: &Cluster) -> usize {
    let all = cluster.members[2].client().await.all().await.expect("reads");
    all.kvs.iter().filter(|kv| kv.key.starts_with(b"churn/")).count()
}

/// Stops member `n` and starts it again with another program.
fn replace(cluster: &mut Cluster, n: usize, program: &Path) {
    let member = &mut cluster.members[n];
    member.stop().expect("it runs");
    member.never_logged("panicked");
    member.swap(program);
    member.wait_ready().expect("the other version serves");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_is_upgraded_and_downgraded_under_load_and_loses_nothing() {
    let Some(released) = oracle::released_mechi("891b699") else { return };
    let mechi = oracle::mechi();
    let mut cluster = Cluster::direct(Kind::Mechi, Some(&released), 3, &NO_ELECTIONS).expect("the old version starts");
    let counter = Counter::start("upgrade", &cluster.members);
    replace(&mut cluster, 0, &mechi);
    replace(&mut cluster, 1, &mechi);
    replace(&mut cluster, 1, &released);
    replace(&mut cluster, 0, &released);
    replace(&mut cluster, 0, &mechi);
    replace(&mut cluster, 1, &mechi);
    // One member is still old.
    cluster.members[..2].iter().for_each(|member| member.never_logged(LEVEL_ROSE));
    replace(&mut cluster, 2, &mechi);
    cluster.members.iter().for_each(|member| drop(member.log_with(LEVEL_ROSE)));

    let last = &mut cluster.members[2];
    last.stop().expect("it runs");
    last.program = Some(released);
    last.refuses("written by a newer mechi");
    last.program = Some(mechi);
    last.spawn().expect("the new version starts again");

    counter.finish(&cluster.members).await;
    cluster.wait_until_equal().await.expect("all members hold the same");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_22d1609_is_upgraded_and_goes_back_one_member_at_a_time() {
    let Some(released) = oracle::released_mechi("22d1609") else { return };
    let flags = [&NO_ELECTIONS[..], &["--snapshot-log-bytes=1MiB"]].concat();
    let mut cluster = Cluster::direct(Kind::Mechi, Some(&released), 3, &flags).expect("the old version starts");
    // One member of the old version has a database.
    cluster.members[1].flags.push("--store-flush-interval=100ms".into());
    replace(&mut cluster, 1, &released);
    let counter = Counter::start("upgrade", &cluster.members);
    for (round, program) in [oracle::mechi(), released, oracle::mechi()].iter().enumerate() {
        churn(&cluster.members[0].endpoint(), 4, round as u64).await;
        if round == 1 {
            mechictl(&cluster, "downgrade enable 5");
            mechictl(&cluster, "downgrade status");
        }
        // One member goes on after a kill.
        cluster.members[2].swap(program);
        cluster.members[2].wait_ready().expect("the other version serves");
        (0..2).for_each(|n| replace(&mut cluster, n, program));
        let is_left = cluster.members.iter().any(|member| member.data_dir().join(STORE_DIR).exists());
        assert_eq!(is_left, round != 1, "the old version removes the database of the new one");
    }
    counter.finish(&cluster.members).await;
    cluster.wait_until_equal().await.expect("all members hold the same");
    assert_eq!(churned(&cluster).await, 32);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_of_0_4_0_is_upgraded_and_goes_back_one_member_at_a_time() {
    upgrade_and_go_back("9e4e45b3").await;
}

mod long {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_running_cluster_of_0_3_0_is_upgraded_and_goes_back_one_member_at_a_time() {
        super::upgrade_and_go_back("69c1b31d").await;
    }
}

/// Takes a cluster of a release with this version's feature level to this version, back, and forth again.
async fn upgrade_and_go_back(release: &str) {
    let Some(released) = oracle::released_mechi(release) else { return };
    let flags = [&NO_ELECTIONS[..], &["--snapshot-log-bytes=1MiB"]].concat();
    let mut cluster = Cluster::direct(Kind::Mechi, Some(&released), 3, &flags).expect("the old version starts");
    mechictl(&cluster, "quota set /jobs/ --keys=1");
    mechictl(&cluster, "put /jobs/first 1");
    let counter = Counter::start("upgrade", &cluster.members);

    for (round, program) in [oracle::mechi(), released, oracle::mechi()].iter().enumerate() {
        // One member changes its version after a kill, and then needs a snapshot from the other version.
        cluster.members[2].must_kill();
        churn(&cluster.members[0].endpoint(), 4, round as u64).await;
        cluster.members[2].swap(program);
        cluster.members[2].wait_ready().expect("the other version serves");

        for member in 0..2 {
            counter.goes_on(10).await;
            replace(&mut cluster, member, program);
        }
        cluster.members[0].mechictl("put /jobs/second 2").fails_with("/jobs/");
    }

    counter.finish(&cluster.members).await;
    cluster.wait_until_equal().await.expect("all members hold the same");
    assert_eq!(churned(&cluster).await, 32);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_released_version_names_the_format_when_it_refuses_a_newer_snapshot() {
    let Some(released) = oracle::released_mechi("891b699") else { return };
    let mut server = Server::mechi(&["--snapshot-log-bytes=1MiB"]).started();
    server.log_with(LEVEL_ROSE);
    churn(&server.endpoint(), 4, 1).await;
    server.log_with("saved snapshot");
    server.stop().expect("it runs");
    server.program = Some(released);
    server.refuses("its format 4 is not known to this version");
}

#[test]
fn downgrade_status_names_a_stopped_member_and_still_asks_the_others() {
    let cluster = Cluster::direct(Kind::Mechi, None, 3, &[]).expect("it starts");
    mechictl(&cluster, "downgrade enable 6");
    cluster.members[0].must_stop();
    wait::blocking("both other members report the downgrade", || {
        let status = command::ctl(oracle::mechictl(), &cluster.members[1].endpoint(), "downgrade status");
        if status.said.matches("for version 6").count() == 2 { Ok(status) } else { Err(status.said) }
    })
    .fails_with("it cannot be asked");
}

/// Repeats a call of mechictl until it succeeds.
fn mechictl(cluster: &Cluster, line: &str) {
    wait::blocking(line, || command::ctl(oracle::mechictl(), &cluster.endpoints(), line).result());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_downgrade_enable_the_released_version_takes_over_under_load() {
    let Some(released) = oracle::released_mechi("891b699") else { return };
    let flags = [&NO_ELECTIONS[..], &["--snapshot-log-bytes=1MiB"]].concat();
    let mut cluster = Cluster::direct(Kind::Mechi, None, 3, &flags).expect("it starts");
    let all = cluster.endpoints();
    mechictl(&cluster, "role add app");
    churn(&cluster.members[0].endpoint(), 4, 1).await;
    let counter = Counter::start("upgrade", &cluster.members);
    let refuses = |line, why| command::ctl(oracle::mechictl(), &all, line).fails_with(why);
    refuses("downgrade cancel", "no inflight downgrade job");
    refuses("downgrade validate 0", "it has users or roles");
    refuses("downgrade enable 0", "it has users or roles");
    refuses("downgrade status", "no downgrade is enabled, so do not install an older version");
    for line in ["role delete app", "downgrade validate 0", "downgrade enable 0", "downgrade status"] {
        mechictl(&cluster, line);
    }
    refuses("role add app", "not capable");
    (0..3).for_each(|n| replace(&mut cluster, n, &oracle::mechi()));
    refuses("downgrade enable 0", "has a downgrade job in progress");
    (0..3).for_each(|n| replace(&mut cluster, n, &released));
    (0..3).for_each(|n| replace(&mut cluster, n, &oracle::mechi()));
    // Refused if the older version has forgotten the downgrade: then the level has risen by itself.
    command::ctl(oracle::mechictl(), &all, "downgrade cancel");
    mechictl(&cluster, "role add app");

    counter.finish(&cluster.members).await;
    cluster.wait_until_equal().await.expect("all members hold the same");
    assert_eq!(churned(&cluster).await, 32);
    cluster.members.iter().for_each(|member| member.never_logged("differs from"));
}
