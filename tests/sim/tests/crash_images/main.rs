//! After a power cut, a member recovers everything that was acknowledged and nothing that was never written, whatever
//! part of the unsynced writes reached the disk.
//!
//! A seed generates a program of appends, syncs, marks, snapshots, trims, kills and restarts. The program is stopped at
//! each of its disk operations. For each stop, the possible contents of the disk (images) are enumerated, opened and
//! checked. [`wal`] does this for the WAL alone, and [`member`] for a whole member.

mod images;
mod wal;
mod member;
#[cfg(feature = "mutants")]
mod mutants;

use images::Coverage;
use mechi_harness::size;
use mechi_sim::tested_core::disk::Disk;
use mechi_sim::tested_core::disk::crash_images::Numbers;
use mechi_sim::tested_core::disk::sim::{Fate, Fault, SimDisk};
use mechi_sim::tested_core::outcome::Fatal;

/// With fewer different images for each program, a run proves too little.
const DISTINCT_IMAGES_MIN: u64 = 300;

/// The smallest number of different images for each program of a whole member.
const DISTINCT_MEMBER_IMAGES_MIN: u64 = 450;

#[test]
fn every_power_cut_keeps_what_was_acknowledged() {
    let seeds = size::seeds(12, 36);
    let mut coverage = Coverage::default();
    for seed in seeds.clone() {
        if let Err(violation) = wal::check_program(&wal::Program::random(seed), seed, &mut coverage) {
            panic!("seed {seed}: {violation}");
        }
    }

    println!("{coverage}");
    let activities = ["first start", "append", "rotate", "recycle", "snapshot", "trim", "reopen", "during recovery"];
    assert_enough_images(&coverage, DISTINCT_IMAGES_MIN * seeds.count() as u64, &activities);
}

/// Asserts that the usual seeds gave so many distinct images, and some of each activity. A chosen seed may be a short
/// program without a trim, so any image will do.
fn assert_enough_images(coverage: &Coverage, distinct_min: u64, activities: &[&str]) {
    assert!(coverage.distinct() > 0, "no image was checked");
    if !size::has_usual_seeds() {
        return;
    }

    assert!(coverage.distinct() as u64 >= distinct_min, "only {} distinct images", coverage.distinct());
    for activity in activities {
        assert!(coverage.covers(activity), "no image of {activity}");
    }
}

#[test]
fn a_power_cut_after_a_rotation_and_a_trim_keeps_term_and_vote() {
    assert_eq!(wal::check_program(&wal::Program::trim_after_rotation(), 0, &mut Coverage::default()), Ok(()));
}

#[test]
fn every_power_cut_leaves_a_member_that_holds_what_was_acknowledged() {
    let seeds = size::seeds(4, 12);
    let mut coverage = Coverage::default();
    for seed in seeds.clone() {
        if let Err(violation) = member::check_program(&member::Program::random(seed), &mut coverage) {
            panic!("seed {seed}: {violation}");
        }
    }
    if size::has_usual_seeds() {
        assert_eq!(
            member::check_program(&member::Program::checkpoints(1, 4), &mut coverage),
            Ok(()),
            "four checkpoints in a row"
        );
    }

    println!("whole member, {coverage}");
    let activities = ["first start", "append", "checkpoint", "trim", "close", "reopen", "during recovery"];
    assert_enough_images(&coverage, DISTINCT_MEMBER_IMAGES_MIN * seeds.count() as u64, &activities);
}

#[test]
fn damage_in_the_vouched_part_of_the_log_is_never_cut() {
    let mut numbers = Numbers::new(7);
    let mut refused = 0;
    let mut harmless = 0;

    for seed in 0..12 {
        let run = wal::Run::to_end(&wal::Program::appends(seed)).unwrap();
        let disk = run.disk.power_cut(|_| Fate::Applied);
        for _ in 0..100 {
            let image = disk.fork();
            let files: Vec<_> = image.files().into_iter().filter(|(path, _)| path.ends_with(".wal")).collect();
            let (path, bytes) = &files[numbers.below(files.len() as u64) as usize];
            let at = numbers.below(bytes.len() as u64) as usize;
            image.damage(path, at, &[bytes[at] ^ (1 << numbers.below(8))]);

            match wal::recover(&image) {
                Err(Fatal::Corrupt { file, offset, .. }) => {
                    assert!(path.ends_with(&file), "{path} was damaged, {file} accused");
                    assert!(offset <= at as u64, "byte {at} was damaged, byte {offset} accused");
                    refused += 1;
                }
                Err(other) => panic!("seed {seed}: {path}:{at}: {other}"),
                Ok(recovered) => {
                    // The flipped bit was in padding, in unused space, or in the mark, whose loss is allowed.
                    wal::check_recovered(&run, &recovered)
                        .unwrap_or_else(|why| panic!("seed {seed}: {path}:{at}: {why}"));
                    harmless += 1;
                }
            }
        }
    }

    println!("bit flips: {refused} refused, {harmless} harmless");
    assert!(refused > 100, "too few flips hit the log to prove anything: {refused}");
}

#[test]
fn a_failed_sync_or_write_acknowledges_nothing_and_ends_the_log() {
    let program = wal::Program::appends(3);
    let operations = wal::Run::to_end(&program).unwrap().disk.operations();

    for fault in [Fault::Error, Fault::SyncKeepsPages, Fault::SyncDropsPages] {
        for operation in 0..operations {
            let disk = SimDisk::new();
            disk.fail_at(operation, fault);
            let run = wal::Run::until_error(&program, &disk);
            disk.heal();

            for fate in [Fate::Lost, Fate::Applied] {
                let image = disk.power_cut(|_| fate.clone());
                wal::check_image(&run, &image)
                    .unwrap_or_else(|why| panic!("{fault:?} at operation {operation}: {why}"));
            }
        }
    }
}

#[test]
fn a_full_disk_loses_nothing_and_the_log_goes_on_once_there_is_room() {
    for free_bytes in [0, 1000, 4096, 6000, 9000, 20_000] {
        let disk = SimDisk::new();
        let mut run = wal::Run::until_error(&wal::Program::empty(), &disk);
        let refusals = run.append_on_full_disk(free_bytes);
        assert!(refusals > 0, "the disk never ran full");

        for fate in [Fate::Lost, Fate::Applied] {
            let image = disk.power_cut(|_| fate.clone());
            image.set_capacity(None);
            wal::check_image(&run, &image).unwrap_or_else(|why| panic!("{free_bytes}: {why}"));
        }
    }
}

#[test]
fn opening_works_on_a_full_disk_by_giving_up_the_reserve() {
    let run = wal::Run::to_end(&wal::Program::appends(5)).unwrap();
    let image = run.disk.power_cut(|_| Fate::Applied);
    image.set_capacity(Some(image.used()));

    wal::check_recovered(&run, &wal::recover(&image).expect("the reserve gives room")).unwrap();
    assert!(image.list("wal").unwrap().iter().all(|name| !name.ends_with(".free")));
}
