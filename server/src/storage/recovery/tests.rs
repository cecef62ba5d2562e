//! Opening a data directory: the first start, a clean stop, and stores that must not be used.

use super::start::lacks_memory;
use super::*;
use mechi_core::command;
use mechi_core::membership::Configuration;
use mechi_core::types::MemberId;
use mechi_core::types::entry::{Entry, EntryKind, HardState};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{self, command::Request};

use mechi_core::flush::{evict_all, flush_all};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::wal::record::Record;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The name that 0.1.0 gave its database.
const STORE_OF_A_BOOT: &str = "store-37209881-12a4-410a-9975-e2bfddb4789c";

fn settings(dir: &Path, machine_boot: &str) -> Settings {
    Settings {
        data_dir: dir.join("data"),
        wal_dir: None,
        syncs: true,
        identity: Identity { cluster_id: 1, member_id: 2, token: "t".into(), voters: vec![2] },
        founders: Vec::new(),
        // Sealed segments are read again from the disk when their entries are applied.
        wal: WalOptions {
            segment_bytes: 64 << 10,
            reserve_segments: 1,
            memory_bytes: 0,
            new_tag: Some(wal_tag::random()),
        },
        resident_bytes: 1 << 20,
        memory_bytes: u64::MAX,
        machine_boot: machine_boot.into(),
    }
}

/// Logs, syncs and applies one put for each of `numbers`, as a cluster of one does.
fn put(opened: &mut Opened, numbers: std::ops::Range<u32>) {
    for number in numbers {
        let index = opened.state.applied_index + 1;
        let request = Request::Put(pb::PutRequest {
            key: format!("key-{number}").into(),
            value: vec![number as u8; 300].into(),
            ..Default::default()
        });
        let command = mechipb::Command { id: 1, request: Some(request), ..Default::default() };
        let batch = mechipb::Batch { member: 2, boot: opened.boot, number: index, wall_ms: 0, commands: vec![command] };
        let data = command::encode(&batch);
        let entry = Entry { index, term: 1, kind: EntryKind::Normal, data };
        let hard_state = HardState { term: 1, vote: 2, commit: index };
        opened.wal.append(&[Record::Entry(entry.clone()), Record::HardState(hard_state)]).unwrap();
        opened.wal.sync().unwrap();
        let nobody = mechi_core::apply::AnswerTo { member: 0, boot: 0 };
        mechi_core::apply::apply(&mut opened.state, &entry, nobody, &*opened.database, &mut Default::default())
            .unwrap();
    }
}

fn flush(Opened { state, database, .. }: &mut Opened, with_checkpoint: bool) -> Option<Checkpoint> {
    let meta = with_checkpoint.then(|| state.to_meta());
    flush_all(&mut state.mvcc, meta, &mut database.catalog.write(), &database.store).unwrap()
}

/// Makes a checkpoint, and trims the WAL up to it.
fn trim(opened: &mut Opened) {
    let (index, term) = flush(opened, true).unwrap().last_entry().unwrap();
    opened.wal.append(&[Record::Snapshot { index, term }]).unwrap();
    opened.wal.sync().unwrap();
    opened.wal.trim(index).unwrap();
}

/// Like [`run`], with so many more keys that the WAL has lost its beginning.
fn run_and_trim(dir: &Path) -> Opened {
    let mut opened = run(dir);
    put(&mut opened, 60..200);
    trim(&mut opened);
    put(&mut opened, 200..210);
    opened
}

/// The content of all files below `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| if path.is_dir() { files(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() })
        .collect()
}

fn assert_holds(opened: &Opened, count: u32) {
    assert_eq!(opened.state.mvcc.live_keys(), u64::from(count));
    for number in 0..count {
        let item = opened.state.mvcc.get(format!("key-{number}").as_bytes(), opened.state.mvcc.revision()).unwrap();
        let record = item.record(&*opened.database).unwrap();
        assert_eq!(record.fields().unwrap().value, vec![number as u8; 300]);
    }
    assert!(opened.state.applied_index <= opened.tail.hard_state.commit);
}

