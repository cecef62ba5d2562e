//! A wall clock that is wrong for a while deletes no backup, and moves no restore or undo to another state.

use super::*;
use mechi_harness::cluster::shim::{self, Shim};

const SECOND_NS: i64 = 1_000_000_000;
pub(super) const HOUR_NS: i64 = 3600 * SECOND_NS;
pub(super) const DAY_NS: i64 = 24 * HOUR_NS;

/// A clock that the test can set, with its files in `home`, and the environment of a member that has it.
fn settable_clock(home: &TempDir) -> (Shim, [(String, String); 2]) {
    let library = shim::build(home.path()).expect("it compiles");
    let clock = Shim::create(home.path().join("shim")).expect("ours");
    let env = clock.env(&library);
    (clock, env)
}

async fn member(source: &Source, env: &[(String, String)]) -> (Server, Client) {
    let mut server = Server::mechi(&[]);
    server.flags = source.flags(&["--backup-interval=10ms", "--unsafe-no-fsync"]);
    server.env = env.to_vec();
    server.connected().await
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_keeps_the_last_week_through_jumps_of_the_clock_and_goes_on_afterwards() {
    let source = Source::new();
    let (clock, env) = settable_clock(&source.home);
    let (_server, mut client) = member(&source, &env).await;
    let first = source.proven(1).await;

    // Each day begins a backup. Retention runs after its first proof, and so before the next one.
    let mut newest = first.clone();
    let mut live = async |day: i64| {
        clock.shift_clock(day * (DAY_NS + 60 * SECOND_NS)).expect("ours");
        let revision = client.put("day", day.to_string()).await.expect("put");
        let is_new = |folder: &PathBuf| *folder != newest;
        newest = until("a new backup", async || Some(source.proven(revision).await).filter(is_new)).await;
        source.proven(client.put("proven", "").await.expect("put")).await;
    };

    for (count, day) in (2..).zip([1, 2, 3, 4, 5, 6, -30, 6, 36, 400, 6]) {
        live(day).await;
        assert_eq!(source.list().len(), count, "on day {day}");
    }
    assert_eq!(source.restore(&["--at=1"]), Ok((1, Vec::new())));

    for day in 7..=15 {
        live(day).await;
    }
    until("the first backup expires", async || !first.exists()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_that_a_wrong_clock_blurs_is_refused_with_its_revisions() {
    let home = tempfile::tempdir().expect("a folder");
    let (clock, env) = settable_clock(&home);

    for offset_ns in [HOUR_NS, 50 * SECOND_NS, -50 * SECOND_NS, -HOUR_NS] {
        let source = Source::new();
        let (server, mut client) = member(&source, &env).await;
        server.log_with("all members support this feature level");
        source.proven(1).await;
        client.put("/app/first", "1").await.expect("put");
        let good = client.put("/app/good", "1").await.expect("put");
        let mut wanted = between_requests().await;

        // A clock that is ahead dates a good write after the wanted time, and one that is behind a mistake before it.
        clock.shift_clock(offset_ns).expect("ours");
        let mut last = client.put("/app/misdated", "1").await.expect("put");
        clock.shift_clock(0).expect("ours");
        if offset_ns > 0 {
            last = client.put("/app/later", "1").await.expect("put");
            wanted = between_requests().await;
        }
        let mistake = client.put("/app/good", "mistake").await.expect("put");
        source.proven(mistake).await;

        let range_to = |latest: i64| format!("any revision from {good} to {latest}:");
        let undo = format!("undo --prefix /app/ --yes --to {wanted}");
        server.mechictl(&undo).fails_with(&range_to(last));

        // The leader dates an object of the backup before it collects the entries. So an object with the wrong date may
        // contain the mistake, too.
        let restored = source.restore(&["--at", &wanted]).expect_err("the time is unclear");
        let undone = server.mechictl(&format!("{undo} --from {}", source.location)).result();
        for refusal in [restored, undone.expect_err("the time is unclear")] {
            assert!(refusal.contains(&range_to(last)) || refusal.contains(&range_to(mistake)), "{refusal}");
        }

        // Only the changes of other keys show that this one is misdated.
        if offset_ns > 0 {
            server.mechictl(&format!("undo /app/misdated --yes --to {wanted}")).fails_with("any revision from");
        }
        assert_eq!(client.value("/app/good").await.as_deref(), Some("mistake"));
        assert_eq!(source.restore(&[&format!("--at={good}")]).expect("a revision is clear").1.len(), 2);
    }
}
