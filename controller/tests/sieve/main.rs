//! Sieve's three fault patterns, exhaustively: a crash after each transaction, each gap of up to three missed
//! revisions, and each stale cache. No rule may be violated, and the final state must equal that of a run without
//! faults, apart from names, nodes, times and old ReplicaSets.
//!
//! - Source: Sun et al., "Automatic Reliability Testing for Cluster Management Controllers", OSDI 2022: intermediate,
//!   unobserved and stale states.

#[path = "../simulation/mod.rs"]
mod simulation;
#[path = "../simulation/nodes.rs"]
#[allow(dead_code, reason = "scripts say what happens to machines, and dice do not")]
mod nodes;
mod replica;
mod scripts;

use mechi_controller::cache::ReflectorCache as _;
use mechi_controller::controllers::Now;
use mechi_controller::keys;
use mechi_controller::kv::memory::Memory;
use mechi_controller::kv::{Outcome, Revision, Txn};
use mechi_controller::scheduler::COMPONENT;
use mechi_controller::types::pod::Pod;
use mechi_controller::types::resource::{Resource as _, Stored};
use mechi_controller::types::workload::{Deployment, ReplicaSet};
use nodes::{MACHINES, Machines};
use replica::Replica;
use scripts::{SCRIPTS, Script};
use serde_json::Value;
use simulation::{Fixture, Setting};
use std::ops::RangeInclusive;

/// The time of a round.
const ROUND_MS: u64 = 1_000;

/// Rounds after which a run must be at rest.
const ROUNDS_MAX: usize = 2_000;

/// Rounds without a change after which a run is at rest: three times a heartbeat's TTL.
const ROUNDS_IDLE: usize = 30;

/// Rounds before a script's next step when it does not wait for rest.
const ROUNDS_BETWEEN: usize = 4;

/// Bound on the plans, and on the revisions, of one round.
const TURNS_MAX: usize = 200;

/// Rounds that a replica waits for a revision after the gap.
const PATIENCE_ROUNDS: usize = 5;

/// The longest gap in revisions.
const GAP_MAX: Revision = 3;

/// How many revisions a stale cache is behind the store.
const LATE: [Revision; 3] = [1, 7, Revision::MAX / 2];

/// The fault of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Nothing,
    /// The replica crashes after so many committed transactions, and another one starts.
    Crash(usize),
    /// The replica misses the revisions from the first to the second, and lists everything afterwards.
    Gap(Revision, Revision),
    /// When the store has reached the second revision, a replica acts on a cache of the first.
    Stale(Revision, Revision),
}

/// A new replica wins the scheduler's election.
fn win(fixture: &mut Fixture) -> Revision {
    let key = keys::election(COMPONENT);
    let _ = fixture.write("elector", &Txn::new().delete(key.clone()));
    match fixture.write("elector", &Txn::new().put(key, "{}")) {
        Ok(Outcome::Committed(token)) => token,
        other => panic!("nobody can lead: {other:?}"),
    }
}

struct Run {
    fixture: Fixture,
    machines: Machines,
    /// The store at the beginning, from which stale caches are built.
    beginning: Memory,
    replica: Replica,
    token: Revision,
    fault: Fault,
    /// Committed transactions of the replica.
    written: usize,
    patience: usize,
    /// The machine that the script stopped.
    dead: Option<usize>,
}

impl Run {
    fn new(fault: Fault) -> Self {
        let mut fixture = Fixture::new(Setting { seed: 0, is_verbose: false, without: None });
        fixture.quiet = true;
        let (beginning, token) = (fixture.store.clone(), win(&mut fixture));
        Self {
            fixture,
            machines: Machines::new(),
            beginning,
            replica: Replica::default(),
            token,
            fault,
            written: 0,
            patience: PATIENCE_ROUNDS,
            dead: None,
        }
    }

    /// Updates the replica's caches, except for the gap.
    fn update_cache(&mut self) {
        let now = self.fixture.now();
        for _ in 0..TURNS_MAX {
            let next = self.replica.next(&self.fixture.store);
            if let Fault::Gap(first, last) = self.fault
                && next.is_some_and(|next| (first..=last).contains(&next))
            {
                // The gap is only noticed at a later revision.
                if self.fixture.store.revision() <= last && self.patience > 0 {
                    self.patience -= 1;
                    return;
                }
                self.fault = Fault::Nothing;
                self.replica.relist();
            }
            if next.is_none() && self.replica.is_watching() {
                return;
            }
            self.replica.update_cache(&self.fixture.store, now);
        }
    }

    /// Lets a replica act on its stale cache once the store has reached the revision, or at the end.
    fn act_on_stale_cache(&mut self, is_end: bool) {
        let Fault::Stale(copy, at) = self.fault else { return };
        if self.fixture.store.revision() < at && !is_end {
            return;
        }
        self.fault = Fault::Nothing;
        let mut late = Replica::default();
        let now = self.fixture.now();
        late.update_cache(&self.beginning, now);
        assert!(late.is_watching(), "one page has all of the beginning");
        while late.cache.at() < copy && late.next(&self.fixture.store).is_some() {
            late.update_cache(&self.fixture.store, now);
        }
        // It has been the leader for long, so it evicts pods without a delay.
        late.dispatcher.leads(Now::default());
        late.act(&mut self.fixture, self.token, &mut 0, usize::MAX);
    }

