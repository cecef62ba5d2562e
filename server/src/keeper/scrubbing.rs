//! The scrubber: reads all files again and again, at a bounded rate, so that damage is found while another file still
//! has the data. A pass checks the small files, and those large ones that the ledger calls due.
//!
//! It runs on the keeper's thread, so no snapshot is replaced under it. The WAL is trimmed by another thread, which therefore
//! has the last word on whether a segment that failed its check is damaged or just gone.

use super::scrub_ledger::Ledger;
use super::worker::{POLL_INTERVAL, Work};
use crate::limits::{SCRUB_BYTES_PER_SECOND, SCRUB_PAUSE, SCRUB_REST_SPEEDUP, SCRUB_STEP_BYTES_MIN};
use crate::pipeline::wal_stage::{Retired, Survey};
use crate::storage::damage::is_evidence;
use crate::storage::recovery::small_files::SmallFile;
use crate::storage::recovery::{Audit, SNAP_DIR, WAL_DIR, identity};
use crate::storage::store::Database;
use mechi_core::disk::{self, Disk, join};
use mechi_core::keeper::{Host, Pause};
use mechi_core::limits::FILE_PIECE_BYTES;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::Damage;
use mechi_core::snapshot::chunk::Chunk;
use mechi_core::wal::SegmentCheck;
use mechi_core::wal::inspect::VOUCHED;
use std::collections::{BTreeSet, VecDeque};
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

/// The folder with all files of a member.
const MEMBER: &str = "member";

/// Frames of the database that one step checks.
const STEP_FRAMES: usize = 8;

/// While apply waits for memory, the scrubber reads this many times more slowly.
const PRESSED_SLOWDOWN: u32 = 4;

/// The scrubber's progress.
#[derive(Default)]
pub(super) struct Scrubber {
    /// The pause before its next step; there is none before [`Work::begin_scrubbing`].
    pub(super) pause: Pause,
    pub(super) small_files: Vec<SmallFile>,
    /// Device and inode of the member's folder; `None` while the scrubber is off.
    folder: Option<(u64, u64)>,
    /// The rest of this pass.
    steps: VecDeque<Step>,
    /// Whether a pass has ended.
    has_passed: bool,
    ledger: Ledger,
}

impl Scrubber {
    pub(super) fn new(period: Duration) -> Self {
        Self { ledger: Ledger::new(period), ..Self::default() }
    }
}

enum Step {
    Small(SmallFile),
    Manifest(String),
    Chunk(Chunk),
    AskForSegments,
    AwaitSegments(Receiver<Survey>),
    UncacheSegment(SegmentCheck),
    Segment(SegmentCheck),
    /// A segment has failed its check.
    AwaitRetired(Damage, Receiver<Retired>),
    Checkpoint,
    /// A generation of the database, from this frame on.
    Generation(u64, usize),
    End,
}

impl Work {
    /// Reports the damage that the start has found, and plans the first pass.
    pub(super) fn begin_scrubbing(&mut self, audit: Audit) {
        self.scrubber.small_files.extend(audit.small_files);
        self.scrubber.folder = self.member_folder().ok();
        if self.scrubber.folder.is_some() {
            self.scrubber.pause.begin(self.hooks.now(), SCRUB_PAUSE);
        }
        for damage in audit.repaired {
            self.keeper.rewritten(&self.hooks, &damage, Ok(()));
        }
        audit.snapshots.into_iter().for_each(|damage| self.keeper.replace_by_snapshot(&self.hooks, damage, 0));
    }

    /// Does one step, unless it is too early. While apply waits for memory, the pauses are longer.
    pub(super) fn step_scrub(&mut self) -> Result<(), Fatal> {
        if self.scrubber.folder.is_none() || self.scrubber.pause.is_on(self.hooks.now()) {
            return Ok(());
        }
        let is_pressed = self.hooks.state.read().mvcc.resident_bytes() > self.keeper.budget().ceiling();
        // The first pass reads all that the member has, and later ones mostly what it has just written.
        let speedup = if self.scrubber.has_passed && self.is_resting() { SCRUB_REST_SPEEDUP } else { 1 };
        let time = |bytes: u64| {
            let time = Duration::from_secs_f64(bytes.max(SCRUB_STEP_BYTES_MIN) as f64 / SCRUB_BYTES_PER_SECOND as f64);
            if is_pressed { time * PRESSED_SLOWDOWN } else { time / speedup }
        };
        let pause = if !self.owns_folder() {
            POLL_INTERVAL
        } else {
            match self.scrubber.steps.pop_front() {
                None => {
                    self.plan_pass();
                    time(0)
                }
                Some(step @ Step::End) => time(self.scrub(step)?) + SCRUB_PAUSE,
                Some(step) => time(self.scrub(step)?),
            }
        };
        self.scrubber.pause.begin(self.hooks.now(), pause);
        Ok(())
    }

