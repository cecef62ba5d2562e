//! A bounded queue of log lines and the thread that writes them: a thread that logs never waits for the log's reader.
//!
//! The crate `tracing-appender` has such a queue as well. It is not used, since its bound counts lines instead of bytes,
//! since a full queue loses the newest line, which is the one that says why a process ends, and since its shutdown may
//! print to standard output, which blocks when that is the log.

pub mod limits;
mod stream;

pub use stream::Stream;

use limits::{FLUSH_MAX, QUEUE_BYTES_MAX};
use parking_lot::{Condvar, Mutex};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// What a writer's thread writes to; it may block.
pub trait Output: Send + 'static {
    /// Writes one line, with its line feed.
    ///
    /// - Errors: the line is lost, and counts as dropped.
    fn write(&mut self, line: &[u8]) -> io::Result<()>;

    /// Makes the line that reports how many were dropped.
    fn report(&self, dropped: u64) -> Vec<u8>;

    /// Opens the output's file again, if it has one.
    fn reopen(&mut self) {}
}

/// The queue to one output; cheap to clone. Its thread lives as long as the process.
#[derive(Clone)]
pub struct Writer(Arc<Shared>);

struct Shared {
    queue: Mutex<Queue>,
    /// Wakes the thread.
    arrived: Condvar,
    /// Wakes the threads that wait in [`Writer::flush`].
    written: Condvar,
    dropped: AtomicU64,
}

#[derive(Default)]
struct Queue {
    lines: Vec<Arc<[u8]>>,
    bytes: usize,
    /// The newest line, if it came when the queue was full. The thread writes it after the report of the dropped lines.
    newest: Option<Arc<[u8]>>,
    /// Lines dropped since the thread last took the queue.
    dropped: u64,
    reopens: bool,
    /// How many times the thread has taken the queue, and how many times it has finished what it took.
    taken: u64,
    finished: u64,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.lines.is_empty() && !self.reopens
    }
}

impl Writer {
    /// Starts the thread of an output.
    ///
    /// - Errors: the operating system gives no thread.
    pub fn start(output: impl Output) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            queue: Mutex::default(),
            arrived: Condvar::new(),
            written: Condvar::new(),
            dropped: AtomicU64::new(0),
        });
        let writer = Self(shared.clone());
        std::thread::Builder::new().name("log".to_owned()).spawn(move || shared.write_forever(output))?;
        Ok(writer)
    }

    /// Hands a line, with its line feed, to the thread. Never waits: when the queue is full, lines are dropped, except
    /// for the newest one.
    pub fn push(&self, line: Arc<[u8]>) {
        let mut queue = self.0.queue.lock();
        let fits = queue.lines.is_empty() || queue.bytes + line.len() <= QUEUE_BYTES_MAX;
        if fits && queue.newest.is_none() {
            queue.bytes += line.len();
            queue.lines.push(line);
        } else if queue.newest.replace(line).is_some() {
            queue.dropped += 1;
            self.0.dropped.fetch_add(1, Relaxed);
        }
        drop(queue);
        self.0.arrived.notify_one();
    }

    /// Has the thread open the output's file again.
    pub fn reopen(&self) {
        self.0.queue.lock().reopens = true;
        self.0.arrived.notify_one();
    }

    /// The lines that were dropped since the start.
    pub fn dropped(&self) -> u64 {
        self.0.dropped.load(Relaxed)
    }

    /// Waits until the lines that were pushed before are written, at most until `deadline`; returns whether they are.
    pub fn flush(&self, deadline: Instant) -> bool {
        let mut queue = self.0.queue.lock();
        let last = queue.taken + u64::from(!queue.is_empty());
        while queue.finished < last {
            if self.0.written.wait_until(&mut queue, deadline).timed_out() {
                return queue.finished >= last;
            }
        }
        true
    }
}

/// Waits until all these writers have written what was pushed before, together at most [`FLUSH_MAX`]; returns whether
/// they have. For the end of a process.
pub fn flush(writers: &[Writer]) -> bool {
    let deadline = Instant::now() + FLUSH_MAX;
    let late = writers.iter().filter(|writer| !writer.flush(deadline)).count();
    late == 0
}

impl Shared {
    fn write_forever(&self, mut output: impl Output) {
        // Lines that are lost and not reported yet.
        let mut lost = 0;
        loop {
            let taken = self.take();
            if taken.reopens {
                output.reopen();
            }
            for line in taken.lines {
                lost += self.write(&mut output, &line);
            }
            lost += taken.dropped;
            if lost > 0 && output.write(&output.report(lost)).is_ok() {
                lost = 0;
            }
            if let Some(line) = taken.newest {
                lost += self.write(&mut output, &line);
            }
            self.queue.lock().finished += 1;
            self.written.notify_all();
        }
    }

    /// Takes the whole queue; waits while it is empty.
    fn take(&self) -> Queue {
        let mut queue = self.queue.lock();
        while queue.is_empty() {
            self.arrived.wait(&mut queue);
        }
        let (taken, finished) = (queue.taken + 1, queue.finished);
        std::mem::replace(&mut *queue, Queue { taken, finished, ..Queue::default() })
    }

    /// Writes a line; returns how many lines were lost by that.
    fn write(&self, output: &mut impl Output, line: &[u8]) -> u64 {
        let lost = u64::from(output.write(line).is_err());
        self.dropped.fetch_add(lost, Relaxed);
        lost
    }
}

#[cfg(test)]
mod tests;
