//! Writes the histories of a run to files while it runs, with one clock for all.
//!
//! In most workloads an operation takes several requests: a set is read, then written back under a guard. Operations and
//! requests are two histories, `history.edn` and `requests.edn`. If a workload has only single requests, their history is
//! renamed to `history.edn`.

use crate::pulse::Pulse;
use crate::watcher::Watchers;
use anyhow::{Context, Result};
use mechi_checker::edn::Edn;
use mechi_checker::history::file::{self, Form};
use mechi_checker::history::value::Value;
use mechi_checker::history::{Kind, Op, Process};
use mechi_checker::watch::{self, Received, Stream};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Added to the process number of a thread after an unknown outcome; larger than the number of threads.
const CONCURRENCY: u64 = 32;

/// The operations of clients.
pub const HISTORY: &str = "history.edn";
/// Each single request, if operations consist of several.
pub const REQUESTS: &str = "requests.edn";
/// The responses to watchers.
pub const WATCH: &str = "watch.edn";
/// The effects of faults, and when all were healed.
pub const RUN: &str = "run.edn";

/// One of the two histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Operations.
    Operation,
    /// Single requests.
    Request,
}

/// The outcome of an operation.
#[derive(Clone, Debug)]
pub struct Done {
    /// `Ok`, `Fail` or `Info`.
    pub kind: Kind,
    /// The answer; without one, the request.
    pub value: Value,
    /// The member that was asked.
    pub node: Option<String>,
    /// The answer's revision.
    pub revision: Option<i64>,
    /// The answer's term.
    pub raft_term: Option<u64>,
    /// Why it was refused, or why the outcome is unknown.
    pub error: Option<String>,
}

impl Done {
    /// An outcome without the details of an answer.
    pub fn new(kind: Kind, value: Value) -> Self {
        Self { kind, value, node: None, revision: None, raft_term: None, error: None }
    }

    /// The same with a reason.
    pub fn because(kind: Kind, value: Value, error: impl Into<String>) -> Self {
        Self { error: Some(error.into()), ..Self::new(kind, value) }
    }
}

/// Records clients, watchers and the nemesis.
pub struct Recorder {
    start: Instant,
    dir: PathBuf,
    operations: Mutex<Log>,
    requests: Mutex<Log>,
    streams: Mutex<File>,
    facts: Mutex<Facts>,
    pulse: Pulse,
    /// Successful requests.
    successes: AtomicU64,
    /// Whether the clients are to stop.
    is_load_over: AtomicBool,
    pub(crate) watchers: Watchers,
}

/// One history that is being written.
struct Log {
    file: File,
    next: u64,
    /// Each thread's current process number.
    processes: BTreeMap<u64, u64>,
    /// The open operation of each thread.
    open: BTreeMap<u64, Op>,
    /// Operations of clients.
    invoked: u64,
    /// The first error of the file; reported at the end of the run.
    failed: Option<std::io::Error>,
}

/// The content of [`RUN`].
#[derive(Debug, Default)]
struct Facts {
    effects: Vec<(u64, String)>,
    healed_ns: Option<u64>,
    quiet_ns: Option<u64>,
}

impl Recorder {
    /// Begins the files of a run in `dir`; the clock starts now.
    pub fn create(dir: &Path) -> Result<Arc<Self>> {
        fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        let file = |name: &str| {
            let path = dir.join(name);
            File::create(&path).with_context(|| format!("create {}", path.display()))
        };
        Ok(Arc::new(Self {
            start: Instant::now(),
            dir: dir.to_owned(),
            operations: Mutex::new(Log::new(file(HISTORY)?)),
            requests: Mutex::new(Log::new(file(REQUESTS)?)),
            streams: Mutex::new(file(WATCH)?),
            facts: Mutex::default(),
            pulse: Pulse::start(),
            successes: AtomicU64::new(0),
            is_load_over: AtomicBool::new(false),
            watchers: Watchers::default(),
        }))
    }

    /// Where the files are.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Nanoseconds since the beginning.
    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records a fault in both histories.
    pub fn nemesis(&self, f: &str, value: Edn) {
        for level in [Level::Operation, Level::Request] {
            let mut log = self.log(level);
            let value = Value::Other { function: f.to_owned(), value: value.clone() };
            let op = Op::new(self.now_ns(), Kind::Info, Process::Nemesis, value);
            log.write(op);
        }
    }

    /// Records that a fault had an effect.
    pub fn effect(&self, what: &str) {
        let at = self.now_ns();
        self.facts().effects.push((at, what.to_owned()));
    }

    /// When the faults had their `count`th effect; `None` if they have had fewer.
    pub(crate) fn time_of_effects(&self, count: u64) -> Option<Instant> {
        let Some(place) = count.checked_sub(1) else { return Some(self.start) };
        self.facts().effects.get(place as usize).map(|(at, _)| self.start + Duration::from_nanos(*at))
    }

    /// The number of successful requests so far.
    pub(crate) fn successes(&self) -> u64 {
        self.successes.load(Relaxed)
    }

    /// Tells the clients to stop.
    pub(crate) fn end_load(&self) {
        self.is_load_over.store(true, Relaxed);
    }

    pub(crate) fn is_load_over(&self) -> bool {
        self.is_load_over.load(Relaxed)
    }

    /// Records that all faults are healed.
    pub fn healed(&self) {
        let at = self.now_ns();
        self.facts().healed_ns.get_or_insert(at);
    }

    /// Records that clients have stopped writing, after healing.
    pub(crate) fn quiet(&self) {
        let at = self.now_ns();
        self.facts().quiet_ns.get_or_insert(at);
    }

