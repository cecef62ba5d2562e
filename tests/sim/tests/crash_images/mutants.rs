//! Known bugs of the WAL, put back one at a time: the crash images must find each.

use crate::images::Coverage;
use crate::{member, wal};
use mechi_sim::tested_core::disk::sim::Fate;
use mechi_sim::tested_core::mutants::{self, Finder};
use mechi_sim::tested_core::outcome::Fatal;

/// Each known bug must be found within this many seeds.
const SEEDS_MAX: u64 = 24;

/// Returns the first violation in the images of the WAL.
fn search_wal_images() -> Option<String> {
    let mut coverage = Coverage::default();
    (0..SEEDS_MAX).find_map(|seed| wal::check_program(&wal::Program::random(seed), seed, &mut coverage).err())
}

/// Returns the first violation in the images of a whole member.
fn search_member_images() -> Option<String> {
    let mut coverage = Coverage::default();
    (0..SEEDS_MAX).find_map(|seed| member::check_program(&member::Program::random(seed), &mut coverage).err())
}

/// Damages a batch in the middle of the WAL that is recorded as durable, and checks how the next open treats it.
fn search_damaged_wal() -> Option<String> {
    let run = wal::Run::to_end(&wal::Program::appends(1)).expect("the disk has no fault");
    let disk = run.disk.power_cut(|_| Fate::Applied);
    let files: Vec<_> = disk.files().into_keys().filter(|path| path.ends_with(".wal")).collect();

    files.iter().find_map(|path| {
        let image = disk.fork();
        // The second batch's payload.
        image.damage(path, 512 + 90, b"damage");
        match wal::recover(&image) {
            Err(Fatal::Corrupt { .. }) => None,
            Err(other) => Some(other.to_string()),
            Ok(recovered) => wal::check_recovered(&run, &recovered).err(),
        }
    })
}

#[test]
fn without_a_bug_the_search_for_damage_finds_nothing() {
    // Without a bug, the other searches are the tests in `main.rs`.
    assert_eq!(search_damaged_wal(), None);
}

#[test]
fn each_known_bug_is_found_by_its_named_violation() {
    let mut searches = 0;
    let mut missed = Vec::new();

    for (name, finder) in mutants::TABLE.iter().flat_map(|bug| bug.finders.iter().map(|finder| (bug.name, finder))) {
        let (search, violation): (fn() -> Option<String>, _) = match *finder {
            Finder::Images(violation) => (search_wal_images, violation),
            Finder::Damage(violation) => (search_damaged_wal, violation),
            Finder::Lives(violation) => (search_member_images, violation),
            Finder::Simulator(..) | Finder::Operator(..) => continue,
        };

        let found = mutants::with(name, search);
        println!("{name}: {found:?}");
        if !found.is_some_and(|message| message.contains(violation)) {
            missed.push((name, violation));
        }
        searches += 1;
    }

    assert!(missed.is_empty() && searches >= 7, "{missed:?}");
}
