//! The phases of a run: steps with faults, rounds without faults until everything is at rest, and the check of the
//! final state.

use super::{Fixture, Setting, Violation};

/// Rounds without faults after which everything must be at rest.
const REST_ROUNDS: usize = 20_000;

/// A simulation of replicas.
pub(crate) trait Simulation: Sized {
    /// The number of steps with faults.
    const STEPS: usize;

    /// Rounds without a change after which everything is at rest: longer than any wait.
    const IDLE_ROUNDS: usize;

    fn new(setting: Setting) -> Self;

    fn fixture(&mut self) -> &mut Fixture;

    /// Executes a random step.
    fn step(&mut self);

    /// Ends faults of the simulation itself.
    fn heal(&mut self) {}

    /// Lets every part do its work, after so many rounds without a change. Returns whether nothing is in flight.
    fn round(&mut self, idle: usize) -> bool;

    /// Checks that the desired state is reached.
    ///
    /// - Panics: if it is not, with the violated rule.
    fn check_final_state(&mut self);
}

/// Runs a simulation. Returns the numbers of audited revisions and changes of objects.
///
/// - Errors: the first violation before the final state.
pub(crate) fn run<W: Simulation>(setting: Setting) -> Result<(u64, u64), Violation> {
    let mut simulation = W::new(setting);
    for _ in 0..W::STEPS {
        simulation.step();
        simulation.fixture().check()?;
    }
    if simulation.fixture().needs_rest() {
        rest(&mut simulation)?;
        simulation.check_final_state();
    }
    Ok(simulation.fixture().auditor.looked_at())
}

/// Runs without faults until nothing changes any more.
fn rest<W: Simulation>(simulation: &mut W) -> Result<(), Violation> {
    simulation.fixture().end_faults();
    simulation.heal();
    let mut idle = 0;
    for _ in 0..REST_ROUNDS {
        simulation.fixture().check()?;
        let before = simulation.fixture().store.revision();
        let is_still = simulation.round(idle);
        idle = if is_still && simulation.fixture().store.revision() == before { idle + 1 } else { 0 };
        if idle > W::IDLE_ROUNDS {
            return Ok(());
        }
    }
    panic!("L1: it does not come to rest");
}
