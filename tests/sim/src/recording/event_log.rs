//! The events of a run in order: a hash over all of them, and their text on request.

use std::collections::VecDeque;

/// The initial value of the 64-bit FNV hash.
pub(crate) const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;

/// The multiplier of the 64-bit FNV hash.
pub(crate) const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

/// How much of the events' text a run keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// No text, only the hash.
    Nothing,
    /// The text of the most recent events, up to this many.
    Last(usize),
    /// Every event is printed on standard output as it happens.
    Print,
}

/// Something that happened while an event was handled. The discriminant is the code that is added to the run's hash.
/// The codes below 30 are reserved for the events themselves.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Note {
    RoleChanged = 30,
    Started = 31,
    Stopped = 32,
    Answered = 33,
    DiskFailed = 34,
    StartFailed = 35,
    Repaired = 36,
    SnapshotOffered = 40,
    SnapshotFileFetched = 41,
    FaultBegan = 50,
    FaultEnded = 51,
    Ambushed = 52,
    Damaged = 53,
}

#[derive(Debug)]
pub(crate) struct EventLog {
    hash: u64,
    event_count: u64,
    keep: Keep,
    last: VecDeque<String>,
}

impl EventLog {
    pub(crate) fn new(keep: Keep) -> Self {
        Self { hash: FNV_OFFSET_BASIS, event_count: 0, keep, last: VecDeque::new() }
    }

    /// Records an event. Its time, code and details enter the hash. Its text is made only if it is kept.
    pub(crate) fn record(&mut self, now: u64, code: u64, details: &[u64], text: impl FnOnce() -> String) {
        self.event_count += 1;
        for number in [now, code].iter().chain(details) {
            self.hash = (self.hash ^ number).wrapping_mul(FNV_PRIME).rotate_left(29);
        }

        let line = || timed_line(now, &text());
        match self.keep {
            Keep::Nothing => {}
            Keep::Last(count) => {
                if self.last.len() == count {
                    self.last.pop_front();
                }
                self.last.push_back(line());
            }
            Keep::Print => println!("{}", line()),
        }
    }

    /// Records a result of the current event, indented below it.
    pub(crate) fn note(&mut self, now: u64, note: Note, details: &[u64], text: impl FnOnce() -> String) {
        self.record(now, note as u64, details, || format!("  {}", text()));
    }

    /// Prints a detail below the current event, if every event is printed. It is no part of the run's hash.
    pub(crate) fn print_detail(&self, now: u64, text: impl FnOnce() -> String) {
        if self.keep == Keep::Print {
            println!("{}", timed_line(now, &format!("  {}", text())));
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn event_count(&self) -> u64 {
        self.event_count
    }

    /// Takes the text of the last events, if it was kept.
    pub(crate) fn take_last(&mut self) -> Vec<String> {
        std::mem::take(&mut self.last).into()
    }
}

fn timed_line(now: u64, text: &str) -> String {
    format!("{:>6}.{:06} {text}", now / 1_000_000, now % 1_000_000)
}
