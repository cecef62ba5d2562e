//! What a reconcile has read and written, and the transaction that follows from it.
//!
//! Everything is named by its *path*, a key without the control plane's prefix. The record is a log, so that it can be
//! cut back to the last checkpoint that fitted into a transaction.

use crate::error::Error;
use crate::kv::{Guard, Revision, Txn, Write};
use crate::layout;
use crate::limits::{NAME_BYTES_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX};
use bytes::Bytes;
use mechi_runtime::limits::FENCE_BYTES_MAX;
use std::collections::BTreeMap;

/// The size of a guard or a write in a request, without its path and value. It has room for the prefix, which a guard
/// sends twice.
const OVERHEAD_BYTES: usize = 2 * NAME_BYTES_MAX + 32;

/// Guards and writes, by path.
#[derive(Debug, Default)]
pub(crate) struct Draft {
    /// The revision that each key must still have; 0 if it must not exist.
    pub(crate) guards: BTreeMap<String, Revision>,
    /// The new values; `None` deletes the key. A stamp is touched with an empty value.
    pub(crate) writes: BTreeMap<String, Option<Bytes>>,
    bytes: usize,
}

impl Draft {
    pub(crate) fn guard(&mut self, path: &str, revision: Revision) {
        if self.guards.insert(path.to_owned(), revision).is_none() {
            self.bytes += 2 * path.len() + OVERHEAD_BYTES;
        }
    }

    pub(crate) fn write(&mut self, path: &str, value: Option<Bytes>) {
        let size = |value: &Option<Bytes>| path.len() + value.as_ref().map_or(0, Bytes::len) + OVERHEAD_BYTES;
        self.bytes += size(&value);
        if let Some(replaced) = self.writes.insert(path.to_owned(), value) {
            self.bytes -= size(&replaced);
        }
    }

    /// Checks that it fits into a transaction, beside the leader's fence.
    fn check_size(&self) -> Result<(), Error> {
        let (guards, writes, bytes) = (self.guards.len() + 1, self.writes.len(), self.bytes + FENCE_BYTES_MAX);
        if guards.max(writes) <= TXN_OPERATIONS_MAX && bytes <= TXN_BYTES_MAX {
            return Ok(());
        }
        Err(Error::TooLarge { guards, writes, bytes })
    }

    pub(crate) fn txn(&self, prefix: &str) -> Txn {
        let mut txn = Txn::new();
        for (path, modified) in &self.guards {
            txn = txn.guard(Guard::Seen { key: layout::key(prefix, path), modified: *modified });
        }
        for (path, value) in &self.writes {
            let key = layout::key(prefix, path);
            txn = txn.write(match value {
                Some(value) => Write::Put { key, value: value.clone(), lease: 0 },
                None => Write::Delete { key },
            });
        }
        txn
    }
}

enum Operation {
    Guard(String, Revision),
    Write(String, Option<Bytes>),
}

/// The record of one reconcile.
#[derive(Default)]
pub(crate) struct Record {
    /// The paths whose changes run the reconcile again: all that are guarded, and those that were read for advice.
    pub(crate) triggers: Vec<String>,
    draft: Draft,
    log: Vec<Operation>,
    /// The length of the log at the last checkpoint that had writes.
    checkpoint: Option<usize>,
    is_cut: bool,
}

impl Record {
    pub(crate) fn guard(&mut self, path: &str, revision: Revision) {
        if !self.draft.guards.contains_key(path) {
            self.draft.guard(path, revision);
            self.log.push(Operation::Guard(path.to_owned(), revision));
            self.triggers.push(path.to_owned());
        }
    }

    pub(crate) fn write(&mut self, path: &str, value: Option<Bytes>) {
        self.draft.write(path, value.clone());
        self.log.push(Operation::Write(path.to_owned(), value));
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.is_cut
    }

    pub(crate) fn checkpoint(&mut self) -> Result<(), Error> {
        // Reads alone need no transaction, however many they are.
        if self.draft.writes.is_empty() {
            return Ok(());
        }

        match (self.draft.check_size(), self.checkpoint) {
            (Ok(()), _) if !self.is_cut => self.checkpoint = Some(self.log.len()),
            (Err(too_large), None) => return Err(too_large),
            _ => self.is_cut = true,
        }
        if self.is_cut { Err(Error::Full) } else { Ok(()) }
    }

    /// Returns the transaction: everything, or all up to the last checkpoint that fitted.
    pub(crate) fn finish(&mut self) -> Result<Draft, Error> {
        match self.checkpoint() {
            Ok(()) => return Ok(std::mem::take(&mut self.draft)),
            Err(Error::Full) => {}
            Err(error) => return Err(error),
        }

        let mut draft = Draft::default();
        for operation in &self.log[..self.checkpoint.expect("a record is cut at a checkpoint")] {
            match operation {
                Operation::Guard(path, revision) => draft.guard(path, *revision),
                Operation::Write(path, value) => draft.write(path, value.clone()),
            }
        }
        Ok(draft)
    }
}
