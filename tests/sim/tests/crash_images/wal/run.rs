//! Programs that write a WAL on a simulated disk, a model of what the WAL must keep, and the check of crash images.

use bytes::Bytes;
use mechi_sim::tested_core::disk::crash_images::{self, Numbers};
use mechi_sim::tested_core::disk::sim::{Fate, SimDisk};
use mechi_sim::tested_core::disk::{self, Disk, File};
use mechi_sim::tested_core::outcome::Fatal;
use mechi_sim::tested_core::types::entry::{Entry, EntryKind, HardState};
use mechi_sim::tested_core::types::{Index, Term};
use mechi_sim::tested_core::wal::record::Record;
use mechi_sim::tested_core::wal::{Error, Recovered, Wal, WalOptions};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Two or three segments fit into memory; earlier ones are read again from the disk.
const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, reserve_segments: 1, memory_bytes: 4096 };

/// Images per stop: every subset of the unsynced writes up to this number, otherwise as many samples.
const IMAGES_PER_STOP: u64 = 64;

/// Images with torn writes per stop.
const TORN_PER_STOP: u64 = 12;

/// One step of a program.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// Appends entries. The first one is `back` below the next index; if `back` is not 0, they have a newer term.
    Append {
        entries: u64,
        bytes: usize,
        back: u64,
        vote: bool,
    },
    Sync,
    Mark,
    /// Writes a snapshot at the newest acknowledged entry, and records it in the WAL.
    Snapshot,
    Trim,
    /// Kills the process; the next one opens the WAL.
    Kill,
    /// Closes the WAL; the next process opens it.
    Close,
}

/// The steps after a first open.
#[derive(Clone, Debug)]
pub(crate) struct Program(Vec<Step>);

impl Program {
    /// A program with all kinds of steps.
    pub(crate) fn random(seed: u64) -> Self {
        let mut numbers = Numbers::new(seed);
        let mut steps = Vec::new();
        for _ in 0..24 {
            steps.push(match numbers.below(20) {
                0 | 1 => Step::Mark,
                2 | 3 => Step::Snapshot,
                4 | 5 => Step::Trim,
                6 => Step::Kill,
                7 => Step::Close,
                8..=11 => Step::Sync,
                _ => Step::Append {
                    entries: numbers.below(4),
                    bytes: numbers.below(900) as usize,
                    back: if numbers.below(8) == 0 { numbers.below(3) } else { 0 },
                    vote: numbers.below(3) == 0,
                },
            });
        }

        // Chance alone hardly ever gives a trim anything to remove while a new segment is not yet synced.
        if numbers.below(2) == 0 {
            let place = numbers.below(steps.len() as u64 + 1) as usize;
            steps.splice(place..place, Self::snapshot_under_load(&mut numbers));
        }
        Self(steps)
    }

    /// The keeper's steps, between which appends go on: it makes a snapshot of all entries, and trims the WAL.
    fn snapshot_under_load(numbers: &mut Numbers) -> [Step; 4] {
        let bytes = numbers.below(OPTIONS.segment_bytes) as usize;
        let append = Step::Append { entries: 1, bytes, back: 0, vote: numbers.below(3) == 0 };
        [Step::Sync, Step::Snapshot, append, Step::Trim]
    }

    /// A snapshot covers all entries; then an append begins a new segment, and a trim comes before its sync.
    pub(crate) fn trim_after_rotation() -> Self {
        let append = |entries, bytes| Step::Append { entries, bytes, back: 0, vote: true };
        Self(vec![append(1, 10), append(0, 0), Step::Sync, Step::Snapshot, append(1, 3000), Step::Trim])
    }

    /// A program of appends, each with a sync, and a mark at the end.
    pub(crate) fn appends(seed: u64) -> Self {
        let mut numbers = Numbers::new(seed);
        let mut steps = Vec::new();
        for _ in 0..12 {
            let (entries, bytes) = (1 + numbers.below(3), numbers.below(900) as usize);
            steps.extend([Step::Append { entries, bytes, back: 0, vote: true }, Step::Sync]);
        }
        steps.push(Step::Mark);
        Self(steps)
    }
}

