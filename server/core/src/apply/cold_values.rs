//! Finds the *cold* values of a request: those that it may read, and that are not in memory.
//!
//! A load from the database under the lock on the state would make every other request wait. So the server loads the
//! cold values first, and locks the state afterwards.
//!
//! The search is only a prediction, and is bounded. A value that it misses is loaded under the lock, which is slower
//! but gives the same result.

use crate::command;
use crate::limits::{PREFETCH_BYTES_MAX, PREFETCH_KEYS_MAX};
use crate::mvcc::Mvcc;
use crate::types::entry::{Entry, EntryKind};
use crate::types::{KeyRange, Revision};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;

/// The cold values that applying `entries` on `member` may read.
///
/// If the newest values of all keys are in memory, this does not even decode the entries, and so misses their reads at
/// old revisions.
pub fn of_entries(mvcc: &Mvcc, entries: &[Entry], member: u64) -> Vec<Revision> {
    if mvcc.cold_keys() == 0 {
        return Vec::new();
    }

    let mut search = Search::new(mvcc);
    for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
        // Apply deals with an entry that is empty or malformed.
        let Ok(batch) = command::decode(&entry.data) else { continue };
        search.responds_to_client = batch.member == member;

        for command in &batch.commands {
            match &command.request {
                Some(Request::Put(put)) => search.visit_put(put),
                Some(Request::DeleteRange(delete)) => search.visit_delete(delete),
                Some(Request::Txn(txn)) => search.visit_txn(txn),
                _ => {}
            }
        }
    }
    search.cold
}

/// The cold values that either branch of a txn may read.
pub fn of_txn(mvcc: &Mvcc, txn: &pb::TxnRequest) -> Vec<Revision> {
    let mut search = Search::new(mvcc);
    search.visit_txn(txn);
    search.cold
}

struct Search<'a> {
    mvcc: &'a Mvcc,
    /// Whether this member responds to the client. If not, apply skips the reads that only the response needs.
    responds_to_client: bool,
    /// The revisions of the cold values found so far, and the sum of their sizes.
    cold: Vec<Revision>,
    cold_bytes: u64,
    keys_visited: usize,
}

impl<'a> Search<'a> {
    fn new(mvcc: &'a Mvcc) -> Self {
        Self { mvcc, responds_to_client: true, cold: Vec::new(), cold_bytes: 0, keys_visited: 0 }
    }

    fn visit_put(&mut self, put: &pb::PutRequest) {
        let returns_previous = put.prev_kv && self.responds_to_client;
        if put.ignore_value || returns_previous {
            self.add_newest(&put.key, &Bytes::new());
        }
    }

    fn visit_delete(&mut self, delete: &pb::DeleteRangeRequest) {
        if delete.prev_kv && self.responds_to_client {
            self.add_newest(&delete.key, &delete.range_end);
        }
    }

    fn visit_range(&mut self, range: &pb::RangeRequest) {
        let returns_values = !range.count_only && !range.keys_only;
        if returns_values && self.responds_to_client {
            self.add(&range.key, &range.range_end, range.revision, range.limit);
        }
    }

    fn visit_txn(&mut self, txn: &pb::TxnRequest) {
        for compare in &txn.compare {
            if compare.target() == CompareTarget::Value {
                self.add_newest(&compare.key, &compare.range_end);
            }
        }

        self.visit_branch(&txn.success);
        if !self.is_guarded_write_that_holds(txn) {
            self.visit_branch(&txn.failure);
        }
    }

    fn visit_branch(&mut self, branch: &[pb::RequestOp]) {
        for op in branch {
            match &op.request {
                Some(Op::RequestPut(put)) => self.visit_put(put),
                Some(Op::RequestDeleteRange(delete)) => self.visit_delete(delete),
                Some(Op::RequestRange(range)) => self.visit_range(range),
                Some(Op::RequestTxn(nested)) => self.visit_txn(nested),
                None => {}
            }
        }
    }

    /// Whether `txn` is Kubernetes' guarded write, and its guard holds now.
    ///
    /// Such a txn compares one key's mod revision, and reads that key if the compare fails. If the compare holds now,
    /// it can fail in apply only because another command writes the key first. That write leaves the new value in
    /// memory, so the read needs no load in either case.
    fn is_guarded_write_that_holds(&self, txn: &pb::TxnRequest) -> bool {
        let [guard] = &txn.compare[..] else { return false };
        let [pb::RequestOp { request: Some(Op::RequestRange(get)) }] = &txn.failure[..] else { return false };
        let Some(TargetUnion::ModRevision(expected)) = guard.target_union else { return false };

        let guards_one_key = guard.target == i32::from(CompareTarget::Mod)
            && guard.result == i32::from(CompareResult::Equal)
            && guard.range_end.is_empty();
        let gets_that_key = get.key == guard.key && get.range_end.is_empty() && get.revision == 0;
        if !guards_one_key || !gets_that_key {
            return false;
        }

        self.mvcc.get(&get.key, i64::MAX).is_some_and(|item| item.mod_revision.main == expected)
    }

    /// Adds the cold values of a whole range at the newest revision.
    fn add_newest(&mut self, key: &Bytes, range_end: &Bytes) {
        let newest_revision = 0;
        let no_limit = 0;
        self.add(key, range_end, newest_revision, no_limit);
    }

    /// Adds the cold values among the first `limit` keys of a range at `revision`. As in a request, a `limit` of 0
    /// means no limit, and a `revision` of 0 means the newest revision.
    fn add(&mut self, key: &Bytes, range_end: &Bytes, revision: i64, limit: i64) {
        let Ok(at) = self.mvcc.readable(revision) else { return };
        if self.mvcc.cold_keys() == 0 && at == self.mvcc.revision() {
            return;
        }

        let mut keys_of_range = 0;
        self.mvcc.scan(&KeyRange::new(key, range_end), at, &mut |item| {
            if self.keys_visited >= PREFETCH_KEYS_MAX || self.cold_bytes >= PREFETCH_BYTES_MAX {
                return false;
            }

            if !item.resident {
                self.cold.push(item.mod_revision);
                self.cold_bytes += u64::from(item.wire_len);
            }
            self.keys_visited += 1;
            keys_of_range += 1;
            limit <= 0 || keys_of_range < limit
        });
    }
}
