//! A single member with damaged files: an export uses every intact copy, and names what has none.

use super::*;
use mechi_harness::size;
use std::collections::{BTreeSet, HashMap};
use std::os::unix::fs::FileExt;

/// Key `n` is written once, at revision `n + 2`.
const KEYS: u64 = 700;

const VALUE_BYTES: usize = 4_000;

/// The first byte of each value.
const MARK: u8 = 0xa7;

/// A stopped member with a database, and a trimmed WAL that has only the last keys.
struct Stopped {
    server: Server,
    /// The values, which do not compress, and their keys, by their first eight bytes.
    values: HashMap<Vec<u8>, (u64, Vec<u8>)>,
}

impl Stopped {
    async fn new(is_killed: bool) -> Self {
        let (server, mut client) = Server::mechi(&[SMALL_LOG]).connected().await;
        let (mut values, mut older) = (HashMap::new(), 0);
        for n in 0..KEYS {
            let value = [vec![MARK], Rng::new(n).bytes(VALUE_BYTES)].concat();
            assert_eq!(client.put(format!("key/{n}"), value.clone()).await.expect("puts"), n as i64 + 2);
            values.insert(value[..8].to_vec(), (n, value));
            if n == 300 {
                snapshot(&server).await;
                older = snapshot_index(&server);
            }
        }
        until("the newer snapshot", async || snapshot_index(&server) > older).await;
        if is_killed {
            server.must_kill()
        } else {
            server.must_stop()
        }
        Self { server, values }
    }

    /// The keys whose values a file has, with their offsets.
    fn find(&self, path: &Path) -> Vec<(u64, usize)> {
        let bytes = fs::read(path).expect("reads");
        let (mut found, mut at) = (Vec::new(), 0);
        while at + 8 <= bytes.len() {
            if bytes[at] == MARK
                && let Some((n, value)) = self.values.get(&bytes[at..at + 8])
                && bytes[at..].starts_with(value)
            {
                found.push((*n, at));
                at += VALUE_BYTES;
            }
            at += 1;
        }
        found
    }

    /// The files of the WAL and the database, below the data directory.
    fn files(&self) -> Vec<PathBuf> {
        let data = self.server.data_dir();
        let is_data = |path: &PathBuf| {
            ["wal", "store-v5"].iter().any(|it| path.starts_with(Path::new("member").join(it)))
                && !name(path).ends_with(".free")
                && fs::metadata(data.join(path)).is_ok_and(|about| about.is_file() && about.len() > 0)
        };
        let all = files::walk(&data, |_, _| ()).into_keys();
        all.map(|path| path.strip_prefix(&data).unwrap_or(&path).to_owned()).filter(is_data).collect()
    }

    /// Flips two bits, which no CRC corrects, in each copy of key `n`'s value whose file has this text in its path;
    /// there must be one.
    fn flip(&self, n: u64, text: &str) {
        let files = self.files().into_iter().filter(|path| path.to_string_lossy().contains(text));
        let paths = files.map(|path| self.server.data_dir().join(path));
        let copies = paths.flat_map(|path| self.find(&path).into_iter().map(move |found| (path.clone(), found)));
        let copies: Vec<_> = copies.filter(|(_, (key, _))| *key == n).collect();
        assert!(!copies.is_empty(), "no file {text:?} has key {n}");
        copies.iter().for_each(|(path, (_, at))| (100..102).for_each(|n| files::flip(path, *at as u64 + n)));
    }

    /// Exports a directory; returns the command's outcome, and the keys that the file has.
    fn export(&self, data: &Path, flags: &str) -> (Ran, BTreeSet<u64>) {
        let file = self.server.home.join("export.db");
        let ran = command::mechi(&format!("export {} --data-dir={} {flags}", file.display(), data.display()));
        assert_eq!(ran.is_done, file.exists(), "{}", ran.said);
        let keys = if ran.is_done { self.find(&file).into_iter().map(|(n, _)| n).collect() } else { BTreeSet::new() };
        let _ = fs::remove_file(file);
        (ran, keys)
    }