/// What a WAL must contain.
#[derive(Clone, Debug, Default)]
struct State {
    entries: BTreeMap<Index, (Term, Bytes)>,
    hard_state: HardState,
    clean: Option<Index>,
}

impl State {
    fn last(&self) -> Index {
        self.entries.keys().next_back().copied().unwrap_or_default()
    }
}

/// The state of a program when it ended or was stopped.
pub(crate) struct Run {
    pub(crate) disk: SimDisk,
    /// The state at the last acknowledgement, and after each append since then.
    states: Vec<State>,
    boot: u64,
    /// What it was doing at the end.
    kind: &'static str,
    opening: bool,
}

/// Distinct images by kind.
#[derive(Default)]
pub(crate) struct Counts {
    checked: BTreeSet<(u64, [u64; 3])>,
    all: BTreeSet<u64>,
    kinds: BTreeMap<&'static str, usize>,
    judged: usize,
}

impl Counts {
    pub(crate) fn distinct(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn of(&self, kind: &str) -> usize {
        self.kinds.get(kind).copied().unwrap_or_default()
    }

    /// Counts an image; returns whether it is new under this promise. The same bytes are legal before an
    /// acknowledgement, and a loss after it.
    pub(crate) fn add(&mut self, kind: &'static str, image: &SimDisk, promise: [u64; 3]) -> bool {
        self.judged += 1;
        let fingerprint = image.fingerprint();
        if self.all.insert(fingerprint) {
            *self.kinds.entry(kind).or_default() += 1;
        }
        self.checked.insert((fingerprint, promise))
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "crash images: {} distinct of {} made", self.distinct(), self.judged)?;
        self.kinds.iter().try_for_each(|(kind, count)| write!(f, "\n  {kind}: {count}"))
    }
}

/// Stops `program` at every operation, and checks the images that each stop may leave.
pub(crate) fn judge_program(program: &Program, seed: u64, counts: &mut Counts) -> Result<(), String> {
    let mut numbers = Numbers::new(seed ^ 0xdead);
    let mut whole = Run::on(&SimDisk::new());
    whole.all(&program.0).map_err(|error| format!("the program ended early on a whole disk: {error:?}"))?;
    for stop in 0..=whole.disk.operations() {
        let disk = SimDisk::new();
        disk.halt_at(stop);
        let run = run(program, &disk);
        disk.heal();
        // The process was killed but the machine runs, so the next process reads the page cache.
        run.judge(&disk.fork()).map_err(|why| format!("killed at operation {stop} ({}): {why}", run.kind))?;
        let mut result = Ok(());
        let mut again = Vec::new();
        crash_images::power_cuts(&disk, &mut numbers.clone(), IMAGES_PER_STOP, TORN_PER_STOP, &mut |image| {
            if result.is_ok() && counts.add(run.kind, &image, run.promise()) {
                if again.is_empty() && stop.is_multiple_of(3) {
                    again.push(image.fork());
                }
                result = run.judge(&image).map_err(|why| format!("power cut at {stop} ({}): {why}", run.kind));
            }
        });
        result?;
        numbers.next_number();
        for image in again {
            judge_recovery(&run, &image, &mut numbers, counts).map_err(|why| format!("stop {stop}: {why}"))?;
        }
    }
    Ok(())
}

/// Stops the recovery from `image` at every operation, cuts the power, and checks again.
fn judge_recovery(run: &Run, image: &SimDisk, numbers: &mut Numbers, counts: &mut Counts) -> Result<(), String> {
    let whole = image.fork();
    let before = whole.operations();
    reopen(&whole).map_err(|fatal| fatal.to_string())?;
    for stop in before..=whole.operations() {
        let disk = image.fork();
        disk.halt_at(stop);
        // The open must fail here. `judge_program` checks what an open returns.
        let _ = reopen(&disk);
        disk.heal();
        let run = Run { disk: disk.clone(), states: run.states.clone(), opening: true, ..*run };
        for image in [disk.power_cut(|_| Fate::Lost), crash_images::torn_power_cut(&disk, numbers), disk.fork()] {
            if counts.add("during recovery", &image, run.promise()) {
                run.judge(&image).map_err(|why| format!("recovery stopped at {stop}: {why}"))?;
            }
        }
    }
    Ok(())
}

