//! The scrubber keeps rereading all files at a limited rate, so that damage is found while it can still be
//! repaired. Each pass checks all small files, and the large files that are due according to the [`Ledger`].
//!
//! A pass is a queue of short steps, each followed by a pause in proportion to the bytes that it has read. A step that
//! has more to do, or waits for the WAL's thread, puts its continuation at the front of the queue.
//!
//! The scrubber runs on the keeper's thread, so no generation is removed while it reads. But the WAL's thread may trim
//! a segment at any time. So when a segment fails its check, the scrubber asks that thread whether the segment is
//! damaged or was just trimmed.

use super::scrub_ledger::Ledger;
use super::worker::{POLL_INTERVAL, Worker};
use crate::limits::{SCRUB_BYTES_PER_SECOND, SCRUB_PAUSE, SCRUB_REST_SPEEDUP, SCRUB_STEP_BYTES_MIN};
use crate::pipeline::wal_stage::{Retired, Survey};
use crate::storage::damage::is_evidence;
use crate::storage::layout::{MEMBER_DIR, WAL_DIR};
use crate::storage::recovery::small_files::SmallFile;
use crate::storage::recovery::{Audit, free_space, replace};
use crate::storage::store::{Checked, Database};
use mechi_core::disk::Damage;
use mechi_core::disk::{self, Disk, join};
use mechi_core::keeper::{Host, Pause};
use mechi_core::limits::{FILE_PIECE_BYTES, STORE_SPARE_BYTES};
use mechi_core::outcome::Fatal;
use mechi_core::store::Store;
use mechi_core::wal::SegmentCheck;
use mechi_core::wal::inspect::VOUCHED;
use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

/// The number of frames of an unsealed generation that one step checks.
const STEP_FRAMES: usize = 8;

/// A missing seal is written once the disk has room for 1/n of its generation, which is twice the seal's size.
const SEAL_ROOM_FRACTION: u64 = 16;

/// While apply waits for memory, the scrubber reads this many times more slowly.
const SHORT_MEMORY_SLOWDOWN: u32 = 4;

/// The scrubber's progress.
#[derive(Default)]
pub(super) struct Scrubber {
    /// The pause before the next step.
    pub(super) pause: Pause,
    pub(super) small_files: Vec<SmallFile>,
    /// Identifies the member's folder at the time when scrubbing began; `None` while the scrubber is off.
    folder: Option<FolderId>,
    /// The rest of this pass.
    steps: VecDeque<Step>,
    /// Whether at least one pass has been completed.
    has_finished_pass: bool,
    ledger: Ledger,
}

impl Scrubber {
    pub(super) fn new(period: Duration) -> Self {
        Self { ledger: Ledger::new(period), ..Self::default() }
    }

    /// Makes `step` the next one.
    fn continue_with(&mut self, step: Step) {
        self.steps.push_front(step);
    }
}

/// Identifies a folder regardless of its path.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FolderId {
    device: u64,
    inode: u64,
}

/// The steps of a pass, in their order.
enum Step {
    Small(SmallFile),
    /// Asks the WAL's thread which segments it has.
    AskForSegments,
    AwaitSegments(Receiver<Survey>),
    /// Drops a segment from the page cache, so that its check reads the disk.
    UncacheSegment(SegmentCheck),
    Segment(SegmentCheck),
    /// Waits for the WAL's thread to retire a segment that has failed its check.
    AwaitRetired(Damage, Receiver<Retired>),
    Checkpoint,
    Unsealed {
        id: u64,
        first_frame: usize,
    },
    Sealed {
        id: u64,
        part: usize,
    },
    End,
}

impl Worker {
    /// Switches the scrubber on, reports the damage that the start has repaired, and removes what it has replaced.
    pub(super) fn begin_scrubbing(&mut self, audit: Audit) -> Result<(), Fatal> {
        self.scrubber.small_files.extend(audit.small_files);

        // Failing to identify the folder is fatal, because the member would then notice neither damage nor a move of
        // the folder.
        self.scrubber.folder = Some(self.member_folder().map_err(disk::fatal("stat the member's directory"))?);
        self.scrubber.pause.begin(self.hooks.now(), SCRUB_PAUSE);

        for damage in audit.repaired {
            self.keeper.rewritten(&self.hooks, &damage, Ok(()));
        }
        free_space::tidy(&self.hooks.disk)
    }

