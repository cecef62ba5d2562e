//! An index of every record that can still be found in a damaged database.
//!
//! A record's *head* contains its key, its revision and the checksum of the whole record. Heads are taken from intact
//! frames. The value may then come from a damaged frame, since it can be verified against the head's checksum.
//!
//! The data may be larger than memory. So for a value in an intact frame, the index notes only the generation, and
//! [`Reader`] reads that again when the value is needed.

use super::inputs::Remains;
use crate::disk::sectors;
use crate::outcome::Fatal;
use crate::store::carve::{Carved, FrameRevisions, Layout};
use crate::store::entry::{Entry, Head};
use crate::types::Revision;
use crate::types::record::{Fields, Record};
use std::collections::BTreeMap;

/// The index of all known records.
#[derive(Default)]
pub(super) struct Copies {
    records: BTreeMap<Revision, Known>,
    /// The intact frames of each generation, by its number.
    frames: BTreeMap<u64, FrameRevisions>,
}

/// A record whose head is known.
struct Known {
    head: Head,
    value: Value,
}

/// Where the value of a record is.
enum Value {
    /// In an intact frame of the generation with this number.
    InGeneration(u64),
    /// In this whole record.
    InMemory(Record),
    /// No copy was found.
    Lost,
}

impl Copies {
    /// Reads all generations of the database.
    pub(super) fn find(database: &impl Remains) -> Self {
        let mut copies = Self::default();
        for id in database.generations() {
            let Carved { entries, heads, doubtful, frames, .. } = carve_generation(database, id);
            for head in heads {
                // The head alone suffices for a tombstone, and for a record with an empty value.
                let value = record_with_value(&head, &[]).map_or(Value::Lost, Value::InMemory);
                copies.records.entry(head.summary.revision).or_insert(Known { head, value });
            }

            // A merge may have left a second copy. Keeping the first lets the reader take one generation at a time.
            for entry in entries {
                if !copies.has_value(entry.revision) {
                    let known = Known { head: Head::from(entry).without_value(), value: Value::InGeneration(id) };
                    copies.records.insert(known.head.summary.revision, known);
                }
            }

            for entry in doubtful {
                if let Some(known @ Known { value: Value::Lost, .. }) = copies.records.get_mut(&entry.revision)
                    && known.head.summary == entry.summary()
                {
                    known.value = Value::InMemory(entry.record);
                }
            }
            copies.frames.insert(id, frames);
        }
        copies
    }

    /// The head of a record, if any frame has it.
    pub(super) fn head(&self, revision: Revision) -> Option<&Head> {
        self.records.get(&revision).map(|known| &known.head)
    }

    /// All heads, ascending.
    pub(super) fn heads(&self) -> impl Iterator<Item = &Head> {
        self.records.values().map(|known| &known.head)
    }

    /// Whether a record has an intact copy.
    pub(super) fn has_value(&self, revision: Revision) -> bool {
        self.records.get(&revision).is_some_and(|known| !matches!(known.value, Value::Lost))
    }

    /// Notes the whole `record` of a known head.
    pub(super) fn add_value(&mut self, revision: Revision, record: Record) {
        self.records.get_mut(&revision).expect("the head is known").value = Value::InMemory(record);
    }

    /// The revisions of the known records strictly between two revisions, ascending.
    pub(super) fn revisions_between(&self, lower: Revision, upper: Revision) -> Vec<Revision> {
        let later = self.records.range(lower..).map(|(revision, _)| *revision).filter(|revision| *revision != lower);
        later.take_while(|revision| *revision < upper).collect()
    }

    /// The intact frames of a generation.
    pub(super) fn frames_of(&self, generation: u64) -> Option<&FrameRevisions> {
        self.frames.get(&generation)
    }

    /// Returns a reader of whole records.
    pub(super) fn reader(&self) -> Reader<'_> {
        Reader { copies: self, generation: None, records: BTreeMap::new() }
    }
}

/// Reads whole records in ascending order. It keeps one generation in memory.
pub(super) struct Reader<'a> {
    copies: &'a Copies,
    generation: Option<u64>,
    /// The records of that generation that have not been read yet.
    records: BTreeMap<Revision, Record>,
}

impl Reader<'_> {
    /// Reads the record at `revision`, which must have a value.
    ///
    /// # Errors
    ///
    /// [`Fatal::EngineLost`] if the database no longer has the record that was found in it.
    pub(super) fn read(&mut self, database: &impl Remains, revision: Revision) -> Result<Entry, Fatal> {
        let Known { head, value } = &self.copies.records[&revision];
        let record = match value {
            Value::InGeneration(id) => {
                if self.generation.replace(*id) != Some(*id) {
                    let entries = carve_generation(database, *id).entries;
                    self.records = entries.into_iter().map(|entry| (entry.revision, entry.record)).collect();
                }
                self.records.remove(&revision)
            }
            Value::InMemory(record) => Some(record.clone()),
            Value::Lost => None,
        };

        let entry =
            record.map(|record| Entry { revision, tombstone: head.summary.tombstone, record, stamp: head.stamp });
        let entry = entry.filter(|entry| entry.summary() == head.summary);
        entry.ok_or_else(|| Fatal::EngineLost(format!("record {revision} has changed while it was read")))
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
fn carve_generation(database: &impl Remains, id: u64) -> Carved {
    let mut carved = Carved::default();
    carved.scan(id, &read_generation(database, id), Layout::Scattered);
    if carved.has_skipped_long_frame {
        carved.scan(id, &database.blocks(id), Layout::Adjacent);
    }
    carved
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
