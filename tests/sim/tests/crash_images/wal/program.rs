//! Programs that write a WAL.

use super::files::OPTIONS;
use mechi_sim::tested_core::disk::crash_images::Numbers;

/// The steps after a first open.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Append(Append),
    Sync,
    Mark,
    /// Writes a snapshot at the newest acknowledged commit index, and records it in the WAL.
    Snapshot,
    Trim,
    /// Kills the process; the next one opens the WAL.
    Kill,
    /// Closes the WAL; the next process opens it.
    Close,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Append {
    pub(super) entries: u64,
    pub(super) entry_bytes: usize,
    /// The number of entries at the end of the log that a new term replaces.
    pub(super) replaces: u64,
    /// Whether a hard state follows even if the term is unchanged.
    pub(super) writes_hard_state: bool,
}

impl Append {
    /// Entries that extend the log, and a hard state.
    pub(super) fn new(entries: u64, entry_bytes: usize) -> Self {
        Self { entries, entry_bytes, replaces: 0, writes_hard_state: true }
    }
}

impl Program {
    /// A program with all kinds of steps.
    pub(crate) fn random(seed: u64) -> Self {
        let mut numbers = Numbers::new(seed);
        let mut steps: Vec<Step> = (0..24).map(|_| random_step(&mut numbers)).collect();

        // Chance alone hardly ever gives a trim anything to remove while a new segment is not yet synced.
        if numbers.below(2) == 0 {
            let position = numbers.below(steps.len() as u64 + 1) as usize;
            steps.splice(position..position, snapshot_under_load(&mut numbers));
        }
        Self { steps }
    }

    /// A snapshot covers all entries; then an append begins a new segment, and a trim comes before its sync.
    pub(crate) fn trim_after_rotation() -> Self {
        let append = |entries, entry_bytes| Step::Append(Append::new(entries, entry_bytes));
        Self { steps: vec![append(1, 10), append(0, 0), Step::Sync, Step::Snapshot, append(1, 3000), Step::Trim] }
    }

    /// A program of appends, each with a sync, and a mark at the end.
    pub(crate) fn appends(seed: u64) -> Self {
        let mut numbers = Numbers::new(seed);
        let mut steps = Vec::new();
        for _ in 0..12 {
            let entries = 1 + numbers.below(3);
            let entry_bytes = numbers.below(900) as usize;
            steps.extend([Step::Append(Append::new(entries, entry_bytes)), Step::Sync]);
        }

        steps.push(Step::Mark);
        Self { steps }
    }

    /// A program that only opens the WAL.
    pub(crate) fn empty() -> Self {
        Self { steps: Vec::new() }
    }
}

fn random_step(numbers: &mut Numbers) -> Step {
    match numbers.below(20) {
        0 | 1 => Step::Mark,
        2 | 3 => Step::Snapshot,
        4 | 5 => Step::Trim,
        6 => Step::Kill,
        7 => Step::Close,
        8..=11 => Step::Sync,
        _ => Step::Append(Append {
            entries: numbers.below(4),
            entry_bytes: numbers.below(900) as usize,
            replaces: if numbers.below(8) == 0 { numbers.below(3) } else { 0 },
            writes_hard_state: numbers.below(3) == 0,
        }),
    }
}

/// The keeper's snapshot and trim, with an append between them.
fn snapshot_under_load(numbers: &mut Numbers) -> [Step; 4] {
    let entry_bytes = numbers.below(OPTIONS.segment_bytes) as usize;
    let append = Append { writes_hard_state: numbers.below(3) == 0, ..Append::new(1, entry_bytes) };
    [Step::Sync, Step::Snapshot, Step::Append(append), Step::Trim]
}
