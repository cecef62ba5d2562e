//! Random damage to [aged](super::aged) stores. A real start and a real export are judged by the model alone.
//!
//! - W1: a start serves the acknowledged state with its history, or refuses.
//! - W2: an export that exits with 0 has that state and history.
//! - W3: `--allow-loss` saves the rest, and lists every key that differs.
//! - W4: an export and a refused start change no file.
//! - W5: damage to the database alone loses nothing, if it is of single sectors or the WAL was never trimmed.
//!
//! No reader can notice a WAL whose end is gone together with all record of it. An earlier state then passes, but none
//! from before what an undamaged file has seen. `MECHI_TEST_SEED` repeats one store.

use super::aged::{Aged, Change, Moment, age, live_at};
use super::*;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use mechi_etcd::database::Seen;
use mechi_etcd::schema;
use mechi_harness::cluster::shim::{self, BadPages};
use mechi_harness::{size, wait};
use prost::Message;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::time::Duration;

/// Stores that are judged at once. A refused member mostly waits for peers.
const THREADS: usize = 6;

/// Seeds in which a sector of the database stays unreadable after it is written again.
const LASTING_BAD_SECTORS: [u64; 2] = [426, 440];

const WAL: &str = "member/wal";
const VOUCHED: &str = "member/wal/vouched";
const DATABASE: &str = "member/store-v5";

#[test]
fn no_start_and_no_export_takes_a_damaged_store_for_whole() {
    let home = tempfile::tempdir().expect("a folder");
    let library = shim::build(home.path()).expect("compiles");
    let seeds =
        Mutex::new(size::seeds(18, 2_000).chain(LASTING_BAD_SECTORS.into_iter().filter(|_| size::has_usual_seeds())));
    let next_seed = || seeds.lock().expect("no panic while locked").next();

    let violations = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let case = Case::new(seed, &library);
                    for verdict in [case.judge_export(), case.judge_start()] {
                        match verdict {
                            Ok(outcome) => println!("seed {seed}: {outcome}"),
                            Err(violation) => {
                                let report = format!("seed {seed}: {violation:#}\n{:?}", case.damages);
                                println!("{report}");
                                violations.lock().expect("no panic while locked").push(seed);
                            }
                        }
                    }
                }
            });
        }
    });
    let violations = violations.into_inner().expect("no panic while locked");
    assert!(violations.is_empty(), "these seeds violate a rule: {violations:?}");
}

/// What has happened to a file or a folder, with the offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    Changed(u64),
    Zeroed(u64),
    Unreadable(u64),
    Truncated(u64),
    Missing,
    /// It is as at the moment with this number.
    Earlier(usize),
}

/// A stopped member with a damaged directory.
struct Case {
    server: Server,
    aged: Aged,
    damages: Vec<(PathBuf, Damage)>,
    /// The files after the damage.
    files: Moment,
    _bad_pages: BadPages,
}

impl Case {
    fn new(seed: u64, library: &Path) -> Self {
        let mut rng = Rng::new(seed);
        let mut server = Server::mechi(&["--unsafe-no-fsync"]).started();
        server.must_kill();
        let data_dir = server.data_dir();
        let aged = age(&data_dir, &mut rng);

        let mut bad_pages = BadPages::default();
        let mut damages = Vec::new();
        // Data is lost only where several copies are, so most damages take the folders in turn.
        let folders = [WAL, DATABASE, DATABASE, WAL, DATABASE];
        let first = rng.below(5) as usize;
        for number in 0..=rng.below(5) as usize {
            let folder = if rng.chance(75) { folders[(first + number) % 5] } else { *rng.pick(&folders) };
            let (path, damage) = draw(&data_dir, folder, aged.moments.len(), &mut rng);
            inflict(&data_dir, &path, damage, &aged.moments, &mut bad_pages);
            damages.push((path, damage));
        }
        server.env = bad_pages.env(library).into();
        Self { server, aged, damages, files: file_contents(&data_dir), _bad_pages: bad_pages }
    }

    fn judge_export(&self) -> Result<&'static str> {
        let (ran, file) = export(&self.server, &[]);
        self.check_unchanged().context("W4: the export")?;
        if ran.is_done {
            self.check_whole(&file).with_context(|| format!("W2: the export exits with 0: {}", ran.said))?;
            return Ok("exported");
        }
        ensure!(!self.must_survive(), "W5: the export fails: {}", ran.said);

