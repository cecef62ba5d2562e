//! Opening a data directory: the first start, a clean stop, and stores that must not be used.

use super::*;
use mechi_core::command;
use mechi_core::conf::Configuration;
use mechi_core::entry::{Entry, EntryKind, HardState};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{self, command::Request};

use mechi_core::limits::SLICE_KEYS_MAX;
use mechi_core::snapshot::build;
use mechi_core::store::Blocks;
use mechi_core::wal::record::Record;
use std::fs;
use std::os::unix::fs::PermissionsExt;

fn settings(dir: &Path, machine_boot: &str) -> Settings {
    Settings {
        data_dir: dir.join("data"),
        wal_dir: None,
        syncs: true,
        identity: Identity { cluster_id: 1, member_id: 2, token: "t".into(), voters: vec![2] },
        founders: Vec::new(),
        // Sealed segments are read again from the disk when their entries are applied.
        wal: WalOptions { segment_bytes: 64 << 10, reserve_segments: 1, memory_bytes: 0 },
        cache_bytes: 16 << 20,
        resident_bytes: 1 << 20,
        memory_bytes: u64::MAX,
        expects_store: true,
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
        let values = Blocks(&*opened.store);
        mechi_core::apply::apply(&mut opened.state, &entry, nobody, &values, &mut Default::default()).unwrap();
    }
}

fn flush(opened: &mut Opened) {
    let state = &opened.state;
    opened.flusher.flush_all(&*opened.store, &state.mvcc, state.to_meta()).unwrap();
    opened.state.mvcc.set_flushed(opened.flusher.flushed());
}

fn snapshot(opened: &mut Opened) {
    flush(opened);
    let applied = *opened.flusher.applied().unwrap();
    let meta = applied.state(&*opened.store).unwrap();
    let made = build::build(&opened.disk, SNAP_DIR, 2, &*opened.store, meta, &applied, opened.snapshots.last());
    let made = made.unwrap();
    opened.wal.append(&[Record::Snapshot { index: made.index(), term: made.term() }]).unwrap();
    opened.wal.sync().unwrap();
    opened.wal.trim(made.index()).unwrap();
    opened.snapshots.push(made);
}

fn preloaded(opened: &Opened, manifest: &Manifest) -> Preloaded {
    let chunks = manifest.chunks.iter().map(|chunk| snapshot::read_chunk(&opened.disk, SNAP_DIR, chunk));
    Preloaded::from_chunks(manifest, chunks).unwrap()
}

fn assert_holds(opened: &Opened, count: u32) {
    assert_eq!(opened.state.mvcc.live_keys(), u64::from(count));
    for number in 0..count {
        let item = opened.state.mvcc.get(format!("key-{number}").as_bytes(), opened.state.mvcc.revision()).unwrap();
        let record = item.record(&Blocks(&*opened.store)).unwrap();
        assert_eq!(record.fields().unwrap().value, vec![number as u8; 300]);
    }
    assert!(opened.state.applied_index <= opened.tail.hard_state.commit);
}

/// Writes 60 keys, which are then spread over a store, two snapshots and the WAL.
fn run(dir: &Path) -> Opened {
    let mut opened = open(&settings(dir, "boot-1")).unwrap();
    assert!(opened.is_first_start && opened.boot == 1);
    assert_eq!(opened.state.conf, Configuration::founding([MemberId(2)]));
    put(&mut opened, 0..20);
    snapshot(&mut opened);
    put(&mut opened, 20..40);
    snapshot(&mut opened);
    put(&mut opened, 40..50);
    flush(&mut opened);
    while !opened.state.mvcc.evict(opened.flusher.flushed(), 0, SLICE_KEYS_MAX) {}
    put(&mut opened, 50..60);
    opened
}

/// Closes a member as a clean stop does: it closes the store, syncs all of its files, and writes to the WAL that it did.
fn close(opened: &mut Opened) {
    opened.store.close().unwrap();
    folder::sync_all(opened.store.folder()).unwrap();
    opened.wal.sync().unwrap();
    opened.wal.close_clean(opened.flusher.applied().unwrap().index).unwrap();
}

/// Ends a member without closing anything, as a kill does. Unlike after a kill, sled's threads go on for a moment and then
/// close its files.
fn kill(opened: Opened) {
    let folder = opened.store.folder().to_owned();
    drop(opened);
    crate::storage::store::sled::released(&folder).unwrap();
}

#[test]
fn a_killed_process_finds_its_store_and_replays_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    kill(run(dir.path()));
    let opened = open(&settings(dir.path(), "boot-1")).unwrap();
    assert_eq!((opened.rebuilt.as_ref(), opened.boot, opened.is_first_start), (None, 2, false));
    assert_eq!(opened.flusher.applied().unwrap().index, 50);
    assert_holds(&opened, 60);
}

