//! Reads keys in ascending order and in bounded memory, from a server or from a snapshot file.

use super::file::Snapshot;
use crate::limits::{UNDO_ATTEMPTS_MAX, UNDO_PAGE_BYTES, UNDO_PAGE_KEYS_MAX, UNDO_RETRY_PAUSE};
use crate::output::complain;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::pb::RangeRequest;
use mechi_client::proto::mvccpb::KeyValue;
use mechi_client::{Code, Error, Get, Keys, Kind};
use prost::Message;
use std::cmp::Ordering;
use std::collections::VecDeque;

/// The number of keys grows by at most this factor from one page to the next. It shrinks by this factor after a
/// response that was too large.
const PAGE_FACTOR: i64 = 8;

/// A reader that returns the keys of one state in ascending order.
pub(super) enum Source {
    Server(Pages),
    File(Box<Snapshot>),
}

impl Source {
    /// The revision of the state.
    pub(super) fn revision(&self) -> i64 {
        match self {
            Self::Server(pages) => pages.revision,
            Self::File(snapshot) => snapshot.revision,
        }
    }

    /// Begins again, with another range of keys.
    pub(super) fn select(&mut self, keys: &Keys) {
        match self {
            Self::Server(pages) => *pages = Pages::new(&pages.session, keys, pages.revision),
            Self::File(snapshot) => snapshot.select(keys),
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<KeyValue>, String> {
        match self {
            Self::Server(pages) => pages.next().await,
            Self::File(snapshot) => snapshot.next().await,
        }
    }
}

/// Reads a range of a server's keys in pages. The number of keys per page adapts to the size of the values.
pub(super) struct Pages {
    session: Session,
    revision: i64,
    /// The request for the next page; `None` after the last.
    request: Option<RangeRequest>,
    page: VecDeque<KeyValue>,
}

impl Pages {
    /// Reads the present `keys`. Each page is read at the newest revision, so no compaction can make the listing fail.
    pub(super) fn present(session: &Session, keys: &Keys) -> Self {
        Self::new(session, keys, 0)
    }

    /// Like [`Pages::present`]; `None` if the user may not read `keys`.
    pub(super) async fn if_permitted(session: &Session, keys: &Keys) -> Result<Option<Self>, String> {
        let is_denied = fails_with(session, Get::keys(keys.clone()), Kind::PermissionDenied).await?;
        Ok((!is_denied).then(|| Self::present(session, keys)))
    }

    /// Reads `keys` at `revision`; 0 means the newest revision.
    pub(super) fn new(session: &Session, keys: &Keys, revision: i64) -> Self {
        let Keys { key, end: range_end } = keys.clone();
        let request = RangeRequest { key, range_end, revision, limit: 1, ..RangeRequest::default() };
        Self { session: session.clone(), revision, request: Some(request), page: VecDeque::new() }
    }

    pub(super) async fn next(&mut self) -> Result<Option<KeyValue>, String> {
        self.peek().await?;
        Ok(self.page.pop_front())
    }

    /// Skips the keys before `key`, and returns the record of `key` if it exists.
    pub(super) async fn find(&mut self, key: &[u8]) -> Result<Option<KeyValue>, String> {
        loop {
            // Do not fetch what would be skipped.
            if let Some(request) = self.request.as_mut().filter(|request| self.page.is_empty() && request.key < key) {
                request.key = Bytes::copy_from_slice(key);
            }

            let Some(next) = self.peek().await? else { return Ok(None) };
            match next.key[..].cmp(key) {
                Ordering::Less => {
                    self.page.pop_front();
                }
                Ordering::Equal => return Ok(self.page.pop_front()),
                Ordering::Greater => return Ok(None),
            }
        }
    }

    async fn peek(&mut self) -> Result<Option<&KeyValue>, String> {
        while self.page.is_empty() {
            let Some(request) = self.request.take() else { break };
            self.fetch(request).await?;
        }
        Ok(self.page.front())
    }

    /// Reads a page, and prepares the next request. If the page is too large, it only prepares a smaller request.
    async fn fetch(&mut self, mut request: RangeRequest) -> Result<(), String> {
        let client = &self.session.client;
        let response = retried(&self.session, async || client.get_with(request.clone().into()).await).await;
        let page = match response {
            Ok(page) => page,
            Err(error) if error.kind() == Kind::Compacted => {
                return Err(format!("revision {} was compacted just now: repeat the command", request.revision));
            }
            // The response exceeds the client's limit.
            Err(error) if error.code() == Some(Code::OutOfRange) && request.limit > 1 => {
                self.request = Some(RangeRequest { limit: (request.limit / PAGE_FACTOR).max(1), ..request });
                return Ok(());
            }
            Err(error) => return Err(format!("read the keys: {}", self.session.error_message(&error))),
        };

        let has_more = page.more && !request.range_end.is_empty();
        if has_more && let Some(last) = page.kvs.last() {
            let fitting_count = request.limit * UNDO_PAGE_BYTES / page.encoded_len() as i64;
            request.limit = fitting_count.clamp(1, UNDO_PAGE_KEYS_MAX.min(request.limit * PAGE_FACTOR));
            request.key = [&last.key[..], b"\0"].concat().into();
            self.request = Some(request);
        }

        self.page = page.kvs.into();
        Ok(())
    }
}

/// Whether the state at `revision` can no longer be read. The user must be allowed to read `keys`.
pub(super) async fn is_compacted(session: &Session, keys: &Keys, revision: i64) -> Result<bool, String> {
    fails_with(session, Get::key(keys.key.clone()).revision(revision), Kind::Compacted).await
}

/// Whether the server refuses `get` with an error of this `kind`.
async fn fails_with(session: &Session, get: Get, kind: Kind) -> Result<bool, String> {
    let get = get.keys_only().limit(1);
    match retried(session, async || session.client.get_with(get.clone()).await).await {
        Ok(_) => Ok(false),
        Err(error) if error.kind() == kind => Ok(true),
        Err(error) => Err(format!("read the keys: {}", session.error_message(&error))),
    }
}

/// Repeats a read or a guarded write while the cluster is unavailable, or the outcome is unknown.
pub(super) async fn retried<T>(session: &Session, call: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    for _ in 1..UNDO_ATTEMPTS_MAX {
        match call().await {
            Err(error) if is_transient(&error) => complain(&format!("trying again: {}", session.error_message(&error))),
            ended => return ended,
        }
        tokio::time::sleep(UNDO_RETRY_PAUSE).await;
    }
    call().await
}

fn is_transient(error: &Error) -> bool {
    match error {
        Error::Server(refused) => refused.code == Code::Unavailable || refused.kind == Kind::TooManyRequests,
        Error::OutcomeUnknown { .. } | Error::Unavailable { .. } | Error::Deadline { .. } | Error::Broken { .. } => {
            true
        }
        _ => false,
    }
}