        let (ran, file) = export(&self.server, &["--allow-loss"]);
        ensure!(ran.is_done, "W3: --allow-loss fails: {}", ran.said);
        let saved = live_at(&read_changes(&file)?, i64::MAX);
        let truth = live_at(&self.aged.model.changes, i64::MAX);
        let keys: BTreeSet<&Bytes> = saved.keys().chain(truth.keys()).collect();
        for key in keys.into_iter().filter(|key| saved.get(*key) != truth.get(*key)) {
            let last = self.aged.model.changes.iter().rfind(|change| change.key == key).expect("a key was written");
            let is_listed = ran.said.lines().any(|line| lists(line, last));
            let is_unnoticeable = last.revision > self.least_revision();
            ensure!(
                is_listed || is_unnoticeable,
                "W3: {key:?} of revision {} is not listed: {}",
                last.revision,
                ran.said
            );
        }
        Ok("exported with a list of losses")
    }

    fn judge_start(&self) -> Result<&'static str> {
        let server = &self.server;
        let file = server.home.join("served.db");
        server.spawn_only()?;
        // A member that meets a damaged value restarts itself, and may refuse then.
        let exit = wait::blocking_within(wait::SOON, || {
            if let Ok(status) = server.wait_exit(Duration::ZERO) {
                return Some(Some(status));
            }
            let serves = http_get(&server.endpoint(), "/health").is_ok_and(|(code, _)| code == 200);
            (serves && server.mechictl(&format!("snapshot save {}", file.display())).is_done).then_some(None)
        })
        .with_context(|| format!("W1: it neither serves nor ends: {}", server.log_tail()))?;

        let Some(status) = exit else {
            self.check_whole(&file).with_context(|| format!("W1: the start serves: {}", server.log_tail()))?;
            return Ok("served");
        };
        ensure!(status.code() == Some(1), "W1: the start ends with {status}: {}", server.log_tail());
        ensure!(!self.must_survive(), "W5: the start is refused: {}", server.log_tail());
        if !server.log().contains("opened the data directory") {
            self.check_unchanged().with_context(|| format!("W4: the refused start: {}", server.log_tail()))?;
        }
        Ok("refused")
    }

    /// Compares the state and the history in a snapshot file with the model's.
    fn check_whole(&self, file: &Path) -> Result<()> {
        let model = &self.aged.model;
        let mut found = read_changes(file)?;
        let revision = found.last().map_or(1, |change| change.revision);
        let least = self.least_revision();
        ensure!((least..=model.revision()).contains(&revision), "it has revision {revision}, and not {least}");

        // A record without a key only carries the revision.
        found.retain(|change| !change.key.is_empty());
        let compacted = model.compact_revision.min(revision);
        ensure!(live_at(&found, compacted) == live_at(&model.changes, compacted), "the keys at {compacted} differ");

        let is_history = |change: &&Change| change.revision > compacted && change.revision <= revision;
        let wanted = model.changes.iter().filter(is_history);
        ensure!(found.iter().filter(is_history).eq(wanted), "the history after {compacted} differs");
        Ok(())
    }

    /// The lowest revision that may pass for the newest.
    fn least_revision(&self) -> i64 {
        let damages_of = |file: &Path| -> Vec<Damage> {
            self.damages.iter().filter(|(path, _)| file.starts_with(path)).map(|(_, damage)| *damage).collect()
        };
        // After a clean stop, the WAL records its end itself, and a start does without the file `vouched`.
        let forgets =
            |damage: &Damage| matches!(damage, Damage::Earlier(_) | Damage::Zeroed(_)) || self.aged.was_closed;
        let has_lost_record = damages_of(Path::new(VOUCHED)).iter().any(forgets);
        let has_lost_batches =
            self.damages.iter().any(|(path, _)| name(path).ends_with(".wal") || Path::new(WAL).starts_with(path));
        if !has_lost_record || !has_lost_batches {
            return self.aged.model.revision();
        }

        let intact = self.aged.witnesses.iter().filter(|(file, _)| damages_of(file).is_empty());
        intact.map(|(_, revision)| *revision).max().unwrap_or(1)
    }

    fn must_survive(&self) -> bool {
        let is_of_sector =
            |damage: &Damage| matches!(damage, Damage::Changed(_) | Damage::Zeroed(_) | Damage::Unreadable(_));
        // The two files of the checkpoint stand in for each other, and a seal for its own generation only.
        let folders: BTreeSet<_> = self.damages.iter().map(|(path, _)| path.parent()).collect();
        let files: BTreeSet<_> = self.damages.iter().map(|(path, _)| path).collect();
        let can_heal = folders.len() == files.len() && self.damages.iter().all(|(_, damage)| is_of_sector(damage));

        self.damages.iter().all(|(path, _)| path.starts_with(DATABASE)) && (can_heal || !self.aged.was_trimmed)
    }

    fn check_unchanged(&self) -> Result<()> {
        let now = file_contents(&self.server.data_dir());
        match now.keys().chain(self.files.keys()).find(|path| now.get(*path) != self.files.get(*path)) {
            Some(path) => bail!("{} has changed", path.display()),
            None => Ok(()),
        }
    }
}

