//! Merges the members' logs, which show what operations of unknown outcome really did.
//!
//! - Source: etcd's robustness tests complete their histories from the members' logs in the same way.
//! - Where snapshots have replaced the logs, [`watched()`] takes the changes from watchers instead.
//! - This relies on the reader of the logs, so one run in ten is judged by a search instead.

mod dumped;
mod watched;

pub use watched::watched;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use dumped::Member;
use mechi_checker::edn::{Edn, parse, read_lines};
use mechi_checker::history::codec::Codec;
use mechi_checker::history::value::{RegisterCall, Set, Value};
use mechi_checker::history::{History, Kind};
use mechi_checker::model::Model;
use mechi_checker::revision::Logged;
use mechi_proto::mechipb::command::Request;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};

use crate::workload;

/// The members' logs, merged and replayed.
pub const MERGED: &str = "wal-merged.edn";

/// The merged log.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Merged {
    /// The changes of each revision, if the log is complete.
    pub log: Option<Vec<Logged>>,
    /// Why it is incomplete.
    pub why: Option<String>,
    /// The last committed index.
    pub through: u64,
    /// Places at which members have different committed entries.
    pub differ: Vec<String>,
}

/// Reads the logs of stopped members with `mechi dump`, merges and replays them, and writes [`MERGED`] into `dir`.
///
/// - Shape: `members` are names and data directories.
/// - Errors: a dump fails, or the file cannot be written. An incomplete log is no error.
pub fn merge(mechi: &Path, members: &[(String, PathBuf)], dir: &Path) -> Result<Merged> {
    let mut found = Vec::new();
    for (name, data_dir) in members {
        found.push(dumped::read(mechi, name, data_dir).with_context(|| format!("dump the log of {name}"))?);
    }
    let merged = combine(&found)?;
    write(&merged, &dir.join(MERGED))?;
    Ok(merged)
}

/// One entry of the merged log.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    pub(crate) term: u64,
    /// The author, boot and number of its batch, if it has commands.
    pub(crate) batch: Option<(String, u64, u64)>,
    pub(crate) commands: Vec<Request>,
}

fn combine(members: &[Member]) -> Result<Merged> {
    let mut merged = Merged::default();
    let mut through = members.iter().map(|member| member.committed).max().unwrap_or(0);
    let mut log: BTreeMap<u64, &Entry> = BTreeMap::new();
    for member in members {
        for (index, entry) in member.entries.range(..=member.committed) {
            let before = *log.entry(*index).or_insert(entry);
            if before.term != entry.term || before.batch != entry.batch {
                merged.differ.push(format!(
                    "{} has entry {index} of term {} as committed, another member one of term {}",
                    member.name, entry.term, before.term
                ));
            }
        }
    }
    // Later entries are committed if a majority has them, even if no member knew that before it stopped.
    loop {
        let mut terms: BTreeMap<u64, (usize, &Entry)> = BTreeMap::new();
        for entry in members.iter().filter_map(|member| member.entries.get(&(through + 1))) {
            terms.entry(entry.term).or_insert((0, entry)).0 += 1;
        }
        let Some((_, entry)) = terms.into_values().find(|(count, _)| *count > members.len() / 2) else { break };
        through += 1;
        log.insert(through, entry);
    }
    merged.through = through;
    let whole = (1..=through).find(|index| !log.contains_key(index));
    match whole {
        Some(1) => {
            let first = log.keys().next().copied().unwrap_or(0);
            merged.why = Some(format!("no member's log has the entries before {first}: a snapshot replaced them"));
        }
        Some(hole) => merged.why = Some(format!("no member's log has entry {hole} of {through}")),
        None => merged.log = Some(replay(&log)?),
    }
    Ok(merged)
}

/// Replays the entries in the model.
fn replay(log: &BTreeMap<u64, &Entry>) -> Result<Vec<Logged>> {
    let mut model = Model::default();
    let mut windows: BTreeMap<&str, (u64, BTreeSet<u64>)> = BTreeMap::new();
    let mut grants: BTreeMap<i64, u64> = BTreeMap::new();
    let mut done = Vec::new();
    for (index, entry) in log {
        let Some((author, boot, number)) = &entry.batch else { continue };
        // A batch counts once, even if it was proposed twice; one of an earlier boot does not count.
        let (newest, seen) = windows.entry(author).or_default();
        if boot < newest {
            continue;
        }
        if boot > newest {
            (*newest, *seen) = (*boot, BTreeSet::new());
        }
        if !seen.insert(*number) {
            continue;
        }
        for command in &entry.commands {
            let counts = match command {
                // It counts only for the grant that it names, and in its author's term.
                Request::LeaseExpire(expire) => {
                    grants.get(&expire.id) == Some(&expire.grant_index) && expire.term == entry.term
                }
                _ => true,
            };
            let before = model.revision();
            // A refused command changes nothing.
            let answered = counts && model.apply(command).is_ok();
            match command {
                Request::LeaseGrant(grant) if answered => drop(grants.insert(grant.id, *index)),
                _ => {}
            }
            let after = model.revision();
            ensure!(after <= before + 1, "entry {index} made revisions {before} to {after}");
            if after > before {
                let changes = model.changes(after).map(|change| (change.key, change.now)).collect();
                done.push(Logged { revision: after, changes });
            }
        }
    }
    Ok(done)
}

