//! Finds the *cold* values of committed entries: those that applying them reads, and that are not in memory.
//!
//! A load from the database under the lock on the state would make every read wait. So the server loads the cold values
//! first, and locks the state afterwards.
//!
//! The search predicts from the state before the entries. A value that it misses, as when an earlier command makes a
//! txn take its other branch, is loaded under the lock, which gives the same result.

use super::state::State;
use super::{evaluate, kv};
use crate::auth::{Caller, permit};
use crate::command;
use crate::limits::PREFETCH_COMPARED_BYTES_MAX;
use crate::mvcc::Item;
use crate::types::entry::{Entry, EntryKind};
use crate::types::{KeyRange, Revision};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use pb::request_op::Request as Op;

/// The cold values that applying `entries` on `member` reads.
///
/// If the newest values of all keys are in memory, this does not even decode the entries, and so misses their reads at
/// old revisions.
pub fn of_entries(state: &State, entries: &[Entry], member: u64) -> Vec<Revision> {
    if state.mvcc.cold_keys() == 0 {
        return Vec::new();
    }

    let mut search = Search { state, responds_to_client: false, cold: Vec::new(), compared_bytes: 0 };
    for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
        // Apply deals with an entry that is empty or malformed.
        let Ok(batch) = command::decode(&entry.data) else { continue };
        search.responds_to_client = batch.member == member;

        for command in &batch.commands {
            let Some(request) = &command.request else { continue };
            let found_before = search.cold.len();
            search.visit(request);

            // A user who may not read the values must not be able to fill the memory with them.
            let has_found = search.cold.len() > found_before;
            if has_found && permit(&state.auth, &state.leases, Caller::of(command), request).is_err() {
                search.cold.truncate(found_before);
            }
        }
    }
    search.cold
}

struct Search<'a> {
    state: &'a State,
    /// Whether this member responds to the client. If not, apply skips the reads that only the response needs.
    responds_to_client: bool,
    /// The revisions of the cold values found so far.
    cold: Vec<Revision>,
    /// The size of those that only compares need. The responses hold the others in memory anyway.
    compared_bytes: u64,
}

impl Search<'_> {
    fn visit(&mut self, request: &Request) {
        match request {
            Request::Put(put) => self.visit_put(put),
            Request::DeleteRange(delete) => self.visit_delete(delete),
            Request::Txn(txn) => self.visit_txn(txn),
            _ => {}
        }
    }

    fn visit_put(&mut self, put: &pb::PutRequest) {
        if put.ignore_value || (put.prev_kv && self.responds_to_client) {
            self.add_newest(&put.key, &Bytes::new(), u64::MAX);
        }
    }

    fn visit_delete(&mut self, delete: &pb::DeleteRangeRequest) {
        if delete.prev_kv && self.responds_to_client {
            self.add_newest(&delete.key, &delete.range_end, u64::MAX);
        }
    }

    fn visit_range(&mut self, range: &pb::RangeRequest) {
        if self.responds_to_client
            && let Ok(at) = self.state.mvcc.readable(range.revision)
        {
            let items = kv::versions_read(&self.state.mvcc, range, at);
            self.cold.extend(items.iter().filter(|item| !item.resident).map(|item| item.mod_revision));
        }
    }

    fn visit_txn(&mut self, txn: &pb::TxnRequest) {
        let mut may_fail = true;
        if evaluate::holds_but_for_values(&self.state.mvcc, &self.state.leases, &txn.compare) {
            may_fail = false;
            for compare in txn.compare.iter().filter(|compare| evaluate::is_of_values(compare)) {
                let room = PREFETCH_COMPARED_BYTES_MAX.saturating_sub(self.compared_bytes);
                self.compared_bytes += self.add_newest(&compare.key, &compare.range_end, room);
                may_fail = true;
            }
            self.visit_branch(&txn.success);
        }
        if may_fail {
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

    /// Adds the cold values of a range at the newest revision, until they reach `bytes_max`. Returns their size.
    fn add_newest(&mut self, key: &Bytes, range_end: &Bytes, bytes_max: u64) -> u64 {
        let mvcc = &self.state.mvcc;
        let mut bytes = 0;
        mvcc.scan(&KeyRange::new(key, range_end), mvcc.revision(), &mut |item: Item| {
            if !item.resident && bytes < bytes_max {
                self.cold.push(item.mod_revision);
                bytes += u64::from(item.wire_len);
            }
            bytes < bytes_max
        });
        bytes
    }
}
