//! Serves a range request by the cheapest of three plans.
//!
//! 1. One key whose value is in memory takes one lookup, and no view.
//! 2. A list in key order is read from the index slice by slice.
//! 3. A filtered or sorted list collects all its index entries first, and charges them to the memory budget.
//!
//! Each plan checks the permission and chooses the revision without releasing the state's lock in between.

use super::reader::{Reader, count_range, framed, scan_slice};
use super::resources::{Reads, list_seat};
use super::sort;
use super::view::View;
use crate::admission::fair_queue::Queues;
use crate::limits;
use bytes::Bytes;
use mechi_core::apply::kv::{has_filters, passes_filters};
use mechi_core::auth::Caller;
use mechi_core::limits::SLICE_KEYS_MAX;
use mechi_core::mvcc::{Item, Mvcc, Totals};
use mechi_core::outcome::Error;
use mechi_core::types::KeyRange;
use mechi_core::types::record::Record;
use mechi_proto::etcdserverpb::RangeRequest;
use mechi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use std::sync::Arc;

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
    /// The key-values must still be read, chunk by chunk, at the pinned revision.
    Lazy(Reader),
}

/// A range whose revision is pinned, and whose keys have been counted.
struct List {
    range: KeyRange,
    view: View,
    /// The store's revision when the view was opened.
    revision: i64,
    /// All keys of the range, regardless of the limit and the filters.
    totals: Totals,
}

impl Reads {
    /// Serves a checked request from the current state. For a linearizable read, the caller first awaits a read index.
    ///
    /// # Errors
    ///
    /// `Compacted`, `FutureRevision`, and those of `mechi_core::auth::permit`. `Stopped` if the store has failed, which
    /// also ends the member.
    pub async fn range(
        &self,
        caller: &Caller,
        request: &RangeRequest,
        queues: Option<&Arc<Queues>>,
    ) -> Result<RangeReply, Error> {
        if let Some(reply) = self.get_resident(caller, request)? {
            return Ok(reply);
        }

        // Box the large future of a list. It would otherwise enlarge the future of every single-key read, which is far
        // more common.
        Box::pin(async { self.for_client(queues).list(caller, request).await }).await
    }

    /// Like [`Reads::range`], but gathers no values: the reply is [`Kvs::Lazy`] or empty.
    pub async fn range_lazily(
        &self,
        caller: &Caller,
        request: &RangeRequest,
        queues: Option<&Arc<Queues>>,
    ) -> Result<RangeReply, Error> {
        let mut reads = self.for_client(queues);
        reads.is_lazy = true;
        reads.list(caller, request).await
    }

    /// Reads one key with one lookup; `None` if the request asks for more than that, or the value is not in memory.
    fn get_resident(&self, caller: &Caller, request: &RangeRequest) -> Result<Option<RangeReply>, Error> {
        let wants_one_value = request.range_end.is_empty() && !request.count_only && !request.keys_only;
        if !wants_one_value || !is_unfiltered_key_order(request) {
            return Ok(None);
        }

        let state = self.state.read();
        state.permit(caller, request)?;
        let read_revision = state.mvcc.readable(request.revision)?;

        let kvs = match state.mvcc.get(&request.key, read_revision) {
            Some(item) if item.resident && u64::from(item.wire_len) <= limits::READY_BYTES_MAX => {
                item.head.touch();
                vec![item.head.to_bytes()]
            }
            Some(_) => return Ok(None),
            None => Vec::new(),
        };
        Ok(Some(RangeReply {
            revision: state.mvcc.revision(),
            count: kvs.len() as i64,
            more: false,
            kvs: Kvs::Ready(kvs),
        }))
    }

    /// Serves any range, under a view that pins its revision.
    async fn list(&self, caller: &Caller, request: &RangeRequest) -> Result<RangeReply, Error> {
        let list = self.open_list(caller, request).await?;
        let count = list.totals.keys as i64;

        if request.count_only || count == 0 {
            Ok(RangeReply { revision: list.revision, count, more: false, kvs: Kvs::Ready(Vec::new()) })
        } else if is_unfiltered_key_order(request) {
            self.list_in_key_order(request, list).await
        } else {
            self.list_filtered_and_sorted(request, list).await
        }
    }

    /// Checks the permission, pins the revision, and counts the keys.
    async fn open_list(&self, caller: &Caller, request: &RangeRequest) -> Result<List, Error> {
        let range = KeyRange::new(&request.key, &request.range_end);
        let (revision, view, known_totals) = {
            let state = self.state.read();
            state.permit(caller, request)?;
            let view = self.views.open(state.mvcc.readable(request.revision)?);
            let known_totals = self.known_totals(&state.mvcc, &range, request, view.revision);
            (state.mvcc.revision(), view, known_totals)
        };

        let no_limit = u64::MAX;
        let keys_only = false;
        let totals = match known_totals {
            Some(totals) => totals,
            None => count_range(self, &view, &range, no_limit, keys_only).await?,
        };
        Ok(List { range, view, revision, totals })
    }

    /// Returns the range's number of keys and bytes at revision `at`, or `None` if that would require scanning the
    /// keys.
    fn known_totals(&self, mvcc: &Mvcc, range: &KeyRange, request: &RangeRequest, at: i64) -> Option<Totals> {
        if let Some(totals) = self.pages.get(at, &request.key, &request.range_end) {
            return Some(totals);
        }
        if at == mvcc.revision() { Some(mvcc.totals(range)) } else { mvcc.totals_at(range, at) }
    }

