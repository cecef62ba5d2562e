//! The revision oracle checks strict serializability of the whole store in O(n log n). Every response has a revision, and
//! revisions are a total order, so that no search for an order is needed.
//!
//! It sorts the operations by revision and replays them in the model. Each response must equal the model's (K1, K4, K5, K8), each
//! revision has one writer (K2), the order agrees with real time (K3), and exactly compacted and future revisions are refused (K6).
//!
//! If no response names a revision, an operation of unknown outcome or the end of a lease wrote it. The members' merged log shows
//! which one; without that log, the oracle guesses and backtracks at contradictions.

mod items;
mod compaction;
mod holes;
mod compare;

use crate::history::store::Request;
use crate::history::{History, Kind, Malformed};
use crate::limits::ORACLE_CHOICES_MAX;
use crate::model::{Change, Model};
use crate::realtime::{self, Placed};
use crate::verdict::{Finding, Verdict};
use crate::watch::Stream;
use bytes::Bytes;
pub(crate) use compare::difference;
use holes::{Hole, Writer};
use items::{Item, items};
use mechi_proto::mvccpb::KeyValue;
use std::collections::{BTreeMap, BTreeSet};

/// The changes of one revision, from the members' logs.
#[derive(Clone, Debug, PartialEq)]
pub struct Logged {
    /// The revision.
    pub revision: i64,
    /// Each changed key with its new version; `None` if it was deleted.
    pub changes: Vec<(Bytes, Option<KeyValue>)>,
}

/// The result of the oracle.
#[derive(Clone, Debug)]
pub struct Replay {
    /// Its verdict.
    pub verdict: Verdict,
    /// The store up to [`Replay::through`].
    pub model: Model,
    /// The last replayed revision; the verdict has the reason if that is not the last one.
    pub through: i64,
    /// The last revision before the first guessed writer that could be another. Beyond it, another replay could also explain all
    /// responses, so that a contradiction may not be a finding.
    pub certain: i64,
    /// The writer of each revision, by the index of the operation; the end of a lease has none.
    pub writers: BTreeMap<i64, u64>,
}

impl Replay {
    /// Every change of every revision that was replayed, in order.
    pub fn changes(&self) -> impl Iterator<Item = Change> {
        (2..=self.through).flat_map(|revision| self.model.changes(revision))
    }
}

/// Checks the operations on the whole store, except serializable reads ([`crate::serializable`]).
///
/// - Shape: the store was empty at the start. `log` is complete and in order.
/// - Errors: a malformed history.
pub fn check(history: &History, log: Option<&[Logged]>) -> Result<Replay, Malformed> {
    check_watched(history, log, &[])
}

/// The same with watchers' events, which show changes if there is no log.
///
/// - Errors: as those of [`check`].
pub fn check_watched(history: &History, log: Option<&[Logged]>, streams: &[Stream]) -> Result<Replay, Malformed> {
    let pairs = history.pairs()?;
    let items = items(&pairs);
    let known = items.iter().filter(|item| item.kind == Kind::Ok && !item.serializable && item.revision > 0);
    let placed = known.map(|&Item { id, revision, writes, invoked_ns, returned_ns, .. }| Placed {
        id,
        position: revision,
        writes,
        invoked: invoked_ns,
        returned: returned_ns,
    });
    let mut findings = realtime::check("revision", placed.collect());
    findings.extend(compaction::check(&items));
    let oracle = Oracle::new(&items, log, streams);
    Ok(oracle.run(findings))
}

struct Oracle<'a> {
    items: &'a [Item<'a>],
    log: Option<&'a [Logged]>,
    /// The writers of each revision, by their responses.
    known: BTreeMap<i64, Vec<usize>>,
    /// The reads at each revision.
    reads: BTreeMap<i64, Vec<usize>>,
    hole: Hole<'a>,
    last: i64,
    model: Model,
    writers: BTreeMap<i64, Writer>,
    used: BTreeSet<usize>,
    certain: i64,
}

/// A revision with a guessed writer, and the other candidates.
struct Choice {
    revision: i64,
    left: Vec<Writer>,
}