    /// Records the start of a thread's operation; returns its time.
    pub fn invoke(&self, level: Level, thread: u64, value: Value, node: Option<&str>) -> u64 {
        let mut log = self.log(level);
        let at = self.now_ns();
        let process = *log.processes.entry(thread).or_insert(thread);
        let mut op = Op::new(at, Kind::Invoke, Process::Client(process), value);
        op.node = node.map(str::to_owned);
        log.invoked += 1;
        let before = log.open.insert(thread, op.clone());
        assert!(before.is_none(), "thread {thread} has an open operation");
        log.write(op);
        at
    }

    /// Records the outcome of a thread's operation.
    pub fn complete(&self, level: Level, thread: u64, done: Done) {
        let mut log = self.log(level);
        let at = self.now_ns();
        let Some(invoked) = log.open.remove(&thread) else { return };
        let op = Op {
            index: 0,
            time_ns: at,
            kind: done.kind,
            process: invoked.process,
            value: done.value,
            node: done.node.or(invoked.node),
            revision: done.revision,
            raft_term: done.raft_term,
            error: done.error,
        };
        if level == Level::Request && done.kind == Kind::Ok {
            self.successes.fetch_add(1, Relaxed);
        }
        if done.kind == Kind::Info {
            *log.processes.entry(thread).or_insert(thread) += CONCURRENCY;
        }
        log.write(op);
    }

    /// Records the request of a watcher.
    pub(crate) fn stream(&self, stream: &Stream) {
        self.stream_line(&watch::request_line(stream));
    }

    /// Records a response to a watcher.
    pub(crate) fn received(&self, id: u64, received: &Received) {
        self.stream_line(&watch::received_line(id, self.now_ns(), received));
    }

    /// Records that a watcher has left or lost its connection.
    pub(crate) fn closed(&self, id: u64) {
        self.stream_line(&watch::closed_line(id, self.now_ns()));
    }

    /// Ends the run: stops the watchers and completes open operations as unknown.
    ///
    /// - Errors: a line could not be written, now or earlier.
    pub fn finish(&self) -> Result<()> {
        self.watchers.stop();
        let ended = self.now_ns();
        for level in [Level::Operation, Level::Request] {
            let mut log = self.log(level);
            for (_, op) in std::mem::take(&mut log.open) {
                let error = Some("the run ended".to_owned());
                let op = Op { time_ns: self.now_ns(), kind: Kind::Info, error, ..op };
                log.write(op);
            }
            if let Some(error) = log.failed.take() {
                return Err(error).with_context(|| format!("write the histories in {}", self.dir.display()));
            }
        }
        if self.log(Level::Operation).invoked == 0 {
            fs::rename(self.dir.join(REQUESTS), self.dir.join(HISTORY)).context("name the history")?;
        }
        let facts = self.facts();
        let effects = facts.effects.iter().map(|(at, what)| Edn::Vector(vec![(*at).into(), Edn::text(what)]));
        let some = |at: Option<u64>| at.map_or(Edn::Nil, Edn::from);
        let run = Edn::map([
            ("effects", Edn::Vector(effects.collect())),
            ("healed", some(facts.healed_ns)),
            ("quiet", some(facts.quiet_ns)),
            ("ended", ended.into()),
            ("late", self.pulse.late_ns().into()),
        ]);
        fs::write(self.dir.join(RUN), format!("{run}\n")).context("write run.edn")
    }

    fn log(&self, level: Level) -> MutexGuard<'_, Log> {
        let log = match level {
            Level::Operation => &self.operations,
            Level::Request => &self.requests,
        };
        log.lock().expect("no panic while locked")
    }

    fn facts(&self) -> MutexGuard<'_, Facts> {
        self.facts.lock().expect("no panic while locked")
    }

    fn stream_line(&self, line: &Edn) {
        // Formatting into the file would take a system call for each character.
        let line = format!("{line}\n");
        let mut file = self.streams.lock().expect("no panic while locked");
        if let Err(error) = file.write_all(line.as_bytes()) {
            self.log(Level::Request).failed.get_or_insert(error);
        }
    }
}

impl Log {
    fn new(file: File) -> Self {
        Self { file, next: 0, processes: BTreeMap::new(), open: BTreeMap::new(), invoked: 0, failed: None }
    }

    /// Numbers a line and writes it with one call.
    fn write(&mut self, mut op: Op) {
        op.index = self.next;
        self.next += 1;
        let mut line = file::line(&op, Form::Plain);
        line.push('\n');
        if let Err(error) = self.file.write_all(line.as_bytes()) {
            self.failed.get_or_insert(error);
        }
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
        recorder.complete(Level::Operation, 3, Done::because(Kind::Info, add(1), "timed out"));
        recorder.nemesis("kill", Edn::Nil);
        recorder.invoke(Level::Operation, 3, add(2), Some("n1"));
        recorder.finish().expect("writes");
        let history = read(home.path(), HISTORY);
        let processes: Vec<_> = history.ops().iter().map(|op| (op.process, op.kind)).collect();
        let (first, second) = (Process::Client(3), Process::Client(3 + CONCURRENCY));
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
        let read_it = Value::Register(Register { key: 1, call: RegisterCall::Read, seen: None });
        recorder.invoke(Level::Request, 0, read_it.clone(), None);
        recorder.complete(Level::Request, 0, Done::new(Kind::Fail, read_it));
        recorder.effect("the leader changed");
        recorder.healed();
        recorder.finish().expect("writes");
        assert_eq!(read(home.path(), HISTORY).ops().len(), 2);
        assert!(!home.path().join(REQUESTS).exists());
        let run = fs::read_to_string(home.path().join(RUN)).expect("is there");
        assert!(run.contains("\"the leader changed\"") && run.contains(":quiet nil"), "{run}");
    }
}
