//! Writes the events that the scheduler and the controllers report.
//!
//! Events are only for people to read, so writing them must never delay the scheduler or the controllers. These *roles*
//! put their events into a bounded queue, and drop them if it is full. One task takes them from there, and does the I/O
//! for a [`Recorder`].

use crate::clock::Clock;
use crate::limits::EVENT_REPORTS_MAX;
use crate::panics;
use mechi_builtin::controllers::{Event, EventSink};
use mechi_builtin::events::{Recorder, Request};
use mechi_model::kv::Kv;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep_until;

/// Takes a role's events. The default value drops them.
#[derive(Clone, Default)]
pub struct Events {
    queue: Option<mpsc::Sender<Report>>,
}

/// The events that a role reports at one time.
struct Report {
    component: &'static str,
    events: Vec<Event>,
}

impl Events {
    /// Starts a task that writes events until all clones of the result are dropped.
    pub fn start(kv: impl Kv, instance: &str) -> Self {
        let (tx, mut rx) = mpsc::channel(EVENT_REPORTS_MAX);
        let instance = instance.to_owned();

        tokio::spawn(async move {
            loop {
                let writer = write_events(kv.clone(), Recorder::new(&instance), &mut rx);
                let has_panicked = panics::run_catching_panic("events", writer).await;
                if !has_panicked {
                    return;
                }
            }
        });
        Self { queue: Some(tx) }
    }

    /// Queues a role's events, or drops them if the queue is full.
    pub fn sink(&self) -> EventSink {
        let queue = self.queue.clone();
        Box::new(move |component, events| {
            if let Some(queue) = &queue
                && !events.is_empty()
            {
                let _ = queue.try_send(Report { component, events });
            }
        })
    }
}

/// Sends the recorder's requests, and waits for new reports whenever there is nothing to send. Ends when the queue is
/// closed.
async fn write_events(kv: impl Kv, mut recorder: Recorder, queue: &mut mpsc::Receiver<Report>) {
    let clock = Clock::new();
    loop {
        let sent_ms = clock.now().ms;
        match recorder.next_request(sent_ms) {
            Some(Request::Grant(ttl_ms)) => {
                let result = kv.grant(Duration::from_millis(ttl_ms)).await;
                recorder.granted(result, sent_ms, clock.now().ms);
            }
            Some(Request::Write(txn)) => {
                let result = kv.txn(&txn).await;
                recorder.written(&result, clock.now().ms);
            }
            None => {
                let mut reports = Vec::new();
                tokio::select! {
                    count = queue.recv_many(&mut reports, EVENT_REPORTS_MAX) => if count == 0 { return },
                    () = sleep_until(clock.at_ms(recorder.due_ms())), if recorder.waiting() > 0 => {}
                }

                for report in &reports {
                    recorder.record(report.component, &report.events, clock.now());
                }
            }
        }
    }
}
