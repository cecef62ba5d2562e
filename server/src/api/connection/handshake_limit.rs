//! Bounds the connections that are still in their *greeting*: the TLS handshake and the detection of the HTTP version.
//!
//! These connections cost memory before the server knows anything about them. A client that opens ten thousand
//! connections and sends nothing must neither fill the memory nor keep other clients out.
//!
//! So at the bound, a new connection evicts the oldest one that is silent or slow. If there is none, the new connection
//! is closed. If any connection could be evicted, many clients that reconnect at once would evict each other, and no
//! handshake would finish.

use crate::config::limits::{GREETING_SLOW_AFTER, GREETINGS_MAX, GREETINGS_SHARE};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use tokio::sync::oneshot;

/// The connections that are in their greeting. Clones share the bound.
#[derive(Clone, Debug)]
pub(super) struct Greetings {
    table: Arc<Mutex<Table>>,
    capacity: usize,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    /// The greetings by id. Ids increase, so the oldest greeting comes first.
    greetings: BTreeMap<u64, Greeting>,
}

#[derive(Debug)]
struct Greeting {
    began: Instant,
    /// Whether the client's first bytes have arrived.
    has_spoken: Arc<AtomicBool>,
    /// Dropping this sender ends the connection.
    _evict: oneshot::Sender<()>,
}

impl Greeting {
    fn is_silent_or_slow(&self) -> bool {
        !self.has_spoken.load(Relaxed) || self.began.elapsed() >= GREETING_SLOW_AFTER
    }
}

/// Removes a greeting from the table when it is dropped.
struct Registration<'a> {
    id: u64,
    table: &'a Mutex<Table>,
}

impl Greetings {
    /// Sizes the bound for listeners with `slots` connection slots.
    pub(super) fn for_slots(slots: usize) -> Self {
        Self { table: Arc::default(), capacity: (slots / GREETINGS_SHARE).clamp(1, GREETINGS_MAX) }
    }

    /// Runs `handshake` to its end, unless a newer connection evicts it. `handshake` must set `has_spoken` once the
    /// client's first bytes have arrived.
    ///
    /// # Errors
    ///
    /// The error of `handshake`, or [`io::ErrorKind::Other`] if there is no room for it or it is evicted.
    pub(super) async fn run<T>(
        &self,
        has_spoken: Arc<AtomicBool>,
        handshake: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let too_many = || io::Error::other("too many pending handshakes");

        let (evict, evicted) = oneshot::channel();
        let greeting = Greeting { began: Instant::now(), has_spoken, _evict: evict };
        let Some(_registration) = self.register(greeting) else { return Err(too_many()) };

        tokio::select! {
            biased;
            result = handshake => result,
            _ = evicted => Err(too_many()),
        }
    }

    /// Adds a greeting to the table. Returns `None` if the table is full, and no other greeting can be evicted.
    fn register(&self, greeting: Greeting) -> Option<Registration<'_>> {
        let mut table = self.table.lock();
        if table.greetings.len() >= self.capacity {
            let (&evicted_id, _) = table.greetings.iter().find(|(_, other)| other.is_silent_or_slow())?;
            table.greetings.remove(&evicted_id);
        }

        let id = table.next_id;
        table.next_id += 1;
        table.greetings.insert(id, greeting);
        debug_assert!(table.greetings.len() <= self.capacity);
        Some(Registration { id, table: &self.table })
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.table.lock().greetings.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::future::pending;

    #[tokio::test]
    async fn a_new_client_evicts_a_silent_or_slow_one() {
        let greetings = Greetings::for_slots(8);
        let spoken = || Arc::new(AtomicBool::new(true));
        let begin = |has_spoken| greetings.run(has_spoken, pending::<io::Result<()>>()).boxed();
        let mut open = [begin(spoken()), begin(Arc::default()), begin(spoken())];
        assert!(open[..2].iter_mut().all(|one| one.now_or_never().is_none()));
        // The silent client is evicted, although it is newer.
        assert!((&mut open[2]).now_or_never().is_none());
        assert!((&mut open[1]).now_or_never().is_some());

        let refused = greetings.run(spoken(), async { Ok(()) }).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::Other, "all have just spoken");
        for one in greetings.table.lock().greetings.values_mut() {
            one.began -= GREETING_SLOW_AFTER;
        }
        greetings.run(spoken(), async { Ok(()) }).await.unwrap();
        assert!((&mut open[0]).now_or_never().is_some(), "the oldest goes");
        assert!((&mut open[2]).now_or_never().is_none());
        drop(open);
        assert!(greetings.table.lock().greetings.is_empty());
    }
}