/// Writes 60 keys, which are then spread over three sealed generations, an open one and the WAL, which has them all.
fn run(dir: &Path) -> Opened {
    let mut opened = open(&settings(dir, "boot-1")).unwrap();
    assert!(opened.is_first_start && opened.boot == 1);
    assert_eq!(opened.state.conf, Configuration::founding([MemberId(2)]));
    put(&mut opened, 0..20);
    trim(&mut opened);
    put(&mut opened, 20..40);
    trim(&mut opened);
    put(&mut opened, 40..45);
    flush(&mut opened, true);
    put(&mut opened, 45..50);
    flush(&mut opened, false);
    evict_all(&mut opened.state.mvcc, 0, &opened.database.catalog.read(), &opened.database.store).unwrap();
    put(&mut opened, 50..60);
    opened
}

/// Ends a member without a checkpoint; returns the folder of its database.
fn kill(opened: Opened) -> PathBuf {
    opened.database.store.close().unwrap();
    opened.disk.resolve(folder::STORE_DIR)
}

const CHECKPOINT_FILES: [&str; 2] = ["checkpoint", "checkpoint-copy"];

fn remove_checkpoint(store: &Path) {
    CHECKPOINT_FILES.iter().for_each(|name| fs::remove_file(store.join(name)).unwrap());
}

/// Flips bits all over a file.
fn garble(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    bytes.iter_mut().skip(40).step_by(97).for_each(|byte| *byte ^= 0x55);
    fs::write(file, bytes).unwrap();
}

#[test]
fn after_a_kill_or_a_power_cut_only_the_open_generation_is_dropped_and_no_value_is_loaded() {
    for boot in ["boot-1", "boot-2"] {
        let dir = tempfile::tempdir().unwrap();
        garble(&kill(run(dir.path())).join("00000004/db"));
        let opened = open(&settings(dir.path(), boot)).unwrap();
        assert_eq!((opened.audit.repaired.len(), opened.boot, opened.is_first_start), (0, 2, false));
        assert_eq!((opened.state.mvcc.cold_keys(), opened.database.store.list().unwrap()), (45, vec![1, 2, 3]));
        assert_eq!(opened.database.store.take_reads(), 3, "one key frame of each generation");
        assert_holds(&opened, 60);
    }
}

#[test]
fn a_damaged_database_is_rebuilt_from_a_whole_wal_and_else_refused_unchanged() {
    type Damage = fn(&Path);
    let damages: [(&str, Damage); 7] = [
        ("deleted", |store| fs::remove_dir_all(store).unwrap()),
        ("of another version", |store| fs::rename(store, store.with_file_name(STORE_OF_A_BOOT)).unwrap()),
        ("without its checkpoint", remove_checkpoint),
        ("garbled checkpoint", |store| CHECKPOINT_FILES.iter().for_each(|name| garble(&store.join(name)))),
        ("without a generation", |store| fs::remove_dir_all(store.join("00000002")).unwrap()),
        ("truncated", |store| fs::write(store.join("00000002/db"), "").unwrap()),
        ("garbled", |store| garble(&store.join("00000002/db"))),
    ];
    for (name, damage) in damages {
        let dir = tempfile::tempdir().unwrap();
        damage(&kill(run(dir.path())));
        let opened = open(&settings(dir.path(), "boot-1")).unwrap();
        assert_eq!(opened.audit.repaired.len(), 1, "{name}");
        assert_holds(&opened, 60);

        let dir = tempfile::tempdir().unwrap();
        damage(&kill(run_and_trim(dir.path())));
        let before = files(dir.path());
        let error = open(&settings(dir.path(), "boot-1")).err().unwrap();
        assert!(error.is::<Damaged>() && format!("{error:#}").contains("store-v5 is"), "{name}: {error:#}");
        assert!(files(dir.path()) == before, "{name}");
    }
}

#[test]
fn one_file_of_the_checkpoint_is_enough_and_a_start_writes_the_other_again() {
    let delete: fn(&Path) = |path| fs::remove_file(path).unwrap();
    let [first, copy] = CHECKPOINT_FILES;
    for (name, harm, is_damage) in
        [(first, delete, true), (first, garble, true), (copy, garble, true), (copy, delete, false)]
    {
        let dir = tempfile::tempdir().unwrap();
        let store = kill(run(dir.path()));
        let intact = fs::read(store.join(name)).unwrap();
        harm(&store.join(name));

        let opened = open(&settings(dir.path(), "boot-1")).unwrap();
        assert_eq!(opened.audit.repaired.len(), usize::from(is_damage), "{name}");
        assert_holds(&opened, 60);
        assert_eq!(fs::read(store.join(name)).unwrap(), intact);
    }
}

