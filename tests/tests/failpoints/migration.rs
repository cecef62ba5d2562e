//! Kills while a directory of 0.4.0 is migrated, and while it is taken back.

use crate::{program, wait_for_end};
use mechi_harness::process::Server;
use mechi_harness::{command, oracle};
use mechi_tests::released::{Released, v0_4_0};
use std::fs;
use std::process::Command;

const SAMPLE: Released = v0_4_0::AGED;

fn member() -> Server {
    let mut server = SAMPLE.member(&[]);
    server.program = Some(program());
    server
}

async fn assert_whole(server: &Server, what: &str) {
    server.spawn().unwrap_or_else(|error| panic!("{what}: {error:#}"));
    let hashed = server.client().await.hash_kv(SAMPLE.revision).await.expect("hashes");
    assert_eq!(hashed.hash, SAMPLE.hash, "{what}");
    server.must_stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kill_at_any_step_of_the_migration_loses_nothing() {
    let always = ["migration_before_identity", "migration_after_identity", "migration_before_removal"];
    let of_adoption = ["store_before_rename", "store_after_rename"];
    let of_conversion = ["store_before_seal", "store_before_checkpoint", "store_after_checkpoint"];

    for (has_database, sites) in [(true, &of_adoption[..]), (false, &of_conversion)] {
        for site in always.iter().chain(sites) {
            let server = member();
            if !has_database {
                fs::remove_dir_all(server.data_dir().join("member/store-v3")).expect("removes");
            }

            server.spawn_with(&[("FAILPOINTS", &format!("{site}=panic"))]).expect("it starts");
            wait_for_end(&server, &format!("failpoint {site} panic"));
            assert_whole(&server, site).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_downgrade_is_undone_by_a_start_or_finished_by_a_second_one() {
    let Some(released) = oracle::released_mechi() else { return };
    for site in ["downgrade_after_snapshot", "downgrade_after_rename"] {
        let mut server = member();
        let downgrade = |failpoints: &str| {
            let mut downgrade = Command::new(program());
            command::output(downgrade.arg("downgrade").args(server.arguments()).env("FAILPOINTS", failpoints))
        };
        let kill = format!("{site}=panic");

        assert_whole(&server, "the upgrade").await;
        downgrade(&kill).fails_with(site);
        assert_whole(&server, site).await;

        downgrade(&kill).fails_with(site);
        downgrade("").ok();
        server.program = Some(released.clone());
        assert_whole(&server, "0.4.0").await;
    }
}