    fn plan_pass(&mut self) {
        let (Scrubber { steps, ledger, small_files, .. }, now) = (&mut self.scrubber, self.hooks.now());
        ledger.begin_pass();
        steps.extend(small_files.iter().cloned().map(Step::Small));
        let mut planned = BTreeSet::new();
        let mut is_due = |name: String| {
            let path = self.hooks.disk.resolve(&join(SNAP_DIR, &name));
            planned.insert(name) && ledger.is_due(path, 0, now)
        };
        for manifest in self.keeper.snapshots().iter().rev() {
            steps.extend(is_due(manifest.name()).then(|| Step::Manifest(manifest.name())));
            steps.extend(manifest.chunks.iter().filter(|chunk| is_due(chunk.name())).copied().map(Step::Chunk));
        }
        steps.extend([Step::AskForSegments, Step::Checkpoint]);
        let Database { catalog, store } = &*self.hooks.database;
        let sizes: Vec<_> = catalog.read().generations().map(|it| (it.id(), it.stored_bytes())).collect();
        let due = sizes.into_iter().filter(|(id, bytes)| ledger.is_due(store.file_of(*id), *bytes, now));
        steps.extend(due.map(|(id, _)| Step::Generation(id, 0)));
        steps.push_back(Step::End);
    }

    fn distrust(&mut self, path: &str) {
        self.scrubber.ledger.distrust(&self.hooks.disk.resolve(path));
    }

    /// Checks some frames of a generation, unless a merge has replaced it; returns their bytes.
    fn scrub_generation(&mut self, id: u64, first: usize) -> Result<u64, Fatal> {
        let database = self.hooks.database.clone();
        let catalog = database.catalog.read();
        let Some(generation) = catalog.generations().find(|generation| generation.id() == id) else { return Ok(0) };
        let mut bytes = 0;
        for frame in first..first + STEP_FRAMES {
            match generation.check(&database.store, frame)? {
                Some(Ok(_)) if frame == 0 && database.store.is_deleted(id) => {
                    self.keeper.merge_damaged(
                        &self.hooks,
                        id,
                        Fatal::EngineLost(format!("the file of generation {id} was deleted")),
                    );
                    return Ok(bytes);
                }
                Some(Ok(checked)) => bytes += checked,
                Some(Err(error)) => {
                    self.keeper.merge_damaged(&self.hooks, id, error);
                    return Ok(bytes);
                }
                None => return Ok(bytes),
            }
        }
        self.scrubber.steps.push_front(Step::Generation(id, first + STEP_FRAMES));
        Ok(bytes)
    }

    /// Does a step; returns the bytes that it has read.
    fn scrub(&mut self, step: Step) -> Result<u64, Fatal> {
        let disk = self.hooks.disk.clone();
        match step {
            Step::Small(file) => self.scrub_small(&file),
            Step::Manifest(name) => {
                if !self.keeper.check_manifest(&self.hooks, &name) {
                    self.distrust(&join(SNAP_DIR, &name));
                }
            }
            Step::Chunk(chunk) => {
                if !self.keeper.check_chunk(&self.hooks, &chunk) {
                    self.distrust(&join(SNAP_DIR, &chunk.name()));
                }
                return Ok(chunk.file_bytes.into());
            }
            Step::AskForSegments => {
                // The WAL's thread checks this file, and then finds it in the page cache instead of waiting for the disk.
                let path = join(WAL_DIR, VOUCHED);
                disk.uncache(&path);
                let _ = disk.open(&path).and_then(|file| disk::File::read_at(&file, &mut vec![0; FILE_PIECE_BYTES], 0));
                self.keeper.restore_folder(WAL_DIR);
                self.scrubber.steps.push_front(Step::AwaitSegments(self.hooks.wal.survey()));
            }
            Step::AwaitSegments(response) => match response.try_recv() {
                Ok(survey) => self.surveyed(survey),
                Err(TryRecvError::Empty) => self.scrubber.steps.push_front(Step::AwaitSegments(response)),
                Err(TryRecvError::Disconnected) => {}
            },
            Step::UncacheSegment(check) => {
                disk.uncache_beginning(&join(WAL_DIR, &check.name()), check.bytes_left());
                self.scrubber.steps.push_front(Step::Segment(check));
            }
            Step::Segment(check) => return Ok(self.scrub_segment(check)),
            Step::AwaitRetired(damage, response) => match response.try_recv() {
                Ok(Retired::NeedsSnapshot(index)) => self.keeper.replace_by_snapshot(&self.hooks, damage, index),
                Ok(Retired::Full(error)) => self.keeper.not_repaired(&self.hooks, &damage, &error),
                Ok(Retired::Trimmed) | Err(TryRecvError::Disconnected) => {}
                Err(TryRecvError::Empty) => self.scrubber.steps.push_front(Step::AwaitRetired(damage, response)),
            },
            Step::Checkpoint => {
                if let Some((path, bytes)) = self.hooks.database.store.checkpoint_file() {
                    let length = bytes.len() as u64;
                    self.scrub_small(&SmallFile::new(path, bytes));
                    return Ok(length);
                }
            }
            Step::Generation(id, frame) => return self.scrub_generation(id, frame),
            Step::End => {
                self.scrubber.has_passed = true;
                self.hooks.metrics.mechi.scrub_passes_total.inc();
            }
        }
        Ok(0)
    }