    async fn list_in_key_order(&self, request: &RangeRequest, list: List) -> Result<RangeReply, Error> {
        let List { range, view, revision, totals } = list;
        let read_revision = view.revision;
        let wanted = limit(request).min(totals.keys);
        let more = totals.keys > wanted;

        // The totals include the values of the whole range. So they give the response's size only if it contains
        // values, and the limit has left out no key.
        let has_values = !request.keys_only;
        let known_bytes = (has_values && !more).then_some(totals.framed_bytes);
        let has_next_page = more && !range.is_single();

        let reader = Reader::of_range(self.clone(), view, range, wanted, request.keys_only);
        let kvs = self.gather(reader, known_bytes).await?;

        if has_values
            && has_next_page
            && let Kvs::Ready(page) = &kvs
        {
            self.remember_page(request, read_revision, page, totals);
        }
        Ok(RangeReply { revision, count: totals.keys as i64, more, kvs })
    }

    /// Caches the remaining totals after a page, so that the next page at this revision need not count.
    fn remember_page(&self, request: &RangeRequest, revision: i64, page: &[Bytes], totals: Totals) {
        debug_assert!((page.len() as u64) < totals.keys, "another page follows");
        let Some(last) = page.last() else { return };

        // Clients continue with the smallest key after the last one.
        let mut next_key = Record::from_wire(last).key().to_vec();
        next_key.push(0);

        let page_bytes: u64 = page.iter().map(|kv| framed(kv.len() as u64)).sum();
        let left = Totals {
            keys: totals.keys - page.len() as u64,
            framed_bytes: totals.framed_bytes.saturating_sub(page_bytes),
        };
        self.pages.put(revision, next_key.into(), request.range_end.clone(), left);
    }

    /// Fetches, filters, sorts and truncates the list. etcd does these steps in the same order.
    async fn list_filtered_and_sorted(&self, request: &RangeRequest, list: List) -> Result<RangeReply, Error> {
        let List { range, view, revision, totals } = list;
        let limit = limit(request);
        let by_value = request.sort_target() == SortTarget::Value;

        // Reserve memory for all items at once. A sort by value also needs all values in memory.
        let value_bytes = if by_value { totals.framed_bytes } else { 0 };
        let seat = list_seat(self.queues.as_ref()).await;
        let budget = self.reserve(totals.keys * limits::ARRANGED_KEY_BYTES + value_bytes).await;

        // Without filters or an explicit order, etcd sorts only the first `limit + 1` keys.
        let is_limited_before_sort = request.sort_order() == SortOrder::None && !has_filters(request);
        let fetch_limit = if is_limited_before_sort { limit.saturating_add(1) } else { u64::MAX };
        let mut items = self.fetch(&view, range, fetch_limit).await?;

        items.retain(|item| passes_filters(request, item));
        if by_value {
            items = sort::by_value(self.clone(), request, items).await?;
        } else {
            sort::by_metadata(request, &mut items);
        }
        let more = items.len() as u64 > limit;
        items.truncate(usize::try_from(limit).unwrap_or(usize::MAX));

        // A sort by value has already stripped the values, if the request asks for that.
        let keys_only = request.keys_only && !by_value;
        let reader = Reader::of_items(self.clone(), view, items, keys_only);

        // Release the seat and the bytes first. `gather` acquires its own, and could otherwise wait forever for those
        // held here.
        drop(seat);
        drop(budget);
        let kvs = self.gather(reader, None).await?;
        Ok(RangeReply { revision, count: totals.keys as i64, more, kvs })
    }

    /// Collects up to `limit` versions from the index, one slice at a time.
    async fn fetch(&self, view: &View, range: KeyRange, limit: u64) -> Result<Vec<Item>, Error> {
        let mut items = Vec::new();
        let mut rest = Some(range);
        while let Some(range) = rest.take() {
            view.touch()?;
            let next = scan_slice(self, view, &range, &mut |item| {
                items.push(item);
                (items.len() as u64) < limit
            });
            if (items.len() as u64) < limit {
                rest = next.map(|from| KeyRange { from, to: range.to });
            }

            tokio::task::yield_now().await;
        }
        Ok(items)
    }

    /// Loads a short list at once. For a long list, returns the reader together with the list's size, which is measured
    /// unless `known_bytes` provides it.
    async fn gather(&self, reader: Reader, known_bytes: Option<u64>) -> Result<Kvs, Error> {
        let has_few_keys = reader.keys_left() <= SLICE_KEYS_MAX as u64;
        let may_be_short = has_few_keys && known_bytes.is_none_or(|bytes| bytes <= limits::READY_BYTES_MAX);
        if !may_be_short {
            let bytes = match known_bytes {
                Some(bytes) => bytes,
                None => reader.measure().await?,
            };
            return Ok(Kvs::Lazy(reader.with_framed_bytes(bytes)));
        }

        let _seat = list_seat(self.queues.as_ref()).await;
        let items = reader.peek()?;
        let bytes: u64 = items.iter().map(|item| reader.item_bytes(item)).sum();
        let needs_chunks = self.is_lazy || bytes > limits::READY_BYTES_MAX;
        if needs_chunks && !items.is_empty() {
            return Ok(Kvs::Lazy(reader.with_framed_bytes(bytes)));
        }

        let _budget = self.reserve(bytes).await;
        Ok(Kvs::Ready(reader.load(items).await?))
    }
}

/// The maximum number of keys in the response.
fn limit(request: &RangeRequest) -> u64 {
    if request.limit > 0 { request.limit as u64 } else { u64::MAX }
}

/// Whether the request asks for ascending key order without filters, which is the order of the index.
fn is_unfiltered_key_order(request: &RangeRequest) -> bool {
    !has_filters(request) && request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}
