//! The campaign of the careless operator. `MECHI_TEST_SEED` repeats one sequence.

use mechi_harness::cluster::firewall::Policy;
use mechi_harness::{oracle, size};
use mechi_tests::careless::manual::SCRIPTS;
use mechi_tests::careless::outage::{Outage, Remedy};
use mechi_tests::careless::{Plan, Procedure, run_all};

#[test]
fn no_sequence_of_slips_splits_a_cluster_or_loses_a_write_or_the_quorum() {
    have_no_violation(size::seeds(3, 10).map(Plan::draw).collect());
}

/// Each cluster goes through a part of the manual, and is a test of its own, so that the pool limits their load.
mod every_procedure_of_the_manual_keeps_all_guarantees_on_a_cluster_that_was_lived_in {
    use super::*;

    fn follow(part: u64) {
        let scripts = SCRIPTS.iter().skip(part as usize).step_by(4).map(|it| it.name);
        have_no_violation(vec![Plan::draw_manual(part, scripts)]);
    }

    #[test]
    fn part_1_of_4() {
        follow(0);
    }

    #[test]
    fn part_2_of_4() {
        follow(1);
    }

    #[test]
    fn part_3_of_4() {
        follow(2);
    }

    #[test]
    fn part_4_of_4() {
        follow(3);
    }
}

#[test]
fn no_sequence_of_slips_in_an_outage_gives_two_clusters_or_an_empty_one() {
    have_no_violation(size::seeds(4, 40).map(Plan::draw_outage).collect());
}

#[test]
fn no_known_outage_gives_two_clusters_or_an_empty_one() {
    use Remedy::{Force, Recover, Restore, RestoreEach, Wait};
    let rejected = Outage {
        near: 1,
        firewall: Some(Policy::Reject),
        is_firewall_late: false,
        is_far_down: false,
        unmounted: 0,
        has_unequal_disks: false,
        remedy: Wait,
    };
    let dropped = Outage { firewall: Some(Policy::Drop), ..rejected };
    let outages = [
        // Members start without their volumes, while the rest of the data is down or only in the backups.
        Outage { unmounted: 2, ..dropped },
        Outage { unmounted: 3, firewall: None, ..rejected },
        // The old cluster serves behind the firewall.
        Outage { remedy: Recover, ..rejected },
        Outage { remedy: RestoreEach, near: 2, ..rejected },
        Outage { remedy: Restore { has_new_machine: true, lists_far: true }, ..dropped },
        // The far members answer, but their data comes back only behind the firewall.
        Outage { remedy: Force, unmounted: 2, is_firewall_late: true, ..dropped },
        Outage {
            remedy: Restore { has_new_machine: false, lists_far: false },
            unmounted: 2,
            is_firewall_late: true,
            ..rejected
        },
        Outage { has_unequal_disks: true, ..rejected },
    ];
    have_no_violation((0..).zip(outages).map(|(seed, outage)| Plan::of_outage(seed, 3, false, outage)).collect());
}

#[test]
fn a_takeover_with_kills_partitions_and_returns_to_etcd_is_linearizable() {
    have_no_violation(size::seeds(2, 10).map(Plan::draw_takeover).collect());
}

#[test]
fn a_takeover_on_tight_disks_harms_no_etcd_and_starts_if_its_rehearsal_has_passed() {
    let is_tight = |plan: &Plan| plan.members == 3 && plan.conditions.has_small_disks;
    let first_tight = |seed: u64| (seed.wrapping_mul(100)..).map(Plan::draw_takeover).find(is_tight);
    have_no_violation(size::seeds(1, 10).filter_map(first_tight).collect());
}

fn have_no_violation(plans: Vec<Plan>) {
    let (mut writes, mut violations, count) = (0, Vec::new(), plans.len() as u64);
    // An outage is short, and its members mostly wait.
    let (at_once, writes_min) = if matches!(plans[0].steps[0].0, Procedure::Outage(_)) { (4, 5) } else { (2, 10) };
    run_all(plans.into_iter(), &oracle::mechi(), at_once, |plan, outcome| {
        match outcome {
            Ok(acknowledged) => {
                println!("seed {}: passed", plan.seed);
                writes += acknowledged;
            }
            Err(violation) => {
                println!("seed {}: FAILED\n\n{violation:#}\n", plan.seed);
                violations.extend(violation.to_string().lines().next().map(|it| format!("seed {}: {it}", plan.seed)));
            }
        }
        true
    });
    assert!(violations.is_empty(), "{}", violations.join("\n"));
    assert!(writes > writes_min * count, "only {writes} writes were acknowledged");
}

mod long {
    use mechi_tests::careless::{Conditions, Plan, Procedure, Slip, mutants, run_all};
    use std::path::Path;

    /// Sequences within which each mutant must be found.
    const SEQUENCES_MAX: usize = 60;

    #[test]
    fn a_released_cluster_with_tls_users_and_backups_is_upgraded_and_downgraded_under_load() {
        let conditions = Conditions { has_backups: true, ..Conditions::default() };
        let steps = vec![(Procedure::Upgrade, Slip::None)];
        super::have_no_violation(vec![Plan { seed: 0, members: 3, is_grown: false, conditions, steps }]);
    }

    #[test]
    fn each_mutant_of_the_server_is_found_by_its_named_violation() {
        let (folder, mut missed) = (Path::new(env!("CARGO_TARGET_TMPDIR")).join("mutants"), Vec::new());
        mutants::build(&folder).expect("the mutants are built");
        for (mutant, plans, rules) in mutants::all() {
            let (program, mut is_found) = (mutants::program(mutant, &folder).expect("a program"), false);
            run_all(plans.into_iter().take(SEQUENCES_MAX), &program, 2, |plan, outcome| {
                if let Err(failure) = outcome.map_err(|failure| failure.to_string()) {
                    println!("{}, seed {}: {}", mutant.name, plan.seed, failure.lines().next().unwrap_or_default());
                    is_found |= failure.split_once(": ").is_some_and(|(rule, _)| rules.contains(&rule));
                }
                !is_found
            });
            missed.extend((!is_found).then_some(mutant.name));
        }
        assert!(missed.is_empty(), "no sequence found {missed:?}");
    }
}
