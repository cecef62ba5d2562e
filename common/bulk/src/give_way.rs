//! A thread that wakes for a request often waits for the scheduler's next tick, some milliseconds, even if the running thread
//! has a low priority. Long computations therefore yield the CPU themselves.

use std::cell::Cell;
use std::time::{Duration, Instant};

const TURN_MIN: Duration = Duration::from_micros(100);
const TURN_MAX: Duration = Duration::from_millis(20);

/// Requests give the core back within this time. A longer wait means that the machine is busy.
const WAIT_FOR_REQUESTS: Duration = Duration::from_millis(1);

/// Long waits in a row that earn a long turn. After one, two computations would lengthen each other's turns for ever.
const LONG_WAITS: u32 = 3;

thread_local! {
    static TURN_ENDS: Cell<Instant> = Cell::new(Instant::now());
    static WAITS: Cell<Waits> = Cell::default();
    static IS_GIVING_WAY: Cell<bool> = const { Cell::new(true) };
}

/// A thread's long waits in a row.
#[derive(Clone, Copy, Default)]
struct Waits {
    count: u32,
    time: Duration,
}

impl Waits {
    fn next_turn(&mut self, waited: Duration) -> Duration {
        *self = match waited > WAIT_FOR_REQUESTS {
            true => Self { count: self.count + 1, time: self.time + waited },
            false => Self::default(),
        };
        if self.count < LONG_WAITS { TURN_MIN } else { std::mem::take(self).time.min(TURN_MAX) }
    }
}

/// Lets waiting threads run if this thread's turn is over. Call it often, and without holding a lock.
///
/// After several long waits the next turn is as long as they were, so the thread keeps its share of a busy machine.
pub fn give_way() {
    let began = Instant::now();
    if IS_GIVING_WAY.get() && began >= TURN_ENDS.get() {
        std::thread::yield_now();
        let waited = began.elapsed();
        let mut waits = WAITS.get();
        TURN_ENDS.set(began + waited + waits.next_turn(waited));
        WAITS.set(waits);
    }
}

/// Turns [`give_way()`] on or off for this thread; at first it is on.
///
/// Among many short requests on a saturated CPU, a thread that yields gets much less than its fair share.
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