fn write(merged: &Merged, path: &Path) -> Result<()> {
    let mut out = BufWriter::new(File::create(path).with_context(|| format!("create {}", path.display()))?);
    let head = Edn::map([
        ("through", Edn::from(merged.through)),
        ("whole", Edn::Bool(merged.log.is_some())),
        ("why", merged.why.as_ref().map_or(Edn::Nil, Edn::text)),
        ("differ", Edn::Vector(merged.differ.iter().map(Edn::text).collect())),
    ]);
    writeln!(out, "{head}")?;
    for logged in merged.log.iter().flatten() {
        let change =
            |(key, kv): &(Bytes, Option<mechi_proto::mvccpb::KeyValue>)| Edn::Vector(vec![key.write(), kv.write()]);
        let changes = Edn::Vector(logged.changes.iter().map(change).collect());
        writeln!(out, "{}", Edn::map([("revision", Edn::from(logged.revision)), ("changes", changes)]))?;
    }
    out.flush().context("write the merged log")
}

/// Reads what [`merge`] wrote.
pub fn read(path: &Path) -> Result<Merged> {
    let mut merged = Merged::default();
    let mut log = Vec::new();
    let mut whole = false;
    let bad = |what: String| std::io::Error::new(std::io::ErrorKind::InvalidData, what);
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    read_lines(BufReader::new(file), |line| {
        let Some(revision) = line.get("revision").int() else {
            merged.through = line.get("through").unsigned().unwrap_or(0);
            merged.why = line.get("why").name().map(str::to_owned);
            let differ = line.get("differ").items().unwrap_or_default();
            merged.differ = differ.iter().filter_map(|text| text.name().map(str::to_owned)).collect();
            whole = *line.get("whole") == Edn::Bool(true);
            return Ok(());
        };
        let change = |change: &Edn| {
            let Some([key, kv]) = change.items() else { return Err(bad(format!("{change} is no change"))) };
            let kv = Codec::read(kv).map_err(bad)?;
            Ok((Codec::read(key).map_err(bad)?, kv))
        };
        let changes = line.get("changes").items().unwrap_or_default().iter().map(change);
        log.push(Logged { revision, changes: changes.collect::<std::io::Result<_>>()? });
        Ok(())
    })?;
    merged.log = whole.then_some(log);
    Ok(merged)
}

/// Marks operations of unknown outcome as failed if the log has no trace of them; returns the history and their number. Those
/// with a trace stay unknown, since the log does not tell their time.
pub fn settle(history: &History, log: &[Logged]) -> (History, usize) {
    let written = Written::of(log);
    let mut settled = 0;
    let ops = history.ops().iter().map(|op| {
        if op.kind != Kind::Info || !written.excludes(&op.value) {
            return op.clone();
        }
        settled += 1;
        let error = format!("{}; it is not in the members' logs", op.error.as_deref().unwrap_or("unknown"));
        mechi_checker::history::Op { kind: Kind::Fail, error: Some(error), ..op.clone() }
    });
    let ops = ops.collect();
    (History::from_ops(ops), settled)
}

/// All values that were ever written.
struct Written {
    registers: BTreeSet<(String, i64)>,
    elements: BTreeSet<(String, i64)>,
}

impl Written {
    fn of(log: &[Logged]) -> Self {
        let (mut registers, mut elements) = (BTreeSet::new(), BTreeSet::new());
        for (key, kv) in log.iter().flat_map(|logged| &logged.changes) {
            let Some(kv) = kv else { continue };
            let (key, value) = (String::from_utf8_lossy(key), String::from_utf8_lossy(&kv.value));
            let numbers: Option<Vec<i64>> = value.split_ascii_whitespace().map(|word| word.parse().ok()).collect();
            for number in numbers.into_iter().flatten() {
                elements.insert((key.to_string(), number));
                registers.insert((key.to_string(), number));
            }
        }
        Self { registers, elements }
    }

    /// Whether an operation certainly wrote nothing.
    fn excludes(&self, asked: &Value) -> bool {
        let register = |prefix: &str, key: i64, value: i64| self.registers.contains(&(format!("{prefix}{key}"), value));
        match asked {
            Value::Register(it) => match it.call {
                RegisterCall::Write(value) | RegisterCall::Cas { from: _, to: value } => {
                    !register(workload::REGISTERS, it.key, value)
                }
                RegisterCall::Read => false,
            },
            Value::Set(Set::Add(element)) => {
                !workload::SETS.iter().any(|key| self.elements.contains(&((*key).to_owned(), *element)))
            }
            _ => false,
        }
    }
}

/// Reads one map from a file.
pub(crate) fn map_of(path: &Path) -> Result<Edn> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    match parse(text.trim()) {
        Ok(edn @ Edn::Map(_)) => Ok(edn),
        Ok(_) => bail!("{} is not a map", path.display()),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

#[cfg(test)]
mod tests;
