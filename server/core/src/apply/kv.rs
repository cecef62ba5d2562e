//! Range, put and delete. Single requests, txns and the read path all use these functions.
//!
//! Every member applies a write, but only one responds to the client. The others skip what only the response needs,
//! such as `prev_kv`, since reading it may cost a load from the database. The parameter `responds_to_client` never
//! affects what is written.

use super::Answered;
use crate::lease::Leases;
use crate::mvcc::{Item, Mvcc, Write};
use crate::outcome::{Error, Fatal};
use crate::store::Values;
use crate::types::record::{Fields, Record};
use crate::types::{KeyRange, LeaseId};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use pb::range_request::{SortOrder, SortTarget};
use std::cmp::Ordering;

/// The result of a range, with its records in wire form.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The records in the requested order. With `keys_only`, they have only the fields that etcd returns then.
    pub records: Vec<Record>,
    /// The number of keys in the range at the revision read, whatever the limit and the filters are.
    pub count: i64,
    /// Whether the limit has cut records off.
    pub more: bool,
}

/// Resolves the `requested` revision of a read. A value of 0 or less means `current_revision`, the newest revision that
/// the reader can see.
///
/// # Errors
///
/// [`Error::FutureRevision`] above `current_revision`, and [`Error::Compacted`] below the compact revision.
pub fn read_revision(mvcc: &Mvcc, requested: i64, current_revision: i64) -> Result<i64, Error> {
    match requested {
        _ if requested > current_revision => Err(Error::FutureRevision),
        ..=0 => Ok(current_revision),
        _ if requested < mvcc.compact_revision() => Err(Error::Compacted),
        _ => Ok(requested),
    }
}

/// Reads a range that has passed `command::check_range`. `current_revision` is the revision of `mvcc`, and goes into
/// the header.
///
/// # Errors
///
/// The client gets the errors of [`read_revision`]. A value that cannot be loaded is [`Fatal`].
pub fn range(
    mvcc: &Mvcc,
    request: &pb::RangeRequest,
    current_revision: i64,
    values: &dyn Values,
) -> Answered<pb::RangeResponse> {
    let Selection { records, count, more } = match select(mvcc, request, current_revision, values)? {
        Ok(selection) => selection,
        Err(error) => return Ok(Err(error)),
    };

    let kvs = records.iter().map(key_value).collect::<Result<_, _>>()?;
    Ok(Ok(pb::RangeResponse { header: super::header(current_revision), kvs, more, count }))
}

/// Like [`range`], but returns the records in wire form.
///
/// The steps and their order are those of `executeRange` in etcd's `txn/range.go`, since clients can see them. Filters
/// and sorts usually apply to all keys of the range, and the limit comes last. But with the order `NONE`, the limit is
/// applied first, in key order, and only the fetched keys are then sorted by the sort target.
pub fn select(
    mvcc: &Mvcc,
    request: &pb::RangeRequest,
    current_revision: i64,
    values: &dyn Values,
) -> Answered<Selection> {
    let at = match read_revision(mvcc, request.revision, current_revision) {
        Ok(at) => at,
        Err(error) => return Ok(Err(error)),
    };
    let keys = KeyRange::new(&request.key, &request.range_end);
    if request.count_only {
        return Ok(Ok(Selection { count: count_keys(mvcc, &keys, at, current_revision), ..Selection::default() }));
    }

    let order = Order::of(request);
    let mut items = fetch(mvcc, request, at);
    let has_all_keys = (items.len() as u64) < fetch_limit(request);
    let count = if has_all_keys { items.len() as i64 } else { count_keys(mvcc, &keys, at, current_revision) };

    items.retain(|item| passes_filters(request, item));
    order.sort(&mut items, values)?;
    let more = truncate(request, &mut items);

    let records = items.iter().map(|item| response_record(request, item, values)).collect::<Result<_, _>>()?;
    Ok(Ok(Selection { records, count, more }))
}

/// The versions whose values [`select`] reads at revision `at`.
pub(super) fn versions_read(mvcc: &Mvcc, request: &pb::RangeRequest, at: i64) -> Vec<Item> {
    let order = Order::of(request);
    if request.count_only || (request.keys_only && !order.is_by_value()) {
        return Vec::new();
    }

    let mut items = fetch(mvcc, request, at);
    items.retain(|item| passes_filters(request, item));
    if !order.is_by_value() {
        order.sort_by_metadata(&mut items);
        truncate(request, &mut items);
    }
    items
}