/// Opens the WAL with the newest intact snapshot.
pub(crate) fn reopen(disk: &SimDisk) -> Result<Recovered, Fatal> {
    Ok(open(disk)?.1)
}

fn open(disk: &SimDisk) -> Result<(Wal<SimDisk>, Recovered), Fatal> {
    let snapshot = newest_snapshot(disk);
    if let Some((index, _)) = snapshot {
        // The file may exist only in the page cache.
        let file = disk.open(&format!("snap/{index:016x}")).and_then(|file| file.sync());
        file.and_then(|()| disk.sync_dir("snap")).map_err(disk::fatal("sync snapshot"))?;
    }
    let (wal, mut recovered) = Wal::open(disk.clone(), "wal", OPTIONS, snapshot)?;
    let mut entries = Vec::new();
    while !recovered.unread.is_empty() {
        entries.extend(recovered.unread.read_some(disk)?);
    }
    recovered.entries.splice(..0, entries);
    Ok((wal, recovered))
}

/// Runs `program` on `disk` until its end or the first error.
pub(crate) fn run(program: &Program, disk: &SimDisk) -> Run {
    let mut run = Run::on(disk);
    // The error is the planned stop, or a fault; `run` has everything acknowledged before it.
    let _ = run.all(&program.0);
    run
}

impl Run {
    fn on(disk: &SimDisk) -> Self {
        Self { disk: disk.clone(), states: vec![State::default()], boot: 0, kind: "first start", opening: false }
    }

    fn all(&mut self, steps: &[Step]) -> Result<(), Error> {
        disk::ensure_dir(&self.disk, "snap").map_err(disk::fatal("create"))?;
        let mut wal = self.open()?;
        for step in steps {
            match step {
                Step::Append { .. } => {
                    let (records, state) = self.records(step);
                    // Not acknowledged yet, but recovery may find it from now on.
                    self.states.push(state);
                    self.kind = self.kind_of_append(&wal, &records);
                    wal.append(&records)?;
                }
                Step::Sync => {
                    self.kind = "append";
                    wal.sync()?;
                    self.acknowledge();
                }
                Step::Mark => {
                    self.kind = "append";
                    wal.mark()?;
                }
                Step::Snapshot => self.snapshot(&mut wal)?,
                Step::Trim => {
                    self.kind = "trim";
                    wal.trim(Index::MAX)?;
                }
                Step::Kill => {
                    drop(wal);
                    wal = self.open()?;
                }
                Step::Close => {
                    self.kind = "append";
                    let last = self.newest().last();
                    let mut state = self.newest().clone();
                    state.clean = Some(last);
                    self.states.push(state);
                    wal.append(&[Record::Clean { applied: last }])?;
                    wal.sync()?;
                    self.acknowledge();
                    drop(wal);
                    wal = self.open()?;
                }
            }
        }
        Ok(())
    }

    fn open(&mut self) -> Result<Wal<SimDisk>, Fatal> {
        if self.boot > 0 {
            self.kind = "reopen";
        }
        self.opening = true;
        let (wal, recovered) = open(&self.disk)?;
        assert!(recovered.boot > self.boot, "boot {} after {}", recovered.boot, self.boot);
        self.boot = recovered.boot;
        // Everything that an open returns counts as durable, since raft relies on it.
        let mut state = self.matching(&recovered).expect("a process that was killed loses nothing").clone();
        state.clean = None;
        self.states = vec![state];
        self.opening = false;
        Ok(wal)
    }

