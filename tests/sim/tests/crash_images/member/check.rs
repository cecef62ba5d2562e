//! Decides whether a member survives every crash: it restarts at an index between the last acknowledged and the last
//! appended entry, a reader sees exactly the state of that index, and a further power cut takes none of it back.

use super::process::Process;
use super::program::Program;
use super::run::Run;
use super::view::{View, expected_views};
use crate::images::{Coverage, halted_at, sample_crashes};
use mechi_sim::tested_core::disk::crash_images::{Numbers, power_cuts, torn_power_cut};
use mechi_sim::tested_core::disk::sim::{Fate, SimDisk};
use mechi_sim::tested_core::store::reader::Stored;
use mechi_sim::tested_core::types::Index;

/// Images per stop: every subset of the unsynced writes up to this number, otherwise as many samples.
const IMAGES_PER_STOP: u64 = 16;

/// Images with torn writes per stop.
const TORN_PER_STOP: u64 = 4;

/// For one in this many stops, the recovery is stopped at every operation, too.
const STOPS_PER_INTERRUPTED_RECOVERY: u64 = 7;

/// Stops a program at every operation of its disk, and checks a kill and the images of a power cut there.
pub(crate) fn check_program(program: &Program, coverage: &mut Coverage) -> Result<(), String> {
    let mut numbers = Numbers::new(program.seed ^ 0xbeef);
    let whole = Run::to_end(program)?;
    let expected = expected_views(&whole.entries);

    for stop in 0..=whole.disk.operations() {
        let disk = SimDisk::new();
        let run = halted_at(&disk, stop, || Run::until_error(program, &disk));
        let checker = Checker { run: &run, expected: &expected };
        let describe = |crash: &str, why: String| format!("{crash} at operation {stop} ({}): {why}", run.activity);

        checker.check_kill(&mut numbers).map_err(|why| describe("killed", why))?;

        let mut new_images = Vec::new();
        power_cuts(&disk, &mut numbers, IMAGES_PER_STOP, TORN_PER_STOP, &mut |image| {
            if coverage.add(run.activity, &image, run.promise()) {
                new_images.push(image);
            }
        });

        // A check opens its image, and thereby changes it.
        let unopened = new_images.first().map(SimDisk::fork);
        for image in &new_images {
            checker.check_image(image).map_err(|why| describe("power cut", why))?;
        }

        if stop.is_multiple_of(STOPS_PER_INTERRUPTED_RECOVERY)
            && let Some(image) = unopened
        {
            checker
                .check_interrupted_recovery(&image, &mut numbers, coverage)
                .map_err(|why| describe("recovery", why))?;
        }
    }
    Ok(())
}

/// Checks the restarts after one stop of a program.
struct Checker<'a> {
    run: &'a Run,
    /// The right view at each index.
    expected: &'a [View],
}

impl Checker<'_> {
    /// After a kill, the next process reads the page cache. Everything that it has read
    /// must survive a power cut, even after it has trimmed its WAL as far as it can.
    fn check_kill(&self, numbers: &mut Numbers) -> Result<(), String> {
        let disk = self.run.disk.fork();
        let mut successor = self.restart(&disk)?;
        successor.wal.trim(Index::MAX).map_err(|fatal| fatal.to_string())?;

        let images =
            [disk.power_cut(|_| Fate::Lost), torn_power_cut(&disk, numbers), disk.power_cut(|_| Fate::Applied)];
        for image in images {
            let after_cut =
                self.restart(&image).map_err(|why| format!("its successor was killed by a power cut: {why}"))?;
            if !follows(&after_cut, &successor) {
                return Err(format!(
                    "its successor was at index {}, and after a power cut {} was left",
                    successor.state.applied_index, after_cut.state.applied_index
                ));
            }
        }
        Ok(())
    }

    /// Stops the recovery from `image` at every operation, crashes there, and checks again.
    fn check_interrupted_recovery(
        &self,
        image: &SimDisk,
        numbers: &mut Numbers,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let whole = image.fork();
        self.restart(&whole)?;

        for stop in 0..=whole.operations() {
            let disk = image.fork();
            // Only the files that this recovery leaves matter.
            let _ = halted_at(&disk, stop, || Process::open(&disk, &mut self.run.store.clone()));

            for image in sample_crashes(&disk, numbers) {
                if coverage.add("during recovery", &image, self.run.promise()) {
                    self.check_image(&image).map_err(|why| format!("stopped at {stop}: {why}"))?;
                }
            }
        }
        Ok(())
    }

    /// Restarts from an image, cuts the power again, and restarts once more.
    fn check_image(&self, image: &SimDisk) -> Result<(), String> {
        let first = self.restart(image)?;
        let after_cut = image.power_cut(|_| Fate::Lost);
        let second = self.restart(&after_cut).map_err(|why| format!("second cut: {why}"))?;

        if !follows(&second, &first) {
            return Err(format!(
                "boot {} stood at index {}, and boot {} at {}",
                first.boot, first.state.applied_index, second.boot, second.state.applied_index
            ));
        }
        Ok(())
    }

    /// Opens a member, and compares its whole state with the expected one at its index.
    fn restart(&self, disk: &SimDisk) -> Result<Process, String> {
        // A start writes no checkpoint, so every restart finds the same one.
        let mut store = self.run.store.clone();
        let process = Process::open(disk, &mut store).map_err(|fatal| fatal.to_string())?;
        if process.boot <= self.run.boot {
            return Err(format!("boot {} was given again", process.boot));
        }

        let index = process.state.applied_index;
        let acknowledged = self.run.acknowledged;
        let appended = self.run.last_index();
        if !(acknowledged..=appended).contains(&index) {
            return Err(format!("{acknowledged} was acknowledged and {appended} appended, index {index} came back"));
        }

        let view = View::read(&process.state, &Stored(&process.catalog, &store)).map_err(|fatal| fatal.to_string())?;
        let wanted = &self.expected[index as usize];
        if view != *wanted {
            return Err(format!("at index {index} {view:?} came back instead of {wanted:?}"));
        }
        Ok(process)
    }
}

/// Whether a later process has a new boot number, and all entries of an earlier one.
fn follows(later: &Process, earlier: &Process) -> bool {
    later.boot > earlier.boot && later.state.applied_index >= earlier.state.applied_index
}
