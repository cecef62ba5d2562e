//! An index of every record that can still be found in the member's files, with the location of an intact copy.
//!
//! A record's *head* contains its key, its revision and the checksum of the whole record. Heads are taken from intact
//! frames and chunks. The value may then come from a damaged frame, a damaged chunk or a request in the WAL, since it
//! can be verified against the head's checksum.
//!
//! The data may be larger than memory. So for a value in an intact frame or chunk, the index notes only the file, and
//! [`Reader`] reads the file again when the value is needed.

use super::inputs::Remains;
use super::log::Log;
use super::wire_search;
use crate::disk::{self, Disk, join, own_files, sectors};
use crate::outcome::Fatal;
use crate::snapshot::carve::{self, CarvedChunk};
use crate::store::carve::{Carved, FrameRevisions, Layout};
use crate::store::entry::{Entry, Head};
use crate::store::tally::Tally;
use crate::types::Revision;
use crate::types::record::{Fields, Record};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The index of all known records.
#[derive(Default)]
pub(super) struct Copies {
    records: BTreeMap<Revision, Known>,
    /// The files that [`Value::InSource`] refers to.
    sources: Vec<Source>,
    /// The intact frames of each generation, by its number.
    frames: BTreeMap<u64, FrameRevisions>,
    /// What was found in each chunk, by its name.
    chunks: BTreeMap<String, ChunkContent>,
}

/// A record whose head is known.
struct Known {
    head: Head,
    value: Value,
}

/// Where the value of a record is.
enum Value {
    /// In an intact part of the source with this number.
    InSource(usize),
    /// In this whole record. It was taken from a damaged file or from the WAL.
    InMemory(Record),
    /// No copy was found.
    Lost,
}

/// A file with many records.
pub(super) enum Source {
    /// A generation of the database, by its number.
    Generation(u64),
    /// A chunk, by its name.
    Chunk(Origin, String),
}

/// Whether the member or the salvage has written a chunk. This determines the chunk's folder.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    Member,
    Salvage,
}

struct ChunkContent {
    revisions: Vec<Revision>,
    is_intact: bool,
}

/// A record that still lacks its value.
struct Wanted<'a> {
    head: &'a Head,
    value: &'a mut Value,
}

/// Filling the index.
impl Copies {
    /// Reads all generations of the database.
    pub(super) fn add_database(&mut self, database: &impl Remains) {
        for id in database.generations() {
            let Carved { entries, heads, doubtful, frames, .. } = carve_generation(database, id);
            for head in heads {
                // The head alone suffices for a tombstone, and for a record with an empty value.
                let value = record_with_value(&head, &[]).map_or(Value::Lost, Value::InMemory);
                self.records.entry(head.summary.revision).or_insert(Known { head, value });
            }

            self.add_intact(Source::Generation(id), entries);
            self.add_doubtful(doubtful);
            self.add_uncompressed(database, id);
            self.frames.insert(id, frames);
        }
    }

    /// Reads all chunks in `dir`.
    pub(super) fn add_chunks(&mut self, disk: &impl Disk, dir: &str, origin: Origin) {
        let names = disk.list(dir).unwrap_or_default();
        for name in names.into_iter().filter(|name| own_files::is_chunk(name)) {
            let CarvedChunk { entries, is_intact } = carve_chunk(disk, dir, &name);
            self.chunks.insert(name.clone(), ChunkContent { revisions: revisions_of(&entries), is_intact });

            if is_intact {
                self.add_intact(Source::Chunk(origin, name), entries);
            } else {
                self.add_doubtful(entries);
            }
        }
    }

    /// Takes the values that are still lost from the puts in the WAL.
    pub(super) fn add_requests(&mut self, log: &Log<'_, impl Disk>) {
        let mut wanted_by_key = self.wanted_by_key();
        if wanted_by_key.is_empty() {
            return;
        }

        log.visit_puts(|put| {
            for wanted in wanted_by_key.get_mut(put.key).into_iter().flatten() {
                if wanted.value.is_lost()
                    && let Some(record) = record_with_value(wanted.head, put.value)
                {
                    *wanted.value = Value::InMemory(record);
                }
            }
        });
    }

    /// Reads the member's damaged chunks again, and adds those in which only one bit has flipped.
    ///
    /// Returns the records that precede the damage in the chunks that it cannot correct. No checksum confirms them.
    pub(super) fn correct_chunks(&mut self, disk: &impl Disk, dir: &str) -> Vec<Entry> {
        let damaged = self.chunks.iter().filter(|(_, content)| !content.is_intact);
        let damaged_names: Vec<String> = damaged.map(|(name, _)| name.clone()).collect();

        let mut unconfirmed = Vec::new();
        for name in damaged_names {
            let file = read_chunk(disk, dir, &name);
            let beginning = carve::records_before_damage(&name, &file);
            let Some(entries) = carve::correct_bit_flip(&name, file) else {
                unconfirmed.extend(beginning);
                continue;
            };

            self.chunks.insert(name, ChunkContent { revisions: revisions_of(&entries), is_intact: true });
            self.add_doubtful(entries.clone());
            for entry in entries {
                self.add_if_unknown(entry);
            }
        }
        unconfirmed
    }

