//! A watcher's filter, which selects its events, and the reasons for which a watch is refused.

use crate::mvcc::Change;
use crate::outcome::Error;
use crate::types::{Bound, KeyRange};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::watch_create_request::FilterType;

// Clients compare these reasons, so they are the texts of etcd's `server/storage/mvcc/watcher.go` and
// `server/etcdserver/api/v3rpc/watch.go`.
pub(super) const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
pub(super) const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const NEGATIVE_START: &str = "etcdserver: mvcc: required revision has been compacted";

/// The cancel reason of a watch that is not permitted: the text of etcd's whole gRPC error.
pub fn refusal(error: &Error) -> String {
    let code = match error {
        Error::UserEmpty | Error::AuthOldRevision => "InvalidArgument",
        Error::InvalidAuthToken => "Unauthenticated",
        _ => "PermissionDenied",
    };
    format!("rpc error: code = {code} desc = {error}")
}

/// The keys and options of a watcher.
#[derive(Clone, Debug)]
pub(super) struct Filter {
    /// The keys.
    pub(super) range: KeyRange,
    /// Whether puts are left out.
    pub(super) no_put: bool,
    /// Whether deletions are left out.
    pub(super) no_delete: bool,
    /// Whether each event includes the previous version of its key.
    pub(super) prev_kv: bool,
}

impl Filter {
    /// Reads the keys and options of a create request, or returns the reason for refusing it. The range may be empty.
    pub(super) fn new(request: &pb::WatchCreateRequest) -> Result<Self, String> {
        if request.start_revision < 0 {
            return Err(NEGATIVE_START.to_owned());
        }

        // The keys are copied, so that a watcher does not keep the buffer of its request alive. As in etcd, an empty
        // key stands for the smallest one.
        let key = if request.key.is_empty() { Bytes::from_static(b"\0") } else { Bytes::copy_from_slice(&request.key) };
        let range_end = Bytes::copy_from_slice(&request.range_end);

        let has_filter = |kind: FilterType| request.filters.contains(&(kind as i32));
        Ok(Self {
            range: KeyRange::new(&key, &range_end),
            no_put: has_filter(FilterType::Noput),
            no_delete: has_filter(FilterType::Nodelete),
            prev_kv: request.prev_kv,
        })
    }

    /// Whether the watcher wants this kind of change (put or delete). The key is not checked: the hub's index does
    /// that.
    pub(super) fn wants(&self, change: &Change) -> bool {
        if change.tombstone { !self.no_delete } else { !self.no_put }
    }

    /// The key, if the range consists of a single key.
    pub(super) fn single(&self) -> Option<&Bytes> {
        (self.range.to == Bound::Single).then_some(&self.range.from)
    }
}