#[test]
fn after_a_crash_between_the_checkpoints_two_files_the_newer_one_counts_and_replaces_the_older() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = run(dir.path());
    let [first, copy] = CHECKPOINT_FILES.map(|name| opened.disk.resolve(folder::STORE_DIR).join(name));
    let older = fs::read(&copy).unwrap();
    flush(&mut opened, true);
    kill(opened);
    fs::write(&copy, &older).unwrap();

    let opened = open(&settings(dir.path(), "boot-2")).unwrap();
    assert_eq!((opened.state.mvcc.cold_keys(), opened.audit.repaired.len()), (60, 0));
    assert_eq!(fs::read(copy).unwrap(), fs::read(first).unwrap());
}

#[test]
fn a_suspect_database_is_read_whole_and_a_diverged_one_is_never_used() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::new(dir.path().join("data"));
    let start = || open(&settings(dir.path(), "boot-1"));
    let store = kill(run_and_trim(dir.path()));

    doubts::Doubt::Suspect.raise(&disk).unwrap();
    kill(start().unwrap());
    assert!(!store.join("suspect").exists());

    // The first block of a generation has values, which a start does not usually read.
    let log = store.join("00000001/db");
    let intact = fs::read(&log).unwrap();
    let mut damaged = intact.clone();
    let at = intact.windows(5).position(|bytes| bytes == b"key-0").unwrap();
    damaged[at] ^= 1;
    fs::write(&log, damaged).unwrap();
    fs::File::options().write(true).open(log.with_file_name("seal")).unwrap().set_len(2_048).unwrap();
    kill(start().unwrap());
    doubts::Doubt::Suspect.raise(&disk).unwrap();
    assert!(start().err().unwrap().is::<Damaged>());

    fs::write(&log, intact).unwrap();
    kill(start().unwrap());
    doubts::Doubt::Diverged.raise(&disk).unwrap();
    assert!(format!("{:#}", start().err().unwrap()).contains("differs from the majority's"));
}

/// Copies the folder `from`, which need not exist yet at `to`.
fn copy(from: &Path, to: &Path) {
    for (path, bytes) in files(from) {
        let target = to.join(path.strip_prefix(from).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::write(target, bytes).unwrap();
    }
}

#[test]
fn a_received_database_replaces_the_members_own_only_if_it_is_whole() {
    let peer = tempfile::tempdir().unwrap();
    let newer = kill(run_and_trim(peer.path()));
    let intact: fn(&Path) = |_| {};
    let lacks_records: fn(&Path) = |store| fs::remove_dir_all(store.join("00000002")).unwrap();

    for (harm, keys) in [(intact, 200), (remove_checkpoint, 60), (lacks_records, 60)] {
        let dir = tempfile::tempdir().unwrap();
        let received = kill(run(dir.path())).with_file_name("received");
        copy(&newer, &received);
        harm(&received);

        for _start in 0..2 {
            let opened = open(&settings(dir.path(), "boot-1")).unwrap();
            assert_holds(&opened, keys);
            assert!(!received.exists());
            kill(opened);
        }
    }
}

#[test]
fn a_directory_in_the_format_with_snapshots_is_migrated_from_its_database_or_its_snapshot() {
    let keep: fn(&Path) = |_| {};
    let delete: fn(&Path) = |store| fs::remove_dir_all(store).unwrap();
    let lose_a_value: fn(&Path) = |store| {
        let mut bytes = fs::read(store.join("00000001/db")).unwrap();
        let at = bytes.windows(5).position(|bytes| bytes == b"key-0").unwrap();
        bytes[at] ^= 1;
        fs::write(store.join("00000001/db"), bytes).unwrap();
        fs::remove_file(store.join("00000001/seal")).unwrap();
    };

    for harm in [keep, delete, lose_a_value] {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path(), "boot-1");
        let member = settings.data_dir.join("member");
        assert_eq!(downgrade::run(run_and_trim(dir.path()), &settings.identity).unwrap(), 210);

        // This stands in for the database that 0.4.0 builds from the snapshot.
        let converted = open(&settings).unwrap();
        copy(&member.join("store-v5"), &dir.path().join("built"));
        assert_eq!(downgrade::run(converted, &settings.identity).unwrap(), 210);
        assert!(!member.join("store-v5").exists());
        fs::rename(dir.path().join("built"), member.join("store-v3")).unwrap();
        assert_eq!(fs::read(member.join("identity")).unwrap()[8], 4);
        harm(&member.join("store-v3"));

        let opened = open(&settings).unwrap();
        free_space::tidy(&opened.disk).unwrap();
        assert_holds(&opened, 210);
        assert_eq!(fs::read(member.join("identity")).unwrap()[8], 5);
        assert!(files(&member.join("snap")).is_empty() && !member.join("store-v3").exists());
        kill(opened);
        assert_holds(&open(&settings).unwrap(), 210);
    }
}

