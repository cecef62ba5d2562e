//! What one checkpoint or manifest proves about the WAL that it was made from.

use super::lineage::Ids;
use crate::apply::entry_crc;
use crate::outcome::Fatal;
use crate::types::entry::Entry;
use crate::types::{Index, Term};
use crate::wal::Recovered;
use mechi_proto::mechipb::{EntryFingerprint, StateMeta};

/// A checkpoint or a manifest, as proof that the WAL once contained a certain entry. Unknown numbers are 0.
#[derive(Debug, Default)]
pub(super) struct Witness {
    /// The file's name in messages.
    pub(super) file: String,
    /// The index of the last applied entry.
    pub(super) index: Index,
    /// The term of the last applied entry.
    pub(super) term: Term,
    pub(super) founding: u32,
    pub(super) ids: Ids,
    /// See [`crate::apply::state::State::last_entry`].
    pub(super) last_entry: Option<EntryFingerprint>,
}

impl Witness {
    /// `author` is the member that has written the file, if the file records that.
    pub(super) fn new(file: String, meta: &StateMeta, author: Option<u64>) -> Self {
        Self {
            file,
            index: meta.applied_index,
            term: meta.applied_term,
            founding: meta.founding,
            ids: Ids::new(meta, author),
            last_entry: meta.last_entry,
        }
    }

    /// Checks that the WAL contains, or once contained, this witness's last applied entry.
    pub(super) fn check_entry(&self, wal: &Recovered) -> Result<(), Fatal> {
        let Self { file, index, term, .. } = self;
        let (last_index, last_term) = wal.last_logged;
        if *index > last_index {
            return Err(rolled_back(format!("it ends at entry {last_index}, but {file} has entry {index}")));
        }

        // If the entry has been trimmed, we can check only that its term is not above the term of the last entry.
        let found_term = wal.term_at(*index).unwrap_or(last_term.min(*term));
        if *term != 0 && found_term != *term {
            let detail = format!("its entry {index} has term {found_term}, but that of {file} has term {term}");
            return Err(rolled_back(detail));
        }
        Ok(())
    }

    /// Checks that the WAL has no other data in place of this witness's last entry. `read` returns an entry of the WAL.
    ///
    /// Within one cluster, entries with equal index and term are equal (raft's log matching property). An entry with
    /// another term proves nothing: a snapshot from a peer may have replaced it.
    pub(super) fn check_fingerprint(
        &self,
        read: impl FnOnce(Index) -> Result<Option<Entry>, Fatal>,
    ) -> Result<(), Fatal> {
        let Some(EntryFingerprint { index, term, crc }) = self.last_entry else { return Ok(()) };
        let Some(entry) = read(index)? else { return Ok(()) };

        if entry.term == term && entry_crc(&entry) != crc {
            let file = &self.file;
            return Err(corrupt(format!(
                "its entry {index} is not the one that {file} was made from, so they are of two clusters, or of two \
                 copies that ran apart: put this member's own files back"
            )));
        }
        Ok(())
    }
}

/// Checks that all `witnesses` have the same founding. Each of them must know its founding.
pub(super) fn check_same_founding(witnesses: &[&Witness]) -> Result<(), Fatal> {
    let Some(first) = witnesses.first() else { return Ok(()) };
    match witnesses.iter().find(|other| other.founding != first.founding) {
        Some(other) => Err(founded_apart(&first.file, &other.file)),
        None => Ok(()),
    }
}

/// The error for a WAL that lacks entries whose effects are in another file.
pub(super) fn rolled_back(detail: String) -> Fatal {
    corrupt(format!("{detail}, as in an old copy"))
}

/// The error for two files of different clusters.
pub(super) fn founded_apart(one: &str, other: &str) -> Fatal {
    corrupt(format!("{one} and {other} are of two clusters that were founded apart: put this member's own files back"))
}

fn corrupt(detail: String) -> Fatal {
    Fatal::Corrupt { what: "WAL", file: "wal".into(), offset: 0, detail }
}