    fn round(&mut self) {
        self.fixture.tick(ROUND_MS);
        self.act_on_stale_cache(false);
        self.update_cache();
        let crashes_after = if let Fault::Crash(written) = self.fault { written } else { usize::MAX };
        if !self.replica.act(&mut self.fixture, self.token, &mut self.written, crashes_after) {
            self.fault = Fault::Nothing;
            self.replica = Replica::default();
            self.token = win(&mut self.fixture);
        }
        self.act_on_stale_cache(false);
        for n in 0..MACHINES {
            self.machines.agent(&mut self.fixture, n, 1);
        }
        self.fixture.check().unwrap_or_else(|violation| panic!("{}: {}", violation.rule, violation.text));
    }

    fn rest(&mut self) {
        let mut idle = 0;
        for _ in 0..ROUNDS_MAX {
            let before = self.fixture.store.revision();
            self.round();
            idle = if self.fixture.store.revision() == before { idle + 1 } else { 0 };
            if idle > ROUNDS_IDLE {
                return;
            }
        }
        panic!("L1: it does not come to rest");
    }

    /// The final state, without the parts that may differ between runs.
    fn end(&self) -> Vec<String> {
        let mut all: Vec<_> = self.fixture.all::<Deployment>().iter().map(|object| object.to_stored()).collect();
        // A template that was current only during a gap has no ReplicaSet.
        let sets = self.fixture.all::<ReplicaSet>();
        let lives = |set: &&Stored<ReplicaSet>| set.desired_replicas() > 0 || set.status.replicas > 0;
        all.extend(sets.iter().filter(lives).map(|object| object.to_stored()));
        all.extend(self.fixture.all::<Pod>().iter().map(|object| object.to_stored()));
        let masked = |stored: &[u8]| {
            let mut object: Value = serde_json::from_slice(stored).expect("an object");
            mask(&mut object);
            object.to_string()
        };
        let mut all: Vec<String> = all.iter().map(|stored| masked(stored)).collect();
        all.sort();
        all
    }
}

/// Removes names, nodes, times and counters of changes, and sorts lists.
fn mask(value: &mut Value) {
    const MASKED: [&str; 16] = [
        "podIP",
        "name",
        "generateName",
        "nodeName",
        "pod-template-hash",
        "annotations",
        "uid",
        "generation",
        "observedGeneration",
        "collisionCount",
        "message",
        "creationTimestamp",
        "deletionTimestamp",
        "lastTransitionTime",
        "lastUpdateTime",
        "lastProbeTime",
    ];
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !MASKED.contains(&name.as_str()));
            fields.values_mut().for_each(mask);
        }
        Value::Array(items) => {
            items.iter_mut().for_each(mask);
            items.sort_by_cached_key(|item| item.to_string());
        }
        _ => {}
    }
}

/// The result of a run.
struct Done {
    end: Vec<String>,
    /// The numbers of the script's transactions.
    written: RangeInclusive<usize>,
    /// The script's revisions.
    revisions: RangeInclusive<Revision>,
}

/// Prints the script and the fault after a panic.
struct Named(&'static str, Fault);

impl Drop for Named {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("it was {:?} with {:?}", self.0, self.1);
        }
    }
}

/// Runs a script with a fault.
///
/// - Panics: if a rule is violated, or the run does not come to rest.
fn run(name: &'static str, script: Script, fault: Fault) -> Done {
    let _named = Named(name, fault);
    let mut run = Run::new(fault);
    // The machines register.
    run.rest();
    let (written, revision) = (run.written, run.fixture.store.revision());
    for (act, is_at_rest) in script {
        act(&mut run);
        if *is_at_rest {
            run.rest();
        } else {
            (0..ROUNDS_BETWEEN).for_each(|_| run.round());
        }
    }
    run.act_on_stale_cache(true);
    run.rest();
    run.machines.check_final_state(&run.fixture);
    Done { end: run.end(), written: written + 1..=run.written, revisions: revision + 1..=run.fixture.store.revision() }
}

/// Runs every script with each of its faults. The final state must equal that of the run without a fault.
fn sieve(faults: fn(&Done) -> Vec<Fault>) {
    for (name, script) in SCRIPTS {
        let faultless = run(name, script, Fault::Nothing);
        let faults = faults(&faultless);
        let (txns, revisions) = (faultless.written.clone().count(), faultless.revisions.clone().count());
        println!("{name}: {} runs, against one of {txns} transactions and {revisions} revisions", faults.len());
        assert!(faults.len() >= 5, "{name}: there is too little to try");
        for fault in faults {
            let is = run(name, script, fault).end;
            assert!(is == faultless.end, "{name}, {fault:?}: it ends with {is:#?} and not {:#?}", faultless.end);
        }
    }
}

#[test]
fn a_replica_may_crash_after_any_transaction() {
    sieve(|done| done.written.clone().map(Fault::Crash).collect());
}

#[test]
fn a_replica_may_miss_any_revisions() {
    sieve(|done| {
        let gaps = |first: Revision| (0..GAP_MAX).map(move |more| Fault::Gap(first, first + more));
        done.revisions.clone().flat_map(gaps).collect()
    });
}

#[test]
fn a_replica_may_act_on_any_stale_cache() {
    sieve(|done| {
        let late = |copy: Revision| LATE.into_iter().map(move |more| Fault::Stale(copy, copy + more));
        done.revisions.clone().flat_map(late).collect()
    });
}
