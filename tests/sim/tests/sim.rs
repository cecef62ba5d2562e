//! Many seeds of the simulator keep every promise, a seed always gives the same run, and known bugs are found.

use mechi_harness::size;
use mechi_harness::usage::{helps, refuses};
use mechi_sim::campaign::campaign;
use mechi_sim::{Keep, Options, Plan, Stats, run};
use std::path::Path;
use std::process::Command;

/// Seeds in `./test`.
const SEEDS: u64 = 30;

/// The number of these seeds that are run again in another process.
const SEEDS_TWICE: u64 = 4;

#[test]
fn every_promise_is_kept_with_every_seed() {
    let totals = campaign(size::seeds(SEEDS, 200), 1, |seed| run(seed, Keep::Nothing), |_, _| {});
    println!("{totals}");

    let broken: Vec<_> =
        totals.failures.iter().map(|(seed, failure)| format!("{failure}\n  again: cargo sim --seed {seed}")).collect();
    assert!(broken.is_empty(), "{} seeds are broken:\n{}", broken.len(), broken.join("\n"));
    if !size::has_usual_seeds() {
        return;
    }

    // A kind of fault without any effect was not tested.
    let quiet: Vec<_> =
        Plan::classes().into_iter().filter(|class| !totals.all.faults_by_kind.contains_key(class)).collect();
    assert!(quiet.is_empty(), "no seed felt {quiet:?}");

    let Stats { repairs, installs, rebuilds, leases, .. } = totals.all;
    assert!([repairs, installs, rebuilds, leases].iter().all(|count| *count > 0), "{totals}");
}

#[test]
fn a_run_in_which_no_fault_takes_effect_fails() {
    let mut options = Options::new(0);
    options.faults = 0;
    let failure = mechi_sim::run_with_options(options, &Plan::default(), Keep::Nothing, false).failure;
    assert!(failure.is_some(), "it passed");
}

#[test]
fn a_run_in_which_no_watcher_connects_fails() {
    let options = Options { watchers: 0, ..Options::new(0) };
    let failure =
        mechi_sim::run_with_options(options, &Plan::default(), Keep::Nothing, false).failure.expect("it fails");
    let why = failure.message;
    assert!(why.starts_with("statistics") && why.contains(" watched=0 "), "{why}");
}

/// Half of this seed's faults fill a disk, on which frequent snapshots always leave room.
#[test]
fn a_run_whose_main_fault_has_no_effect_still_gets_enough_effective_faults() {
    assert_eq!(run(290, Keep::Nothing).failure, None);
}

/// This seed enables no fault but the ambush.
#[test]
fn a_run_of_ambushes_still_gets_enough_effective_faults() {
    assert_eq!(run(109_559_740_181_226, Keep::Nothing).failure, None);
}

/// Membership changes leave these seeds so few voters that most faults are skipped to keep a quorum.
#[test]
fn a_run_that_skips_most_faults_still_gets_enough_effective_faults() {
    for seed in [6518, 6611] {
        assert_eq!(run(seed, Keep::Nothing).failure, None, "seed {seed}");
    }
}

/// Every fault of this seed stops its only member.
#[test]
fn a_run_with_much_downtime_still_gets_enough_successful_operations() {
    assert_eq!(run(4067, Keep::Nothing).failure, None);
}

/// This seed's membership changes keep crashing one of two voters, long after its planned faults.
#[test]
fn a_run_with_many_crashes_in_membership_changes_gets_time_for_its_operations() {
    assert_eq!(run(1_799_030_510_635_273, Keep::Nothing).failure, None);
}

/// In this seed, puts that have timed out on full disks are applied after the delete, and fill the disks again.
#[test]
fn a_run_with_puts_after_the_delete_recovers_with_a_second_delete() {
    assert_eq!(run(108_120_402_447_854, Keep::Nothing).failure, None);
}

/// In this seed, a follower's request for a snapshot fills the disk of each new leader, which then hands over.
#[test]
fn a_run_whose_leaders_get_full_disks_in_turn_still_ends() {
    assert_eq!(run(217_355_336_720_512, Keep::Nothing).failure, None);
}