#[test]
fn a_second_process_is_kept_out() {
    let dir = tempfile::tempdir().unwrap();
    let _first = open(&settings(dir.path(), "b")).unwrap();
    let error = open(&settings(dir.path(), "b")).err().unwrap();
    assert!(error.to_string().contains("in use by another process"), "{error}");
}

#[test]
fn another_members_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let own = settings(dir.path(), "b");
    drop(open(&own).unwrap());
    let refused = |settings: &Settings| format!("{:#}", open(settings).err().unwrap());
    let mut other = own.clone();
    other.identity.cluster_id = 9;
    assert!(refused(&other).contains("belongs to cluster 1"));
    fs::remove_dir_all(own.data_dir.join("member/wal")).unwrap();
    assert!(refused(&own).contains("WAL"));
    fs::remove_file(own.data_dir.join("member/identity")).unwrap();
    fs::write(own.data_dir.join("member/snap/db"), b"bbolt").unwrap();
    assert!(refused(&own).contains("etcd's own database"));
    fs::write(dir.path().join("0000000000000000-0000000000000000.wal"), b"etcd's").unwrap();
    let elsewhere = Settings { data_dir: dir.path().join("new"), wal_dir: Some(dir.path().into()), ..own };
    assert!(refused(&elsewhere).contains("holds etcd's own WAL"));
}

#[test]
fn a_full_disk_frees_what_was_set_aside_and_the_ballast() {
    let dir = tempfile::tempdir().unwrap();
    remove_checkpoint(&kill(run(dir.path())));
    let opened = open(&settings(dir.path(), "boot-2")).unwrap();
    free_space::resize_ballast(&opened.disk, 1 << 20).unwrap();
    let free = || (free_space::free_spare(&opened.disk).unwrap() > 0, free_space::free_ballast(&opened.disk).unwrap());
    assert_eq!([free(), free()], [(true, true), (false, false)]);
    drop(opened);
    assert_holds(&open(&settings(dir.path(), "boot-3")).unwrap(), 60);
}

/// CVE-2020-15113: other users could read the data in a directory that existed before.
#[test]
fn only_the_owner_may_read_the_members_folder() {
    let dir = tempfile::tempdir().unwrap();
    let own = settings(dir.path(), "b");
    fs::create_dir(&own.data_dir).unwrap();
    for (of_dir, of_member) in [(0o777, 0o770), (0o2775, 0o2777), (0o755, 0o755)] {
        fs::set_permissions(&own.data_dir, fs::Permissions::from_mode(of_dir)).unwrap();
        drop(open(&own).unwrap());
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode();
        assert_eq!(mode(&own.data_dir) & 0o7777, of_dir, "the directory itself is left as it is");
        assert_eq!(mode(&own.data_dir.join("member")) & 0o777, 0o700);
        // Some systems give a volume's files to a group at each mount.
        fs::set_permissions(own.data_dir.join("member"), fs::Permissions::from_mode(of_member)).unwrap();
    }
}

