//! Reads a range in the steps that etcd takes: fetch, filter, sort, truncate.
//!
//! The order of the steps affects some responses, so the model keeps it.

use super::keys::Keys;
use crate::history::store::header;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use pb::range_request::{SortOrder, SortTarget};
use std::cmp::Ordering;

/// The revision that a request reads: the requested revision if it is positive, and the newest revision otherwise.
pub(super) fn read_revision(request: &pb::RangeRequest, newest_revision: i64) -> i64 {
    if request.revision > 0 { request.revision } else { newest_revision }
}

/// Responds as a store whose newest revision is `newest_revision`.
pub(super) fn read(keys: &Keys, request: &pb::RangeRequest, newest_revision: i64) -> pb::RangeResponse {
    let header = header(newest_revision);
    let revision = read_revision(request, newest_revision);
    let mut kvs: Vec<KeyValue> = keys.range(&request.key, &request.range_end, revision).cloned().collect();

    // The count ignores the filters and the limit.
    let count = kvs.len() as i64;
    if request.count_only {
        return pb::RangeResponse { header, kvs: vec![], more: false, count };
    }

    let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
    if is_limited_before_sorting(request) {
        // Keep one key beyond the limit, so that we can tell whether to set `more`.
        kvs.truncate(limit.saturating_add(1));
    }

    kvs.retain(|kv| passes_filters(kv, request));
    kvs.sort_by(|left, right| compare(left, right, request));

    let more = kvs.len() > limit;
    kvs.truncate(limit);

    if request.keys_only {
        for kv in &mut kvs {
            kv.value = Bytes::new();
            // As in etcd, the lease remains only if the keys were sorted by their values.
            if request.sort_target != SortTarget::Value as i32 {
                kv.lease = 0;
            }
        }
    }
    pb::RangeResponse { header, kvs, more, count }
}

/// Whether etcd applies the limit while it fetches. If it does, a request with a sort target but no sort order gets
/// only the fetched keys sorted, not the whole range.
fn is_limited_before_sorting(request: &pb::RangeRequest) -> bool {
    let filters =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    let has_default_order = match SortOrder::try_from(request.sort_order) {
        Ok(SortOrder::None) => true,
        Ok(SortOrder::Ascend) => request.sort_target == SortTarget::Key as i32,
        Ok(SortOrder::Descend) | Err(_) => false,
    };
    has_default_order && filters == [0; 4]
}

fn passes_filters(kv: &KeyValue, request: &pb::RangeRequest) -> bool {
    // A bound of 0 is no bound.
    let is_within = |revision: i64, min: i64, max: i64| (min == 0 || revision >= min) && (max == 0 || revision <= max);

    is_within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && is_within(kv.create_revision, request.min_create_revision, request.max_create_revision)
}

fn compare(left: &KeyValue, right: &KeyValue, request: &pb::RangeRequest) -> Ordering {
    let ascending = match SortTarget::try_from(request.sort_target) {
        Ok(SortTarget::Version) => left.version.cmp(&right.version),
        Ok(SortTarget::Create) => left.create_revision.cmp(&right.create_revision),
        Ok(SortTarget::Mod) => left.mod_revision.cmp(&right.mod_revision),
        Ok(SortTarget::Value) => left.value.cmp(&right.value),
        Ok(SortTarget::Key) | Err(_) => left.key.cmp(&right.key),
    };
    if request.sort_order == SortOrder::Descend as i32 { ascending.reverse() } else { ascending }
}
