//! A thread that wakes for a request often waits for the scheduler's next tick, some milliseconds, even if the running thread
//! has a low priority. Long computations therefore offer their core themselves.

use std::cell::Cell;
use std::time::{Duration, Instant};

const TURN_MIN: Duration = Duration::from_micros(100);
const TURN_MAX: Duration = Duration::from_millis(20);

/// Requests give the core back within this time. A longer wait means that the machine is busy.
const WAIT_FOR_REQUESTS: Duration = Duration::from_millis(1);

thread_local! {
    static TURN_ENDS: Cell<Instant> = Cell::new(Instant::now());
}

/// Lets waiting threads run if this thread's turn is over. Call it often, and without holding a lock.
///
/// After a long wait the next turn is as long, so the thread keeps its share of a busy machine.
pub fn give_way() {
    let began = Instant::now();
    if began >= TURN_ENDS.get() {
        std::thread::yield_now();
        let waited = began.elapsed();
        let turn = if waited > WAIT_FOR_REQUESTS { waited.min(TURN_MAX) } else { TURN_MIN };
        TURN_ENDS.set(began + waited + turn);
    }
}
