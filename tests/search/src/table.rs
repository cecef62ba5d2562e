//! The seeded tests, and what each has found so far.
//!
//! After a long search, add its minutes to each row, and the bugs of the product that it found. The next search shares
//! its time by these figures.

use Kind::{Deterministic, Processes, Property};

/// A test that takes its seeds from `MECHI_TEST_SEED`.
#[derive(Clone, Copy, Debug)]
pub struct SeededTest {
    /// Its name in the search's output.
    pub label: &'static str,
    /// The Cargo target that has the test.
    pub target: &'static str,
    /// A part of its name. All tests of the target that match it run together.
    pub name: &'static str,
    /// How it runs a seed.
    pub kind: Kind,
    /// The bugs of the product that new seeds of this test have found.
    pub bugs: u32,
    /// The minutes of one core for which it is known to have searched.
    pub minutes: u32,
}

/// How a test runs a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A simulation: a seed repeats its run exactly, and one process runs many seeds.
    Deterministic,
    /// A test of proptest: a seed determines all cases of one process.
    Property,
    /// A test of `./test --full`. It may need oracles, and a seed repeats its choices but not their timing.
    Processes,
}

/// The prior belief about every test: a quarter of a bug in an hour. It keeps a test that has found nothing in the
/// search, and keeps one early find from taking all of the time.
const PRIOR_BUGS: f64 = 0.25;
const PRIOR_MINUTES: f64 = 60.0;

impl SeededTest {
    /// The bugs that a further minute can be expected to find.
    pub fn bugs_per_minute(&self) -> f64 {
        (f64::from(self.bugs) + PRIOR_BUGS) / (f64::from(self.minutes) + PRIOR_MINUTES)
    }

    /// The command that runs this test with the seeds `N` or `A..B`.
    pub fn command(&self, seeds: &str) -> String {
        let tier = if self.kind == Processes { " --full" } else { "" };
        format!("MECHI_TEST_SEED={seeds} ./test{tier} {}", self.name)
    }
}

const fn row(
    label: &'static str,
    target: &'static str,
    name: &'static str,
    kind: Kind,
    bugs: u32,
    minutes: u32,
) -> SeededTest {
    SeededTest { label, target, name, kind, bugs, minutes }
}

/// All seeded tests.
#[rustfmt::skip]
pub const TABLE: &[SeededTest] = &[
    //  label                 target          name                                             kind        bugs minutes
    row("simulator",          "sim",          "every_promise_is_kept",                         Deterministic, 15, 499),
    row("WAL images",         "crash_images", "every_power_cut_keeps",                         Deterministic, 1, 49),
    row("member images",      "crash_images", "every_power_cut_leaves",                        Deterministic, 0, 12),
    row("controllers",        "controllers",  "all_controllers_converge",                      Deterministic, 1, 109),
    row("workloads",          "controllers",  "workload_controllers_converge",                 Deterministic, 0, 12),
    row("own types",          "library",      "own_types_stay_safe",                           Deterministic, 0, 3),
    row("scheduler",          "scheduler",    "schedulers_converge",                           Deterministic, 0, 12),
    row("topology",           "scheduler",    "schedulers_keep_constraints",                   Deterministic, 0, 12),
    row("membership",         "membership",   "members_change_under_faults_without",           Deterministic, 0, 11),
    row("removals",           "membership",   "members_change_under_faults_and_careless",      Deterministic, 0, 11),
    row("takeover's model",   "mechi_server", "every_history_decides_one_log",                 Deterministic, 0, 11),
    row("apply's model",      "model",        "applier_and_model_agree",                       Property,      0, 11),
    row("watches",            "mechi_core",   "watches_keep_their_guarantees",                 Property,      0, 11),
    row("room of a quorum",   "raft",         "only_the_last_entry_exceeds_the_room",          Property,      0, 7),
    row("careless operator",  "it",           "no_sequence_of_slips",                          Processes,     1, 77),
    row("takeovers",          "it",           "a_takeover_with_kills_partitions",              Processes,     1, 119),
    row("tight takeovers",    "it",           "a_takeover_on_tight_disks",                     Processes,     0, 1),
    row("member changes",     "it",           "a_cluster_of_the_first_release_grows",          Processes,     0, 1),
    row("backup histories",   "it",           "every_proven_moment_restores",                  Processes,     1, 24),
    row("salvage",            "it",           "after_two_random_damages",                      Processes,     1, 66),
    row("damaged stores",     "it",           "no_start_and_no_export_takes_a_damaged",        Processes,     0, 3),
    row("small disks",        "it",           "a_cluster_on_small_disks",                      Processes,     0, 2),
    row("zeroed pages",       "it",           "a_member_killed_under_load_notices",            Processes,     0, 1),
    row("generations",        "failpoints",   "kills_and_power_cuts_under_readers",            Processes,     0, 1),
    row("etcd's responses",   "it",           "differential::responses_equal_etcds",           Processes,     1, 1),
    row("etcd's permissions", "it",           "users_have_the_permissions_that_etcd",          Processes,     0, 1),
    row("etcd's framing",     "it",           "a_call_with_odd_headers_and_frames",            Processes,     0, 1),
    row("etcd's TLS",         "it",           "certificates_of_many_kinds",                    Processes,     0, 1),
    row("imports",            "it",           "random_histories_of_a_killed_etcd",             Processes,     0, 1),
    row("round trips",        "it",           "data_goes_from_etcd_to_mechi_and_back",         Processes,     0, 1),
    row("changed inputs",     "it",           "changed_inputs_cause_no_panic",                 Processes,     0, 1),
];
