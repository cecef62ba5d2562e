//! Decides whether a WAL survives every crash: a recovery returns the acknowledged state or a later written one, with a
//! new boot number, and a further power cut does not change that state.

use super::files::{recover, snapshot_index};
use super::program::Program;
use super::run::Run;
use crate::images::{Coverage, halted_at, sample_crashes};
use mechi_sim::tested_core::disk::crash_images::{Numbers, power_cuts};
use mechi_sim::tested_core::disk::sim::{Fate, SimDisk};
use mechi_sim::tested_core::wal::Recovered;

/// Images per stop: every subset of the unsynced writes up to this number, otherwise as many samples.
const IMAGES_PER_STOP: u64 = 64;

/// Images with torn writes per stop.
const TORN_PER_STOP: u64 = 12;

/// For one in this many stops, the recovery is stopped at every operation, too.
const STOPS_PER_INTERRUPTED_RECOVERY: u64 = 3;

/// Stops a program at every operation of its disk, and checks the images that each stop may leave.
pub(crate) fn check_program(program: &Program, seed: u64, coverage: &mut Coverage) -> Result<(), String> {
    let mut numbers = Numbers::new(seed ^ 0xdead);
    let whole = Run::to_end(program).map_err(|error| format!("the program ended early on a whole disk: {error:?}"))?;

    for stop in 0..=whole.disk.operations() {
        let disk = SimDisk::new();
        let run = halted_at(&disk, stop, || Run::until_error(program, &disk));
        let activity = run.activity;

        // After a kill, the next process reads the page cache.
        check_image(&run, &disk.fork()).map_err(|why| format!("killed at operation {stop} ({activity}): {why}"))?;

        let mut new_images = Vec::new();
        power_cuts(&disk, &mut numbers.clone(), IMAGES_PER_STOP, TORN_PER_STOP, &mut |image| {
            if coverage.add(activity, &image, run.promise()) {
                new_images.push(image);
            }
        });
        numbers.next_number();

        // A check opens its image, and thereby changes it.
        let unopened = new_images.first().map(SimDisk::fork);
        for image in &new_images {
            check_image(&run, image).map_err(|why| format!("power cut at {stop} ({activity}): {why}"))?;
        }

        if stop.is_multiple_of(STOPS_PER_INTERRUPTED_RECOVERY)
            && let Some(image) = unopened
        {
            check_interrupted_recovery(run, &image, &mut numbers, coverage)
                .map_err(|why| format!("stop {stop}: {why}"))?;
        }
    }
    Ok(())
}

/// Stops the recovery from `image` at every operation, crashes there, and checks again.
fn check_interrupted_recovery(
    mut run: Run,
    image: &SimDisk,
    numbers: &mut Numbers,
    coverage: &mut Coverage,
) -> Result<(), String> {
    run.is_opening = true;
    let whole = image.fork();
    let first_operation = whole.operations();
    recover(&whole).map_err(|fatal| fatal.to_string())?;

    for stop in first_operation..=whole.operations() {
        let disk = image.fork();
        // Only the files that this recovery leaves matter.
        let _ = halted_at(&disk, stop, || recover(&disk));

        for image in sample_crashes(&disk, numbers) {
            if coverage.add("during recovery", &image, run.promise()) {
                check_image(&run, &image).map_err(|why| format!("recovery stopped at {stop}: {why}"))?;
            }
        }
    }
    Ok(())
}

/// Recovers from an image, and checks the result.
pub(crate) fn check_image(run: &Run, image: &SimDisk) -> Result<(), String> {
    let recovered = recover(image).map_err(|fatal| fatal.to_string())?;
    check_recovered(run, &recovered)?;

    let first = snapshot_index(image) + 1;
    let last = recovered.last_index;
    if !(first..=last).all(|index| recovered.entries.iter().any(|entry| entry.index == index)) {
        return Err(format!("an open returned only some of the entries {first} to {last}"));
    }

    check_survives_power_cut(image, &recovered)
}

/// Checks that a recovery has returned a legal state, with a new boot number.
pub(crate) fn check_recovered(run: &Run, recovered: &Recovered) -> Result<(), String> {
    if recovered.boot <= run.boot {
        return Err(format!("boot {} was given again", recovered.boot));
    }

    if run.find_state(recovered).is_none() {
        return Err(format!(
            "acknowledged up to {} with {:?}, written up to {}, recovered {}..={} with {:?} clean {:?} cut {:?}",
            run.acknowledged().last_index(),
            run.acknowledged().hard_state,
            run.written().last_index(),
            recovered.first_index,
            recovered.last_index,
            recovered.hard_state,
            recovered.clean,
            recovered.cut,
        ));
    }
    Ok(())
}

/// Checks that a recovery has made everything durable that it returned.
fn check_survives_power_cut(disk: &SimDisk, first: &Recovered) -> Result<(), String> {
    let second = recover(&disk.power_cut(|_| Fate::Lost)).map_err(|fatal| format!("second open: {fatal}"))?;
    if second.boot <= first.boot {
        return Err(format!("boot {} was given twice", first.boot));
    }

    let has_same_entries = second.entries.iter().rev().zip(first.entries.iter().rev()).all(|(one, other)| one == other);
    let has_same_end = second.last_index == first.last_index && second.hard_state == first.hard_state;
    if !has_same_entries || !has_same_end {
        return Err(format!(
            "an open returned entries up to {}, and after a power cut they were {}",
            first.last_index, second.last_index
        ));
    }
    Ok(())
}
