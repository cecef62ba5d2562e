//! Members of the last release are upgraded one by one under load, and downgraded again.

use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::counter::Counter;
use mechi_harness::fill::churn;
use mechi_harness::process::{Kind, Server};
use mechi_harness::{command, files, oracle, wait};
use std::path::Path;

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
    swap(member, program);
}

/// Starts a stopped member with another program, after the step that the last release needs.
fn swap(member: &mut Server, program: &Path) {
    if program == oracle::mechi() {
        member.swap(program);
    } else {
        mechi_tests::released::go_back(member, program);
    }
    member.wait_ready().expect("the other version serves");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_of_the_last_release_is_upgraded_and_goes_back_one_member_at_a_time() {
    let Some(released) = oracle::released_mechi() else { return };
    let flags = [&NO_ELECTIONS[..], &["--snapshot-log-bytes=1MiB"]].concat();
    let mut cluster = Cluster::direct(Kind::Mechi, Some(&released), 3, &flags).expect("the old version starts");
    mechictl(&cluster, "quota set /jobs/ --keys=1");
    mechictl(&cluster, "put /jobs/first 1");
    let counter = Counter::start("upgrade", &cluster.members);

    for (round, program) in [oracle::mechi(), released, oracle::mechi()].iter().enumerate() {
        // One member changes its version after a kill, and then needs a snapshot from the other version.
        cluster.members[2].must_kill();
        churn(&cluster.members[0].endpoint(), 4, round as u64).await;
        swap(&mut cluster.members[2], program);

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

#[test]
fn the_last_release_refuses_a_migrated_directory_and_changes_nothing() {
    let Some(released) = oracle::released_mechi() else { return };
    let mut server = mechi_tests::released::v0_4_0::AGED.member(&[]).started();
    server.must_stop();

    let before = files::walk(&server.data_dir(), files::content);
    server.program = Some(released);
    server.refuses("its format 5 is not known");
    assert!(files::walk(&server.data_dir(), files::content) == before, "the refused start has changed files");
}

#[test]
fn a_downgrade_below_the_last_release_is_refused() {
    let cluster = Cluster::direct(Kind::Mechi, None, 1, &[]).expect("it starts");
    let member = &cluster.members[0];
    member.log_with("all members support this feature level");

    member.mechictl("downgrade validate 6").fails_with("the last release's feature level");
    member.mechictl("downgrade enable 6").fails_with("invalid downgrade target version");
    member.mechictl("downgrade status").fails_with("no downgrade is enabled, so do not install an older version");
}

#[test]
fn a_downgrade_that_the_last_release_has_enabled_stays_until_it_is_cancelled() {
    let Some(released) = oracle::released_mechi() else { return };
    let mut cluster = Cluster::direct(Kind::Mechi, Some(&released), 3, &[]).expect("the old version starts");
    wait::blocking("the downgrade is enabled", || {
        // A call whose response is lost makes the next one fail, so only the effect counts.
        cluster.members[0].mechictl("downgrade enable 6");
        cluster.members[0].mechictl("downgrade status").result()
    });
    for member in 0..3 {
        replace(&mut cluster, member, &oracle::mechi());
    }
    mechictl(&cluster, "downgrade status");
    wait::blocking("a quota rule is refused", || {
        let said = cluster.members[0].mechictl("quota set /jobs/ --keys=1").said;
        if said.contains("need feature level 7") { Ok(()) } else { Err(said) }
    });

    cluster.members[0].must_stop();
    wait::blocking("both other members report the downgrade", || {
        let status = cluster.members[1].mechictl("downgrade status");
        if status.said.matches("for version 6").count() == 2 { Ok(status) } else { Err(status.said) }
    })
    .fails_with("it cannot be asked");

    cluster.members[0].spawn().expect("it starts again");
    wait::blocking("the downgrade is cancelled", || {
        cluster.members[0].mechictl("downgrade cancel");
        cluster.members[0].mechictl("quota set /jobs/ --keys=1").result()
    });
}

/// Repeats a call of mechictl until it succeeds.
fn mechictl(cluster: &Cluster, line: &str) {
    wait::blocking(line, || command::ctl(oracle::mechictl(), &cluster.endpoints(), line).result());
}
