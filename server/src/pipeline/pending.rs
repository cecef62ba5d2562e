//! The table of clients that wait for the outcomes of their commands.
//!
//! Each command carries an id through the log, and its client waits in this table under that id. The apply stage
//! answers the commands that were applied. The driver answers the commands that never reached the log, or whose outcome
//! is unknown after a change of leader. A client that gives up frees its place at once.

use crate::pipeline::replies::{OutcomeSender, Replies, Reply};
use mechi_core::limits::PENDING_REQUESTS_MAX;
use mechi_core::outcome::{Error, Response};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The outcome of a command.
pub type Outcome = Result<Response, Error>;

/// The waiting clients, by command id. Clones share the table.
#[derive(Clone, Default)]
pub struct Pending {
    table: Arc<Mutex<Table>>,
    replies: Replies,
}

#[derive(Default)]
struct Table {
    last_id: u64,
    is_stopped: bool,
    waiting: HashMap<u64, OutcomeSender>,
}

/// A waiting client's place in the table. Dropping it frees the place.
pub struct Place {
    id: u64,
    pending: Pending,
    outcome: oneshot::Receiver<Outcome>,
    /// Whether the command was answered. Answering removes the place from the table, so `drop` can then skip the lock.
    is_answered: bool,
}

impl Pending {
    /// Makes an empty table that delivers outcomes through `replies`.
    pub fn new(replies: Replies) -> Self {
        Self { table: Arc::default(), replies }
    }

    /// Takes a place for one command, under a new id. Ids count up from 1.
    ///
    /// # Errors
    ///
    /// `TooManyRequests` if the table is full, and `Stopped` after [`Pending::stop`].
    pub fn register(&self) -> Result<Place, Error> {
        let mut table = self.table.lock();
        if table.is_stopped {
            return Err(Error::Stopped);
        }
        if table.waiting.len() >= PENDING_REQUESTS_MAX {
            return Err(Error::TooManyRequests);
        }

        table.last_id += 1;
        let id = table.last_id;
        let (sender, outcome) = oneshot::channel();
        table.waiting.insert(id, sender);
        Ok(Place { id, pending: self.clone(), outcome, is_answered: false })
    }

    /// Answers commands by their ids. It skips those whose clients have given up.
    pub fn answer(&self, outcomes: impl IntoIterator<Item = (u64, Outcome)>) {
        let mut replies = Vec::new();
        let mut table = self.table.lock();
        for (id, outcome) in outcomes {
            if let Some(sender) = table.waiting.remove(&id) {
                replies.push(Reply::Command(sender, outcome));
            }
        }
        drop(table);

        self.replies.send(replies);
    }

    /// Answers all waiting and future clients with `Stopped`.
    pub fn stop(&self) {
        let mut table = self.table.lock();
        table.is_stopped = true;
        let waiting = std::mem::take(&mut table.waiting);
        drop(table);

        let replies = waiting.into_values().map(|sender| Reply::Command(sender, Err(Error::Stopped))).collect();
        self.replies.send(replies);
    }

    /// Counts the waiting clients.
    pub fn count(&self) -> usize {
        self.table.lock().waiting.len()
    }
}

impl Place {
    /// The command's id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Waits for the outcome. If the future is dropped, the outcome stays unknown.
    pub async fn outcome(mut self) -> Outcome {
        let outcome = (&mut self.outcome).await;
        self.is_answered = true;
        // The channel closes without an outcome only when the member shuts down.
        outcome.unwrap_or(Err(Error::Stopped))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if !self.is_answered {
            self.pending.table.lock().waiting.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_outcome_reaches_its_client_and_frees_the_place() {
        let pending = Pending::default();
        let (first, second) = (pending.register().unwrap(), pending.register().unwrap());
        assert_eq!((first.id(), second.id()), (1, 2));
        pending.answer([(2, Err(Error::NoSpace)), (1, Ok(Response::Internal)), (9, Ok(Response::Internal))]);
        assert_eq!(first.outcome().await, Ok(Response::Internal));
        assert_eq!(second.outcome().await, Err(Error::NoSpace));
        assert_eq!(pending.count(), 0);
    }

    #[tokio::test]
    async fn a_client_that_gives_up_frees_its_place() {
        let pending = Pending::default();
        let places: Vec<Place> = (0..PENDING_REQUESTS_MAX).map(|_| pending.register().unwrap()).collect();
        assert_eq!(pending.register().err(), Some(Error::TooManyRequests));
        drop(places);
        assert_eq!(pending.count(), 0);
        assert!(pending.register().is_ok());
    }

    #[tokio::test]
    async fn a_stopping_member_answers_waiting_and_new_clients() {
        let pending = Pending::default();
        let place = pending.register().unwrap();
        pending.stop();
        assert_eq!(place.outcome().await, Err(Error::Stopped));
        assert_eq!(pending.register().err(), Some(Error::Stopped));
    }
}