    /// Adds a record without verifying it, unless a record with its revision is known already.
    pub(super) fn add_if_unknown(&mut self, entry: Entry) {
        let revision = entry.revision;
        let value = Value::InMemory(entry.record.clone());
        self.records.entry(revision).or_insert(Known { head: Head::from(entry).without_value(), value });
    }

    /// Adds the records from the intact parts of `source`.
    fn add_intact(&mut self, source: Source, entries: Vec<Entry>) {
        let source_number = self.sources.len();
        self.sources.push(source);

        for entry in entries {
            let head = Head::from(entry).without_value();
            let revision = head.summary.revision;

            // The database is read before the chunks. If both contain the same record, keep the database's copy, since
            // a chunk may lack the stamp. If they differ, prefer the chunk's: the database may be another member's.
            let earlier = self.records.get(&revision);
            let has_equal = earlier.is_some_and(|known| known.head.summary == head.summary && !known.value.is_lost());
            if !has_equal {
                self.records.insert(revision, Known { head, value: Value::InSource(source_number) });
            }
        }
    }

    /// Recovers lost values from the records of a damaged frame or chunk, if these match the known checksums.
    fn add_doubtful(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            let Some(known) = self.records.get_mut(&entry.revision) else { continue };
            if known.value.is_lost() && known.head.summary == entry.summary() {
                known.value = Value::InMemory(entry.record);
            }
        }
    }

    /// Searches the raw file of generation `id` for lost records that are stored without compression. This finds
    /// records that come after the damage in their frame, where decoding has stopped.
    fn add_uncompressed(&mut self, database: &impl Remains, id: u64) {
        let mut wanted_by_key = self.wanted_by_key();
        if wanted_by_key.is_empty() {
            return;
        }

        let bytes = read_generation(database, id);
        for key in wire_search::keys(&bytes) {
            for wanted in wanted_by_key.get_mut(key.content).into_iter().flatten() {
                let summary = wanted.head.summary;
                if let Some(wire) = bytes.get(key.start..key.start + summary.wire_len as usize)
                    && crc32c::crc32c(wire) == summary.crc
                {
                    *wanted.value = Value::InMemory(Record::from_wire(wire));
                }
            }
        }
    }

    /// The records without a value, by their keys.
    fn wanted_by_key(&mut self) -> BTreeMap<&[u8], Vec<Wanted<'_>>> {
        let mut by_key = BTreeMap::<_, Vec<_>>::new();
        for Known { head, value } in self.records.values_mut() {
            if value.is_lost() {
                let head: &Head = head;
                by_key.entry(head.record.key()).or_default().push(Wanted { head, value });
            }
        }
        by_key
    }
}

/// Querying the index.
impl Copies {
    /// The head of a record, if any file has it.
    pub(super) fn head(&self, revision: Revision) -> Option<&Head> {
        self.records.get(&revision).map(|known| &known.head)
    }

    /// All heads, ascending.
    pub(super) fn heads(&self) -> impl Iterator<Item = &Head> {
        self.records.values().map(|known| &known.head)
    }

    /// Whether a record has an intact copy.
    pub(super) fn has_value(&self, revision: Revision) -> bool {
        self.records.get(&revision).is_some_and(|known| !known.value.is_lost())
    }

    /// The revisions of the known records within `range`, ascending.
    pub(super) fn revisions_in(&self, range: RangeInclusive<Revision>) -> Vec<Revision> {
        self.revisions_from(*range.start()).take_while(|revision| revision <= range.end()).collect()
    }

    /// The revisions of the known records strictly between two revisions, ascending.
    pub(super) fn revisions_between(&self, lower: Revision, upper: Revision) -> Vec<Revision> {
        let later = self.revisions_from(lower).filter(|revision| *revision != lower);
        later.take_while(|revision| *revision < upper).collect()
    }

    fn revisions_from(&self, first: Revision) -> impl Iterator<Item = Revision> {
        self.records.range(first..).map(|(revision, _)| *revision)
    }

    /// The revisions that were found in the chunk with this name, which may be damaged.
    pub(super) fn revisions_in_chunk(&self, name: &str) -> Option<&[Revision]> {
        self.chunks.get(name).map(|content| content.revisions.as_slice())
    }

    /// The intact frames of a generation.
    pub(super) fn frames_of(&self, generation: u64) -> Option<&FrameRevisions> {
        self.frames.get(&generation)
    }