    /// Does one step, unless it is too early. While apply waits for memory, the pauses are longer.
    pub(super) fn step_scrub(&mut self) -> Result<(), Fatal> {
        if self.scrubber.folder.is_none() || self.scrubber.pause.is_active(self.hooks.now()) {
            return Ok(());
        }

        let is_memory_short = self.hooks.state.read().mvcc.resident_bytes() > self.keeper.budget().ceiling();
        // An idle member scrubs faster, but only after the first pass. The first pass reads all files, while later
        // passes read mostly the recently written ones.
        let speedup = if self.scrubber.has_finished_pass && self.is_resting() { SCRUB_REST_SPEEDUP } else { 1 };
        let pause_after = |bytes: u64| {
            let time = Duration::from_secs_f64(bytes.max(SCRUB_STEP_BYTES_MIN) as f64 / SCRUB_BYTES_PER_SECOND as f64);
            if is_memory_short { time * SHORT_MEMORY_SLOWDOWN } else { time / speedup }
        };

        let pause = if !self.owns_folder() {
            POLL_INTERVAL
        } else if let Some(step) = self.scrubber.steps.pop_front() {
            let between_passes = if matches!(step, Step::End) { SCRUB_PAUSE } else { Duration::ZERO };
            let read_bytes = self.scrub(step)?;
            pause_after(read_bytes) + between_passes
        } else {
            self.plan_pass();
            pause_after(0)
        };
        self.scrubber.pause.begin(self.hooks.now(), pause);
        Ok(())
    }

    fn plan_pass(&mut self) {
        debug_assert!(self.scrubber.steps.is_empty(), "the ledger counts every planned file as checked");
        let now = self.hooks.now();
        self.scrubber.ledger.begin_pass();

        self.scrubber.steps.extend(self.scrubber.small_files.iter().cloned().map(Step::Small));
        self.scrubber.steps.extend([Step::AskForSegments, Step::Checkpoint]);
        self.plan_generations(now);
        self.scrubber.steps.push_back(Step::End);
    }

    fn plan_generations(&mut self, now: Duration) {
        // Copy the sizes, so that the catalog is not locked while the ledger reads file metadata from the disk.
        let Database { catalog, store } = &*self.hooks.database;
        let sizes: Vec<_> = {
            let catalog = catalog.read();
            let generations = catalog.generations().map(|generation| (generation.id(), generation.stored_bytes()));
            generations.map(|(id, bytes)| (id, bytes, catalog.is_sealed(id))).collect()
        };

        let Scrubber { steps, ledger, .. } = &mut self.scrubber;
        for (id, bytes, is_sealed) in sizes {
            let [log, seal] = store.files_of(id);
            let is_log_due = ledger.is_due(log, bytes, now);
            if is_sealed && (ledger.is_due(seal, 0, now) || is_log_due) {
                steps.push_back(Step::Sealed { id, part: 0 });
            } else if is_log_due {
                steps.push_back(Step::Unsealed { id, first_frame: 0 });
            }
        }
    }

    /// Does a step; returns the bytes that it has read.
    fn scrub(&mut self, step: Step) -> Result<u64, Fatal> {
        match step {
            Step::Small(file) => self.scrub_small(&file),
            Step::AskForSegments => self.ask_for_segments(),
            Step::AwaitSegments(response) => self.poll_survey(response),
            Step::UncacheSegment(check) => {
                self.hooks.disk.uncache_beginning(&join(WAL_DIR, &check.name()), check.bytes_left());
                self.scrubber.continue_with(Step::Segment(check));
            }
            Step::Segment(check) => return Ok(self.scrub_segment(check)),
            Step::AwaitRetired(damage, response) => self.poll_retirement(damage, response),
            Step::Checkpoint => return Ok(self.scrub_checkpoint()),
            Step::Unsealed { id, first_frame } => return self.scrub_unsealed(id, first_frame),
            Step::Sealed { id, part } => return Ok(self.scrub_sealed(id, part)),
            Step::End => {
                self.scrubber.has_finished_pass = true;

                let metrics = &self.hooks.metrics.mechi;
                // The operator ends the alert of a repair by deleting the damaged files.
                metrics.repaired_from_peers_timestamp_seconds.set(replace::last_repair_time(&self.hooks.disk));
                metrics.scrub_passes_total.inc();
            }
        }
        Ok(0)
    }

    /// Makes the next pass check a file again.
    fn distrust(&mut self, path: &str) {
        self.scrubber.ledger.distrust(&self.hooks.disk.resolve(path));
    }