/// In this seed, the demotion of the member that avoids leadership is on its way when the load ends.
#[test]
fn a_run_stages_the_handover_only_after_its_last_membership_change() {
    assert_eq!(run(10_806_261_433_429, Keep::Nothing).failure, None);
}

/// The quota rules of this seed refuse a quarter of its operations.
#[test]
fn a_run_with_tight_quotas_still_gets_enough_successful_operations() {
    assert_eq!(run(10_806_261_432_830, Keep::Nothing).failure, None);
}

/// In this seed, the leader's snapshots are slow, and it keeps only 512 bytes of entries for lagging members.
#[test]
fn a_run_ends_although_writes_go_on_while_snapshots_are_built_for_followers() {
    assert_eq!(run(114_639_803_030_586, Keep::Nothing).failure, None);
}

/// The last membership change of this seed removes a member, which applies its own removal.
#[test]
fn a_run_adds_a_removed_member_again_before_it_probes_that_member() {
    assert_eq!(run(114_639_803_030_796, Keep::Nothing).failure, None);
}

/// In this seed, requests for snapshots make two nearly empty disks appear full while the run tries to fill them.
#[test]
fn a_run_fills_its_disks_with_data_before_another_program_takes_the_rest() {
    assert_eq!(run(1_799_079_150_558_409, Keep::Nothing).failure, None);
}

/// In this seed, a follower resumes, and gets the appends of two leaders before it writes anything.
#[test]
fn a_follower_may_acknowledge_entries_that_a_later_leader_has_replaced() {
    assert_eq!(run(1_799_081_198_729_303, Keep::Nothing).failure, None);
}

/// In this seed, the members resend puts that have timed out, and so fill the disks again after the probes have passed.
#[test]
fn a_run_deletes_late_puts_before_it_expects_room_on_every_disk() {
    assert_eq!(run(1_799_092_041_129_089, Keep::Nothing).failure, None);
}

/// The only kind of fault in this seed is a full disk, and fewer than one in four of those affects its member.
#[test]
fn a_run_whose_faults_are_rarely_effective_gets_enough_of_them_in_time() {
    assert_eq!(run(1_799_092_219_156_273, Keep::Nothing).failure, None);
}

/// In this seed, a peer asks for a snapshot while the leader's keeper gets no CPU.
#[test]
fn a_starved_keeper_is_not_blamed_for_the_growth_of_the_index() {
    assert_eq!(run(1_799_093_678_896_718, Keep::Nothing).failure, None);
}

/// In this seed, restarts on a busy CPU leave a long sweep, and writes wait for it at the bound on the WAL.
#[test]
fn a_keeper_works_at_full_speed_once_the_load_is_over() {
    assert_eq!(run(1_799_094_102_286_048, Keep::Nothing).failure, None);
}

/// In this seed, the first fsync in a sole voter's new term fails.
#[test]
fn a_sole_voter_may_lead_again_in_a_term_that_never_became_durable() {
    assert_eq!(run(1_799_094_912_849_561, Keep::Nothing).failure, None);
}

/// In this seed, a fault ends while the repair of its chunk is not yet durable, and a power cut follows.
#[test]
fn damage_ends_with_its_fault_even_in_a_file_that_a_power_cut_brings_back() {
    assert_eq!(run(1_799_095_172_246_112, Keep::Nothing).failure, None);
}

/// In this seed, the avoiding member is elected in a joint configuration whose new voter needs a snapshot.
#[test]
fn a_leader_that_cannot_commit_need_not_hand_over() {
    assert_eq!(run(4_901_960_172_157, Keep::Nothing).failure, None);
}

/// In this seed, deletes and then three elections fill a member's WAL while its slow keeper prepares a snapshot.
#[test]
fn elections_do_not_take_the_room_of_the_snapshot_that_frees_the_wal() {
    assert_eq!(run(1_799_102_045_001_744, Keep::Nothing).failure, None);
}

