//! Known bugs of the WAL, put back one at a time: the crash images must find each.

use crate::harness::{self, Counts, Program, judge_program};
use crate::judge::judge_life;
use crate::member::Life;
use mechi_sim::tested_core::disk::sim::{Fate, SimDisk};
use mechi_sim::tested_core::mutants::{self, Finder};
use mechi_sim::tested_core::outcome::Fatal;

/// Each known bug must be found within this many seeds.
const SEEDS_MAX: u64 = 24;

/// Searches the images for a violation; returns the first one.
fn hunt() -> Option<String> {
    let mut counts = Counts::default();
    (0..SEEDS_MAX).find_map(|seed| judge_program(&Program::random(seed), seed, &mut counts).err())
}

/// The same with a whole member.
fn hunt_lives() -> Option<String> {
    let mut counts = Counts::default();
    (0..SEEDS_MAX).find_map(|seed| judge_life(&Life::random(seed), &mut counts).err())
}

/// Damages a batch in the middle of the WAL that is recorded as durable, and checks how the next open treats it.
fn damaged_middle() -> Option<String> {
    let run = harness::run(&Program::appends(1), &SimDisk::new());
    let disk = run.disk.power_cut(|_| Fate::Applied);
    let files: Vec<_> = disk.files().into_keys().filter(|path| path.ends_with(".wal")).collect();
    files.iter().find_map(|path| {
        let image = disk.fork();
        // The second batch's payload.
        image.damage(path, 512 + 90, b"damage");
        match harness::reopen(&image) {
            Err(Fatal::Corrupt { .. }) => None,
            Err(other) => Some(other.to_string()),
            Ok(recovered) => run.judge_recovered(&recovered).err(),
        }
    })
}

#[test]
fn without_a_bug_the_search_for_damage_finds_nothing() {
    // Without a bug, the other searches are the tests in `main.rs`.
    assert_eq!(damaged_middle(), None);
}

#[test]
fn each_known_bug_is_found_by_its_named_violation() {
    let (mut searches, mut missed) = (0, Vec::new());
    for (name, finder) in mutants::TABLE.iter().flat_map(|bug| bug.finders.iter().map(|finder| (bug.name, finder))) {
        let (search, violation): (fn() -> Option<String>, _) = match *finder {
            Finder::Images(violation) => (hunt, violation),
            Finder::Damage(violation) => (damaged_middle, violation),
            Finder::Lives(violation) => (hunt_lives, violation),
            Finder::Simulator(..) | Finder::Operator(..) => continue,
        };
        let found = mutants::with(name, search);
        println!("{name}: {found:?}");
        missed.extend((!found.is_some_and(|it| it.contains(violation))).then_some((name, violation)));
        searches += 1;
    }
    assert!(missed.is_empty() && searches >= 7, "{missed:?}");
}
