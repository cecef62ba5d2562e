//! The bounded queue of one connection to another member.
//!
//! The driver must never wait for a slow member, so a push never blocks, and a full queue drops messages. A new raft
//! message displaces the oldest raft messages. Any other message is refused if there is no room. An empty queue accepts
//! a message of any size, so that a message larger than the bound can still be delivered.
//!
//! The queue is reused after a reconnect, but its messages are dropped when a connection breaks. Each connection gets a
//! new number, its *generation*, and reads the queue through a [`Feed`] that ends when the generation changes.

use crate::limits::PEER_QUEUE_MESSAGES_MAX;
use futures_util::Stream;
use mechi_proto::mechipeerpb::PeerMessage;
use mechi_proto::mechipeerpb::peer_message::Message;
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// The queue of one lane. It accepts messages only while the connection is up. A message that waited for the next
/// connection would be stale by then, and raft is told that it was not delivered.
#[derive(Debug)]
pub(super) struct Queue {
    bytes_max: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<Waiting>,
    /// The sum of the waiting messages' bytes.
    bytes: usize,
    /// Changes with each connection, so that the feed of an old connection cannot take messages meant for the new one.
    generation: u64,
    is_up: bool,
    is_closing: bool,
    /// Wakes the feed, if it waits for a message.
    waker: Option<Waker>,
}

#[derive(Debug)]
struct Waiting {
    message: PeerMessage,
    /// Its encoded length.
    bytes: usize,
}

impl Waiting {
    fn is_raft(&self) -> bool {
        matches!(self.message.message, Some(Message::Raft(_)))
    }
}

/// The result of [`Queue::push`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Pushed {
    /// The generation of the connection that will send the message; `None` if it was dropped.
    pub(super) taken: Option<u64>,
    /// Counts the dropped raft messages, the new one included.
    pub(super) dropped_raft: usize,
}

impl Queue {
    pub(super) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, state: Mutex::default() })
    }

    /// Adds a message; drops the oldest raft messages if there is no room.
    pub(super) fn push(&self, message: Message) -> Pushed {
        let is_raft = matches!(message, Message::Raft(_));
        let message = PeerMessage { message: Some(message) };
        let bytes = message.encoded_len();

        let mut state = self.state.lock();
        if !state.is_up || state.is_closing {
            return Pushed { taken: None, dropped_raft: usize::from(is_raft) };
        }

        let mut dropped_raft = 0;
        if is_raft {
            while !state.has_room(bytes, self.bytes_max) && state.drop_oldest_raft() {
                dropped_raft += 1;
            }
        }
        if !state.has_room(bytes, self.bytes_max) {
            return Pushed { taken: None, dropped_raft: dropped_raft + usize::from(is_raft) };
        }

        state.bytes += bytes;
        state.waiting.push_back(Waiting { message, bytes });
        let generation = state.generation;
        unlock_and_wake(state);
        Pushed { taken: Some(generation), dropped_raft }
    }

    /// Starts a new connection, and returns the feed from which it reads. The queue accepts no messages until
    /// [`Queue::mark_connected`] is called.
    pub(super) fn begin(self: &Arc<Self>) -> Feed {
        let mut state = self.state.lock();
        state.generation += 1;
        Feed { queue: self.clone(), generation: state.generation }
    }

    /// Marks the connection as up, so that the queue accepts messages.
    pub(super) fn mark_connected(&self) {
        self.state.lock().is_up = true;
    }

    /// Marks the connection as down, and drops the waiting messages. Returns whether any of them was a raft message.
    pub(super) fn mark_disconnected(&self) -> bool {
        let mut state = self.state.lock();
        state.is_up = false;
        state.generation += 1;
        state.bytes = 0;
        let dropped = std::mem::take(&mut state.waiting);
        unlock_and_wake(state);

        dropped.iter().any(Waiting::is_raft)
    }

    /// Stops accepting messages. The feed ends after it has yielded the waiting messages.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closing = true;
        unlock_and_wake(state);
    }

    /// Whether the connection of this generation is still up.
    pub(super) fn is_up(&self, generation: u64) -> bool {
        let state = self.state.lock();
        state.is_up && state.generation == generation
    }

    /// Whether messages are taken.
    #[cfg(test)]
    pub(super) fn is_open(&self) -> bool {
        let state = self.state.lock();
        state.is_up && !state.is_closing
    }
}