    fn newest(&self) -> &State {
        self.states.last().expect("there is always a state")
    }

    fn acknowledge(&mut self) {
        self.states.drain(..self.states.len() - 1);
    }

    /// Whether the append goes into the open segment, a new one or a reused one.
    fn kind_of_append(&self, wal: &Wal<SimDisk>, records: &[Record]) -> &'static str {
        let bytes: usize =
            records.iter().map(|record| if let Record::Entry(e) = record { 24 + e.data.len() } else { 32 }).sum();
        let batch = (80 + bytes).next_multiple_of(512) as u64 + 512;
        // A file of the reserve that is not all zeros was a segment before.
        let recycled =
            self.disk.files().iter().any(|(path, bytes)| path.ends_with(".free") && bytes.iter().any(|b| *b != 0));
        if wal.end().offset + batch <= OPTIONS.segment_bytes {
            "append"
        } else if recycled {
            "recycle"
        } else {
            "rotate"
        }
    }

    fn records(&self, step: &Step) -> (Vec<Record>, State) {
        let Step::Append { entries, bytes, back, vote } = step else { unreachable!("only appends have records") };
        let mut state = self.newest().clone();
        state.clean = None;
        // Committed entries are never replaced.
        let floor = newest_snapshot(&self.disk).map_or(0, |(index, _)| index).max(state.hard_state.commit);
        let first = (state.last() + 1 - (*back).min(state.last())).max(floor + 1);
        let term = state.hard_state.term.max(1) + u64::from(first <= state.last());
        let mut records = Vec::new();
        for index in first..first + entries {
            state.entries.retain(|held, _| *held < index);
            // Any two entries have different data.
            let data = Bytes::from(vec![(index * 31 + term * 7) as u8; *bytes]);
            state.entries.insert(index, (term, data.clone()));
            records.push(Record::Entry(Entry { index, term, kind: EntryKind::Normal, data }));
        }
        let hard_state = HardState { term, vote: 1, commit: first.saturating_sub(1) };
        if *vote || term != state.hard_state.term {
            state.hard_state = hard_state;
            records.push(Record::HardState(hard_state));
        }
        (records, state)
    }

    fn snapshot(&mut self, wal: &mut Wal<SimDisk>) -> Result<(), Error> {
        self.kind = "snapshot";
        let state = &self.states[0];
        let newest = newest_snapshot(&self.disk).map_or(0, |(index, _)| index);
        let index = state.last().min(state.hard_state.commit);
        let Some((term, _)) = state.entries.get(&index).filter(|_| index > newest) else { return Ok(()) };
        let (term, path) = (*term, format!("snap/{index:016x}"));
        let io = |error| Error::Fatal(disk::fatal("snapshot")(error));
        let temporary = format!("{path}.tmp");
        // Left by an earlier, interrupted snapshot.
        let _ = self.disk.unlink(&temporary);
        let file = self.disk.create(&temporary).map_err(io)?;
        file.write_at(&snapshot_bytes(index, term), 0).map_err(io)?;
        // Before the snapshot is durable, the WAL must not remove anything that it replaces.
        wal.trim(index + 1)?;
        file.sync().map_err(io)?;
        self.disk.rename(&temporary, &path).map_err(io)?;
        self.disk.sync_dir("snap").map_err(io)?;
        let mut state = self.newest().clone();
        state.clean = None;
        self.states.push(state);
        wal.append(&[Record::Snapshot { index, term }])?;
        wal.sync()?;
        self.acknowledge();
        Ok(())
    }

    /// What was acknowledged: the boot, the last index and the term.
    fn promise(&self) -> [u64; 3] {
        [self.boot, self.states[0].last(), self.states[0].hard_state.term]
    }

    /// Which state was recovered: the last acknowledged one or a later one.
    fn matching(&self, recovered: &Recovered) -> Option<&State> {
        self.states.iter().find(|state| {
            let entries = recovered.entries.iter().all(|entry| {
                state.entries.get(&entry.index).is_some_and(|held| *held == (entry.term, entry.data.clone()))
            });
            let clean = recovered.clean == state.clean || self.opening && recovered.clean.is_none();
            entries && clean && recovered.last_index == state.last() && recovered.hard_state == state.hard_state
        })
    }

    /// Checks what an open returned.
    pub(crate) fn judge_recovered(&self, recovered: &Recovered) -> Result<(), String> {
        if recovered.boot <= self.boot {
            return Err(format!("boot {} was given again", recovered.boot));
        }
        let lost = || {
            let (first, last) = (&self.states[0], self.newest());
            format!(
                "acknowledged up to {} with {:?}, written up to {}, recovered {}..={} with {:?} clean {:?} cut {:?}",
                first.last(),
                first.hard_state,
                last.last(),
                recovered.first_index,
                recovered.last_index,
                recovered.hard_state,
                recovered.clean,
                recovered.cut,
            )
        };
        self.matching(recovered).map(drop).ok_or_else(lost)
    }

    /// Opens an image and checks it, then cuts the power again and checks that the next open returns the same.
    pub(crate) fn judge(&self, image: &SimDisk) -> Result<(), String> {
        let recovered = reopen(image).map_err(|fatal| fatal.to_string())?;
        self.judge_recovered(&recovered)?;
        let (from, last) = (newest_snapshot(image).map_or(0, |(index, _)| index) + 1, recovered.last_index);
        if from <= last && !(from..=last).all(|index| recovered.entries.iter().any(|entry| entry.index == index)) {
            return Err(format!("an open returned only some of the entries {from} to {last}"));
        }
        let again = reopen(&image.power_cut(|_| Fate::Lost)).map_err(|fatal| format!("second open: {fatal}"))?;
        if again.boot <= recovered.boot {
            return Err(format!("boot {} was given twice", recovered.boot));
        }
        let same = again.entries.iter().rev().zip(recovered.entries.iter().rev()).all(|(a, b)| a == b);
        if !same || (again.last_index, again.hard_state) != (recovered.last_index, recovered.hard_state) {
            return Err(format!(
                "an open returned entries up to {}, and after a power cut they were {}",
                recovered.last_index, again.last_index
            ));
        }
        Ok(())
    }
}

