//! A bounded queue of log lines with a writer thread, so that logging never blocks on a slow output.
//!
//! A write to a pipe or a file can block for any time. So each output has a thread, which takes all waiting lines as
//! one batch, and writes them without holding the lock. When the queue is full, further lines are dropped, and the
//! thread later reports their number. The newest line is always kept, since it may say why the process ends.
//!
//! Invariant: lines are written in the order in which they were pushed, and each line that is lost is counted.
//!
//! We cannot use the similar queue of the crate `tracing-appender`. It bounds lines instead of bytes, and drops the
//! newest line when it is full. Its shutdown may also print to standard output, which hangs if that stream is blocked.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod limits;
mod stream;

pub use stream::Stream;

use limits::{FLUSH_MAX, QUEUE_BYTES_MAX};
use parking_lot::{Condvar, Mutex};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// The destination of log lines. Its methods run on the writer thread, and may block.
pub trait Output: Send + 'static {
    /// Writes one line, with its line feed.
    ///
    /// # Errors
    ///
    /// After any error, the line counts as dropped.
    fn write(&mut self, line: &[u8]) -> io::Result<()>;

    /// Formats a log line that reports the number of dropped lines.
    fn report(&self, dropped: u64) -> Vec<u8>;

    /// Opens the output's file again, if it has one.
    fn reopen(&mut self) {}
}

/// The queue to one output; cheap to clone. The writer thread lives as long as the process.
#[derive(Clone)]
pub struct Writer(Arc<Shared>);

struct Shared {
    queue: Mutex<Queue>,
    /// Wakes the thread.
    arrived: Condvar,
    /// Wakes the threads that wait in [`Writer::flush`].
    written: Condvar,
    /// The number of lines that were dropped since the start.
    dropped: AtomicU64,
}

#[derive(Default)]
struct Queue {
    /// The batch that the thread takes next.
    waiting: Batch,
    /// The number of batches that the thread has taken.
    taken: u64,
    /// The number of batches that the thread has written. It is at most one behind `taken`.
    finished: u64,
}

/// The work for one round of the thread.
#[derive(Default)]
struct Batch {
    lines: Vec<Arc<[u8]>>,
    /// The size of `lines`.
    bytes: usize,
    /// The number of lines after `lines` that were dropped.
    dropped: u64,
    /// The most recent line that arrived while the queue was full. It is written after the report of dropped lines.
    newest: Option<Arc<[u8]>>,
    /// Whether to open the output's file again first.
    reopens: bool,
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.lines.is_empty() && !self.reopens
    }

    /// Whether a line may be added to `lines`. An empty batch accepts a line of any size.
    fn has_room_for(&self, line: &[u8]) -> bool {
        let fits = self.lines.is_empty() || self.bytes + line.len() <= QUEUE_BYTES_MAX;
        // A small line must not overtake a larger one that did not fit.
        fits && self.newest.is_none()
    }
}

impl Writer {
    /// Starts the thread of an output.
    ///
    /// # Errors
    ///
    /// The operating system cannot start a thread.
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
        let batch = &mut queue.waiting;
        if batch.has_room_for(&line) {
            batch.bytes += line.len();
            batch.lines.push(line);
        } else {
            let displaced = batch.newest.replace(line);
            if displaced.is_some() {
                batch.dropped += 1;
                self.0.dropped.fetch_add(1, Relaxed);
            }
        }

        drop(queue);
        self.0.arrived.notify_one();
    }

    /// Asks the thread to open the output's file again.
    pub fn reopen(&self) {
        self.0.queue.lock().waiting.reopens = true;
        self.0.arrived.notify_one();
    }

    /// The number of lines that were dropped since the start.
    pub fn dropped(&self) -> u64 {
        self.0.dropped.load(Relaxed)
    }

    /// Waits until all previously pushed lines are written. Returns false if `deadline` passes first.
    pub fn flush(&self, deadline: Instant) -> bool {
        let mut queue = self.0.queue.lock();
        let last_batch = if queue.waiting.is_empty() { queue.taken } else { queue.taken + 1 };

        while queue.finished < last_batch {
            if self.0.written.wait_until(&mut queue, deadline).timed_out() {
                break;
            }
        }
        queue.finished >= last_batch
    }
}

/// Flushes all writers before the process exits. Returns false if this takes longer than [`FLUSH_MAX`] in total.
pub fn flush(writers: &[Writer]) -> bool {
    let deadline = Instant::now() + FLUSH_MAX;

    let mut all_flushed = true;
    for writer in writers {
        all_flushed &= writer.flush(deadline);
    }
    all_flushed
}

impl Shared {
    fn write_forever(&self, mut output: impl Output) {
        // The number of lost lines that no report has covered yet.
        let mut unreported = 0;
        loop {
            let batch = self.take_batch();
            if batch.reopens {
                output.reopen();
            }
            for line in batch.lines {
                self.write_line(&mut output, &line, &mut unreported);
            }

            // Write the report in place of the dropped lines. If this write fails, we retry it with the next batch.
            unreported += batch.dropped;
            if unreported > 0 && output.write(&output.report(unreported)).is_ok() {
                unreported = 0;
            }
            if let Some(line) = batch.newest {
                self.write_line(&mut output, &line, &mut unreported);
            }

            self.queue.lock().finished += 1;
            self.written.notify_all();
        }
    }

    /// Waits for a batch that is not empty, and takes it.
    fn take_batch(&self) -> Batch {
        let mut queue = self.queue.lock();
        while queue.waiting.is_empty() {
            self.arrived.wait(&mut queue);
        }

        queue.taken += 1;
        std::mem::take(&mut queue.waiting)
    }

    /// Writes a line. On failure, counts the line as dropped and increments `unreported`.
    fn write_line(&self, output: &mut impl Output, line: &[u8], unreported: &mut u64) {
        if output.write(line).is_err() {
            self.dropped.fetch_add(1, Relaxed);
            *unreported += 1;
        }
    }
}

#[cfg(test)]
mod tests;
