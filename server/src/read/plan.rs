//! Plans a range at a pinned revision: counts its keys, chooses them, and measures the response.
//!
//! A list in key order is read from the index slice by slice. A filtered or sorted list collects all its index entries
//! first, and charges them to the memory budget.

use super::reader::{Reader, framed, scan_slice};
use super::resources::{Reads, list_seat};
use super::sort;
use super::view::View;
use crate::limits;
use bytes::Bytes;
use mechi_core::apply::kv::{self, Order, has_filters, passes_filters};
use mechi_core::limits::SLICE_KEYS_MAX;
use mechi_core::mvcc::{Item, Totals};
use mechi_core::outcome::Error;
use mechi_core::types::KeyRange;
use mechi_proto::etcdserverpb::RangeRequest;
use mechi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};

/// The response to a range request. Its values may still have to be read.
pub struct RangeReply {
    /// The store's current revision, for the header.
    pub revision: i64,
    /// The number of keys in the range at the requested revision, regardless of the limit and the filters.
    pub count: i64,
    /// Whether the limit has left out keys.
    pub more: bool,
    /// The key-values.
    pub kvs: Kvs,
}

/// The key-values of a [`RangeReply`].
pub enum Kvs {
    /// All key-values are loaded. Each is one `mvccpb.KeyValue` in wire form.
    Ready(Vec<Bytes>),
    /// The key-values must still be read, chunk by chunk, at the pinned revision. There is at least one.
    Lazy(Reader),
}

/// When the values of a response are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// At once, if the response is short.
    Gathered,
    /// While the response is sent.
    Lazy,
}

/// A range whose values are not read yet.
pub(super) struct Plan {
    count: u64,
    more: bool,
    /// `None` if the response has no key-value.
    pub(super) reader: Option<Reader>,
    /// The reader's versions, if the list is short.
    short: Option<Vec<Item>>,
}

impl Reads {
    /// Reads the ranges of one response, each at the revision of its view. `revision` is the store's.
    pub(super) async fn replies(
        &self,
        ranges: Vec<(&RangeRequest, View)>,
        revision: i64,
        delivery: Delivery,
    ) -> Result<Vec<RangeReply>, Error> {
        let mut plans = Vec::with_capacity(ranges.len());
        let mut bytes = 0;
        // The versions of all ranges, as long as they are to be gathered.
        let mut gathered = (delivery == Delivery::Gathered).then(Vec::new);
        for (request, view) in ranges {
            let mut plan = self.plan(request, view).await?;
            bytes += plan.reader.as_ref().map_or(0, Reader::framed_bytes);
            match (&mut gathered, plan.short.take()) {
                (Some(items), Some(more)) if bytes <= limits::READY_BYTES_MAX => items.extend(more),
                _ => gathered = None,
            }
            plans.push(plan);
        }

        let mut kvs = None;
        if let Some(items) = gathered.filter(|items| !items.is_empty()) {
            let _seat = list_seat(self.queues.as_ref()).await;
            let _budget = self.reserve(bytes).await;
            kvs = Some(self.load(items).await?.into_iter());
        }

        let reply = |Plan { count, more, reader, .. }| {
            let kvs = match (reader, &mut kvs) {
                (Some(reader), Some(kvs)) => Kvs::Ready(kvs.take(reader.keys_left() as usize).collect()),
                (Some(reader), None) => Kvs::Lazy(reader),
                (None, _) => Kvs::Ready(Vec::new()),
            };
            RangeReply { revision, count: count as i64, more, kvs }
        };
        Ok(plans.into_iter().map(reply).collect())
    }

    pub(super) async fn plan(&self, request: &RangeRequest, view: View) -> Result<Plan, Error> {
        let totals = self.count(request, &view).await?;
        if request.count_only || totals.keys == 0 {
            Ok(Plan { count: totals.keys, more: false, reader: None, short: Some(Vec::new()) })
        } else if is_unfiltered_key_order(request) {
            self.plan_in_key_order(request, view, totals).await
        } else {
            self.plan_filtered_and_sorted(request, view, totals).await
        }
    }

    /// The totals of all keys of the range, regardless of the limit and the filters.
    async fn count(&self, request: &RangeRequest, view: &View) -> Result<Totals, Error> {
        let range = KeyRange::new(&request.key, &request.range_end);
        let known = self.pages.get(view.revision, &request.key, &request.range_end);
        if let Some(totals) = known.or_else(|| self.state.read().mvcc.totals_at(&range, view.revision)) {
            return Ok(totals);
        }

        let mut totals = Totals::default();
        let mut rest = Some(range);
        while let Some(range) = rest {
            let _seat = list_seat(self.queues.as_ref()).await;
            view.touch()?;
            let (slice, next) = self.state.read().mvcc.totals_slice(&range, view.revision, limits::COUNT_SLICE_KEYS);
            totals = totals + slice;

            rest = next.map(|from| KeyRange { from, to: range.to });
            if rest.is_some() {
                tokio::task::yield_now().await;
            }
        }
        Ok(totals)
    }