#[test]
fn a_log_in_a_folder_of_its_own_is_opened_with_its_data_alone() {
    let dir = tempfile::tempdir().unwrap();
    let log = |name: &str| Some(dir.path().join(name));
    let refused = |settings: &Settings| format!("{:#}", open(settings).err().unwrap());
    let own = Settings { wal_dir: log("log"), ..settings(dir.path(), "b") };
    let mut opened = open(&own).unwrap();
    put(&mut opened, 0..5);
    drop(opened);
    assert!(!own.data_dir.join("member/wal").exists());
    drop(open(&own).unwrap());

    // Without the flag and with another folder, the start is refused; it must not begin an empty WAL.
    let last = own.wal_dir.as_ref().unwrap().canonicalize().unwrap();
    for wal_dir in [None, log("another")] {
        let sentence = refused(&Settings { wal_dir, ..own.clone() });
        assert!(sentence.contains(&format!("start with --wal-dir={}", last.display())), "{sentence}");
    }
    assert!(!own.data_dir.join("member/wal").exists() && !dir.path().join("another").exists());

    // The log of another member with the same ids: single members that start with the same flags have equal ids.
    let elsewhere = Settings { data_dir: dir.path().join("other"), wal_dir: log("others"), ..own.clone() };
    drop(open(&elsewhere).unwrap());
    let sentence = refused(&Settings { wal_dir: log("others"), ..own.clone() });
    assert!(sentence.contains("is not that of data directory"), "{sentence}");
    let empty = Settings { data_dir: dir.path().join("empty"), ..own.clone() };
    let sentence = refused(&empty);
    assert!(sentence.contains("holds no data, but") && sentence.contains("holds the WAL of a member"), "{sentence}");

    // The WAL may be moved by hand, also back into the data directory.
    fs::rename(dir.path().join("log"), dir.path().join("moved")).unwrap();
    let mut opened = open(&Settings { wal_dir: log("moved"), ..own.clone() }).unwrap();
    assert_holds(&opened, 5);
    put(&mut opened, 5..6);
    drop(opened);
    fs::rename(dir.path().join("moved"), own.data_dir.join("member/wal")).unwrap();
    let sentence = refused(&Settings { wal_dir: log("log"), ..own.clone() });
    assert!(sentence.contains("start without --wal-dir"), "{sentence}");
    let opened = open(&Settings { wal_dir: None, ..own.clone() }).unwrap();
    assert_holds(&opened, 6);
    drop(opened);
    fs::rename(own.data_dir.join("member/wal"), dir.path().join("log")).unwrap();
    assert_holds(&open(&own).unwrap(), 6);
}

#[test]
fn a_log_that_was_never_tied_may_be_moved_out_of_the_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let usual = settings(dir.path(), "b");
    let mut opened = open(&usual).unwrap();
    put(&mut opened, 0..5);
    drop(opened);
    assert!(!usual.data_dir.join("member/pair").exists());
    // The WAL of another member, without a file `pair` either.
    let other = Settings { data_dir: dir.path().join("other"), ..usual.clone() };
    drop(open(&other).unwrap());
    let crossed = Settings { wal_dir: Some(other.data_dir.join("member/wal")), ..usual.clone() };
    let refused = format!("{:#}", open(&crossed).err().unwrap());
    assert!(refused.contains("start without --wal-dir"), "{refused}");
    let moved = Settings { wal_dir: Some(dir.path().join("log")), ..usual.clone() };
    fs::rename(usual.data_dir.join("member/wal"), dir.path().join("log")).unwrap();
    let opened = open(&moved).unwrap();
    assert_holds(&opened, 5);
    drop(opened);
    // A first start that was interrupted between the two files.
    fs::remove_file(usual.data_dir.join("member/pair")).unwrap();
    assert_holds(&open(&moved).unwrap(), 5);
}

#[test]
fn without_syncs_a_kill_loses_nothing_and_a_later_start_that_syncs_is_an_ordinary_one() {
    let dir = tempfile::tempdir().unwrap();
    let fast = Settings { syncs: false, ..settings(dir.path(), "boot-1") };
    let note = fast.data_dir.join("member/unsynced");
    let mut opened = open(&fast).unwrap();
    put(&mut opened, 0..30);
    drop(opened);
    let mut opened = open(&fast).unwrap();
    assert_holds(&opened, 30);
    put(&mut opened, 30..60);
    drop(opened);
    assert_eq!(fs::read_to_string(&note).unwrap(), "boot-1");
    let opened = open(&Settings { syncs: true, ..fast }).unwrap();
    assert_holds(&opened, 60);
    assert!(!note.exists(), "all is durable now");
}

#[test]
fn after_a_power_cut_without_syncs_a_hole_in_the_log_is_explained() {
    let dir = tempfile::tempdir().unwrap();
    let fast = Settings { syncs: false, ..settings(dir.path(), "boot-1") };
    let mut opened = open(&fast).unwrap();
    put(&mut opened, 0..60);
    drop(opened);
    // The disk lost a part of the WAL that the member took for durable.
    let segments = fs::read_dir(fast.data_dir.join("member/wal")).unwrap().map(|entry| entry.unwrap().path());
    let oldest = segments.filter(|path| path.extension().is_some_and(|kind| kind == "wal")).min().unwrap();
    let mut bytes = fs::read(&oldest).unwrap();
    bytes[4096..12_288].fill(0);
    fs::write(&oldest, bytes).unwrap();
    for syncs in [false, true] {
        let later = Settings { syncs, machine_boot: "boot-2".into(), ..fast.clone() };
        let refused = format!("{:#}", open(&later).err().unwrap());
        assert!(refused.contains("ran with --unsafe-no-fsync") && refused.contains("corrupt WAL"), "{refused}");
    }
}

