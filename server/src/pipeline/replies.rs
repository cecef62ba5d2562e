//! Replies on their way from the member's threads to the clients' tasks, a batch at a time.
//!
//! Waking a task from another thread costs a lock and often a system call, and the connection that wakes first flushes
//! its one reply before the next is there. So a task of the runtime receives whole batches and wakes the others: they
//! run after it, when all replies are ready, and each connection writes once.

use crate::pipeline::fast;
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
        // An error says that the client has gone.
        match self {
            Self::Command(to, outcome) => drop(to.send(outcome)),
            Self::Question(to, answer) => drop(to.send(answer)),
            Self::Watch(place, message) => drop(place.send(message)),
        }
    }
}

/// Delivers replies to the clients' tasks; cheap to clone. The default delivers on the caller's thread.
#[derive(Clone, Default)]
pub struct Replies(Option<mpsc::UnboundedSender<Vec<Reply>>>);

impl Replies {
    /// Starts the task that delivers, on the caller's runtime. It ends with the last clone.
    ///
    /// The queue is bounded by the number of waiting clients and by the channels of the watch streams.
    pub fn start() -> Self {
        let (sender, mut batches) = mpsc::unbounded_channel::<Vec<Reply>>();
        tokio::spawn(async move {
            while let Some(batch) = batches.recv().await {
                batch.into_iter().for_each(Reply::deliver);
            }
        });
        Self(Some(sender))
    }

    /// Delivers a batch.
    pub fn send(&self, batch: Vec<Reply>) {
        if batch.is_empty() {
            return;
        }
        match &self.0 {
            // An error says that the runtime has ended, and its clients' tasks with it.
            Some(sender) if !fast::is_current() => drop(sender.send(batch)),
            _ => batch.into_iter().for_each(Reply::deliver),
        }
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