    async fn plan_in_key_order(&self, request: &RangeRequest, view: View, totals: Totals) -> Result<Plan, Error> {
        let range = KeyRange::new(&request.key, &request.range_end);
        let read_revision = view.revision;
        let wanted = kv::limit(request).min(totals.keys);
        let more = totals.keys > wanted;

        // The totals include the values of the whole range. So they give the response's size only if it contains
        // values, and the limit has left out no key.
        let has_values = !request.keys_only;
        let known_bytes = (has_values && !more).then_some(totals.framed_bytes);

        let reader = Reader::of_range(self.clone(), view, range, wanted, request.keys_only);
        let (reader, short) = self.measure(reader, known_bytes).await?;

        // Cache the remaining totals, so that the next page at this revision need not count.
        if has_values
            && more
            && let Some(last) = short.as_ref().and_then(|page| page.last())
        {
            // Clients continue with the smallest key after the last one.
            let next_key = [last.key(), b"\0"].concat().into();
            let page = Totals { keys: wanted, framed_bytes: reader.framed_bytes() };
            self.pages.put(read_revision, next_key, request.range_end.clone(), totals - page);
        }
        Ok(Plan { count: totals.keys, more, reader: Some(reader), short })
    }

    /// Fetches, filters, sorts and truncates the list. etcd does these steps in the same order.
    async fn plan_filtered_and_sorted(
        &self,
        request: &RangeRequest,
        view: View,
        totals: Totals,
    ) -> Result<Plan, Error> {
        let order = Order::of(request);

        // Reserve memory for all items at once. A sort by value may also need all values in memory.
        let value_bytes = if order.is_by_value() { totals.framed_bytes } else { 0 };
        let seat = list_seat(self.queues.as_ref()).await;
        let budget = self.reserve(totals.keys * limits::ARRANGED_KEY_BYTES + value_bytes).await;

        let mut items = self.fetch(request, &view).await?;
        if order.is_by_value() {
            items = sort::by_value(self.clone(), request, items).await?;
        } else {
            order.sort_by_metadata(&mut items);
        }
        let more = kv::truncate(request, &mut items);
        items.shrink_to_fit();
        if items.is_empty() {
            return Ok(Plan { count: totals.keys, more, reader: None, short: Some(items) });
        }

        // Release the seat and the bytes first. The next steps acquire their own, and could otherwise wait forever for
        // those held here.
        drop((seat, budget));

        // A sort by value has already stripped the values, if the request asks for that.
        let keys_only = request.keys_only && !order.is_by_value();
        let (reader, short) = self.measure(Reader::of_items(self.clone(), view, items, keys_only), None).await?;
        Ok(Plan { count: totals.keys, more, reader: Some(reader), short })
    }

    /// Collects the versions that pass the filters from the index, one slice at a time.
    async fn fetch(&self, request: &RangeRequest, view: &View) -> Result<Vec<Item>, Error> {
        let limit = kv::fetch_limit(request);
        let mut items = Vec::new();
        let mut rest = Some(KeyRange::new(&request.key, &request.range_end));
        while let Some(range) = rest {
            view.touch()?;
            let next = scan_slice(self, view, &range, &mut |item| {
                if passes_filters(request, &item) {
                    items.push(item);
                }
                (items.len() as u64) < limit
            });
            rest = next.map(|from| KeyRange { from, to: range.to });

            tokio::task::yield_now().await;
        }
        Ok(items)
    }

    /// Gives the reader the size of its list, which is measured unless `known_bytes` provides it. Also returns the
    /// versions of a list that may be short.
    async fn measure(&self, reader: Reader, known_bytes: Option<u64>) -> Result<(Reader, Option<Vec<Item>>), Error> {
        let has_few_keys = reader.keys_left() <= SLICE_KEYS_MAX as u64;
        let (bytes, short) = match known_bytes {
            Some(bytes) if !has_few_keys || bytes > limits::READY_BYTES_MAX => (bytes, None),
            None if !has_few_keys => (reader.measure().await?, None),
            _ => {
                let _seat = list_seat(self.queues.as_ref()).await;
                let items = reader.peek()?;
                (items.iter().map(|item| framed(item.wire_len.into())).sum(), Some(items))
            }
        };
        Ok((reader.with_framed_bytes(bytes), short))
    }
}

/// Whether the request asks for ascending key order without filters, which is the order of the index.
pub(super) fn is_unfiltered_key_order(request: &RangeRequest) -> bool {
    !has_filters(request) && request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}