    fn scrub_small(&mut self, file: &SmallFile) {
        let error = match file.check(&self.hooks.disk) {
            Ok(()) => return self.keeper.forget_damage(|path| path == file.path),
            Err(error) if is_evidence(&error) => error,
            Err(_) => return,
        };
        self.keeper.restore_folder(disk::parent(&file.path));
        let written = file.rewrite(&self.hooks.disk);
        if let Some(newest) = self.keeper.snapshots().last().filter(|_| file.path == identity::PATH) {
            identity::mark_level(&self.hooks.disk, newest.meta.feature_level);
        }
        self.keeper.rewritten(&self.hooks, &Damage { path: file.path.clone(), error }, written);
    }

    fn surveyed(&mut self, survey: Survey) {
        // A segment that could not be retired may have been trimmed since.
        let mut failing: BTreeSet<_> = survey.segments.iter().map(|check| join(WAL_DIR, &check.name())).collect();
        failing.extend(self.scrubber.small_files.iter().map(|file| file.path.clone()));
        if let Some((error, written)) = survey.vouched {
            let path = join(WAL_DIR, VOUCHED);
            failing.insert(path.clone());
            self.keeper.rewritten(&self.hooks, &Damage { path, error }, written);
        }
        self.keeper.forget_damage(|path| path.starts_with(WAL_DIR) && !failing.contains(path));
        // The newest first: only there can damage hide entries that no snapshot has.
        for check in survey.segments {
            let path = self.hooks.disk.resolve(&join(WAL_DIR, &check.name()));
            if self.scrubber.ledger.is_due(path, check.bytes_left(), self.hooks.now()) {
                self.scrubber.steps.push_front(Step::UncacheSegment(check));
            }
        }
    }

    fn scrub_segment(&mut self, mut check: SegmentCheck) -> u64 {
        let (path, before) = (join(WAL_DIR, &check.name()), check.bytes_left());
        if self.keeper.awaits_snapshot(&path) {
            return 0;
        }
        let file = self.hooks.disk.open_without_readahead(&path).map_err(disk::fatal("read WAL"));
        let checked = file.and_then(|file| check.step(&file));
        let bytes = before - check.bytes_left();
        if checked.is_err() {
            self.distrust(&path);
        }
        match checked {
            Ok(()) if check.bytes_left() > 0 => self.scrubber.steps.push_front(Step::Segment(check)),
            Err(error) if is_evidence(&error) => {
                self.keeper.restore_folder(WAL_DIR);
                let response = self.hooks.wal.retire(check.segment());
                self.scrubber.steps.push_front(Step::AwaitRetired(Damage { path, error }, response));
            }
            Ok(()) | Err(_) => {}
        }
        bytes
    }

    /// Whether the member's folder is still the one that was opened. After it was moved, its path may lead to the files of another
    /// member, which must not be repaired; the process ends then.
    fn owns_folder(&mut self) -> bool {
        let error = match self.member_folder() {
            Ok(found) if Some(found) == self.scrubber.folder => {
                self.keeper.forget_damage(|path| path == MEMBER);
                return true;
            }
            Ok(_) => std::io::Error::other("another folder has taken its place"),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => error,
            Err(error) => {
                let damage =
                    Damage { path: MEMBER.to_owned(), error: disk::fatal("list the member's directory")(error) };
                self.keeper.not_repaired(
                    &self.hooks,
                    &damage,
                    &std::io::Error::other("check disk, mount and permissions"),
                );
                return false;
            }
        };
        // The next start would not find the writes that this member acknowledged from here on.
        (self.hooks.fatal)(&disk::fatal("the data directory was moved or removed; if it was moved, move it back")(
            error,
        ));
        false
    }

    fn member_folder(&self) -> std::io::Result<(u64, u64)> {
        std::fs::metadata(self.hooks.disk.resolve(MEMBER)).map(|found| (found.dev(), found.ino()))
    }
}
