//! Lets a long computation share its processor with requests.
//!
//! A thread that wakes for a request often waits some milliseconds for the scheduler's next tick, even if the running
//! thread has a low priority. So a long computation works in short *turns*, and yields the processor after each one.
//!
//! On a busy machine, frequent yields would starve the computation, because each can cost it a whole time slice. After
//! a few consecutive long waits, it therefore gets one long turn that makes up for the time it has waited.

use std::cell::Cell;
use std::time::{Duration, Instant};

const TURN_MIN: Duration = Duration::from_micros(100);
const TURN_MAX: Duration = Duration::from_millis(20);

/// If a yield only lets requests run, it returns within this time. A longer wait means that the machine is busy.
const SHORT_WAIT_MAX: Duration = Duration::from_millis(1);

/// The number of consecutive long waits after which a thread gets a long turn. If a single wait were enough, two
/// computations would keep each other's turns long: each long turn causes a long wait for the other thread.
const LONG_WAITS_PER_LONG_TURN: u32 = 3;

thread_local! {
    static TURN_ENDS: Cell<Instant> = Cell::new(Instant::now());
    static WAITS: Cell<Waits> = Cell::default();
    static IS_GIVING_WAY: Cell<bool> = const { Cell::new(true) };
}

/// The number and total duration of a thread's consecutive long waits.
#[derive(Clone, Copy, Default)]
struct Waits {
    count: u32,
    total: Duration,
}

impl Waits {
    /// Records how long a yield took, and returns the length of the next turn.
    fn next_turn(&mut self, waited: Duration) -> Duration {
        if waited <= SHORT_WAIT_MAX {
            *self = Self::default();
            return TURN_MIN;
        }

        self.count += 1;
        self.total += waited;
        if self.count < LONG_WAITS_PER_LONG_TURN {
            return TURN_MIN;
        }

        let earned = self.total.min(TURN_MAX);
        *self = Self::default();
        earned
    }
}

/// Lets waiting threads run if this thread's turn is over. Call it often, and without holding a lock.
pub fn give_way() {
    let start = Instant::now();
    if !IS_GIVING_WAY.get() || start < TURN_ENDS.get() {
        return;
    }

    std::thread::yield_now();
    let resumed = Instant::now();

    let mut waits = WAITS.get();
    TURN_ENDS.set(resumed + waits.next_turn(resumed - start));
    WAITS.set(waits);
}

/// Turns [`give_way()`] on or off for this thread; at first it is on.
///
/// Turning it off helps on a CPU that is saturated with short requests, where a yielding thread gets much less than its
/// fair share.
pub fn set_giving_way(is_on: bool) {
    IS_GIVING_WAY.set(is_on);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_that_is_over_ends_only_while_giving_way_is_on() {
        let ended = TURN_ENDS.get();
        for is_on in [false, true] {
            set_giving_way(is_on);
            give_way();
            assert_eq!(TURN_ENDS.get() > ended, is_on);
        }
    }

    #[test]
    fn after_one_long_turn_two_computations_return_to_short_ones() {
        let (mut threads, mut turn) = ([Waits::default(); 2], TURN_MAX);
        for n in 0..10 {
            turn = threads[n % 2].next_turn(turn);
            assert_eq!(turn, TURN_MIN);
        }
    }

    #[test]
    fn beside_a_thread_that_never_gives_way_a_computation_gets_half_of_the_core() {
        let (mut waits, slice) = (Waits::default(), Duration::from_millis(4));
        let own: Duration = (0..30).map(|_| waits.next_turn(slice)).sum();
        assert!((30 * slice..31 * slice).contains(&own), "{own:?}");
    }
}