/// The versions of a range that are then filtered and sorted.
fn fetch(mvcc: &Mvcc, request: &pb::RangeRequest, at: i64) -> Vec<Item> {
    let fetch_limit = fetch_limit(request);
    let mut items = Vec::new();
    mvcc.scan(&KeyRange::new(&request.key, &request.range_end), at, &mut |item| {
        items.push(item);
        (items.len() as u64) < fetch_limit
    });
    items
}

/// The most keys in the response to a range.
pub fn limit(request: &pb::RangeRequest) -> u64 {
    if request.limit > 0 { request.limit as u64 } else { u64::MAX }
}

/// The most keys that a range fetches before it filters and sorts them. One key beyond the limit shows whether the
/// limit cuts anything off.
pub fn fetch_limit(request: &pb::RangeRequest) -> u64 {
    let stops_at_limit = Order::of(request).limits_first && !has_filters(request);
    if stops_at_limit { limit(request).saturating_add(1) } else { u64::MAX }
}

/// Cuts `items` down to the limit of a range. Returns whether that has removed any.
pub fn truncate(request: &pb::RangeRequest, items: &mut Vec<Item>) -> bool {
    let count = items.len();
    items.truncate(usize::try_from(limit(request)).unwrap_or(usize::MAX));
    items.len() < count
}

/// Counts the keys of a range at revision `at`.
fn count_keys(mvcc: &Mvcc, keys: &KeyRange, at: i64, current_revision: i64) -> i64 {
    let totals = if at == current_revision { Some(mvcc.totals(keys)) } else { mvcc.totals_at(keys, at) };
    if let Some(totals) = totals {
        return totals.keys as i64;
    }

    let (totals, _) = mvcc.totals_slice(keys, at, usize::MAX);
    totals.keys as i64
}

/// Whether a range has a filter by revision.
pub fn has_filters(request: &pb::RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// Whether an item passes the filters of a range. A bound of 0 does not apply.
pub fn passes_filters(request: &pb::RangeRequest, item: &Item) -> bool {
    let within = |revision: i64, min: i64, max: i64| (min == 0 || revision >= min) && (max == 0 || revision <= max);
    within(item.mod_revision.main, request.min_mod_revision, request.max_mod_revision)
        && within(item.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Returns the record that represents `item` in the response.
fn response_record(request: &pb::RangeRequest, item: &Item, values: &dyn Values) -> Result<Record, Fatal> {
    if !request.keys_only {
        return item.record(values);
    }

    // etcd serves `keys_only` from its index, which has neither value nor lease. But to sort by value it reads the
    // records, and its response then has the lease.
    let sorts_by_value = request.sort_target == i32::from(SortTarget::Value);
    let lease = if sorts_by_value { fields(&item.record(values)?)?.lease } else { 0 };
    Ok(key_record(item, lease))
}

/// The record of `item` without its value.
pub fn key_record(item: &Item, lease: i64) -> Record {
    Record::encode(&key_fields(item, lease))
}

/// The fields of [`key_record`].
pub fn key_fields(item: &Item, lease: i64) -> Fields<'_> {
    Fields {
        key: item.key(),
        create_revision: item.create_revision,
        mod_revision: item.mod_revision.main,
        version: item.version,
        value: &[],
        lease,
    }
}

/// The order of a range.
#[derive(Clone, Copy)]
pub struct Order {
    /// Whether the limit may be applied to the keys in key order, before the sort.
    limits_first: bool,
    target: SortTarget,
    descending: bool,
}

impl Order {
    /// The order that `request` asks for.
    pub fn of(request: &pb::RangeRequest) -> Self {
        // `command::check_range` has refused unknown orders and targets.
        let order = SortOrder::try_from(request.sort_order).unwrap_or(SortOrder::None);
        let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);

        let is_key_order = target == SortTarget::Key && order == SortOrder::Ascend;
        Self { limits_first: order == SortOrder::None || is_key_order, target, descending: order == SortOrder::Descend }
    }

    /// Whether the values decide the order.
    pub fn is_by_value(self) -> bool {
        self.target == SortTarget::Value
    }

    /// Sorts `items` as [`Order::sort_by_metadata`] does, or by their values.
    fn sort(self, items: &mut [Item], values: &dyn Values) -> Result<(), Fatal> {
        if !self.is_by_value() {
            self.sort_by_metadata(items);
            return Ok(());
        }

        // The items keep their loaded records, so that the response does not load them again.
        for item in items.iter_mut().filter(|item| !item.resident) {
            item.head = item.record(values)?;
            item.resident = true;
        }
        items.sort_by(|a, b| self.directed(resident_value(a).cmp(resident_value(b))));
        Ok(())
    }

    /// Sorts `items`, which must be in key order. Ties stay in key order, even in a descending sort.
    ///
    /// # Panics
    ///
    /// If the order is by value.
    pub fn sort_by_metadata(self, items: &mut [Item]) {
        let mut sort_by = |number: fn(&Item) -> i64| items.sort_by(|a, b| self.directed(number(a).cmp(&number(b))));
        match self.target {
            SortTarget::Version => sort_by(|item| item.version),
            SortTarget::Create => sort_by(|item| item.create_revision),
            SortTarget::Mod => sort_by(|item| item.mod_revision.main),
            SortTarget::Key if self.descending => items.reverse(),
            SortTarget::Key => {}
            SortTarget::Value => unreachable!("the index has no values"),
        }
    }

    /// Turns the result of an ascending comparison into this order's.
    pub fn directed(self, ascending: Ordering) -> Ordering {
        if self.descending { ascending.reverse() } else { ascending }
    }
}

/// The value of an item that is in memory. A malformed record sorts as empty here, and fails later, when it is decoded.
fn resident_value(item: &Item) -> &[u8] {
    item.head.fields().unwrap_or_default().value
}

/// The fields of a record.
///
/// # Errors
///
/// [`Fatal::Bug`] if the record is malformed. Records are verified when they are loaded, so corruption cannot be the
/// cause.
pub(super) fn fields(record: &Record) -> Result<Fields<'_>, Fatal> {
    record.fields().ok_or_else(|| Fatal::Bug(format!("record of key {:?} is malformed", record.key())))
}

