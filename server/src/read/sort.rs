//! Sorts the keys of a range by their values, as etcd does. Ties stay in ascending key order in both directions.

use super::reader::without_value;
use super::resources::{Reads, blocking};
use mechi_core::apply::kv::{self, Order};
use mechi_core::mvcc::Item;
use mechi_core::outcome::Error;
use mechi_core::types::record::{Fields, Record};
use mechi_proto::etcdserverpb::RangeRequest;
use std::cmp::Ordering;

/// Sorts `items`, which are in key order, and returns as many as the limit allows and one more. If the request asks for
/// keys only, the values are stripped from them.
pub(super) async fn by_value(reads: Reads, request: &RangeRequest, items: Vec<Item>) -> Result<Vec<Item>, Error> {
    let count = usize::try_from(kv::limit(request).saturating_add(1)).unwrap_or(usize::MAX);
    let mut first = First { order: Order::of(request), count, records: Vec::new(), last_kept: None };
    let keys_only = request.keys_only;

    blocking(move || {
        let (resident, cold): (Vec<usize>, Vec<usize>) = (0..items.len()).partition(|at| items[*at].resident);
        for at in resident {
            first.offer(at, items[at].head.wire(), || items[at].head.clone());
        }
        let cold_items: Vec<&Item> = cold.iter().map(|at| &items[*at]).collect();
        reads
            .visit(&cold_items, &mut |position, wire| first.offer(cold[position], wire, || Record::from_wire(wire)))?;
        first.trim();

        // etcd normally omits the lease from a response with keys only, but includes it after a sort by value.
        let shown = |(at, record): (usize, Record)| {
            let lease = record.fields().map_or(0, |fields| fields.lease);
            if keys_only { without_value(items[at].clone(), lease) } else { items[at].clone() }
        };
        Ok(first.records.into_iter().map(shown).collect())
    })
    .await
}

/// The first `count` of the records offered so far, with their positions in key order. It holds up to twice as many.
struct First {
    order: Order,
    count: usize,
    records: Vec<(usize, Record)>,
    /// The last record that a trim has kept, once there are enough.
    last_kept: Option<(usize, Record)>,
}

impl First {
    fn offer(&mut self, at: usize, wire: &[u8], record: impl FnOnce() -> Record) {
        if let Some((last_at, last)) = &self.last_kept
            && compare(self.order, (at, wire), (*last_at, last.wire())).is_gt()
        {
            return;
        }

        self.records.push((at, record()));
        if self.records.len() / 2 >= self.count {
            self.trim();
            self.last_kept = self.records.last().cloned();
        }
    }

    fn trim(&mut self) {
        self.records.sort_by(|(a_at, a), (b_at, b)| compare(self.order, (*a_at, a.wire()), (*b_at, b.wire())));
        self.records.truncate(self.count);
    }
}

fn compare(order: Order, (a_at, a): (usize, &[u8]), (b_at, b): (usize, &[u8])) -> Ordering {
    order.directed(value(a).cmp(value(b))).then(a_at.cmp(&b_at))
}

/// The value of a record in wire form.
pub(super) fn value(wire: &[u8]) -> &[u8] {
    Fields::decode(wire).unwrap_or_default().value
}