#[test]
fn after_a_restart_of_the_machine_the_store_is_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    drop(run(dir.path()));
    let opened = open(&settings(dir.path(), "boot-2")).unwrap();
    assert_eq!(opened.rebuilt, Some(Unusable::OtherBoot));
    assert!(opened.flusher.applied().is_none(), "the snapshot's data fits into memory");
    assert_holds(&opened, 60);
    assert!(space::tidy(&settings(dir.path(), "").data_dir).unwrap() > 0);
}

#[test]
fn a_preloaded_state_leads_to_the_same_data_whichever_snapshot_it_is_of() {
    for snapshot in 0..2 {
        let dir = tempfile::tempdir().unwrap();
        let opened = run(dir.path());
        let manifest = &opened.snapshots[snapshot];
        let preloaded = preloaded(&opened, manifest);
        assert!(Preloaded::from_chunks(manifest, std::iter::empty()).is_none(), "its chunks are missing");
        drop(opened);
        assert_holds(&open_with(&settings(dir.path(), "boot-2"), Some(preloaded)).unwrap(), 60);
    }
}

#[test]
fn a_preloaded_snapshot_that_lost_a_chunk_or_its_end_is_not_used() {
    let damages: [fn(&Path); 2] = [|path| fs::remove_file(path).unwrap(), |path| fs::write(path, "MCHK").unwrap()];
    for damage in damages {
        let dir = tempfile::tempdir().unwrap();
        let opened = run(dir.path());
        let (older, newest) = (opened.snapshots[0].clone(), &opened.snapshots[1]);
        let preloaded = preloaded(&opened, newest);
        let own = newest.chunks.iter().find(|chunk| !older.chunks.contains(chunk)).unwrap();
        damage(&opened.disk.resolve(SNAP_DIR).join(own.name()));
        drop(opened);
        let opened = open_with(&settings(dir.path(), "boot-2"), Some(preloaded)).unwrap();
        assert_eq!(opened.snapshots, [older]);
        assert_holds(&opened, 60);
    }
}

#[test]
fn a_cleanly_closed_store_is_trusted_for_one_reboot_only() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = run(dir.path());
    flush(&mut opened);
    close(&mut opened);
    drop(opened);
    let opened = open(&settings(dir.path(), "boot-2")).unwrap();
    assert_eq!(opened.rebuilt, None);
    assert_holds(&opened, 60);
    drop(opened);
    // This time it was not closed, so the store is not trusted.
    let opened = open(&settings(dir.path(), "boot-3")).unwrap();
    assert_eq!(opened.rebuilt, Some(Unusable::OtherBoot));
    assert_holds(&opened, 60);
}

#[test]
fn a_damaged_store_is_rebuilt() {
    type Damage = fn(&Path);
    let damages: [(&str, Damage); 4] = [
        ("deleted", |store| fs::remove_dir_all(store).unwrap()),
        ("truncated", |store| fs::File::options().write(true).open(store.join("db")).unwrap().set_len(4096).unwrap()),
        ("emptied", |store| {
            fs::remove_dir_all(store).unwrap();
            fs::create_dir(store).unwrap();
        }),
        ("garbage", |store| {
            let db = store.join("db");
            let mut bytes = fs::read(&db).unwrap();
            bytes.iter_mut().skip(100).step_by(97).for_each(|byte| *byte ^= 0x55);
            fs::write(&db, bytes).unwrap();
        }),
    ];
    for (name, damage) in damages {
        let dir = tempfile::tempdir().unwrap();
        let mut opened = run(dir.path());
        flush(&mut opened);
        opened.store.close().unwrap();
        let store = opened.store.folder().to_owned();
        drop(opened);
        damage(&store);
        let opened = open(&settings(dir.path(), "boot-1")).unwrap();
        assert!(opened.rebuilt.is_some(), "{name}");
        assert_holds(&opened, 60);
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
fn files_are_deleted_in_the_order_of_the_list() {
    let dir = tempfile::tempdir().unwrap();
    drop(run(dir.path()));
    let opened = open(&settings(dir.path(), "boot-2")).unwrap();
    assert!(space::hold_ballast(&opened.disk, 1 << 20).unwrap());
    let free = || Some(space::free_space(&opened.disk, SNAP_DIR).unwrap());
    let freed: Vec<_> = std::iter::from_fn(|| free().filter(|freed| *freed != space::Freed::Nothing)).collect();
    assert!(matches!(freed[0], space::Freed::Aside(1..)), "{freed:?}");
    assert!(freed[1..freed.len() - 1].iter().all(|freed| matches!(freed, space::Freed::Older { trim: 40, .. })));
    assert_eq!(freed.last(), Some(&space::Freed::Ballast(1 << 20)), "with the bytes that it held");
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
