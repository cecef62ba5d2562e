//! The state of a client's watches: which are registered on the server, and at which revision each continues.
//!
//! Invariant: a watch's queue has received all events before `next`, in order, and none from `next` on. On a new stream
//! the watch begins at `next`, so no event is lost or duplicated.

use crate::error::Error;
use crate::kind::Kind;
use crate::watch::Batch;
use crate::watch::queue::Queue;
use mechi_proto::{etcdserverpb as pb, mvccpb};
use pb::watch_request::RequestUnion;
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::oneshot;

/// A watch's number in this client; never reused.
pub(crate) type WatchKey = u64;

/// A new watch.
pub(crate) struct NewWatch {
    pub(crate) request: pb::WatchCreateRequest,
    pub(crate) created_notify: bool,
    pub(crate) queue: Queue,
    /// Receives the server's confirmation or refusal.
    pub(crate) confirm: oneshot::Sender<Result<(), Error>>,
}

/// All watches of one client.
#[derive(Default)]
pub(crate) struct Registry {
    watches: BTreeMap<WatchKey, Entry>,
    /// The watches whose creation was sent and not answered. The server answers in the same order.
    pending: VecDeque<WatchKey>,
    by_server_id: BTreeMap<i64, WatchKey>,
    /// Messages to send, in order.
    out: VecDeque<pb::WatchRequest>,
}

struct Entry {
    request: pb::WatchCreateRequest,
    created_notify: bool,
    queue: Queue,
    confirm: Option<oneshot::Sender<Result<(), Error>>>,
    /// The revision from which the watch continues; 0 until the server has returned the newest one.
    next: i64,
    status: Status,
    /// Whether the server has denied permission for it.
    was_denied: bool,
    /// Events of the last revision of an incomplete batch, which may have more in the next part.
    parts: Vec<mvccpb::Event>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// Its creation was sent on this stream.
    Pending,
    /// It is registered on the server under this id.
    Live(i64),
    /// It is not on the server until its reader has caught up.
    Paused,
}

/// What the stream's task has to do after a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Nothing.
    Continue,
    /// The server works.
    Confirmed,
    /// The server refused or ended a watch with this message. A new token on a new stream may help, so the watch was
    /// not informed yet.
    Refused(WatchKey, String),
    /// The server violated the protocol: a new stream is needed.
    ProtocolViolation(&'static str),
}

impl Registry {
    pub(crate) fn is_empty(&self) -> bool {
        self.watches.is_empty()
    }

    /// Takes the next message to send.
    pub(crate) fn take_message(&mut self) -> Option<pb::WatchRequest> {
        self.out.pop_front()
    }

    pub(crate) fn has_message(&self) -> bool {
        !self.out.is_empty()
    }

    /// Adds a watch.
    pub(crate) fn add(&mut self, key: WatchKey, new_watch: NewWatch) {
        let NewWatch { request, created_notify, queue, confirm } = new_watch;
        let next = request.start_revision;
        let confirm = Some(confirm);
        let (status, parts) = (Status::Pending, Vec::new());
        let entry = Entry { request, created_notify, queue, confirm, next, status, was_denied: false, parts };
        self.watches.insert(key, entry);
        self.request(key);
    }

    /// Removes a watch whose reader was dropped.
    pub(crate) fn remove(&mut self, key: WatchKey) {
        // A pending watch is canceled when the server's response has its id.
        if let Some(Entry { status: Status::Live(id), .. }) = self.watches.remove(&key) {
            self.cancel(id);
        }
    }

    /// Registers a paused watch again, since its reader has caught up.
    pub(crate) fn resume(&mut self, key: WatchKey) {
        if self.watches.get(&key).is_some_and(|entry| entry.status == Status::Paused) {
            self.request(key);
        }
    }

    /// Starts a new stream: registers all watches that are not paused again, each from its next revision.
    pub(crate) fn begin_stream(&mut self) {
        self.out.clear();
        self.pending.clear();
        self.by_server_id.clear();
        let again: Vec<_> =
            self.watches.iter().filter(|(_, entry)| entry.status != Status::Paused).map(|w| *w.0).collect();
        again.into_iter().for_each(|key| self.request(key));
    }

    /// Requests a progress notification.
    pub(crate) fn request_progress(&mut self) {
        let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        self.out.push_back(pb::WatchRequest { request_union: Some(request) });
    }

    /// Ends all watches with an error.
    pub(crate) fn fail_all(&mut self, error: &Error) {
        for (_, entry) in std::mem::take(&mut self.watches) {
            entry.fail(error.clone());
        }
        self.begin_stream();
    }

    /// Ends a refused watch with the server's message.
    pub(crate) fn fail(&mut self, key: WatchKey, reason: String) {
        self.pending.retain(|pending| *pending != key);
        self.by_server_id.retain(|_, live| *live != key);
        if let Some(entry) = self.watches.remove(&key) {
            entry.fail(Error::WatchCanceled { reason });
        }
    }

    /// Notes that the server denied permission for a watch. Returns whether that is the first time.
    pub(crate) fn deny(&mut self, key: WatchKey) -> bool {
        self.watches.get_mut(&key).is_some_and(|entry| !std::mem::replace(&mut entry.was_denied, true))
    }

