//! The duplicate-key rule of a txn: which keys a branch may put and delete together.
//!
//! A branch must not put a key twice, and must not put a key that it also deletes. The writes of a nested txn are
//! treated as writes of the enclosing branch, but the nested txn's two branches may repeat each other's keys, since
//! only one of them runs.
//!
//! Clients see which txns are refused, so the check follows `checkIntervals` in etcd's `v3rpc/key.go`, even where that
//! misses a conflict:
//!
//! - A put in a nested txn is not checked against the deletes in later nested txns.
//! - A delete "from this key on", whose `range_end` is `"\0"`, is treated as an empty range.

use crate::outcome::Error;
use crate::types::KeyRange;
use crate::types::key_set::{End, KeySet};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use std::collections::BTreeSet;

/// Checks one branch of a txn.
///
/// # Errors
///
/// [`Error::DuplicateKey`] if it breaks the rule.
pub(super) fn check(branch: &[pb::RequestOp]) -> Result<(), Error> {
    // A single operation can conflict with itself only if it is a txn.
    if let [op] = branch
        && !matches!(op.request, Some(Op::RequestTxn(_)))
    {
        return Ok(());
    }

    Writes::of_branch(branch)?;
    Ok(())
}

/// The keys that a branch may put and delete, including those of its nested txns.
#[derive(Default)]
struct Writes {
    puts: BTreeSet<Bytes>,
    deletes: KeySet,
}

impl Writes {
    /// Collects and checks the writes of a branch in etcd's order: its deletes, its nested txns, and then its puts.
    fn of_branch(branch: &[pb::RequestOp]) -> Result<Self, Error> {
        let mut writes = Self::default();
        for op in branch {
            if let Some(Op::RequestDeleteRange(delete)) = &op.request {
                writes.add_delete(delete);
            }
        }
        for op in branch {
            if let Some(Op::RequestTxn(nested)) = &op.request {
                writes.add_nested_txn(nested)?;
            }
        }
        for op in branch {
            if let Some(Op::RequestPut(put)) = &op.request {
                writes.add_put(&put.key)?;
            }
        }
        Ok(writes)
    }

    fn add_delete(&mut self, delete: &pb::DeleteRangeRequest) {
        if delete.range_end.is_empty() {
            self.deletes.add(&KeyRange::single(&delete.key));
        } else {
            // Unlike `KeyRange::new`, this takes a `range_end` of "\0" literally.
            self.deletes.insert(delete.key.clone(), End::Before(delete.range_end.clone()));
        }
    }

    fn add_nested_txn(&mut self, nested: &pb::TxnRequest) -> Result<(), Error> {
        let success = Self::of_branch(&nested.success)?;
        let failure = Self::of_branch(&nested.failure)?;

        // Both branches are checked before either is added, so that they are not checked against each other.
        for key in success.puts.iter().chain(&failure.puts) {
            if self.puts.contains(key) || self.deletes.contains(key) {
                return Err(Error::DuplicateKey);
            }
        }

        for branch in [success, failure] {
            self.puts.extend(branch.puts);
            self.deletes.union(branch.deletes);
        }
        Ok(())
    }

    fn add_put(&mut self, key: &Bytes) -> Result<(), Error> {
        if self.deletes.contains(key) {
            return Err(Error::DuplicateKey);
        }

        let is_new = self.puts.insert(key.clone());
        if is_new { Ok(()) } else { Err(Error::DuplicateKey) }
    }
}
