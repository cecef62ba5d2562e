//! A member that cannot start with its own files repairs itself from the others.

use super::stopped::refusal;
use super::*;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::counter::Counter;
use mechi_harness::process::start_all;
use mechi_server::storage::recovery::folder::STORE_DIR;

const REPAIRED: &str = "repaired this member from its peers";

/// The member whose files are damaged.
const VICTIM: usize = 2;

/// Three members with a key; the victim has `--wal-dir` if `has_wal_dir`. Returns its WAL's folder, too.
async fn three(has_wal_dir: bool) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &[])).expect("is prepared");
    let victim = &mut cluster.members[VICTIM];
    let wal = if has_wal_dir { victim.home.join("wal") } else { victim.data_dir().join("member/wal") };
    victim.flags.extend(has_wal_dir.then(|| format!("--wal-dir={}", wal.display())));
    start_all(&cluster.members).expect("they serve");
    put(&cluster.members[VICTIM], "key", b"value".to_vec()).await;
    (cluster, wal)
}

/// Stops the victim, lets `harm` act, and starts it: it must repair itself, and accept a write.
async fn repairs(cluster: &Cluster, what: &str, harm: impl FnOnce()) {
    cluster.stop(VICTIM).expect("stops");
    harm();
    cluster.spawn(VICTIM).unwrap_or_else(|error| panic!("{what}: {error:#}"));
    let victim = &cluster.members[VICTIM];
    victim.log_with("ready to serve client requests");
    assert!(victim.log().contains(REPAIRED), "{what}: it has not asked its peers");
    put(victim, "after", what.into()).await;
}