    /// Checks a small file, and rewrites it if it is damaged.
    fn scrub_small(&mut self, file: &SmallFile) {
        let error = match file.check(&self.hooks.disk) {
            Ok(()) => return self.keeper.forget_damage(|path| path == file.path),
            Err(error) if is_evidence(&error) => error,
            Err(_) => return,
        };

        self.keeper.ensure_folder(disk::parent(&file.path));
        let written = file.rewrite(&self.hooks.disk);
        self.keeper.rewritten(&self.hooks, &Damage { path: file.path.clone(), error }, written);
    }

    /// Checks both files of the database's checkpoint, and returns their size.
    fn scrub_checkpoint(&mut self) -> u64 {
        let Some((paths, bytes)) = self.hooks.database.store.checkpoint_files() else { return 0 };
        let length = (paths.len() * bytes.len()) as u64;
        for path in paths {
            self.scrub_small(&SmallFile::new(path, bytes.clone()));
        }
        length
    }

    /// Checks one part of a sealed generation, unless a merge has replaced it. Returns the number of bytes read.
    fn scrub_sealed(&mut self, id: u64, part: usize) -> u64 {
        let database = self.hooks.database.clone();
        let Database { catalog, store } = &*database;
        let sizes = catalog.read().generation(id).map(|generation| (generation.blocks(), generation.stored_bytes()));
        let Some((block_count, stored_bytes)) = sizes else { return 0 };

        let error = match store.check_sealed(id, part) {
            Ok(Checked::Intact(bytes)) => {
                self.scrubber.continue_with(Step::Sealed { id, part: part + 1 });
                return bytes;
            }
            Ok(Checked::End) => return 0,
            Ok(Checked::LacksSeal) => {
                let needed_bytes = stored_bytes / SEAL_ROOM_FRACTION + STORE_SPARE_BYTES;
                let lacks_room = self.hooks.free_space().data.is_some_and(|free| free < needed_bytes);
                if lacks_room || store.heal(id, block_count) {
                    return if lacks_room { 0 } else { stored_bytes };
                }
                io::Error::other("it lacks a block")
            }
            Err(error) => error,
        };

        let error = disk::fatal(format!("generation {id}"))(error);
        if is_evidence(&error) {
            self.keeper.repair_generation(&self.hooks, id, error);
        }
        store.files_of(id).iter().for_each(|path| self.scrubber.ledger.distrust(path));
        0
    }

    /// Checks the next few frames of a generation that was unsealed when the pass began. Returns the bytes read.
    fn scrub_unsealed(&mut self, id: u64, first_frame: usize) -> Result<u64, Fatal> {
        let database = self.hooks.database.clone();
        let catalog = database.catalog.read();
        let Some(generation) = catalog.generation(id) else { return Ok(0) };

        let end_frame = first_frame + STEP_FRAMES;
        let mut bytes = 0;
        for frame in first_frame..end_frame {
            let Some(mut checked) = generation.check(&database.store, frame)? else { return Ok(bytes) };
            // A deleted file stays readable while it is open, so a successful read does not prove that the file still
            // exists.
            let [log, _] = database.store.files_of(id);
            if frame == 0 && checked.is_ok() && log.try_exists().is_ok_and(|exists| !exists) {
                checked = Err(Fatal::EngineLost(format!("the file of generation {id} was deleted")));
            }

            match checked {
                Ok(frame_bytes) => bytes += frame_bytes,
                Err(error) => {
                    drop(catalog);
                    self.keeper.repair_generation(&self.hooks, id, error);
                    return Ok(bytes);
                }
            }
        }

        self.scrubber.continue_with(Step::Unsealed { id, first_frame: end_frame });
        Ok(bytes)
    }

    fn ask_for_segments(&mut self) {
        // The WAL's thread is about to check the file `vouched`. Reload the file from the disk into the page cache
        // here, so that the check sees the disk's content without blocking that thread.
        let disk = &self.hooks.disk;
        let path = join(WAL_DIR, VOUCHED);
        disk.uncache(&path);
        let _ = disk.open(&path).and_then(|file| disk::File::read_at(&file, &mut vec![0; FILE_PIECE_BYTES], 0));

        self.keeper.ensure_folder(WAL_DIR);
        self.scrubber.continue_with(Step::AwaitSegments(self.hooks.wal.survey()));
    }

    fn poll_survey(&mut self, response: Receiver<Survey>) {
        match response.try_recv() {
            Ok(Survey { segments, vouched }) => {
                self.update_wal_damage(&segments, vouched);
                self.plan_segments(segments);
            }
            Err(TryRecvError::Empty) => self.scrubber.continue_with(Step::AwaitSegments(response)),
            Err(TryRecvError::Disconnected) => {}
        }
    }

