//! The state of a client's watches: which are registered on the server, and at which revision each continues.
//!
//! A server forgets a watch when its stream ends, and the client cancels a watch whose reader is too slow. In both
//! cases the registry later creates the watch again, at the first revision that the reader has not received. The
//! registry does no I/O: it takes the server's responses, fills the readers' queues, and collects the messages to send.
//!
//! Invariants:
//!
//! - A watch's queue has received all events before `next_revision`, in order, and none from there on. So a watch that
//!   is created again loses no event, and repeats none.
//! - Every key in `by_server_id` belongs to a watch that is [`Status::Live`].

use crate::error::Error;
use crate::kind::Kind;
use crate::watch::Batch;
use crate::watch::queue::{Full, Queue};
use mechi_proto::{etcdserverpb as pb, mvccpb};
use pb::watch_request::RequestUnion;
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::oneshot;

/// The id in a progress notification that is meant for all watches of the stream.
const ALL_WATCHES: i64 = -1;

/// A watch's number in this client. Unlike the server's id, it outlives a stream, and is never reused.
pub(crate) type WatchKey = u64;

/// A watch that a caller wants to start.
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
    /// The watches whose creation has no response yet. The server responds in this order, so a watch stays here even
    /// after its reader is dropped.
    pending: VecDeque<WatchKey>,
    by_server_id: BTreeMap<i64, WatchKey>,
    /// The messages to send, in order.
    outbox: VecDeque<pb::WatchRequest>,
}

/// One watch.
struct Entry {
    request: pb::WatchCreateRequest,
    created_notify: bool,
    queue: Queue,
    /// The caller of `Client::watch`, while it waits for the first confirmation.
    confirm: Option<oneshot::Sender<Result<(), Error>>>,
    /// The revision from which the watch continues. For a watch of new changes, it is 0 until the first confirmation.
    next_revision: i64,
    status: Status,
    /// Whether a server has denied permission for the watch before.
    was_denied: bool,
    /// A server may split a large response into fragments. These are the events of the last revision received so far,
    /// held back because the next fragment may contain more events of that revision.
    incomplete_revision: Vec<mvccpb::Event>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// Its creation was requested on this stream.
    Pending,
    /// It is registered on the server under this id.
    Live(i64),
    /// It was canceled on the server, and is created again when its reader has caught up.
    Paused,
}

/// What the stream's task has to do after a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Nothing.
    Continue,
    /// The server has accepted a watch, so the endpoint and the token are good.
    Confirmed,
    /// The server refused or ended a watch with this message. The reader does not know yet, since a new token on a new
    /// stream may help. The task must either begin that stream, or call [`Registry::fail`].
    Refused(WatchKey, String),
    /// The server violated the protocol, so a new stream is needed.
    ProtocolViolation(&'static str),
}

impl Registry {
    pub(crate) fn is_empty(&self) -> bool {
        self.watches.is_empty()
    }