/// This seed plans 2,200 operations, and requests for snapshots keep making its leaders hand over.
#[test]
fn a_slow_run_may_end_without_all_of_its_planned_operations() {
    assert_eq!(run(1_799_102_045_001_813, Keep::Nothing).failure, None);
}

/// In this seed, a member starts shortly before its keeper's starvation ends, and catches up meanwhile.
#[test]
fn a_burst_of_writes_between_two_steps_is_not_blamed_on_the_sweep() {
    assert_eq!(run(1_799_102_547_002_153, Keep::Nothing).failure, None);
}

/// In this seed, late heartbeats of the old leader keep arriving while the run stages the handover.
#[test]
fn the_time_limit_of_a_handover_begins_after_the_election() {
    assert_eq!(run(1_799_102_547_011_425, Keep::Nothing).failure, None);
}

/// In this seed, the quorum waits for a snapshot, and a busy CPU would need minutes for the sweep before it.
#[test]
fn a_busy_cpu_ends_with_the_last_fault() {
    assert_eq!(run(1_799_103_567_004_205, Keep::Nothing).failure, None);
}

/// In this seed, the avoiding member has led beside full disks for 46 election timeouts when a successor gets room.
#[test]
fn a_handover_may_wait_for_the_pause_after_failed_attempts() {
    assert_eq!(run(1_799_104_021_009_789, Keep::Nothing).failure, None);
}

/// This seed enables only the ambush, and needs more than a hundred faults until enough have been effective.
#[test]
fn a_run_gets_time_for_the_faults_that_replace_ineffective_ones() {
    assert_eq!(run(1_799_104_021_012_296, Keep::Nothing).failure, None);
}

/// In this seed, another program fills a disk in the middle of a merge.
#[test]
fn space_that_a_member_frees_on_a_shared_disk_becomes_free() {
    assert_eq!(run(1_799_104_727_003_149, Keep::Nothing).failure, None);
}

/// The hash is over every event of the run, so equal hashes are equal runs.
#[test]
fn a_seed_gives_the_same_run_in_another_process() {
    for seed in 0..SEEDS_TWICE {
        let here = run(seed, Keep::Nothing);
        let output = Command::new(env!("CARGO_BIN_EXE_sim")).args(["--seed", &seed.to_string()]).output();
        let output = output.expect("the simulator's own program");

        let text = String::from_utf8_lossy(&output.stdout);
        let wanted = here.stats.to_string();
        assert!(text.contains(&wanted), "seed {seed} went another way: wanted {wanted}, got {text}");
    }
}

#[cfg(feature = "mutants")]
mod mutants {
    use mechi_sim::tested_core::mutants::{Finder, TABLE, with};
    use mechi_sim::{Keep, Plan, run, run_with_plan, shrink};
    use std::collections::BTreeSet;

    /// Each known bug must be found within this many seeds.
    const SEEDS_MAX: u64 = 1_000;

    /// The largest number of runs for shrinking a failure.
    const RUNS_MAX: u64 = 40;

    /// The first seed with which the simulator reports the violation that the table names for this bug.
    fn seed_that_finds(name: &str, finder: &Finder) -> Option<Result<u64, String>> {
        let Finder::Simulator(known, violation) = *finder else { return None };

        let mut other_kinds = BTreeSet::new();
        for seed in [known].into_iter().chain(0..SEEDS_MAX) {
            let report = with(name, || run(seed, Keep::Nothing));
            let Some(finding) = report.finding() else { continue };

            // Another test runs the seeds below `SEEDS` without a bug.
            let passes_without_bug = || seed < super::SEEDS || run(seed, Keep::Nothing).failure.is_none();
            if names(finding, violation) && passes_without_bug() {
                println!("{name}: {violation} with seed {seed}; the table says {known}");
                return Some(Ok(seed));
            }
            other_kinds.insert(shrink::failure_kind(finding));
        }
        Some(Err(format!("{name}: no seed reports {violation}, only {other_kinds:?}")))
    }

    /// Whether a finding has this rule, or this message of an assertion.
    fn names(finding: &str, violation: &str) -> bool {
        if violation.contains(' ') {
            finding.contains(violation)
        } else {
            finding.split(": ").any(|part| part == violation)
        }
    }

