//! Writes the histories of a run to files while it runs. All timestamps come from one clock.
//!
//! In most workloads, an operation takes several requests: for example, a client reads a set and writes it back under a
//! guard. So there are two histories, one of operations and one of requests. If a workload has only single requests,
//! the history of requests replaces the empty history of operations at the end.
//!
//! # Invariants
//!
//! - A line's time is read while its history is locked, so the times in a file never decrease.
//! - A thread has at most one open operation in each history.
//! - A thread continues under a new process number after an unknown outcome, as Jepsen's checkers require.

mod watchers;

pub(crate) use watchers::Watchers;

use crate::run_files::{HISTORY, REQUESTS, RUN, WATCH};
use crate::starvation::StarvationMeter;
use anyhow::{Context, Result};
use mechi_checker::edn::Edn;
use mechi_checker::history::file::{self, Form};
use mechi_checker::history::value::Value;
use mechi_checker::history::{Kind, Op, Process};
use mechi_checker::watch::{self, Received, Stream};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The exclusive upper bound of thread numbers. A thread's process number starts as its thread number, and grows by
/// this amount after each unknown outcome, so two threads never share a process number.
const THREAD_NUMBERS: u64 = 32;

/// One of the two histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Operations.
    Operation,
    /// Single requests.
    Request,
}

/// How an operation or a request ended.
#[derive(Clone, Debug)]
pub struct Completion {
    /// `Ok`, `Fail` or `Info`.
    pub kind: Kind,
    /// The response, or the request again if there is none.
    pub value: Value,
    /// The member that was asked, if the invocation did not name it.
    pub node: Option<String>,
    /// The response's revision.
    pub revision: Option<i64>,
    /// The response's term.
    pub raft_term: Option<u64>,
    /// Why it was refused, or why the outcome is unknown.
    pub error: Option<String>,
}

impl Completion {
    /// A completion without details.
    pub fn new(kind: Kind, value: Value) -> Self {
        Self { kind, value, node: None, revision: None, raft_term: None, error: None }
    }

    /// A completion with an error.
    pub fn with_error(kind: Kind, value: Value, error: impl Into<String>) -> Self {
        Self { error: Some(error.into()), ..Self::new(kind, value) }
    }
}

/// Records clients, watchers and the nemesis. Since they all share the recorder, it also tells them which phase the run
/// is in.
pub struct Recorder {
    start: Instant,
    dir: PathBuf,
    operations: Mutex<HistoryFile>,
    requests: Mutex<HistoryFile>,
    streams: Mutex<File>,
    facts: Mutex<Facts>,
    starvation: StarvationMeter,

    successful_requests: AtomicU64,
    /// Whether the clients are to stop.
    is_load_over: AtomicBool,
    pub(crate) watchers: Watchers,
}

/// The facts that are written to [`RUN`] at the end.
#[derive(Debug, Default)]
struct Facts {
    effects: Vec<Effect>,
    healed_ns: Option<u64>,
    last_write_ns: Option<u64>,
}

/// A sign that a fault did something.
#[derive(Debug)]
struct Effect {
    at_ns: u64,
    text: String,
}

impl Recorder {
    /// Creates the files of a run in `dir`, and starts the clock.
    pub fn create(dir: &Path) -> Result<Arc<Self>> {
        fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        let create = |name: &str| {
            let path = dir.join(name);
            File::create(&path).with_context(|| format!("create {}", path.display()))
        };

        Ok(Arc::new(Self {
            start: Instant::now(),
            dir: dir.to_owned(),
            operations: Mutex::new(HistoryFile::new(create(HISTORY)?)),
            requests: Mutex::new(HistoryFile::new(create(REQUESTS)?)),
            streams: Mutex::new(create(WATCH)?),
            facts: Mutex::default(),
            starvation: StarvationMeter::start(),
            successful_requests: AtomicU64::new(0),
            is_load_over: AtomicBool::new(false),
            watchers: Watchers::default(),
        }))
    }

    /// Where the files are.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The time on the run's clock.
    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records the start of a thread's operation.
    ///
    /// # Panics
    ///
    /// Panics if the thread has an open operation.
    pub fn invoke(&self, level: Level, thread: u64, value: Value, node: Option<&str>) {
        assert!(thread < THREAD_NUMBERS, "thread {thread} would share process numbers with another");

        let mut history = self.history(level);
        let process = *history.processes.entry(thread).or_insert(thread);
        let mut op = Op::new(self.now_ns(), Kind::Invoke, Process::Client(process), value);
        op.node = node.map(str::to_owned);

        let already_open = history.open.insert(thread, op.clone());
        assert!(already_open.is_none(), "thread {thread} has an open operation");
        history.append(op);
    }