/// Releases the lock, and only then wakes the feed, which needs that lock.
fn unlock_and_wake(mut state: MutexGuard<'_, State>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl State {
    fn has_room(&self, bytes: usize, bytes_max: usize) -> bool {
        let is_within_bounds = self.waiting.len() < PEER_QUEUE_MESSAGES_MAX && self.bytes + bytes <= bytes_max;
        is_within_bounds || self.waiting.is_empty()
    }

    /// Returns whether there was a raft message to drop.
    fn drop_oldest_raft(&mut self) -> bool {
        let Some(position) = self.waiting.iter().position(Waiting::is_raft) else { return false };
        let dropped = self.waiting.remove(position).expect("the position was just found");
        self.bytes -= dropped.bytes;
        true
    }
}

/// The stream from which a connection's gRPC call reads the messages to send.
#[derive(Debug)]
pub(super) struct Feed {
    queue: Arc<Queue>,
    generation: u64,
}

impl Stream for Feed {
    type Item = PeerMessage;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<PeerMessage>> {
        let mut state = self.queue.state.lock();
        if state.generation != self.generation {
            return Poll::Ready(None);
        }

        if let Some(Waiting { message, bytes }) = state.waiting.pop_front() {
            state.bytes -= bytes;
            return Poll::Ready(Some(message));
        }
        if state.is_closing {
            return Poll::Ready(None);
        }

        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use futures_util::StreamExt as _;

    fn raft(byte: u8) -> Message {
        Message::Raft(Bytes::from(vec![byte; 100]))
    }

    fn batch(byte: u8) -> Message {
        Message::Batch(Bytes::from(vec![byte; 100]))
    }

    fn waiting(feed: &mut Feed) -> Vec<Message> {
        std::iter::from_fn(|| feed.next().now_or_never().flatten()).filter_map(|message| message.message).collect()
    }

    #[test]
    fn a_full_queue_drops_the_oldest_raft_message_and_refuses_batches() {
        let queue = Queue::new(350);
        let mut feed = queue.begin();
        queue.mark_connected();
        assert!(queue.push(batch(1)).taken.is_some());
        assert!(queue.push(raft(2)).taken.is_some());
        assert!(queue.push(raft(3)).taken.is_some());
        assert_eq!(queue.push(batch(4)), Pushed::default());
        let pushed = queue.push(raft(5));
        assert_eq!((pushed.taken.is_some(), pushed.dropped_raft), (true, 1));
        assert_eq!(waiting(&mut feed), [batch(1), raft(3), raft(5)]);
    }

    #[test]
    fn a_single_message_always_fits_and_none_is_taken_without_a_connection() {
        let queue = Queue::new(10);
        assert_eq!(queue.push(raft(1)), Pushed { taken: None, dropped_raft: 1 });
        let mut feed = queue.begin();
        queue.mark_connected();
        assert!(queue.push(raft(2)).taken.is_some());
        assert_eq!(waiting(&mut feed), [raft(2)]);
    }

    #[test]
    fn messages_of_a_broken_connection_are_not_sent_over_the_next() {
        let queue = Queue::new(1000);
        let mut old = queue.begin();
        queue.mark_connected();
        let generation = queue.push(raft(1)).taken.unwrap();
        assert!(queue.is_up(generation));
        assert!(queue.mark_disconnected());
        assert!(!queue.is_up(generation));
        let mut new = queue.begin();
        queue.mark_connected();
        queue.push(raft(2));
        assert_eq!(old.next().now_or_never(), Some(None));
        assert_eq!(waiting(&mut new), [raft(2)]);
    }

    #[test]
    fn a_closed_queue_ends_after_its_last_message() {
        let queue = Queue::new(1000);
        let mut feed = queue.begin();
        queue.mark_connected();
        queue.push(raft(1));
        queue.close();
        assert_eq!(queue.push(raft(2)).dropped_raft, 1);
        assert_eq!(waiting(&mut feed), [raft(1)]);
        assert_eq!(feed.next().now_or_never(), Some(None));
    }
}
