//! The first start on a directory of 0.4.0, on a disk that fills up at one step or another.

use mechi_harness::process::Server;
use mechi_harness::{command, files, wait};
use mechi_tests::released::v0_4_0::AGED;
use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

/// Starts a member on a disk with this much free space, and again once there is room. Returns whether the first start
/// has served.
async fn migrate(has_database: bool, free_kib: u64) -> bool {
    let what = format!("with {free_kib} KiB free, and {} database", if has_database { "its" } else { "no" });
    let sample = AGED.member(&[]);
    let member = sample.data_dir().join("member");
    // These files would give the start more room than it needs.
    for spare in files::named(&member.join("wal"), ".free").into_iter().chain([member.join("ballast")]) {
        fs::remove_file(spare).expect("removes");
    }
    if !has_database {
        fs::remove_dir_all(member.join("store-v3")).expect("removes");
    }

    let mut server = Server::mechi(&[]);
    let disk = server.on_small_disk(64);
    command::output(Command::new("cp").args(["-a", "--sparse=never"]).arg(&member).arg(disk.path())).ok();
    disk.fill();
    let filler = File::options().write(true).open(disk.path().join("filler")).expect("opens");
    filler.set_len(filler.metadata().expect("a length").len() - (free_kib << 10)).expect("shrinks");
    drop(filler);

    server.spawn_only().expect("it starts");
    let has_ended = || server.wait_exit(Duration::ZERO).is_ok();
    wait::blocking("the start serves or refuses", || {
        server.log().contains("ready to serve client requests") || has_ended()
    });
    let has_served = server.kill().expect("kills");
    let log = server.log();
    assert!(has_served || log.contains("No space left on device"), "{what}: {log}");
    assert!(!log.contains("damaged"), "{what}: {log}");

    disk.remove_filler();
    server.spawn().unwrap_or_else(|error| panic!("{what}: {error:#}"));
    let hashed = server.client().await.hash_kv(AGED.revision).await.expect("hashes");
    assert_eq!(hashed.hash, AGED.hash, "{what}");
    has_served
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_on_a_full_disk_names_the_cause_and_loses_nothing() {
    for has_database in [true, false] {
        let mut outcomes = Vec::new();
        for free_kib in [0, 4, 520, 600, 1_040, 1_100, 1_300, 1_700, 2_200, 8_000] {
            outcomes.push(migrate(has_database, free_kib).await);
        }
        assert!(outcomes.contains(&true) && outcomes.contains(&false), "{outcomes:?}");
    }
}