impl<'a> Oracle<'a> {
    fn new(items: &'a [Item<'a>], log: Option<&'a [Logged]>, streams: &'a [Stream]) -> Self {
        let (mut known, mut reads) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        let mut last = log.and_then(|log| log.last()).map_or(1, |logged| logged.revision);
        for (place, item) in items.iter().enumerate().filter(|(_, item)| item.kind == Kind::Ok && !item.serializable) {
            let to = if item.writes { &mut known } else { &mut reads };
            to.entry(item.revision).or_default().push(place);
            last = last.max(item.revision);
        }
        let hole = Hole::new(items, streams, last);
        let (model, writers, used) = (Model::default(), BTreeMap::new(), BTreeSet::new());
        Self { items, log, known, reads, hole, last, model, writers, used, certain: i64::MAX }
    }

    fn run(mut self, mut findings: Vec<Finding>) -> Replay {
        for (revision, writers) in &self.known {
            if writers.len() > 1 {
                let ids = writers.iter().map(|&place| self.items[place].id);
                let text = format!("{} operations wrote revision {revision} by their responses", writers.len());
                findings.push(Finding::new("K2", text, ids));
            }
        }
        let mut open = None;
        if findings.iter().all(|finding| finding.rule != "K2") {
            let replayed = if self.log.is_some() { Ok(self.by_log()) } else { self.by_search() };
            match replayed {
                Ok(more) => findings.extend(more),
                Err(why) => open = Some(why),
            }
        }
        let verdict = match (Verdict::of(findings), open) {
            (Verdict::Valid, Some(why)) => Verdict::Unknown(vec![why]),
            (verdict, _) => verdict,
        };
        let through = self.model.revision();
        let certain = self.certain.min(through);
        let items = self.items;
        let writers = self.writers.into_iter().filter_map(|(revision, writer)| match writer {
            Writer::Item(place) => Some((revision, items[place].id)),
            Writer::Lease(_) => None,
        });
        Replay { verdict, model: self.model, through, certain, writers: writers.collect() }
    }

    /// Replays with the log, which shows unknown writers.
    fn by_log(&mut self) -> Vec<Finding> {
        let log = self.log.unwrap_or_default();
        let (mut findings, mut fitting) = (self.read(1), BTreeMap::new());
        for (logged, revision) in log.iter().zip(2..) {
            if logged.revision != revision {
                let text = format!("the members' logs go from revision {} to {}", revision - 1, logged.revision);
                findings.push(Finding::new("A1", text, []));
                return findings;
            }
            let fits = |model: &Model| {
                let made = model.changes(revision).map(|change| (change.key, change.now));
                let (mut made, mut wanted): (Vec<_>, _) = (made.collect(), logged.changes.clone());
                made.sort_by(|a, b| a.0.cmp(&b.0));
                wanted.sort_by(|a: &(Bytes, _), b| a.0.cmp(&b.0));
                made == wanted
            };
            match self.known.get(&revision).map(|known| known[0]) {
                Some(place) => {
                    findings.extend(self.write(place, revision));
                    if self.model.revision() != revision || !fits(&self.model) {
                        let text = format!(
                            "operation {} wrote revision {revision}, whose change in the members' logs is another: {:?}",
                            self.items[place].id, logged.changes
                        );
                        findings.push(Finding::new("A1", text, [self.items[place].id]));
                    }
                }
                None => {
                    let mut writers = self.hole.candidates_for(&logged.changes, &self.model);
                    writers.extend(self.hole.lease_ends(&self.model));
                    writers.retain(|&writer| {
                        let fit = self.try_writer(writer, revision) && fits(&self.model);
                        self.model.rollback(revision - 1);
                        fit
                    });
                    fitting.insert(revision, writers);
                    if !self.assign(revision, &fitting, &mut BTreeSet::new()) {
                        findings.push(self.phantom(revision, Some(logged)));
                    }
                }
            }
            self.model.rollback(revision - 1);
            self.model.change(logged.changes.iter().cloned());
            findings.extend(self.read(revision));
        }
        if self.last > self.model.revision() {
            let heard = self.items.iter().filter(|item| item.kind == Kind::Ok && item.revision > self.model.revision());
            let ids: Vec<_> = heard.map(|item| item.id).take(3).collect();
            let text =
                format!("answers name revision {}, the members' logs end at {}", self.last, self.model.revision());
            findings.push(Finding::new("A1", text, ids));
        }
        findings
    }

    /// Replays without a log, and backtracks from wrong guesses.
    ///
    /// - Errors: the bound was reached.
    fn by_search(&mut self) -> Result<Vec<Finding>, String> {
        let mut choices: Vec<Choice> = Vec::new();
        let mut tried = 0;
        // The contradiction at the highest revision explains most; the others come from worse guesses.
        let mut deepest: Option<(i64, Vec<Finding>)> = None;
        let mut wrong = self.read(1);
        loop {
            let at = self.model.revision();
            if wrong.is_empty() && at >= self.last {
                let open = choices.iter().find(|choice| !choice.left.is_empty());
                self.certain = open.map_or(at, |choice| choice.revision - 1);
                return Ok(vec![]);
            }
            if wrong.is_empty() {
                let revision = at + 1;
                if let Some(place) = self.known.get(&revision).map(|known| known[0]) {
                    wrong = self.write(place, revision);
                } else {
                    let mut left = self.hole.candidates(revision, &self.model, &self.used);
                    left.reverse();
                    choices.push(Choice { revision, left });
                    wrong = self.guess(&mut choices, &mut tried)?;
                }
                if wrong.is_empty() {
                    wrong = self.read(revision);
                }
                continue;
            }
            if deepest.as_ref().is_none_or(|(deepest, _)| at > *deepest) {
                deepest = Some((at, std::mem::take(&mut wrong)));
            }
            while choices.last().is_some_and(|choice| choice.left.is_empty()) {
                choices.pop();
            }
            let Some(choice) = choices.last() else {
                return Ok(deepest.map(|(_, findings)| findings).unwrap_or_default());
            };
            self.undo(choice.revision);
            wrong = self.guess(&mut choices, &mut tried)?;
            if wrong.is_empty() {
                wrong = self.read(self.model.revision());
            }
        }
    }

    /// Tries the remaining candidates for the newest unknown writer until one fits.
    fn guess(&mut self, choices: &mut [Choice], tried: &mut usize) -> Result<Vec<Finding>, String> {
        // Up to the first open guess, the replay is certain.
        let open = choices.iter().find(|choice| !choice.left.is_empty()).map(|choice| choice.revision);
        let choice = choices.last_mut().expect("a hole was just opened");
        while let Some(writer) = choice.left.pop() {
            *tried += 1;
            if *tried > ORACLE_CHOICES_MAX {
                self.certain = open.unwrap_or(choice.revision) - 1;
                return Err(format!(
                    "the writer of revision {} is unknown after {ORACLE_CHOICES_MAX} guesses",
                    choice.revision
                ));
            }
            if self.try_writer(writer, choice.revision) && self.hole.agrees(choice.revision, &self.model) {
                self.take(writer, choice.revision);
                return Ok(vec![]);
            }
            self.model.rollback(choice.revision - 1);
        }
        Ok(vec![self.phantom(choice.revision, None)])
    }

    /// Replays `writer`; returns whether it wrote exactly `revision`.
    fn try_writer(&mut self, writer: Writer, revision: i64) -> bool {
        match writer {
            Writer::Item(place) => {
                items::assume_leases(self.items[place].ask, &mut self.model);
                let _ = self.model.ask(self.items[place].ask);
            }
            Writer::Lease(lease) => {
                let gone: Vec<_> = self.model.attached(lease).into_iter().map(|key| (key, None)).collect();
                if !gone.is_empty() {
                    self.model.change(gone);
                }
            }
        }
        self.model.revision() == revision
    }

    fn take(&mut self, writer: Writer, revision: i64) {
        if let Writer::Item(place) = writer {
            self.used.insert(place);
        }
        self.writers.insert(revision, writer);
    }

    /// Gives a revision one of its `fitting` writers. If other revisions have them all, one of these gets another writer, as far
    /// as that is possible. `seen` are the operations that were tried.
    fn assign(&mut self, revision: i64, fitting: &BTreeMap<i64, Vec<Writer>>, seen: &mut BTreeSet<usize>) -> bool {
        let is_unused = |writer: &&Writer| matches!(writer, Writer::Item(place) if !self.used.contains(place));
        if let Some(&writer) = fitting[&revision].iter().find(is_unused) {
            self.take(writer, revision);
            return true;
        }
        for &writer in &fitting[&revision] {
            let is_free = match writer {
                Writer::Lease(_) => true,
                Writer::Item(place) if !seen.insert(place) => false,
                Writer::Item(_) => {
                    let holder = self.writers.iter().find(|(_, other)| **other == writer).map(|(holder, _)| *holder);
                    holder.is_none_or(|holder| self.assign(holder, fitting, seen))
                }
            };
            if is_free {
                self.take(writer, revision);
                return true;
            }
        }
        false
    }

    fn undo(&mut self, revision: i64) {
        self.model.rollback(revision - 1);
        for writer in self.writers.split_off(&revision).into_values() {
            if let Writer::Item(place) = writer {
                self.used.remove(&place);
            }
        }
    }

    /// Replays a write with a response.
    fn write(&mut self, place: usize, revision: i64) -> Vec<Finding> {
        let item = &self.items[place];
        self.writers.insert(revision, Writer::Item(place));
        items::assume_leases(item.ask, &mut self.model);
        let wanted = self.model.ask(item.ask);
        let Some(wanted) = wanted else { return vec![] };
        let mut findings: Vec<_> =
            self.compare(item, wanted.as_ref().map_err(ToString::to_string)).into_iter().collect();
        if findings.is_empty() && self.model.revision() != revision {
            let text =
                format!("operation {} wrote revision {revision} by its response, but changes nothing there", item.id);
            findings.push(Finding::new("K2", text, [item.id]));
        }
        findings
    }

    /// Replays the reads at a revision.
    fn read(&mut self, revision: i64) -> Vec<Finding> {
        let mut findings = Vec::new();
        let reads = self.reads.remove(&revision).unwrap_or_default();
        let items = self.items;
        for &place in &reads {
            let item = &items[place];
            match item.ask {
                Request::Compaction(_)
                | Request::LeaseGrant(_)
                | Request::LeaseKeepAlive(_)
                | Request::LeaseTimeToLive(_) => {}
                Request::LeaseRevoke(revoke) => {
                    // A revoke that wrote the revision is its writer.
                    let left = self.model.attached(revoke.id);
                    if !left.is_empty()
                        && self.writers.get(&revision).is_none_or(|writer| *writer != Writer::Item(place))
                    {
                        let text = format!(
                            "operation {} revoked lease {} at revision {revision}, which leaves {left:?} attached to it",
                            item.id, revoke.id
                        );
                        findings.push(Finding::new("L3", text, [item.id]));
                    }
                }
                Request::Range(range) if range.revision > revision => {} // K6 checks it.
                Request::Range(range) => {
                    let wanted = crate::history::store::Response::Range(self.model.range_as_of(range, revision));
                    findings.extend(self.compare(item, Ok(&wanted)));
                }
                Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) => {
                    // By its response it changed nothing; a change in the model is undone.
                    items::assume_leases(item.ask, &mut self.model);
                    if let Some(wanted) = self.model.ask(item.ask) {
                        self.model.rollback(revision);
                        findings.extend(self.compare(item, wanted.as_ref().map_err(ToString::to_string)));
                    }
                }
            }
        }
        self.reads.insert(revision, reads);
        findings
    }

    fn compare(&self, item: &Item<'_>, wanted: Result<&crate::history::store::Response, String>) -> Option<Finding> {
        let answer = item.answer?;
        let (text, revisions) = match wanted {
            Ok(wanted) => compare::difference(answer, wanted)?,
            Err(error) => (format!("it should have been refused: {error}"), vec![]),
        };
        let writers = revisions.iter().filter_map(|revision| match self.writers.get(revision) {
            Some(Writer::Item(place)) => Some(self.items[*place].id),
            _ => self.known.get(revision).map(|known| self.items[known[0]].id),
        });
        let mut ops: Vec<u64> = std::iter::once(item.id).chain(writers).collect();
        ops.sort_unstable();
        ops.dedup();
        let rule = match item.ask {
            Request::Range(range) if range.revision > 0 => "K5",
            Request::Range(_) => "K1",
            Request::Txn(_) => "K8",
            _ => "K4",
        };
        let text = format!(
            "operation {} {} {} at revision {}: {text}",
            item.id,
            item.ask.f(),
            item.ask.to_edn(),
            item.revision
        );
        Some(Finding::new(rule, text, ops))
    }

    /// The finding for a revision without a writer, with a refused operation that would explain it.
    fn phantom(&mut self, revision: i64, logged: Option<&Logged>) -> Finding {
        let mut text = format!("no operation wrote revision {revision}");
        let mut ops: Vec<u64> = self.reads.get(&revision).into_iter().flatten().map(|&at| self.items[at].id).collect();
        ops.truncate(2);
        match logged {
            Some(logged) => text.push_str(&format!(", which changed {:?} by the members' logs", logged.changes)),
            None => text.push_str(", and no operation of unknown outcome fits there"),
        }
        let refused = |item: &&Item<'_>| item.kind == Kind::Fail && !item.ask.is_read() && may_write(item.ask);
        for item in self.items.iter().filter(refused) {
            items::assume_leases(item.ask, &mut self.model);
            let _ = self.model.ask(item.ask);
            let changes: Vec<_> = self.model.changes(revision).map(|change| (change.key, change.now)).collect();
            let fits = self.model.revision() == revision
                && match logged {
                    Some(logged) => logged.changes == changes,
                    None => self.hole.has_evidence(revision) && self.hole.agrees(revision, &self.model),
                };
            self.model.rollback(revision - 1);
            if fits {
                text.push_str(&format!("; operation {} would explain it, and was refused", item.id));
                ops.push(item.id);
                return Finding::new("G1a", text, ops);
            }
        }
        ops.extend(self.hole.witnesses(revision));
        ops.sort_unstable();
        ops.dedup();
        Finding::new("K1", text, ops)
    }
}

/// Whether a request can create a revision.
fn may_write(ask: &Request) -> bool {
    matches!(ask, Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) | Request::LeaseRevoke(_))
}

#[cfg(test)]
mod tests;
