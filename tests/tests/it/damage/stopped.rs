//! Damage in the directory of a stopped member: what a start and a dump say.

use super::*;
use mechi_harness::cluster::Cluster;
use mechi_server::storage::recovery::folder::STORE_DIR;
use std::collections::BTreeMap;

const HARMS: [Harm; 4] = [Harm::Flip, Harm::Truncate, Harm::Empty, Harm::Delete];

/// The content of every file of the log and of the member's folder, but the ballast.
fn contents(single: &Single) -> BTreeMap<PathBuf, Vec<u8>> {
    let member = single.server.data_dir().join("member");
    let files = [single.wal_dir(), member].into_iter().flat_map(|folder| named(&folder, ""));
    let files = files.filter(|path| path.is_file() && name(path) != "ballast" && !name(path).ends_with(".free"));
    files.map(|path| (path.clone(), fs::read(path).expect("reads"))).collect()
}

/// Makes the directory what it was.
fn reset(single: &Single, intact: &BTreeMap<PathBuf, Vec<u8>>) {
    let now = contents(single);
    for path in now.keys().filter(|path| !intact.contains_key(*path)) {
        fs::remove_file(path).expect("removes");
    }
    let changed = intact.iter().filter(|(path, bytes)| now.get(*path) != Some(bytes));
    changed.for_each(|(path, bytes)| fs::write(path, bytes).expect("writes"));
}

/// Starts a member that must refuse; returns the reason.
pub(super) fn refusal(server: &Server) -> String {
    server.spawn_only().expect("the program starts");
    assert_eq!(server.ends_with("").code(), Some(1));
    server.log().lines().last().expect("a reason").to_owned()
}

/// The lines of a dump that report damage.
fn damage_lines(single: &Single) -> String {
    let Ran { code, out, .. } = single.dump();
    assert_eq!(code, Some(1), "{out}");
    out.lines().filter(|line| line.starts_with("DAMAGE")).collect::<Vec<_>>().join("\n")
}