    /// Processes a response of the server.
    pub(crate) fn answer(&mut self, answer: pb::WatchResponse) -> Action {
        if answer.created {
            return self.created(answer);
        }
        if answer.canceled {
            // The id may be unknown, since the client has canceled the watch.
            let key = self.by_server_id.get(&answer.watch_id).copied();
            if let Some(key) = key.filter(|_| Kind::of_refusal(&answer.cancel_reason).is_about_token()) {
                return Action::Refused(key, answer.cancel_reason);
            }
            self.by_server_id.remove(&answer.watch_id);
            if let Some(entry) = key.and_then(|key| self.watches.remove(&key)) {
                entry.fail(match answer.compact_revision {
                    0 => Error::WatchCanceled { reason: answer.cancel_reason },
                    compact_revision => Error::WatchCompacted { compact_revision },
                });
            }
            return Action::Continue;
        }
        if answer.events.is_empty() && answer.watch_id == -1 {
            // Progress of all watches of the stream. Servers before 3.5.8 may send it ahead of events (etcd issue
            // 15220), so it does not change where watches continue. Notifications of a single watch do not have this
            // bug.
            for key in self.by_server_id.values() {
                // A full queue does not need it: its batches imply the progress.
                let _ = self.watches[key].queue.push(Batch(answer.clone()));
            }
            return Action::Continue;
        }
        let Some(key) = self.by_server_id.get(&answer.watch_id).copied() else { return Action::Continue };
        let entry = self.watches.get_mut(&key).expect("ids lead to watches that are there");
        if entry.deliver(answer).is_err() {
            self.pause(key);
        }
        Action::Continue
    }

    fn created(&mut self, answer: pb::WatchResponse) -> Action {
        let Some(key) = self.pending.front().copied() else {
            return Action::ProtocolViolation("a response without a request");
        };
        if answer.canceled && answer.compact_revision == 0 {
            return Action::Refused(key, answer.cancel_reason);
        }
        self.pending.pop_front();
        let Some(entry) = self.watches.get_mut(&key) else {
            // Its reader was dropped in the meantime.
            self.cancel(answer.watch_id);
            return Action::Confirmed;
        };
        if let Some(confirm) = entry.confirm.take() {
            let _ = confirm.send(Ok(()));
        }
        if answer.canceled {
            let entry = self.watches.remove(&key).expect("it was there a moment ago");
            entry.fail(Error::WatchCompacted { compact_revision: answer.compact_revision });
            return Action::Confirmed;
        }
        entry.status = Status::Live(answer.watch_id);
        self.by_server_id.insert(answer.watch_id, key);
        if entry.next <= 0 {
            entry.next = answer.header.as_ref().map_or(0, |header| header.revision) + 1;
        }
        if entry.created_notify && entry.queue.push(Batch(answer)).is_err() {
            self.pause(key);
        }
        Action::Confirmed
    }

    fn request(&mut self, key: WatchKey) {
        let entry = self.watches.get_mut(&key).expect("only watches that are there are asked for");
        entry.status = Status::Pending;
        entry.parts.clear();
        // The server chooses the id.
        let create = pb::WatchCreateRequest { start_revision: entry.next, watch_id: 0, ..entry.request.clone() };
        self.out.push_back(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        self.pending.push_back(key);
    }

    fn pause(&mut self, key: WatchKey) {
        let entry = self.watches.get_mut(&key).expect("only watches that are there are paused");
        let Status::Live(id) = std::mem::replace(&mut entry.status, Status::Paused) else {
            unreachable!("only a watch on the server gets batches")
        };
        entry.parts.clear();
        let is_drained = entry.queue.pause();
        self.cancel(id);
        if is_drained {
            self.resume(key);
        }
    }

    fn cancel(&mut self, watch_id: i64) {
        self.by_server_id.remove(&watch_id);
        let request = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
        self.out.push_back(pb::WatchRequest { request_union: Some(request) });
    }
}

impl Entry {
    /// Delivers complete revisions. A revision that is sent in parts waits for its last part.
    fn deliver(&mut self, mut answer: pb::WatchResponse) -> Result<(), crate::watch::queue::Full> {
        let revision = |event: &mvccpb::Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        if answer.events.is_empty() && !answer.fragment && self.parts.is_empty() {
            let reached = answer.header.as_ref().map_or(0, |header| header.revision);
            // Progress that does not fit into the queue is dropped, but remains true.
            let _ = self.queue.push(Batch(answer));
            self.next = self.next.max(reached + 1);
            return Ok(());
        }
        let mut events = std::mem::take(&mut self.parts);
        // Events that were delivered already are dropped, whatever the server does.
        events.extend(std::mem::take(&mut answer.events).into_iter().filter(|event| revision(event) >= self.next));
        if answer.fragment {
            let last = events.last().map_or(0, revision);
            let whole = events.partition_point(|event| revision(event) < last);
            self.parts = events.split_off(whole);
        }
        let Some(last) = events.last().map(revision) else { return Ok(()) };
        answer.events = events;
        answer.fragment = false;
        self.queue.push(Batch(answer))?;
        self.next = last + 1;
        Ok(())
    }

    fn fail(mut self, error: Error) {
        match self.confirm.take() {
            Some(confirm) => {
                // The caller may have been canceled.
                let _ = confirm.send(Err(error));
            }
            None => self.queue.end(error),
        }
    }
}

#[cfg(test)]
mod tests;