    /// Records the end of a thread's operation.
    pub fn complete(&self, level: Level, thread: u64, completion: Completion) {
        let Completion { kind, value, node, revision, raft_term, error } = completion;
        let mut history = self.history(level);
        // `finish` may have completed the operation already.
        let Some(invoke) = history.open.remove(&thread) else { return };

        if level == Level::Request && kind == Kind::Ok {
            self.successful_requests.fetch_add(1, Relaxed);
        }
        if kind == Kind::Info {
            *history.processes.entry(thread).or_insert(thread) += THREAD_NUMBERS;
        }

        let op = Op::new(self.now_ns(), kind, invoke.process, value);
        history.append(Op { node: node.or(invoke.node), revision, raft_term, error, ..op });
    }

    /// The number of successful requests so far.
    pub(crate) fn successes(&self) -> u64 {
        self.successful_requests.load(Relaxed)
    }

    /// Records the request of a watcher.
    pub(crate) fn watch_requested(&self, stream: &Stream) {
        self.append_to_streams(&watch::request_line(stream));
    }

    /// Records a response to a watcher.
    pub(crate) fn watch_received(&self, id: u64, received: &Received) {
        self.append_to_streams(&watch::received_line(id, self.now_ns(), received));
    }

    /// Records that a watcher has closed its stream or lost its connection.
    pub(crate) fn watch_closed(&self, id: u64) {
        self.append_to_streams(&watch::closed_line(id, self.now_ns()));
    }

    /// Records a step of the nemesis in both histories.
    pub fn nemesis(&self, function: &str, value: Edn) {
        let value = Value::Other { function: function.to_owned(), value };
        for level in [Level::Operation, Level::Request] {
            let mut history = self.history(level);
            history.append(Op::new(self.now_ns(), Kind::Info, Process::Nemesis, value.clone()));
        }
    }

    /// Records that a fault had an effect.
    pub fn effect(&self, text: &str) {
        let effect = Effect { at_ns: self.now_ns(), text: text.to_owned() };
        self.facts().effects.push(effect);
    }

    /// When the number of effects reached `count`, or `None` if it has not.
    pub(crate) fn time_of_nth_effect(&self, count: u64) -> Option<Instant> {
        if count == 0 {
            return Some(self.start);
        }
        let at_ns = self.facts().effects.get(count as usize - 1)?.at_ns;
        Some(self.start + Duration::from_nanos(at_ns))
    }

    /// Records that all faults are healed.
    pub fn record_healed(&self) {
        let now_ns = self.now_ns();
        self.facts().healed_ns.get_or_insert(now_ns);
    }

    /// Tells the clients to stop.
    pub(crate) fn end_load(&self) {
        self.is_load_over.store(true, Relaxed);
    }

    pub(crate) fn is_load_over(&self) -> bool {
        self.is_load_over.load(Relaxed)
    }

    /// Records that the last write after healing is done.
    pub(crate) fn record_last_write(&self) {
        let now_ns = self.now_ns();
        self.facts().last_write_ns.get_or_insert(now_ns);
    }

    /// Ends the run: stops the watchers, completes open operations as unknown, and writes [`RUN`].
    ///
    /// # Errors
    ///
    /// Fails if any line could not be written, now or earlier.
    pub fn finish(&self) -> Result<()> {
        self.watchers.abort_all();
        let ended_ns = self.now_ns();

        for level in [Level::Operation, Level::Request] {
            let mut history = self.history(level);
            history.close(self.now_ns()).with_context(|| format!("write the histories in {}", self.dir.display()))?;
        }

        let has_only_requests = self.history(Level::Operation).processes.is_empty();
        if has_only_requests {
            fs::rename(self.dir.join(REQUESTS), self.dir.join(HISTORY)).context("name the history")?;
        }

        self.write_facts(ended_ns)
    }

    fn write_facts(&self, ended_ns: u64) -> Result<()> {
        let facts = self.facts();
        let effects =
            facts.effects.iter().map(|effect| Edn::Vector(vec![effect.at_ns.into(), Edn::text(&effect.text)]));
        let map = Edn::map([
            ("effects", Edn::Vector(effects.collect())),
            ("healed", facts.healed_ns.map_or(Edn::Nil, Edn::from)),
            ("quiet", facts.last_write_ns.map_or(Edn::Nil, Edn::from)),
            ("ended", ended_ns.into()),
            ("late", self.starvation.late_ns().into()),
        ]);
        fs::write(self.dir.join(RUN), format!("{map}\n")).context("write run.edn")
    }