    /// Reports any damage of the file `vouched`, and clears the recorded damage of segments that have been trimmed
    /// since.
    fn update_wal_damage(&mut self, segments: &[SegmentCheck], vouched: Option<(Fatal, io::Result<()>)>) {
        let mut maybe_damaged: BTreeSet<_> = segments.iter().map(|check| join(WAL_DIR, &check.name())).collect();
        maybe_damaged.extend(self.scrubber.small_files.iter().map(|file| file.path.clone()));

        if let Some((error, written)) = vouched {
            let path = join(WAL_DIR, VOUCHED);
            maybe_damaged.insert(path.clone());
            self.keeper.rewritten(&self.hooks, &Damage { path, error }, written);
        }

        self.keeper.forget_damage(|path| path.starts_with(WAL_DIR) && !maybe_damaged.contains(path));
    }

    fn plan_segments(&mut self, segments: Vec<SegmentCheck>) {
        // Each step goes to the front of the queue, so the newest segment is checked first. It matters most, because
        // its entries are the least likely to be in a checkpoint.
        for check in segments {
            let path = self.hooks.disk.resolve(&join(WAL_DIR, &check.name()));
            if self.scrubber.ledger.is_due(path, check.bytes_left(), self.hooks.now()) {
                self.scrubber.continue_with(Step::UncacheSegment(check));
            }
        }
    }

    /// Checks the next part of a segment. Returns the number of bytes read.
    fn scrub_segment(&mut self, mut check: SegmentCheck) -> u64 {
        let path = join(WAL_DIR, &check.name());
        if self.keeper.awaits_trim(&path) {
            return 0;
        }

        let bytes_before = check.bytes_left();
        let file = self.hooks.disk.open_without_readahead(&path).map_err(disk::fatal("read WAL"));
        let checked = file.and_then(|file| check.step(&file));
        let read_bytes = bytes_before - check.bytes_left();

        match checked {
            Ok(()) if check.bytes_left() > 0 => self.scrubber.continue_with(Step::Segment(check)),
            Ok(()) => {}
            Err(error) => {
                self.distrust(&path);
                if is_evidence(&error) {
                    self.keeper.ensure_folder(WAL_DIR);
                    let response = self.hooks.wal.retire(check.segment());
                    self.scrubber.continue_with(Step::AwaitRetired(Damage { path, error }, response));
                }
            }
        }
        read_bytes
    }

    fn poll_retirement(&mut self, damage: Damage, response: Receiver<Retired>) {
        match response.try_recv() {
            Ok(Retired::NeedsCheckpoint(index)) => self.keeper.plan_trim(&self.hooks, damage, index),
            Ok(Retired::Full(error)) => self.keeper.not_repaired(&self.hooks, &damage, &error),
            Ok(Retired::Trimmed) | Err(TryRecvError::Disconnected) => {}
            Err(TryRecvError::Empty) => self.scrubber.continue_with(Step::AwaitRetired(damage, response)),
        }
    }

    /// Whether the member's folder is still the one that was opened. If it was moved, this ends the process: its path
    /// may now lead to another member's files, which must not be repaired.
    fn owns_folder(&mut self) -> bool {
        let error = match self.member_folder() {
            Ok(found) if Some(found) == self.scrubber.folder => {
                self.keeper.forget_damage(|path| path == MEMBER_DIR);
                return true;
            }
            Ok(_) => io::Error::other("another folder has taken its place"),
            Err(error) if error.kind() == ErrorKind::NotFound => error,
            Err(error) => {
                let error = disk::fatal("list the member's directory")(error);
                let advice = io::Error::other("check disk, mount and permissions");
                self.keeper.not_repaired(&self.hooks, &Damage { path: MEMBER_DIR.to_owned(), error }, &advice);
                return false;
            }
        };

        // The member must stop, because its next start would not find any write that it acknowledges from now on.
        let fatal = disk::fatal("the data directory was moved or removed; if it was moved, move it back")(error);
        (self.hooks.fatal)(&fatal);
        false
    }

    fn member_folder(&self) -> io::Result<FolderId> {
        let metadata = std::fs::metadata(self.hooks.disk.resolve(MEMBER_DIR))?;
        Ok(FolderId { device: metadata.dev(), inode: metadata.ino() })
    }
}
