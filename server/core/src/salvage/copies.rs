//! Every record of which the database, a chunk or the WAL still has an intact copy, and where that is.

use super::Remains;
use super::log::{Log, keys};
use crate::disk::{self, Disk, join, own, sectors};
use crate::outcome::Fatal;
use crate::record::{Fields, Record};
use crate::snapshot::chunk;
use crate::store::carve::Carved;
use crate::store::entry::{Entry, Head};
use crate::store::tally::Tally;
use crate::types::Revision;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// A file or a generation with many records.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    Generation(u64),
    /// A chunk of the member, by its name.
    Chunk(String),
    /// A chunk that the salvage has written.
    Written(String),
}

/// Where the value of a record is.
#[derive(Clone)]
enum Place {
    /// In the source with this number.
    In(usize),
    /// It was taken from a damaged file or from the WAL, and matches its head.
    Here(Record),
    /// No copy was found.
    Lost,
}

/// The index of all copies. Like a member's, it has no values, apart from those of damaged frames.
#[derive(Default)]
pub(super) struct Copies {
    records: BTreeMap<Revision, (Head, Place)>,
    sources: Vec<Source>,
    /// The revisions in the intact frames of each generation.
    pub(super) frames: BTreeMap<u64, BTreeMap<u32, Vec<Revision>>>,
    /// The revisions in each chunk by its name, and whether it is intact.
    pub(super) chunks: BTreeMap<String, (Vec<Revision>, bool)>,
}

/// The readable bytes of a generation's file; none if it is lost.
fn read_generation(database: &impl Remains, id: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    // After an error, the bytes before it still count.
    let _ = database.open(id).and_then(|file| sectors::read_into(&file, &mut bytes));
    bytes
}

/// The readable bytes of a chunk; none if it is lost.
pub(super) fn read_chunk(disk: &impl Disk, dir: &str, name: &str) -> Vec<u8> {
    disk::read_around_holes(disk, &join(dir, name)).map(|(bytes, _)| bytes).unwrap_or_default()
}

fn carve(database: &impl Remains, id: u64) -> Carved {
    let mut carved = Carved::default();
    carved.scan(id, &read_generation(database, id), false);
    if carved.has_skipped {
        carved.scan(id, &database.blocks(id), true);
    }
    carved
}

/// The record that `head` describes, if it has this `value`.
pub(super) fn complete(head: &Head, value: &[u8]) -> Option<Record> {
    let (summary, fields) = (head.summary, head.record.fields()?);
    let mod_revision = if summary.tombstone { 0 } else { summary.revision.main };
    let encode = || Record::encode(&Fields { mod_revision, value, lease: head.lease, ..fields });
    let record = (value.len() < summary.wire_len as usize).then(encode)?;
    (Entry::new(summary.revision, summary.tombstone, record.clone()).summary() == summary).then_some(record)
}

impl Copies {
    /// Reads all generations. They come first, since their heads confirm the records of other damaged files.
    pub(super) fn add_database(&mut self, database: &impl Remains) {
        for id in database.generations() {
            let Carved { entries, heads, doubtful, frames, .. } = carve(database, id);
            for head in heads {
                let place = complete(&head, &[]).map_or(Place::Lost, Place::Here);
                self.records.entry(head.summary.revision).or_insert((head, place));
            }
            self.add_intact(Source::Generation(id), entries);
            self.add_doubtful(doubtful);
            self.frames.insert(id, frames);
            self.add_uncompressed(|| read_generation(database, id));
        }
    }

    /// Takes lost records that stand uncompressed in a `file`, as after the damage in their frame.
    fn add_uncompressed(&mut self, file: impl FnOnce() -> Vec<u8>) {
        let mut wanted = self.lost();
        let bytes = if wanted.is_empty() { Vec::new() } else { file() };
        for (at, key, _) in keys(&bytes) {
            for (Head { summary, .. }, place) in wanted.get_mut(key).into_iter().flatten() {
                let wire = bytes.get(at..at + summary.wire_len as usize);
                if let Some(wire) = wire.filter(|wire| crc32c::crc32c(wire) == summary.crc) {
                    **place = Place::Here(Record::from_wire(wire));
                }
            }
        }
    }

    /// The records without a value, by their keys.
    fn lost(&mut self) -> BTreeMap<&[u8], Vec<(&Head, &mut Place)>> {
        let mut lost = BTreeMap::<_, Vec<_>>::new();
        for (head, place) in self.records.values_mut().filter(|(_, place)| matches!(place, Place::Lost)) {
            lost.entry(head.record.key()).or_default().push((&*head, place));
        }
        lost
    }

    /// Reads the chunks in `dir`: the member's, or those that the salvage `has_written`.
    pub(super) fn add_chunks(&mut self, disk: &impl Disk, dir: &str, has_written: bool) {
        for name in disk.list(dir).unwrap_or_default().into_iter().filter(|name| own::is_chunk(name)) {
            let (entries, is_intact) = chunk::carve(&name, &read_chunk(disk, dir, &name));
            self.chunks.insert(name.clone(), (entries.iter().map(|entry| entry.revision).collect(), is_intact));
            match is_intact {
                true => self.add_intact(if has_written { Source::Written(name) } else { Source::Chunk(name) }, entries),
                false => self.add_doubtful(entries),
            }
        }
    }

