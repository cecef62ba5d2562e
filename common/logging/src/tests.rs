//! Tests of writers, with an output that the test can block.

use super::*;
use std::time::Duration;

/// An output that blocks while `gate` is locked, and fails while `fails` is set.
#[derive(Clone, Default)]
struct Gated {
    gate: Arc<Mutex<()>>,
    lines: Arc<Mutex<Vec<String>>>,
    fails: Arc<Mutex<bool>>,
}

impl Output for Gated {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        drop(self.gate.lock());
        if *self.fails.lock() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.lines.lock().push(String::from_utf8_lossy(line).trim_end().to_owned());
        Ok(())
    }

    fn report(&self, dropped: u64) -> Vec<u8> {
        format!("{dropped} dropped\n").into_bytes()
    }

    fn reopen(&mut self) {
        self.lines.lock().push("reopened".to_owned());
    }
}

fn line(text: &str, bytes: usize) -> Arc<[u8]> {
    format!("{text}{}\n", " ".repeat(bytes.saturating_sub(text.len() + 1))).into_bytes().into()
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

#[test]
fn lines_are_written_in_order_and_a_flush_waits_for_them() {
    let output = Gated::default();
    let writer = Writer::start(output.clone()).unwrap();
    assert!(writer.flush(Instant::now()), "nothing waits");
    for number in 0..100 {
        writer.push(line(&number.to_string(), 0));
    }
    assert!(flush(&[writer.clone(), writer.clone()]));
    assert_eq!(*output.lines.lock(), (0..100).map(|number: u32| number.to_string()).collect::<Vec<_>>());
    writer.reopen();
    assert!(writer.flush(soon()));
    assert_eq!(output.lines.lock().last().unwrap(), "reopened");
    assert_eq!(writer.dropped(), 0);
}

#[test]
fn a_blocked_output_costs_lines_but_not_the_newest_and_the_loss_is_reported_once() {
    let output = Gated::default();
    let writer = Writer::start(output.clone()).unwrap();
    let gate = output.gate.lock();
    writer.push(line("first", 0));
    while writer.0.queue.lock().taken == 0 {
        std::thread::yield_now();
    }
    // The thread blocks on the first line; five of these fill the queue.
    for number in 0..10 {
        writer.push(line(&format!("line {number}"), QUEUE_BYTES_MAX / 5));
    }
    writer.push(line("small", 0));
    writer.push(line("the last one", 0));
    assert!(!writer.flush(Instant::now()), "the output is blocked");
    assert_eq!(writer.dropped(), 6);
    drop(gate);
    assert!(writer.flush(soon()));
    writer.push(line("again", 0));
    assert!(writer.flush(soon()));
    let wanted = ["first", "line 0", "line 1", "line 2", "line 3", "line 4", "6 dropped", "the last one", "again"];
    assert_eq!(*output.lines.lock(), wanted);
}

#[test]
fn a_line_larger_than_the_queue_is_written_when_nothing_else_waits() {
    let output = Gated::default();
    let writer = Writer::start(output.clone()).unwrap();
    writer.push(line("large", QUEUE_BYTES_MAX + 1));
    assert!(writer.flush(soon()));
    assert_eq!((output.lines.lock().len(), writer.dropped()), (1, 0));
}

#[test]
fn lines_that_an_output_refuses_are_counted_and_reported_when_it_takes_lines_again() {
    let output = Gated::default();
    let writer = Writer::start(output.clone()).unwrap();
    *output.fails.lock() = true;
    for _ in 0..2 {
        writer.push(line("lost", 0));
        assert!(writer.flush(soon()));
    }
    assert_eq!(writer.dropped(), 2);
    *output.fails.lock() = false;
    writer.push(line("kept", 0));
    assert!(writer.flush(soon()));
    assert_eq!(*output.lines.lock(), ["kept", "2 dropped"]);
}
