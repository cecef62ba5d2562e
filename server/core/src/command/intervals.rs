//! The duplicate-key rule of a txn: which keys its branches may put and delete together.

use crate::key_set::{End, KeySet};
use crate::outcome::Error;
use crate::types::KeyRange;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use std::collections::BTreeSet;

/// Checks one branch: no key is put twice, and none is put that the same level, a txn nested in it, or an earlier
/// sibling of such a txn deletes. The two branches of one nested txn never run both and may repeat each other's keys.
///
/// - Source: etcd `v3rpc/key.go`, `checkIntervals`. It reads `range_end` plainly as an end, so a delete "from this
///   key on" (`"\0"`) is an empty interval there and hits no put; clients see that, so it is kept.
pub(super) fn check(branch: &[pb::RequestOp]) -> Result<(), Error> {
    match branch {
        [op] if !matches!(op.request, Some(Op::RequestTxn(_))) => Ok(()),
        _ => collect(branch).map(|_| ()),
    }
}

fn collect(branch: &[pb::RequestOp]) -> Result<(BTreeSet<Bytes>, KeySet), Error> {
    let (mut puts, mut deletes) = (BTreeSet::new(), KeySet::default());
    for op in branch {
        if let Some(Op::RequestDeleteRange(delete)) = &op.request {
            add(&mut deletes, delete);
        }
    }
    for op in branch {
        let Some(Op::RequestTxn(nested)) = &op.request else { continue };
        let (puts_then, deletes_then) = collect(&nested.success)?;
        let (puts_else, deletes_else) = collect(&nested.failure)?;
        for key in puts_then.iter().chain(&puts_else) {
            if puts.contains(key) || deletes.contains(key) {
                return Err(Error::DuplicateKey);
            }
        }
        puts.extend(puts_then);
        puts.extend(puts_else);
        deletes.union(deletes_then);
        deletes.union(deletes_else);
    }
    for op in branch {
        let Some(Op::RequestPut(put)) = &op.request else { continue };
        if deletes.contains(&put.key) || !puts.insert(put.key.clone()) {
            return Err(Error::DuplicateKey);
        }
    }
    Ok((puts, deletes))
}

fn add(deletes: &mut KeySet, delete: &pb::DeleteRangeRequest) {
    if delete.range_end.is_empty() {
        deletes.add(&KeyRange::single(&delete.key));
    } else {
        deletes.insert(delete.key.clone(), End::Before(delete.range_end.clone()));
    }
}