    /// Checks that an export and a start have every key.
    async fn has_lost_nothing(&self) {
        let (ran, keys) = self.export(&self.server.data_dir(), "");
        assert_eq!(keys.len() as u64, KEYS, "{}", ran.said);
        for _ in 0..2 {
            self.server.spawn().expect("starts");
            // A member that meets a damaged value restarts itself.
            let found = self.server.call(async |mut client| client.all().await).await.kvs;
            assert_eq!(found.len() as u64, KEYS);
            assert!(found.iter().all(|kv| self.values.get(&kv.value[..8]).is_some_and(|(_, it)| *it == kv.value)));
            self.server.must_kill();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flipped_bits_in_the_wal_beside_an_intact_database_lose_nothing() {
    let stopped = Stopped::new(false).await;
    stopped.flip(650, "wal/");
    stopped.has_lost_nothing().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flipped_bits_in_two_records_of_the_database_lose_nothing() {
    let stopped = Stopped::new(false).await;
    stopped.flip(10, "store-v5/");
    stopped.flip(200, "store-v5/");
    stopped.has_lost_nothing().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_takes_a_value_that_the_database_has_lost_from_the_wal() {
    let stopped = Stopped::new(false).await;
    let data = stopped.server.data_dir();
    stopped.flip(650, "store-v5/");
    stopped.files().iter().filter(|path| name(path) == "seal").for_each(|path| Harm::Delete.apply(&data.join(path)));

    let (ran, keys) = stopped.export(&data, "");
    assert!(keys.len() as u64 == KEYS && ran.said.contains("are damaged"), "{}", ran.said);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_names_a_record_without_an_intact_copy_and_saves_the_rest_only_when_told() {
    let stopped = Stopped::new(false).await;
    stopped.flip(10, "");
    let (data, line) = (stopped.server.data_dir(), r#"missing: revision 12, the value of "key/10""#);
    assert_eq!(stopped.export(&data, "").1.len() as u64, KEYS, "the database's parity has the record");
    stopped.files().iter().filter(|path| name(path) == "seal").for_each(|path| Harm::Delete.apply(&data.join(path)));
    let (refused, _) = stopped.export(&data, "");
    assert!(!refused.said.contains("--without-log"), "no older state is complete: {}", refused.said);
    refused.fails_with(line);
    let (ran, keys) = stopped.export(&data, "--allow-loss");
    assert_eq!(ran.said.lines().filter(|it| it.starts_with("missing")).collect::<Vec<_>>(), [line]);
    assert_eq!(keys, (0..KEYS).filter(|n| *n != 10).collect());
}

/// Whether a line of an export says that this revision may be missing.
fn names(line: &str, revision: u64) -> bool {
    let numbers: Vec<u64> = line.split([' ', ',']).filter_map(|word| word.parse().ok()).collect();
    match line.strip_prefix("missing: ").unwrap_or_default().split(' ').next() {
        Some("revision") => numbers[0] == revision,
        Some("revisions") => (numbers[0]..=numbers[1]).contains(&revision),
        Some("entry" | "entries") => line.contains("after revision") && numbers.last() < Some(&revision),
        Some("whatever") => true,
        _ => false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_two_random_damages_every_record_with_an_intact_copy_is_exported_and_every_other_named() {
    let bases = [Stopped::new(false).await, Stopped::new(true).await].map(|stopped| {
        let with_keys = |path: PathBuf| (stopped.find(&stopped.server.data_dir().join(&path)), path);
        let mut files: Vec<_> = stopped.files().into_iter().map(with_keys).collect();

        // A request in the WAL does not say its revision, so it is no copy of a record that the database has.
        let is_wal = |path: &Path| path.starts_with("member/wal");
        let stored = files.iter().filter(|(_, path)| !is_wal(path)).flat_map(|(keys, _)| keys);
        let stored: BTreeSet<u64> = stored.map(|(n, _)| *n).collect();
        for (keys, _) in files.iter_mut().filter(|(_, path)| is_wal(path)) {
            keys.retain(|(n, _)| !stored.contains(n));
        }
        (files, stopped)
    });
    let mut wrong = Vec::new();
    for seed in size::seeds(12, 50) {
        let (mut rng, (files, stopped)) = (Rng::new(seed), &bases[seed as usize % 2]);
        let (data, mut files) = (stopped.server.home.join("damaged"), files.clone());
        files::copy(&stopped.server.data_dir(), &data);
        // Files with records are drawn more often than the small ones.
        files.sort_by_cached_key(|(keys, _)| rng.below(if keys.is_empty() { 1_000 } else { 300 }));
        let mut harm = |(keys, path): &(Vec<(u64, usize)>, PathBuf)| {
            let file = fs::File::options().write(true).open(data.join(path)).expect("opens");
            // A segment ends with zeros.
            let end = keys.last().map_or(file.metadata().expect("is there").len(), |(_, at)| (at + 4_096) as u64);
            let at = rng.below(end.min(file.metadata().expect("is there").len()));
            let how = *rng.pick(&["flip", "flip", "flip", "zero", "truncate", "delete"]);
            match how {
                "flip" => files::flip(&data.join(path), at),
                "zero" => file.write_all_at(&[0; 4_096], at / 4_096 * 4_096).expect("writes"),
                "truncate" => file.set_len(at).expect("cuts"),
                _ => fs::remove_file(data.join(path)).expect("removes"),
            }
            let mut left = if how == "delete" { Vec::new() } else { stopped.find(&data.join(path)) };
            left.retain(|found| keys.contains(found));
            // A frame of the database that was cut has lost its CRC, and no later frame has those of its records.
            let is_torn = how == "truncate" && path.starts_with("member/store-v5");
            left.retain(|(_, found)| !is_torn || found + mechi_core::limits::BLOCK_BYTES_MAX < at as usize);
            (format!("{how} {} at {at}", path.display()), left)
        };
        let (harms, left): (Vec<_>, Vec<_>) = files[..2].iter().map(&mut harm).unzip();
        let left = left.concat();
        let intact: BTreeSet<u64> = files[2..].iter().flat_map(|(keys, _)| keys).chain(&left).map(|it| it.0).collect();
        let (ran, exported) = stopped.export(&data, "--allow-loss");
        let lost: Vec<_> = intact.difference(&exported).collect();
        let is_unnamed = |n: &u64| !exported.contains(n) && !ran.said.lines().any(|line| names(line, n + 2));
        let unnamed: Vec<_> = (0..KEYS).filter(is_unnamed).collect();
        if !lost.is_empty() || !unnamed.is_empty() {
            let [lost, unnamed] = [(lost.len(), lost.first().copied()), (unnamed.len(), unnamed.first())];
            wrong.push(format!("seed {seed}, {harms:?}: lost {lost:?}, not named {unnamed:?}\n{}", ran.said));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_is_ahead_of_an_old_or_lost_wal_is_kept_by_a_start_and_used_by_an_export() {
    let stopped = Stopped::new(false).await;
    let (server, data) = (&stopped.server, stopped.server.data_dir());
    let (wal, old) = (data.join("member/wal"), server.home.join("old-wal"));
    files::copy(&wal, &old);
    server.spawn().expect("starts");
    server.client().await.delete("key/0").await.expect("deletes");
    server.must_stop();
    files::copy(&old, &wal);
    for _ in 0..2 {
        server.refuses("but the database has entry");
    }
    stopped.export(&data, "").0.fails_with("missing: whatever the WAL had after entry");
    assert_eq!(stopped.export(&data, "--allow-loss").1, (0..KEYS).collect(), "the history has the deleted value");
    fs::remove_dir_all(wal).expect("removes");
    assert!(stopped.export(&data, "--allow-loss").0.ok().contains(&format!("exported {} keys", KEYS - 1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_file_vouched_the_export_of_a_killed_member_says_that_the_end_may_be_missing() {
    let stopped = Stopped::new(true).await;
    let data = stopped.server.data_dir();
    Harm::Delete.apply(&data.join("member/wal/vouched"));
    stopped.export(&data, "").0.fails_with("missing: whatever the WAL had after entry");
    assert_eq!(stopped.export(&data, "--allow-loss").1.len() as u64, KEYS);
}