    pub(crate) fn has_message(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Takes the next message to send.
    pub(crate) fn take_message(&mut self) -> Option<pb::WatchRequest> {
        self.outbox.pop_front()
    }

    /// Adds a watch, and requests its creation.
    pub(crate) fn add(&mut self, key: WatchKey, new_watch: NewWatch) {
        let NewWatch { request, created_notify, queue, confirm } = new_watch;
        let entry = Entry {
            next_revision: request.start_revision,
            request,
            created_notify,
            queue,
            confirm: Some(confirm),
            status: Status::Pending,
            was_denied: false,
            incomplete_revision: Vec::new(),
        };

        self.watches.insert(key, entry);
        self.send_create(key);
    }

    /// Removes a watch whose reader was dropped.
    pub(crate) fn remove(&mut self, key: WatchKey) {
        // A pending watch has no id yet. `handle_created` cancels it.
        if let Some(Entry { status: Status::Live(id), .. }) = self.watches.remove(&key) {
            self.send_cancel(id);
        }
    }

    /// Creates a paused watch again, since its reader has caught up.
    pub(crate) fn resume(&mut self, key: WatchKey) {
        if self.watches.get(&key).is_some_and(|entry| entry.status == Status::Paused) {
            self.send_create(key);
        }
    }

    /// Forgets the last stream, and requests the creation of all watches that are not paused.
    pub(crate) fn begin_stream(&mut self) {
        self.outbox.clear();
        self.pending.clear();
        self.by_server_id.clear();

        let unpaused = self.watches.iter().filter(|(_, entry)| entry.status != Status::Paused);
        let keys: Vec<WatchKey> = unpaused.map(|(key, _)| *key).collect();
        for key in keys {
            self.send_create(key);
        }
    }

    /// Requests a progress notification for all watches.
    pub(crate) fn request_progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    /// Ends all watches with an error.
    pub(crate) fn fail_all(&mut self, error: &Error) {
        for entry in std::mem::take(self).watches.into_values() {
            entry.fail(error.clone());
        }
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
    pub(crate) fn note_denial(&mut self, key: WatchKey) -> bool {
        let Some(entry) = self.watches.get_mut(&key) else { return false };
        let is_first = !entry.was_denied;
        entry.was_denied = true;
        is_first
    }

    /// Processes a response of the server.
    pub(crate) fn handle_response(&mut self, response: pb::WatchResponse) -> Action {
        if response.created {
            return self.handle_created(response);
        }
        if response.canceled {
            return self.handle_canceled(response);
        }

        if response.events.is_empty() && response.watch_id == ALL_WATCHES {
            self.broadcast_progress(&response);
        } else {
            self.deliver(response);
        }
        Action::Continue
    }

    /// Processes the response to the oldest pending creation.
    fn handle_created(&mut self, response: pb::WatchResponse) -> Action {
        let Some(&key) = self.pending.front() else {
            return Action::ProtocolViolation("a response without a request");
        };
        if response.canceled && response.compact_revision == 0 {
            return Action::Refused(key, response.cancel_reason);
        }
        self.pending.pop_front();

        let Some(entry) = self.watches.get_mut(&key) else {
            // Its reader was dropped in the meantime.
            self.send_cancel(response.watch_id);
            return Action::Confirmed;
        };
        if let Some(confirm) = entry.confirm.take() {
            // The caller may have been canceled.
            let _ = confirm.send(Ok(()));
        }

        // The watch is valid, but its first revision is compacted. The reader learns that from its queue.
        if response.canceled {
            let entry = self.watches.remove(&key).expect("the watch was found above");
            entry.fail(Error::WatchCompacted { compact_revision: response.compact_revision });
            return Action::Confirmed;
        }

        entry.status = Status::Live(response.watch_id);
        self.by_server_id.insert(response.watch_id, key);
        // Replace "from now on" with a fixed revision. Otherwise, recreating the watch on a later stream would skip the
        // changes made between the two streams.
        if entry.next_revision <= 0 {
            entry.next_revision = store_revision(&response) + 1;
        }

        if entry.created_notify && entry.queue.push(Batch(response)).is_err() {
            self.pause(key);
        }
        Action::Confirmed
    }

    /// Processes the end of a watch on the server.
    fn handle_canceled(&mut self, response: pb::WatchResponse) -> Action {
        // The id is unknown if the client itself has canceled the watch.
        let Some(&key) = self.by_server_id.get(&response.watch_id) else { return Action::Continue };
        if Kind::of_refusal(&response.cancel_reason).is_about_token() {
            return Action::Refused(key, response.cancel_reason);
        }

        let error = match response.compact_revision {
            0 => Error::WatchCanceled { reason: response.cancel_reason },
            compact_revision => Error::WatchCompacted { compact_revision },
        };
        self.by_server_id.remove(&response.watch_id);
        if let Some(entry) = self.watches.remove(&key) {
            entry.fail(error);
        }
        Action::Continue
    }

    /// Passes a progress notification for the whole stream to every live watch.
    ///
    /// Servers before 3.5.8 may send it ahead of events (etcd issue 15220), so it does not change where the watches
    /// continue. Notifications for a single watch do not have this bug.
    fn broadcast_progress(&self, response: &pb::WatchResponse) {
        for key in self.by_server_id.values() {
            // A reader with a full queue does not get it.
            let _ = self.watches[key].queue.push(Batch(response.clone()));
        }
    }

    /// Passes events or progress to one watch, and pauses the watch if its queue has no room for the events.
    fn deliver(&mut self, response: pb::WatchResponse) {
        // Events may still arrive after the client has canceled their watch.
        let Some(&key) = self.by_server_id.get(&response.watch_id) else { return };
        let entry = self.watches.get_mut(&key).expect("a server id belongs to a watch");

        let is_progress = response.events.is_empty() && !response.fragment && entry.incomplete_revision.is_empty();
        if is_progress {
            entry.deliver_progress(response);
        } else if entry.deliver_events(response).is_err() {
            self.pause(key);
        }
    }

    /// Cancels a watch on the server until its reader has caught up.
    fn pause(&mut self, key: WatchKey) {
        let entry = self.watches.get_mut(&key).expect("the caller has found the watch");
        let Status::Live(id) = entry.status else { unreachable!("only a live watch gets batches") };
        entry.status = Status::Paused;
        entry.incomplete_revision.clear();

        // The reader may have emptied the queue in the meantime. It then sends no signal, so resume at once.
        let awaits_reader = entry.queue.signal_when_drained();
        self.send_cancel(id);
        if !awaits_reader {
            self.resume(key);
        }
    }

    /// Requests the creation of a watch at its next revision.
    fn send_create(&mut self, key: WatchKey) {
        let entry = self.watches.get_mut(&key).expect("the caller has found the watch");
        entry.status = Status::Pending;
        entry.incomplete_revision.clear();

        // With the id 0, the server chooses one.
        let request =
            pb::WatchCreateRequest { start_revision: entry.next_revision, watch_id: 0, ..entry.request.clone() };
        self.send(RequestUnion::CreateRequest(request));
        self.pending.push_back(key);
    }

    /// Cancels a watch on the server. Further responses with its id are ignored.
    fn send_cancel(&mut self, watch_id: i64) {
        self.by_server_id.remove(&watch_id);
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }

    fn send(&mut self, request: RequestUnion) {
        self.outbox.push_back(pb::WatchRequest { request_union: Some(request) });
    }
}

impl Entry {
    fn deliver_progress(&mut self, response: pb::WatchResponse) {
        // The maximum keeps a watch that starts at a future revision from moving back.
        self.next_revision = self.next_revision.max(store_revision(&response) + 1);
        // If the queue is full, the notification is dropped. It was still right to advance `next_revision`, since all
        // earlier events have been delivered.
        let _ = self.queue.push(Batch(response));
    }

    /// Delivers the complete revisions in a response. A revision that arrives in fragments waits for its last fragment.
    fn deliver_events(&mut self, mut response: pb::WatchResponse) -> Result<(), Full> {
        // Drop events that were already delivered, in case the server repeats them.
        let received = std::mem::take(&mut response.events);
        let mut events = std::mem::take(&mut self.incomplete_revision);
        events.extend(received.into_iter().filter(|event| event_revision(event) >= self.next_revision));

        if response.fragment {
            let last_revision = events.last().map_or(0, event_revision);
            let complete_count = events.partition_point(|event| event_revision(event) < last_revision);
            self.incomplete_revision = events.split_off(complete_count);
        }

        let Some(last_revision) = events.last().map(event_revision) else { return Ok(()) };
        response.events = events;
        response.fragment = false;
        self.queue.push(Batch(response))?;
        self.next_revision = last_revision + 1;
        Ok(())
    }

    /// Passes an error to the caller that waits for the confirmation, or else to the reader.
    fn fail(self, error: Error) {
        match self.confirm {
            Some(confirm) => {
                // The caller may have been canceled.
                let _ = confirm.send(Err(error));
            }
            None => self.queue.end(error),
        }
    }
}

/// The store's revision when the server sent a response.
fn store_revision(response: &pb::WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

fn event_revision(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

#[cfg(test)]
mod tests;