fn newest(folder: &Path, suffix: &str) -> PathBuf {
    named(folder, suffix).pop().expect("there is one")
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_damage_on_one_of_three_members_under_load_is_repaired_with_an_equal_hash() {
    let (cluster, wal) = three(true).await;
    let member = cluster.data_dir(VICTIM).join("member");
    let id = cluster.status(VICTIM).await.expect("responds").header.expect("has one").member_id;
    let counter = Counter::start("load", &cluster.members[..1]);
    let files: [(&str, &dyn Fn() -> PathBuf); 5] = [
        ("segment", &|| newest(&wal, ".wal")),
        ("identity", &|| member.join("identity")),
        ("pair", &|| wal.join("pair")),
        ("checkpoint", &|| member.join("store-v5/checkpoint")),
        ("generation", &|| named(&member.join("store-v5"), "")[0].join("db")),
    ];
    for (kind, file) in files {
        // After a flipped bit, the member may find all records in its own files.
        for harm in [if kind == "pair" { Harm::Flip } else { Harm::Truncate }, Harm::Delete] {
            repairs(&cluster, &format!("{harm:?} {kind}"), || {
                harm.apply(&file());
                if kind == "checkpoint" {
                    harm.apply(&member.join("store-v5/checkpoint-copy"));
                }
            })
            .await;
            counter.goes_on(1).await;
        }
    }
    counter.finish(&cluster.members).await;
    cluster.wait_until_equal().await.expect("the hashes are equal");
    assert_eq!(cluster.status(VICTIM).await.expect("responds").header.expect("has one").member_id, id);
    assert!(!named(&wal.join("damaged"), ".wal").is_empty() && member.join("damaged/identity").exists());
    let repair_time = || metric(&cluster.members[VICTIM], "mechi_repaired_from_peers_timestamp_seconds");
    assert!(repair_time() > 0);
    fs::remove_dir_all(member.join("damaged")).expect("removes");
    until("the alert ends without a restart", async || repair_time() == 0).await;
    // It votes again.
    cluster.stop(0).expect("stops");
    cluster.wait_for_leader(&[1, VICTIM]).await.expect("two of three are a quorum");
    put(&cluster.members[VICTIM], "last", b"write".to_vec()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_flags_name_no_peer_is_repaired_also_after_an_interrupted_repair() {
    let (mut cluster, wal) = three(false).await;
    let member = cluster.data_dir(VICTIM).join("member");
    cluster.members[VICTIM].initial_cluster = None;
    repairs(&cluster, "the WAL's folder is gone", || fs::remove_dir_all(&wal).expect("removes")).await;
    repairs(&cluster, "a crash while the files were moved", || {
        fs::write(member.join("repairing"), "").expect("writes");
        ["identity", "advertised"].iter().for_each(|name| Harm::Delete.apply(&member.join(name)));
        [&wal, &member.join("store-v5")].iter().for_each(|folder| fs::remove_dir_all(folder).expect("removes"));
    })
    .await;
    assert!(!member.join("repairing").exists() && !member.join("received").exists());
    cluster.wait_until_equal().await.expect("the hashes are equal");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_healthy_majority_a_damaged_member_refuses_and_keeps_its_files() {
    let (cluster, wal) = three(false).await;
    [VICTIM, 1].into_iter().for_each(|n| cluster.members[n].must_stop());
    let segment = newest(&wal, ".wal");
    Harm::Truncate.apply(&segment);
    fs::remove_dir_all(cluster.data_dir(VICTIM).join(STORE_DIR)).expect("removes");
    let damaged = fs::read(&segment).expect("reads");
    let reason = refusal(&cluster.members[VICTIM]);
    for part in ["no healthy majority", name(&segment), "`mechictl member replace "] {
        assert!(reason.contains(part), "{part:?} is not in {reason}");
    }
    assert!(fs::read(&segment).expect("reads") == damaged, "the start has changed the file");
    cluster.spawn(1).expect("starts");
    cluster.spawn(VICTIM).expect("it repairs itself now");
    cluster.wait_until_equal().await.expect("the hashes are equal");
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_another_cluster_are_not_blamed_on_the_majority() {
    let (cluster, _) = three(false).await;
    cluster.stop(VICTIM).expect("stops");

    // Its checkpoint must be newer than the victim's other files, since a repair believes the newest file.
    let other = Server::mechi(&[]).started();
    for _ in 0..50 {
        put(&other, "key", b"the other's".to_vec()).await;
    }
    other.must_stop();
    files::copy(&other.data_dir().join(STORE_DIR), &cluster.data_dir(VICTIM).join(STORE_DIR));
    Harm::Delete.apply(&cluster.data_dir(VICTIM).join("member/identity"));

    let reason = refusal(&cluster.members[VICTIM]);
    assert!(reason.contains("has files of another cluster than theirs"), "{reason}");
    assert!(!reason.contains("no healthy majority"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_disk_that_is_not_mounted_or_is_another_members_is_not_taken_for_damage() {
    let (cluster, wal) = three(true).await;
    cluster.stop(VICTIM).expect("stops");
    let pair = fs::read_to_string(wal.join("pair")).expect("reads");
    let (_, place) = pair.split_once('\n').expect("has two lines");
    fs::write(wal.join("pair"), format!("the-name-of-another-member\n{place}")).expect("writes");
    assert!(refusal(&cluster.members[VICTIM]).contains("If the disk of another member is mounted"));
    fs::rename(&wal, wal.with_extension("unmounted")).expect("moves");
    fs::create_dir(&wal).expect("creates");
    assert!(refusal(&cluster.members[VICTIM]).contains("mount it and start again"));
    assert!(named(&wal, "").is_empty(), "it has written to the mount point");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_deletes_the_files_that_an_earlier_one_has_replaced_if_the_snapshot_needs_their_space() {
    let setup = Setup { small_disks: true, ..Setup::new(Kind::Mechi, 3, &[]) };
    let cluster = Cluster::prepare(&setup).and_then(Cluster::started).expect("they serve");
    put_large(&cluster.members[0], 0..8).await;
    let disk = cluster.disk(VICTIM).expect("it has one");
    let identity = disk.join("member/identity");
    repairs(&cluster, "first", || Harm::Flip.apply(&identity)).await;
    repairs(&cluster, "second", || {
        Harm::Flip.apply(&identity);
        let replaced = named(&disk.join("member/damaged/store-v5"), "")[0].join("db");
        assert!(fs::write(replaced, vec![0; 400 << 20]).is_err(), "the disk is not full");
    })
    .await;
    cluster.wait_until_equal().await.expect("the hashes are equal");
}
