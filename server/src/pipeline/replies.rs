//! Carries replies from the member's threads to the clients' tasks, a batch at a time.
//!
//! Waking a task from outside the runtime costs a lock, and often a system call. Also, a connection that is woken by
//! the first reply of a batch would flush it before the second arrives.
//!
//! So a single task in the runtime receives whole batches, and wakes the clients' tasks. The clients' tasks run after
//! it has delivered the whole batch, so each connection writes to its socket only once.

use crate::pipeline::fast_path;
use crate::watch::Queued;
use mechi_core::effect::Answer;
use mechi_core::outcome::{Error, Response};
use tokio::sync::{mpsc, oneshot};

/// Where the outcome of a command goes.
pub type OutcomeSender = oneshot::Sender<Result<Response, Error>>;

/// Where the answer to a question goes.
pub type AnswerSender = oneshot::Sender<Result<Answer, Error>>;

/// A reply and its receiver.
pub enum Reply {
    /// The outcome of a command.
    Command(OutcomeSender, Result<Response, Error>),
    /// The member's answer to a question.
    Question(AnswerSender, Result<Answer, Error>),
    /// A message of a watch stream, with its reserved place in the stream's channel.
    Watch(mpsc::OwnedPermit<Queued>, Queued),
}

impl Reply {
    fn deliver(self) {
        // Sending fails only if the client has left.
        match self {
            Self::Command(to, outcome) => drop(to.send(outcome)),
            Self::Question(to, answer) => drop(to.send(answer)),
            Self::Watch(place, message) => drop(place.send(message)),
        }
    }
}

/// Delivers replies to the clients' tasks. It is cheap to clone.
#[derive(Clone, Default)]
pub struct Replies {
    /// The queue of the delivering task. The default has none, and delivers on the caller's thread.
    batches: Option<mpsc::UnboundedSender<Vec<Reply>>>,
}

impl Replies {
    /// Starts the delivering task on the caller's runtime. The task ends when the last clone is dropped.
    ///
    /// The channel needs no bound of its own: each reply belongs to a waiting client or to a reserved slot of a watch
    /// stream, and both are bounded.
    pub fn start() -> Self {
        let (sender, mut batches) = mpsc::unbounded_channel::<Vec<Reply>>();
        tokio::spawn(async move {
            while let Some(batch) = batches.recv().await {
                deliver_all(batch);
            }
        });
        Self { batches: Some(sender) }
    }

    /// Delivers a batch.
    pub fn send(&self, batch: Vec<Reply>) {
        if batch.is_empty() {
            return;
        }

        // The fast path already runs inside the runtime, so it delivers the batch directly.
        if let Some(batches) = &self.batches
            && !fast_path::is_current()
        {
            // Sending fails only if the runtime has ended, and the clients' tasks with it.
            let _ = batches.send(batch);
        } else {
            deliver_all(batch);
        }
    }
}

fn deliver_all(batch: Vec<Reply>) {
    for reply in batch {
        reply.deliver();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_batch_reaches_every_waiting_client() {
        let replies = Replies::start();
        let (command, outcome) = oneshot::channel();
        let (gone, _) = oneshot::channel();
        let (question, answer) = oneshot::channel();
        let batch = vec![
            Reply::Command(gone, Err(Error::Stopped)),
            Reply::Command(command, Ok(Response::Internal)),
            Reply::Question(question, Ok(Answer::ReadAt(7))),
        ];
        std::thread::spawn(move || replies.send(batch)).join().unwrap();
        assert_eq!(outcome.await.unwrap(), Ok(Response::Internal));
        assert_eq!(answer.await.unwrap(), Ok(Answer::ReadAt(7)));
    }
}
