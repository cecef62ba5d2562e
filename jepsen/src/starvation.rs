//! Measures how long this process had to wait for a CPU.
//!
//! On an overloaded machine, the members had to wait as well, so a missed deadline is not their fault. To detect
//! overload, a thread takes short sleeps, and adds up how late it wakes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const SLEEP: Duration = Duration::from_millis(20);

/// How late a thread may wake even on a healthy machine. Only the delay beyond this tolerance is counted.
const TOLERANCE: Duration = Duration::from_millis(20);

/// The measuring thread. It ends when this is dropped.
pub(crate) struct StarvationMeter {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    late_ns: AtomicU64,
    is_stopped: AtomicBool,
}

impl StarvationMeter {
    pub(crate) fn start() -> Self {
        let shared = Arc::new(Shared::default());
        let thread = thread::spawn({
            let shared = shared.clone();
            move || measure(&shared)
        });
        Self { shared, thread: Some(thread) }
    }

    /// The total time that the thread woke too late.
    pub(crate) fn late_ns(&self) -> u64 {
        self.shared.late_ns.load(Ordering::Relaxed)
    }
}

fn measure(shared: &Shared) {
    while !shared.is_stopped.load(Ordering::Relaxed) {
        let start = Instant::now();
        thread::sleep(SLEEP);

        let late = start.elapsed().saturating_sub(SLEEP + TOLERANCE);
        shared.late_ns.fetch_add(u64::try_from(late.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

impl Drop for StarvationMeter {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