    fn history(&self, level: Level) -> MutexGuard<'_, HistoryFile> {
        let history = match level {
            Level::Operation => &self.operations,
            Level::Request => &self.requests,
        };
        history.lock().expect("no panic while locked")
    }

    fn facts(&self) -> MutexGuard<'_, Facts> {
        self.facts.lock().expect("no panic while locked")
    }

    fn append_to_streams(&self, line: &Edn) {
        // Formatting into the file would take a system call for each character.
        let line = format!("{line}\n");
        let mut file = self.streams.lock().expect("no panic while locked");
        if let Err(error) = file.write_all(line.as_bytes()) {
            self.history(Level::Request).first_error.get_or_insert(error);
        }
    }
}

/// One history that is being written.
struct HistoryFile {
    file: File,
    next_index: u64,
    /// The current process number of each thread that has invoked something.
    processes: BTreeMap<u64, u64>,
    /// The invocation of each thread's open operation.
    open: BTreeMap<u64, Op>,
    /// The first write error. The clients that record lines cannot handle it, so it is reported at the end of the run.
    first_error: Option<io::Error>,
}

impl HistoryFile {
    fn new(file: File) -> Self {
        Self { file, next_index: 0, processes: BTreeMap::new(), open: BTreeMap::new(), first_error: None }
    }

    /// Numbers a line, and writes it with one system call.
    fn append(&mut self, op: Op) {
        let line = file::line(&Op { index: self.next_index, ..op }, Form::Plain) + "\n";
        self.next_index += 1;

        if let Err(error) = self.file.write_all(line.as_bytes()) {
            self.first_error.get_or_insert(error);
        }
    }

    /// Completes the open operations as unknown, and returns the file's first error.
    fn close(&mut self, time_ns: u64) -> io::Result<()> {
        for invoke in std::mem::take(&mut self.open).into_values() {
            self.append(Op { time_ns, kind: Kind::Info, error: Some("the run ended".to_owned()), ..invoke });
        }
        self.first_error.take().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_checker::history::value::{Register, RegisterCall, Set};
    use std::io::BufReader;

    fn read(dir: &Path, name: &str) -> mechi_checker::history::History {
        file::read(BufReader::new(File::open(dir.join(name)).expect("is there"))).expect("is a history")
    }

    #[test]
    fn a_thread_gets_a_new_number_after_an_unknown_outcome() {
        let home = tempfile::tempdir().expect("a folder");
        let recorder = Recorder::create(home.path()).expect("begins");
        let add = |n| Value::Set(Set::Add(n));
        recorder.invoke(Level::Operation, 3, add(1), Some("n1"));
        recorder.complete(Level::Operation, 3, Completion::with_error(Kind::Info, add(1), "timed out"));
        recorder.nemesis("kill", Edn::Nil);
        recorder.invoke(Level::Operation, 3, add(2), Some("n1"));
        recorder.finish().expect("writes");
        let history = read(home.path(), HISTORY);
        let processes: Vec<_> = history.ops().iter().map(|op| (op.process, op.kind)).collect();
        let (first, second) = (Process::Client(3), Process::Client(3 + THREAD_NUMBERS));
        assert_eq!(
            processes,
            [
                (first, Kind::Invoke),
                (first, Kind::Info),
                (Process::Nemesis, Kind::Info),
                (second, Kind::Invoke),
                (second, Kind::Info)
            ]
        );
        assert_eq!(history.ops()[4].error.as_deref(), Some("the run ended"));
        assert_eq!(read(home.path(), REQUESTS).ops().len(), 1, "faults are in both histories");
    }

    #[test]
    fn single_requests_have_one_history() {
        let home = tempfile::tempdir().expect("a folder");
        let recorder = Recorder::create(home.path()).expect("begins");
        let value = Value::Register(Register { key: 1, call: RegisterCall::Read, seen: None });
        recorder.invoke(Level::Request, 0, value.clone(), None);
        recorder.complete(Level::Request, 0, Completion::new(Kind::Fail, value));
        recorder.effect("the leader changed");
        recorder.record_healed();
        recorder.finish().expect("writes");
        assert_eq!(read(home.path(), HISTORY).ops().len(), 2);
        assert!(!home.path().join(REQUESTS).exists());
        let run = fs::read_to_string(home.path().join(RUN)).expect("is there");
        assert!(run.contains("\"the leader changed\"") && run.contains(":quiet nil"), "{run}");
    }
}