    /// Reads the member's damaged chunks again, and corrects single flipped bits. Returns the records before the damage
    /// in each of the others.
    pub(super) fn correct_chunks(&mut self, disk: &impl Disk, dir: &str) -> Vec<Entry> {
        let damaged = self.chunks.iter().filter(|(_, (_, is_intact))| !is_intact).map(|(name, _)| name.clone());
        let mut unconfirmed = Vec::new();
        for name in damaged.collect::<Vec<_>>() {
            let file = read_chunk(disk, dir, &name);
            let beginning = chunk::carve_beginning(&name, &file);
            match chunk::carve_corrected(&name, file) {
                Some(entries) => {
                    self.chunks.insert(name, (entries.iter().map(|entry| entry.revision).collect(), true));
                    self.add_doubtful(entries.clone());
                    entries.into_iter().for_each(|entry| self.add_unknown(entry));
                }
                None => unconfirmed.extend(beginning),
            }
        }
        unconfirmed
    }

    /// Takes a record, unless another file has its head.
    pub(super) fn add_unknown(&mut self, entry: Entry) {
        let record = entry.record.clone();
        self.records.entry(entry.revision).or_insert((Head::from(entry).without_value(), Place::Here(record)));
    }

    /// All heads, ascending.
    pub(super) fn heads(&self) -> impl Iterator<Item = &Head> {
        self.records.values().map(|(head, _)| head)
    }

    /// The heads among these revisions, ascending.
    pub(super) fn heads_among(&self, revisions: RangeInclusive<Revision>) -> impl Iterator<Item = &Head> {
        let (first, last) = revisions.into_inner();
        self.records.range(first..).map(|(_, (head, _))| head).take_while(move |head| head.summary.revision <= last)
    }

    /// The tally of these records; `None` if no file has the head of one.
    pub(super) fn tally(&self, revisions: &[Revision]) -> Option<Tally> {
        let mut tally = Tally::default();
        for revision in revisions {
            tally.add(self.head(*revision)?.summary);
        }
        Some(tally)
    }

    /// Takes the values that are still lost from the requests in the WAL.
    pub(super) fn add_requests(&mut self, log: &Log<'_, impl Disk>) {
        let mut wanted = self.lost();
        if wanted.is_empty() {
            return;
        }
        log.visit_puts(|key, value| {
            if let Some(versions) = wanted.get_mut(key) {
                versions
                    .retain_mut(|(head, place)| complete(head, value).map(|it| **place = Place::Here(it)).is_none());
            }
        });
    }

    fn add_intact(&mut self, source: Source, entries: Vec<Entry>) {
        for head in entries.into_iter().map(|entry| Head::from(entry).without_value()) {
            // The database has the stamps, which a chunk may lack. If they differ, it is the one that may be foreign.
            let known = self.records.get(&head.summary.revision);
            if known.is_none_or(|(known, place)| known.summary != head.summary || matches!(place, Place::Lost)) {
                self.records.insert(head.summary.revision, (head, Place::In(self.sources.len())));
            }
        }
        self.sources.push(source);
    }

    fn add_doubtful(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            if let Some((head, place @ Place::Lost)) = self.records.get_mut(&entry.revision)
                && head.summary == entry.summary()
            {
                *place = Place::Here(entry.record);
            }
        }
    }

    /// The known revisions between two others.
    pub(super) fn between(&self, after: Revision, before: Revision) -> impl Iterator<Item = Revision> {
        let later = self.records.range(after..).map(|(revision, _)| *revision);
        later.skip_while(move |revision| *revision == after).take_while(move |revision| *revision < before)
    }

    /// The head of a record, if any file has it.
    pub(super) fn head(&self, revision: Revision) -> Option<&Head> {
        self.records.get(&revision).map(|(head, _)| head)
    }

    /// Whether a record has an intact copy.
    pub(super) fn has_value(&self, revision: Revision) -> bool {
        self.records.get(&revision).is_some_and(|(_, place)| !matches!(place, Place::Lost))
    }

    /// Reads the records at `revisions`, which ascend and have values. One generation and one chunk are in memory.
    pub(super) fn read(
        &self,
        revisions: &[Revision],
        database: &impl Remains,
        read_chunk: impl Fn(&str, bool) -> Vec<u8>,
    ) -> impl Iterator<Item = Result<Entry, Fatal>> {
        let mut cached: [(Option<usize>, BTreeMap<Revision, Record>); 2] = Default::default();
        revisions.iter().map(move |revision| {
            let (head, place) = &self.records[revision];
            let record = match place {
                Place::Lost => None,
                Place::Here(record) => Some(record.clone()),
                Place::In(number) => {
                    let source = &self.sources[*number];
                    let (loaded, records) = &mut cached[usize::from(matches!(source, Source::Generation(_)))];
                    if loaded.replace(*number) != Some(*number) {
                        records.clear();
                        let entries = match source {
                            Source::Generation(id) => carve(database, *id).entries,
                            Source::Chunk(name) => chunk::carve(name, &read_chunk(name, false)).0,
                            Source::Written(name) => chunk::carve(name, &read_chunk(name, true)).0,
                        };
                        records.extend(entries.into_iter().map(|entry| (entry.revision, entry.record)));
                    }
                    records.remove(revision)
                }
            };
            let Head { summary, stamp, .. } = head;
            let entry =
                record.map(|record| Entry { revision: *revision, tombstone: summary.tombstone, record, stamp: *stamp });
            let changed = || Fatal::EngineLost(format!("record {revision} has changed while it was read"));
            entry.filter(|entry| entry.summary() == *summary).ok_or_else(changed)
        })
    }
}