/// The result of a program whose disk was full for a while.
pub(crate) struct Full {
    pub(crate) run: Run,
    pub(crate) refused: usize,
}

/// Appends until the disk is full, with `extra` free bytes after the open; then frees space and continues.
pub(crate) fn run_until_full(disk: &SimDisk, extra: u64) -> Full {
    let mut run = run(&Program(Vec::new()), disk);
    let mut wal = run.open().expect("an empty disk");
    disk.set_capacity(Some(disk.used() + extra));
    let mut refused = 0;
    for _ in 0..40 {
        let (records, state) = run.records(&Step::Append { entries: 1, bytes: 700, back: 0, vote: true });
        while let Err(error) = wal.append(&records) {
            assert!(matches!(error, Error::Full(_)), "{error}");
            refused += 1;
            disk.set_capacity(Some(disk.used() + 4096));
        }
        run.states.push(state);
        wal.sync().expect("the space was there");
        run.acknowledge();
    }
    Full { run, refused }
}

fn snapshot_bytes(index: Index, term: Term) -> Vec<u8> {
    let mut bytes = [index.to_le_bytes(), term.to_le_bytes()].concat();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// The newest intact snapshot file.
fn newest_snapshot(disk: &SimDisk) -> Option<(Index, Term)> {
    let names = disk.list("snap").ok()?;
    names.iter().rev().filter(|name| !name.ends_with(".tmp")).find_map(|name| {
        let bytes = disk::read(disk, &format!("snap/{name}")).ok()?;
        let index = Index::from_le_bytes(bytes.get(..8)?.try_into().ok()?);
        let term = Term::from_le_bytes(bytes.get(8..16)?.try_into().ok()?);
        (bytes == snapshot_bytes(index, term)).then_some((index, term))
    })
}
