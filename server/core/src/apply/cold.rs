//! Finds the values that a request may read and that are not in memory.
//!
//! The server loads them before it locks the state, so that no other request waits for the database.

use crate::command;
use crate::entry::{Entry, EntryKind};
use crate::limits::{PREFETCH_BYTES_MAX, PREFETCH_KEYS_MAX};
use crate::mvcc::Mvcc;
use crate::types::{KeyRange, Revision};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;

/// The cold values that applying `entries` may read, unless it reads at an old revision. `member` answers its clients.
pub fn of_entries(mvcc: &Mvcc, entries: &[Entry], member: u64) -> Vec<Revision> {
    let mut search = Search::new(mvcc);
    let entries = entries.iter().filter(|entry| mvcc.cold_keys() > 0 && entry.kind == EntryKind::Normal);
    for batch in entries.filter_map(|entry| command::decode(&entry.data).ok()) {
        search.is_answered = batch.member == member;
        for command in &batch.commands {
            match &command.request {
                Some(Request::Put(put)) => search.put(put),
                Some(Request::DeleteRange(delete)) => search.delete(delete),
                Some(Request::Txn(txn)) => search.txn(txn),
                _ => {}
            }
        }
    }
    search.found
}

/// The cold values that either branch of a txn may read.
pub fn of_txn(mvcc: &Mvcc, txn: &pb::TxnRequest) -> Vec<Revision> {
    let mut search = Search::new(mvcc);
    search.txn(txn);
    search.found
}

struct Search<'a> {
    mvcc: &'a Mvcc,
    /// Whether this member makes the responses.
    is_answered: bool,
    found: Vec<Revision>,
    keys: usize,
    bytes: u64,
}

impl<'a> Search<'a> {
    fn new(mvcc: &'a Mvcc) -> Self {
        Self { mvcc, is_answered: true, found: Vec::new(), keys: 0, bytes: 0 }
    }

    fn put(&mut self, put: &pb::PutRequest) {
        if put.ignore_value || put.prev_kv && self.is_answered {
            self.add(&put.key, &bytes::Bytes::new(), 0, 0);
        }
    }

    fn delete(&mut self, delete: &pb::DeleteRangeRequest) {
        if delete.prev_kv && self.is_answered {
            self.add(&delete.key, &delete.range_end, 0, 0);
        }
    }

    fn txn(&mut self, txn: &pb::TxnRequest) {
        for compare in txn.compare.iter().filter(|compare| compare.target() == CompareTarget::Value) {
            self.add(&compare.key, &compare.range_end, 0, 0);
        }
        let failure = if self.rereads_only_if_changed(txn) { &[][..] } else { &txn.failure };
        for op in txn.success.iter().chain(failure) {
            match &op.request {
                Some(Op::RequestPut(put)) => self.put(put),
                Some(Op::RequestDeleteRange(delete)) => self.delete(delete),
                Some(Op::RequestTxn(txn)) => self.txn(txn),
                Some(Op::RequestRange(range)) if self.is_answered && !range.count_only && !range.keys_only => {
                    self.add(&range.key, &range.range_end, range.revision, range.limit);
                }
                Some(Op::RequestRange(_)) | None => {}
            }
        }
    }

    /// Whether this is Kubernetes' guarded write, and its guard holds now. Its failure branch then reads the key only
    /// if an earlier command writes it, which leaves the value in memory.
    fn rereads_only_if_changed(&self, txn: &pb::TxnRequest) -> bool {
        let ([guard], [pb::RequestOp { request: Some(Op::RequestRange(get)) }]) = (&txn.compare[..], &txn.failure[..])
        else {
            return false;
        };
        let Some(TargetUnion::ModRevision(expected)) = guard.target_union else { return false };
        (guard.target, guard.result) == (CompareTarget::Mod.into(), CompareResult::Equal.into())
            && (guard.key == get.key && guard.range_end.is_empty() && get.range_end.is_empty() && get.revision == 0)
            && self.mvcc.get(&get.key, i64::MAX).is_some_and(|item| item.mod_revision.main == expected)
    }

    /// Adds the first `limit` keys of a range at `revision`; 0 stands for all, and for now.
    fn add(&mut self, key: &bytes::Bytes, end: &bytes::Bytes, revision: i64, mut limit: i64) {
        let Ok(at) = self.mvcc.readable(revision) else { return };
        if self.mvcc.cold_keys() == 0 && at == self.mvcc.revision() {
            return;
        }
        self.mvcc.scan(&KeyRange::new(key, end), at, &mut |item| {
            if self.keys >= PREFETCH_KEYS_MAX || self.bytes >= PREFETCH_BYTES_MAX {
                return false;
            }
            if !item.resident {
                self.found.push(item.mod_revision);
                self.bytes += u64::from(item.wire_len);
            }
            (self.keys, limit) = (self.keys + 1, limit.saturating_sub(1));
            limit != 0
        });
    }
}
