//! The options of a watch.

use crate::keys::Keys;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::watch_create_request::FilterType;

/// The keys and options of a new watch.
///
/// # Examples
///
/// ```
/// use mechi_client::WatchOptions;
///
/// let all_jobs_since_7 = WatchOptions::prefix("jobs/").from_revision(7).prev_kv();
/// assert_eq!(all_jobs_since_7.as_request().start_revision, 7);
/// ```
#[derive(Clone, Debug, PartialEq)]
#[must_use = "watches nothing until it is given to a client"]
pub struct WatchOptions {
    pub(crate) request: pb::WatchCreateRequest,
    pub(crate) created_notify: bool,
}

impl WatchOptions {
    /// Watches `key`.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self::keys(Keys::one(key))
    }

    /// Watches all keys with this prefix.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self::keys(Keys::prefix(prefix))
    }

    /// Watches a range.
    pub fn keys(keys: Keys) -> Self {
        let request = pb::WatchCreateRequest { key: keys.key, range_end: keys.end, ..Default::default() };
        Self { request, created_notify: false }
    }

    /// Begins with the changes of `revision`, which may be in the past; 0 for new changes only.
    pub fn from_revision(mut self, revision: i64) -> Self {
        self.request.start_revision = revision;
        self
    }

    /// Adds the previous key-value pair to each event.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Requests regular progress notifications while there are no events.
    pub fn progress_notify(mut self) -> Self {
        self.request.progress_notify = true;
        self
    }

    /// Filters out puts.
    pub fn without_puts(mut self) -> Self {
        self.request.filters.push(FilterType::Noput.into());
        self
    }

    /// Filters out deletes.
    pub fn without_deletes(mut self) -> Self {
        self.request.filters.push(FilterType::Nodelete.into());
        self
    }

    /// Allows the server to split large batches. The client reassembles revisions.
    pub fn fragment(mut self) -> Self {
        self.request.fragment = true;
        self
    }

    /// Also delivers the server's confirmation as a batch, at the start and whenever the watch was moved to another
    /// stream.
    pub fn created_notify(mut self) -> Self {
        self.created_notify = true;
        self
    }

    /// The protocol's message.
    pub fn as_request(&self) -> &pb::WatchCreateRequest {
        &self.request
    }
}

impl From<pb::WatchCreateRequest> for WatchOptions {
    fn from(request: pb::WatchCreateRequest) -> Self {
        Self { request, created_notify: false }
    }
}