/// Decodes a record. The key and the value of the result share the record's memory.
///
/// # Errors
///
/// [`Fatal::Bug`] if the record is malformed.
pub fn key_value(record: &Record) -> Result<KeyValue, Fatal> {
    let fields = fields(record)?;
    let wire = record.to_bytes();
    Ok(KeyValue {
        key: wire.slice_ref(fields.key),
        create_revision: fields.create_revision,
        mod_revision: fields.mod_revision,
        version: fields.version,
        value: wire.slice_ref(fields.value),
        lease: fields.lease,
    })
}

/// Puts a key. The request has passed `PriorState::check_put`.
pub(super) fn put(
    write: &mut Write<'_>,
    leases: &mut Leases,
    request: &pb::PutRequest,
    responds_to_client: bool,
    values: &dyn Values,
) -> Result<pb::PutResponse, Fatal> {
    let returns_previous = request.prev_kv && responds_to_client;
    let mut previous = None;
    if (request.ignore_value || returns_previous)
        && let Some(item) = write.mvcc().get(&request.key, write.revision())
    {
        previous = Some(item.record(values)?);
    }

    let value = match &previous {
        _ if !request.ignore_value => &request.value[..],
        Some(previous) => fields(previous)?.value,
        None => return Err(Fatal::Bug("a put that keeps its value found no key".into())),
    };
    let lease =
        if request.ignore_lease { leases.of_key(&request.key).unwrap_or_default() } else { LeaseId(request.lease) };
    debug_assert!(lease == LeaseId(0) || leases.get(lease).is_some(), "the lease of a put was checked");

    write.put(&request.key, value, lease.0);
    leases.attach(&request.key, lease);

    let prev_kv = match &previous {
        Some(previous) if returns_previous => Some(key_value(previous)?),
        _ => None,
    };
    Ok(pb::PutResponse { header: super::header(write.revision()), prev_kv })
}

/// Deletes the keys of a range, ascending. A range without keys leaves the revision unchanged.
pub(super) fn delete_range(
    write: &mut Write<'_>,
    leases: &mut Leases,
    request: &pb::DeleteRangeRequest,
    responds_to_client: bool,
    values: &dyn Values,
) -> Result<pb::DeleteRangeResponse, Fatal> {
    let keys = KeyRange::new(&request.key, &request.range_end);
    let mut items = Vec::new();
    write.mvcc().scan(&keys, write.revision(), &mut |item| {
        items.push(item);
        true
    });

    let mut prev_kvs = Vec::new();
    if request.prev_kv && responds_to_client {
        prev_kvs.reserve_exact(items.len());
        for item in &items {
            prev_kvs.push(key_value(&item.record(values)?)?);
        }
    }

    for item in &items {
        let existed = write.delete(item.key());
        debug_assert!(existed, "the scan returns only live keys");
        leases.detach(item.key());
    }
    Ok(pb::DeleteRangeResponse { header: super::header(write.revision()), deleted: items.len() as i64, prev_kvs })
}