/// Draws a damage in or of a `folder`, and the path that it hits.
fn draw(data_dir: &Path, folder: &str, moments: usize, rng: &mut Rng) -> (PathBuf, Damage) {
    let earlier = Damage::Earlier(rng.below(moments as u64) as usize);
    let mut files: Vec<_> = file_contents(&data_dir.join(folder)).into_iter().collect();
    files.retain(|(path, bytes)| !bytes.is_empty() && !name(path).ends_with(".free"));
    match rng.below(40) {
        0 => return ("member".into(), earlier),
        1 => return (folder.into(), Damage::Missing),
        2..8 => return (folder.into(), earlier),
        _ if files.is_empty() => return (folder.into(), earlier),
        _ => {}
    }

    // Large files are hit more often, and only where they have content.
    let (path, bytes) = [rng.pick(&files), rng.pick(&files)].into_iter().max_by_key(|file| file.1.len()).expect("two");
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64 + 1;
    let offset = if rng.chance(30) { used - 1 - rng.below(used.min(8_000)) } else { rng.below(used) };
    let damages = [
        Damage::Changed(offset),
        Damage::Zeroed(offset),
        Damage::Unreadable(offset),
        Damage::Truncated(offset),
        Damage::Missing,
        earlier,
    ];
    (Path::new(folder).join(path), *rng.pick(&damages))
}

fn inflict(data_dir: &Path, path: &Path, damage: Damage, moments: &[Moment], bad_pages: &mut BadPages) {
    let full = data_dir.join(path);
    let open = || fs::File::options().write(true).open(&full).expect("opens");
    let remove = || match fs::metadata(&full) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(&full).expect("removes"),
        Ok(_) => fs::remove_file(&full).expect("removes"),
        Err(_) => {}
    };

    match damage {
        Damage::Changed(offset) => {
            files::flip(&full, offset);
            // A checksum can correct one bit, but not two.
            if offset % 2 == 1 {
                files::flip(&full, offset - 1);
            }
        }
        Damage::Zeroed(offset) => {
            let page = offset / 4_096 * 4_096;
            let bytes = (fs::metadata(&full).expect("is there").len() - page).min(4_096);
            open().write_all_at(&vec![0; bytes as usize], page).expect("writes");
        }
        Damage::Unreadable(offset) => bad_pages.add(&full, offset).expect("opens"),
        Damage::Truncated(offset) => open().set_len(offset).expect("cuts"),
        Damage::Missing => remove(),
        Damage::Earlier(moment) => {
            remove();
            for (file, bytes) in moments[moment].iter().filter(|(file, _)| file.starts_with(path)) {
                let file = data_dir.join(file);
                fs::create_dir_all(file.parent().expect("it is in a folder")).expect("creates");
                fs::write(file, bytes).expect("writes");
            }
        }
    }
}

/// All changes in a snapshot file, in order.
fn read_changes(file: &Path) -> Result<Vec<Change>> {
    let (database, _) = mechi_etcd::snapshot::open(file)?;
    let bucket = database.bucket(schema::KEY)?.context("it has no keys")?;
    let mut entries = database.entries(&bucket);
    let mut seen = Seen::default();

    let mut changes = Vec::new();
    while let Some(entry) = entries.next(&mut seen)? {
        let revision = schema::Revision::decode(entry.key).context("a key is no revision")?;
        let put = KeyValue::decode(entry.value)?;
        changes.push(Change {
            revision: revision.main,
            key: put.key.clone(),
            put: (!revision.tombstone).then_some(put),
        });
    }
    Ok(changes)
}

/// Whether a line of an export's output names the key of a `change`, or revisions among which it is.
fn lists(line: &str, change: &Change) -> bool {
    if line.contains(&format!("\"{}\"", change.key.escape_ascii())) || line.starts_with("missing: whatever") {
        return true;
    }

    let numbers: Vec<i64> = line.split([' ', ',']).filter_map(|word| word.parse().ok()).collect();
    let (Some(first), Some(last)) = (numbers.first(), numbers.last()) else { return false };
    if line.contains("after revision") {
        return change.revision > *last;
    }
    let is_range = line.ends_with("with unknown keys");
    is_range && (*first..=*last).contains(&change.revision)
}