    #[test]
    fn each_known_bug_is_found_by_its_named_violation() {
        // The simulator reports a panic as a finding.
        std::panic::set_hook(Box::new(|_| {}));
        let found =
            TABLE.iter().flat_map(|bug| bug.finders.iter().filter_map(|finder| seed_that_finds(bug.name, finder)));
        let (found, missed): (Vec<_>, Vec<_>) = found.partition(Result::is_ok);
        let _ = std::panic::take_hook();
        assert!(missed.is_empty() && found.len() >= 44, "{missed:#?}");
    }

    /// A bug is found, its run is shrunk without losing it, and drawn.
    #[test]
    fn a_failing_run_is_made_smaller() {
        let name = "batch_applied_twice";
        std::panic::set_hook(Box::new(|_| {}));
        let finds = |seed: &u64| with(name, || run(*seed, Keep::Nothing)).finding().is_some();
        let seed = (0..SEEDS_MAX).find(finds);
        let seed = seed.expect("a seed finds the bug");

        let whole = with(name, || run(seed, Keep::Nothing));
        let shrunk = with(name, || shrink::shrink(seed, &Plan::default(), RUNS_MAX, &mut |_| {})).expect("it fails");
        let again = with(name, || run_with_plan(seed, &shrunk.plan, Keep::Nothing, true));
        let _ = std::panic::take_hook();

        assert_eq!(again.failure, shrunk.report.failure, "what is left fails in the same way each time");
        let kinds = [&whole, &again].map(|report| report.finding().map(shrink::failure_kind));
        assert_eq!(kinds[0], kinds[1]);

        let before = whole.stats.operations;
        let after = again.stats.operations;
        assert!(again.faults.len() < whole.faults.len() || after < before, "{after} operations are left");

        let drawn = mechi_sim::page::page(&again, &shrunk.plan, "cargo sim").expect("it was traced");
        let text = again.finding().expect("it fails");
        assert!(drawn.contains(&text.replace('"', "\\\"")), "the page does not say {text}");
        // The only address is the name of a format.
        assert_eq!(drawn.matches("://").count(), 1, "the page needs the network");
    }
}

#[test]
fn the_simulator_helps_and_refuses() {
    let sim = Path::new(env!("CARGO_BIN_EXE_sim"));
    let options =
        ["Usage: cargo sim", "--seed <N>", "--seeds <A..B|N>", "[default: 0..10]", "--verbose", "--threads <N>"];
    let parts =
        ["--shrink", "--page <FILE>", "--without <CLASS,...>", "--from <MS>", "--until <MS>", "--faults <LIST>"];
    helps(sim, &[], &[&options[..], &parts].concat());

    refuses(
        sim,
        &[
            ("--seed x", "invalid value 'x' for '--seed <N>'"),
            ("--seed 18446744073709551615", "invalid value '18446744073709551615' for '--seed <N>'"),
            ("--seeds 5..3", "invalid value '5..3' for '--seeds <A..B|N>': it must be A..B with A below B"),
            ("--seeds 0", "invalid value '0' for '--seeds <A..B|N>': it must be A..B with A below B"),
            ("--seed 1 --seeds 1..2", "the argument '--seed <N>' cannot be used with '--seeds <A..B|N>'"),
            ("--seeds 3 --shrink", "the argument '--seeds <A..B|N>' cannot be used with '--shrink'"),
            (
                "--seed 1 --without Meteor",
                "invalid value 'Meteor' for '--without <CLASS,...>': there are Kill, PowerCut",
            ),
            ("--seed 1 --faults 5..1", "invalid value '5..1' for '--faults <LIST>': it must be \"none\" or a list"),
            ("--seed 1 --until x", "invalid value 'x' for '--until <MS>'"),
            ("--threads 0", "invalid value '0' for '--threads <N>': 0 is not in 1..=1024"),
            ("--mutant no_such_bug", "invalid value 'no_such_bug' for '--mutant <NAME>': "),
        ],
    );
}
