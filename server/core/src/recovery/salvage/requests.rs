//! Finds the puts in the WAL that have made certain records.
//!
//! A request does not say which revision it got, or whether it was carried out. So it counts only for a record whose
//! head is known, and whose checksum it yields.

use super::intact_copies::record_with_value;
use super::log::Log;
use crate::command;
use crate::disk::Disk;
use crate::outcome::Fatal;
use crate::store::entry::Head;
use crate::types::Index;
use crate::types::record::Record;
use mechi_proto::etcdserverpb::{PutRequest, TxnRequest, request_op};
use mechi_proto::mechipb::command::Request;
use std::collections::BTreeMap;

/// The records that one put may have made, each with its head, in revision order.
pub(super) type Made<'a, 'b> = &'a mut dyn Iterator<Item = (&'b Head, Record)>;

/// Calls `visit` for each put in the intact entries after `after` that has a key of the ascending `heads`. It passes
/// the index of the put's entry.
pub(super) fn visit_puts<'a>(
    log: &Log<'_, impl Disk>,
    after: Index,
    heads: impl Iterator<Item = &'a Head>,
    mut visit: impl FnMut(Index, Made<'_, 'a>),
) -> Result<(), Fatal> {
    let mut by_key: BTreeMap<&[u8], Vec<&Head>> = BTreeMap::new();
    heads.for_each(|head| by_key.entry(head.record.key()).or_default().push(head));

    log.visit(after, log.last, |entries| {
        for entry in entries {
            let Ok(batch) = command::decode(&entry.data) else { continue };
            let puts = batch.commands.iter().flat_map(|command| match &command.request {
                Some(Request::Put(put)) => vec![put],
                Some(Request::Txn(txn)) => puts_in(txn),
                _ => Vec::new(),
            });

            for put in puts {
                let Some(heads) = by_key.get(&put.key[..]) else { continue };
                let of_time = heads.iter().filter(|head| head.stamp.wall_ms().is_none_or(|ms| ms == batch.wall_ms));
                visit(entry.index, &mut of_time.filter_map(|head| Some((*head, record_with_value(head, &put.value)?))));
            }
        }
        Ok(())
    })
}

/// The puts in both branches of a transaction, at any depth.
fn puts_in(txn: &TxnRequest) -> Vec<&PutRequest> {
    let operations = txn.success.iter().chain(&txn.failure);
    let puts = operations.flat_map(|operation| match &operation.request {
        Some(request_op::Request::RequestPut(put)) => vec![put],
        Some(request_op::Request::RequestTxn(nested)) => puts_in(nested),
        _ => Vec::new(),
    });
    puts.collect()
}