/// A stopped member with a checkpoint, and a log of several segments that goes on from it.
async fn with_a_long_log() -> (Single, Vec<KeyValue>) {
    let mut single = Single::filled().await;
    single.server.stop().expect("stops");
    single.server.flags.retain(|flag| flag != SMALL_LOG);
    single.server.spawn().expect("starts");
    // A checkpoint after a merge would trim the log.
    scrubbed(&single.server).await;
    put_large(&single.server, 12..32).await;
    let before = all(&single.server).await;
    single.server.must_kill();
    (single, before)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_that_fails_names_the_file_and_the_next_step_and_changes_nothing() {
    let (single, before) = with_a_long_log().await;
    let intact = contents(&single);
    let mut files = single.files();
    files.retain(|(kind, _)| !["vouched", "founders", "advertised"].contains(kind));
    let segments = named(&single.wal_dir(), ".wal");
    files.push(("segment", segments[segments.len() - 2].clone()));
    for (kind, path) in &files {
        // The second line of the file `pair` is only a hint, and the start writes it again.
        for harm in HARMS.into_iter().filter(|harm| (*kind, *harm) != ("pair", Harm::Truncate)) {
            // Without its own file, the data directory is that of an interrupted first start, which goes on.
            if harm == Harm::Delete && path.ends_with("member/pair") {
                continue;
            }
            harm.apply(path);
            let damaged = contents(&single);
            let reason = refusal(&single.server);
            for part in [name(path), "`mechictl member replace ", "`mechictl snapshot restore`"] {
                assert!(reason.contains(part), "{harm:?} {kind}: {part:?} is not in {reason}");
            }
            assert!(!reason.contains("wanted entry 1,"), "{harm:?} {kind}: {reason}");
            assert!(contents(&single) == damaged, "{harm:?} {kind}: the start has changed files");
            reset(&single, &intact);
        }
    }
    single.server.spawn().expect("starts");
    assert!(all(&single.server).await == before, "the data differs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_that_can_do_without_a_damaged_file_reports_and_repairs_it() {
    let single = Single::filled().await;
    let before = all(&single.server).await;
    for harm in [Harm::Flip, Harm::Delete] {
        single.server.stop().expect("stops");
        let mut files = single.files();
        files.retain(|(kind, _)| ["vouched", "founders"].contains(kind));
        files.iter().for_each(|(_, path)| harm.apply(path));
        single.server.spawn().expect("starts");
        for (kind, path) in &files {
            repaired(&single.server, kind, path).await;
        }
    }
    single.server.stop().expect("stops");
    single.dump().ok();
    single.server.spawn().expect("starts");
    assert!(all(&single.server).await == before, "the data differs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_log_without_its_file_vouched_does_not_start_as_an_empty_one() {
    let server = Server::mechi(&[]).started();
    put(&server, "key", b"value".to_vec()).await;
    server.stop().expect("stops");
    let wal = server.data_dir().join("member/wal");
    let segment = named(&wal, ".wal").remove(0);
    [&segment, &wal.join("vouched")].into_iter().for_each(|path| Harm::Empty.apply(path));
    assert!(refusal(&server).contains(name(&segment)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_names_every_damaged_or_missing_file() {
    let (single, _) = with_a_long_log().await;
    let (intact, mut files) = (contents(&single), single.files());
    let segments = named(&single.wal_dir(), ".wal");
    files.push(("segment", segments[segments.len() - 2].clone()));
    for marker in ["forced", "removed"] {
        fs::write(single.server.data_dir().join("member").join(marker), "").expect("writes");
    }
    single.dump().ok();
    for harm in HARMS {
        // A directory may lack these two, and the second line of `pair` is only a hint.
        let is_harmless = |kind: &str, path: &Path| match harm {
            Harm::Delete => kind == "advertised" || path.ends_with("member/pair"),
            Harm::Truncate => kind == "pair",
            Harm::Flip | Harm::Empty => false,
        };
        let files: Vec<_> = files.iter().filter(|(kind, path)| !is_harmless(kind, path)).collect();
        for (kind, path) in &files {
            harm.apply(path);
            let lines = damage_lines(&single);
            assert!(lines.contains(name(path)), "{harm:?} {kind}: {lines}");
            reset(&single, &intact);
        }
    }
    // All at once; two files `pair` with the same change would still match.
    files.retain(|(_, path)| !path.ends_with("member/pair"));
    files.iter().for_each(|(_, path)| Harm::Flip.apply(path));
    let lines = damage_lines(&single);
    files.iter().for_each(|(_, path)| assert!(lines.contains(name(path)), "{}: {lines}", path.display()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_identity_is_not_called_empty() {
    let server = Server::mechi(&[]).started();
    put(&server, "key", b"value".to_vec()).await;
    server.stop().expect("stops");
    Harm::Delete.apply(&server.data_dir().join("member/identity"));
    let recover = command::mechi(&format!("recover --data-dir {}", server.data_dir().display())).err;
    for reason in [refusal(&server), recover] {
        assert!(reason.contains("holds data, but the file member/identity is missing"), "{reason}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_of_three_serves_again_after_the_steps_in_its_message() {
    let cluster = Cluster::direct(Kind::Mechi, None, 3, &[]).expect("they start");
    let (intact, damaged) = (&cluster.members[0], &cluster.members[2]);
    put(intact, "key", b"value".to_vec()).await;
    cluster.stop_all().expect("they stop");
    Harm::Truncate.apply(&named(&damaged.data_dir().join("member/wal"), ".wal")[0]);
    fs::remove_dir_all(damaged.data_dir().join(STORE_DIR)).expect("removes");
    let reason = refusal(damaged);
    (0..2).for_each(|n| cluster.spawn_only(n).expect("starts"));
    let command = reason.split('`').find_map(|part| part.strip_prefix("mechictl member replace "));
    let id = command.unwrap_or_else(|| panic!("no step in {reason}"));
    let printed =
        until("the member is replaced", async || intact.mechictl(&format!("member replace {id}")).result()).await;
    fs::rename(damaged.data_dir(), damaged.home.join("aside")).expect("moves");
    // The other variables that it prints repeat this member's flags.
    let state = printed.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER_STATE=")).expect("is printed");
    damaged.spawn_with(&[("ETCD_INITIAL_CLUSTER_STATE", state.trim_matches('"'))]).expect("starts");
    damaged.wait_ready().expect("serves");
    assert_eq!(all(damaged).await, all(intact).await);
}