    /// The tally of these records; `None` if the head of one is not known.
    pub(super) fn tally(&self, revisions: &[Revision]) -> Option<Tally> {
        let mut tally = Tally::default();
        for revision in revisions {
            tally.add(self.head(*revision)?.summary);
        }
        Some(tally)
    }

    /// Returns a reader of whole records.
    pub(super) fn reader(&self) -> Reader<'_> {
        Reader { copies: self, generation: LoadedSource::default(), chunk: LoadedSource::default() }
    }
}

impl Value {
    fn is_lost(&self) -> bool {
        matches!(self, Self::Lost)
    }
}

/// Reads whole records in ascending order. It keeps one generation and one chunk in memory.
pub(super) struct Reader<'a> {
    copies: &'a Copies,
    generation: LoadedSource,
    chunk: LoadedSource,
}

/// The records of one source that have not been read yet.
#[derive(Default)]
struct LoadedSource {
    number: Option<usize>,
    records: BTreeMap<Revision, Record>,
}

impl Reader<'_> {
    /// Reads the record at `revision`, which must have a value. `load` reads all records of a source.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if the source no longer has the record that was found in it.
    pub(super) fn read(
        &mut self,
        revision: Revision,
        load: impl FnOnce(&Source) -> Vec<Entry>,
    ) -> Result<Entry, Fatal> {
        let copies = self.copies;
        let Known { head, value } = &copies.records[&revision];
        let record = match value {
            Value::InSource(number) => self.loaded(*number, load).records.remove(&revision),
            Value::InMemory(record) => Some(record.clone()),
            Value::Lost => None,
        };

        let entry =
            record.map(|record| Entry { revision, tombstone: head.summary.tombstone, record, stamp: head.stamp });
        match entry {
            Some(entry) if entry.summary() == head.summary => Ok(entry),
            _ => Err(Fatal::EngineLost(format!("record {revision} has changed while it was read"))),
        }
    }

    /// Loads the source with this `number`. It replaces the loaded source of the same kind.
    fn loaded(&mut self, number: usize, load: impl FnOnce(&Source) -> Vec<Entry>) -> &mut LoadedSource {
        let source = &self.copies.sources[number];
        let loaded = match source {
            Source::Generation(_) => &mut self.generation,
            Source::Chunk(..) => &mut self.chunk,
        };

        if loaded.number != Some(number) {
            loaded.number = Some(number);
            loaded.records.clear();
            loaded.records.extend(load(source).into_iter().map(|entry| (entry.revision, entry.record)));
        }
        loaded
    }
}

/// Builds the record that `head` describes, with this `value`. Returns `None` if its checksum is not the head's.
pub(super) fn record_with_value(head: &Head, value: &[u8]) -> Option<Record> {
    let summary = head.summary;
    let fields = head.record.fields()?;
    if value.len() >= summary.wire_len as usize {
        return None;
    }

    let mod_revision = if summary.tombstone { 0 } else { summary.revision.main };
    let record = Record::encode(&Fields { mod_revision, value, lease: head.lease, ..fields });
    let entry = Entry::new(summary.revision, summary.tombstone, record);
    (entry.summary() == summary).then_some(entry.record)
}

/// Finds the frames of a generation in its raw file. The blocks of a multi-block frame are scattered in that file, so
/// if there is such a frame, the generation is also read through the storage engine.
pub(super) fn carve_generation(database: &impl Remains, id: u64) -> Carved {
    let mut carved = Carved::default();
    carved.scan(id, &read_generation(database, id), Layout::Scattered);
    if carved.has_skipped_long_frame {
        carved.scan(id, &database.blocks(id), Layout::Adjacent);
    }
    carved
}

/// Decodes as much as possible of a chunk.
pub(super) fn carve_chunk(disk: &impl Disk, dir: &str, name: &str) -> CarvedChunk {
    carve::decode_all(name, &read_chunk(disk, dir, name))
}

/// The bytes of a generation's file that are readable, or that its parity restores; none if the file is lost.
fn read_generation(database: &impl Remains, id: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Ok(file) = database.open(id) {
        // Ignore a read error: the bytes that were read before it are still useful.
        let _ = sectors::read_into(&file, &mut bytes);
    }
    for (offset, patch) in database.patches(id) {
        let place = offset as usize..offset as usize + patch.len();
        bytes.resize(bytes.len().max(place.end), 0);
        bytes[place].copy_from_slice(&patch);
    }
    bytes
}

/// The readable bytes of a chunk; none if the file is lost.
fn read_chunk(disk: &impl Disk, dir: &str, name: &str) -> Vec<u8> {
    disk::read_around_holes(disk, &join(dir, name)).map(|(bytes, _)| bytes).unwrap_or_default()
}

fn revisions_of(entries: &[Entry]) -> Vec<Revision> {
    entries.iter().map(|entry| entry.revision).collect()
}