#[test]
fn a_start_says_when_the_index_does_not_fit_into_memory() {
    assert_eq!(lacks_memory(1_000_000, 256 << 20), None);
    let why = lacks_memory(2_000_000, 256 << 20).unwrap();
    assert!(why.contains("needs more than 286 MiB of memory, and this process has 256 MiB"), "{why}");
}

/// Runs `action` while `path` is a link to itself, which not even root can open.
fn while_unreachable<T>(path: &Path, action: impl FnOnce() -> T) -> T {
    let kept = path.with_file_name("kept");
    fs::rename(path, &kept).unwrap();
    std::os::unix::fs::symlink(path, path).unwrap();

    let result = action();

    fs::remove_file(path).unwrap();
    fs::rename(kept, path).unwrap();
    result
}

/// Checks that each of `paths` stops a start while it cannot be read, and that these starts lose no data.
fn assert_start_needs(paths: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    kill(run(dir.path()));
    let settings = settings(dir.path(), "boot-1");

    for path in paths {
        let error = while_unreachable(&settings.data_dir.join(path), || open(&settings).err().unwrap());
        let text = format!("{error:#}");
        assert!(text.contains(path) && text.contains("Check disk, mount and permissions"), "{text}");
        assert!(!error.is::<Damaged>(), "{text}");
    }

    let opened = open(&settings).unwrap();
    assert!(opened.audit.repaired.is_empty());
    assert_holds(&opened, 60);
}

#[test]
fn an_unreachable_database_is_not_taken_for_an_empty_one() {
    assert_start_needs(&["member/store-v5", "member/store-v5/checkpoint", "member/store-v5/00000002"]);
}

#[test]
fn a_failed_search_for_databases_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let count = || remains::DatabaseFiles::all(dir.path()).map(|databases| databases.len());
    assert_eq!(count().unwrap(), 2);

    let member = dir.path().join("member");
    fs::create_dir_all(member.join("aside-0")).unwrap();
    assert_eq!(count().unwrap(), 3);

    let error = while_unreachable(&member, count).unwrap_err().to_string();
    assert!(error.starts_with(&format!("read {}:", member.display())), "{error}");
}

#[test]
fn an_unreachable_tag_is_not_taken_for_a_missing_one() {
    assert_start_needs(&["member/member-tag"]);
}

#[test]
fn a_repair_does_not_take_unreachable_files_for_lost_ones() {
    let dir = tempfile::tempdir().unwrap();
    let store = kill(run(dir.path()));
    let disk = RealDisk::new(dir.path().join("data"));

    for path in ["member/store-v5/checkpoint", SNAP_DIR] {
        let error = while_unreachable(&disk.resolve(path), || replace::examine(&disk).unwrap_err());
        assert!(format!("{error:#}").contains(path), "{error:#}");
    }

    fs::remove_dir_all(store).unwrap();
    fs::remove_dir_all(disk.resolve(SNAP_DIR)).unwrap();
    let (remains, _locks) = replace::examine(&disk).unwrap();
    assert_eq!(remains.cluster_id, Some(1));
}

#[test]
fn an_unreachable_file_does_not_count_as_synced() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open(&Settings { syncs: false, ..settings(dir.path(), "boot-1") }).unwrap();
    let disk = opened.disk.clone().with_syncs(true);
    kill(opened);

    let check = || unsynced::Unsynced::check(&disk, "boot-1");
    let (log, blob) = ("member/store-v5/00000099/db", "member/store-v5/00000099/blobs/1");
    fs::create_dir_all(disk.resolve(blob).parent().unwrap()).unwrap();
    for path in [log, blob] {
        fs::write(disk.resolve(path), "records").unwrap();
    }

    for path in [founders::PATH, log, blob] {
        let error = while_unreachable(&disk.resolve(path), check).unwrap_err();
        assert_eq!(error.to_string(), format!("stat {path}"));
    }
    assert_eq!(check().unwrap(), unsynced::Unsynced::InThisBoot);
}
