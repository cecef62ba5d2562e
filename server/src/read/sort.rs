//! Sorts the keys of a range as etcd does. All sorts are stable, so ties stay in ascending key order in both
//! directions.

use super::resources::{Reads, blocking};
use mechi_core::apply::kv::key_record;
use mechi_core::mvcc::Item;
use mechi_core::outcome::Error;
use mechi_core::types::record::Record;
use mechi_proto::etcdserverpb::RangeRequest;
use mechi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use std::cmp::Ordering;

/// Sorts by key, version or revision. The index contains these fields, so no value has to be loaded.
pub(super) fn by_metadata(request: &RangeRequest, items: &mut [Item]) {
    let order = request.sort_order();
    items.sort_by(|a, b| {
        let ascending = match request.sort_target() {
            SortTarget::Key => a.key().cmp(b.key()),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            // The braces copy the fields, which are packed and cannot be borrowed.
            SortTarget::Mod => { a.mod_revision.main }.cmp(&{ b.mod_revision.main }),
            SortTarget::Value => Ordering::Equal,
        };
        directed(ascending, order)
    });
}

/// Loads the values, and sorts by them. If the request asks for keys only, the values are then stripped from the
/// returned items.
pub(super) async fn by_value(reads: Reads, request: &RangeRequest, items: Vec<Item>) -> Result<Vec<Item>, Error> {
    let order = request.sort_order();
    let keys_only = request.keys_only;

    blocking(move || {
        let records = reads.records(&items)?;
        let mut pairs: Vec<_> = records.into_iter().zip(items).collect();
        pairs.sort_by(|(a, _), (b, _)| directed(value(a).cmp(value(b)), order));

        let sorted =
            pairs.into_iter().map(|(record, item)| if keys_only { key_with_lease(&record, item) } else { item });
        Ok(sorted.collect())
    })
    .await
}

fn directed(ascending: Ordering, order: SortOrder) -> Ordering {
    if order == SortOrder::Descend { ascending.reverse() } else { ascending }
}

fn value(record: &Record) -> &[u8] {
    record.fields().map(|fields| fields.value).unwrap_or_default()
}

/// Strips the value from an item, but keeps its lease. etcd normally omits the lease from a keys-only response, but
/// includes it after a sort by value.
fn key_with_lease(record: &Record, item: Item) -> Item {
    let lease = record.fields().map_or(0, |fields| fields.lease);
    let head = key_record(&item, lease);
    Item { wire_len: head.wire().len() as u32, head, resident: true, ..item }
}
