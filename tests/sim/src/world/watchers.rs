//! Runs the watchers. Now and then, a watcher moves to another member, stops reading, or asks for progress.
//!
//! All responses have the same latency, so a stream keeps its order, as it does over TCP.

use super::World;
use super::event::Event;
use crate::clients::watcher::{Connection, Watcher};
use crate::tested_core::watch::{Input as HubInput, StreamId};
use crate::violation::Checked;
use bytes::Bytes;

impl World {
    /// Draws a watcher's action, and schedules the next one.
    pub(super) fn step_watcher(&mut self, watcher: usize) {
        let election_timeout = self.options.election_us();
        let pause = election_timeout / 2 + self.rngs.clients.below(election_timeout * 3);
        let action = self.rngs.clients.below(10);
        self.schedule(pause, Event::Watch { watcher });

        let Some(connection) = self.watchers[watcher].connection else { return self.connect_watcher(watcher) };
        match action {
            0..=1 if self.is_under_load => {
                self.watchers[watcher].connection = None;
                self.close_stream(connection);
                self.connect_watcher(watcher);
            }
            2..=3 if self.is_under_load => self.watchers[watcher].is_stalled = true,
            _ => {
                self.resume_reading(watcher, connection);

                // A repeated request makes the stream eager, so that it also gets early notifications.
                let requests = if action < 6 { 1 } else { 2 };
                for _ in 0..requests {
                    let request = HubInput::Request(StreamId(connection.stream), Watcher::progress_request());
                    self.feed_hub(connection.member, request);
                }
                self.schedule_hub(connection.member);
            }
        }
    }

    /// Opens a stream at a random member. If that member does not respond, the watcher's next action tries again.
    pub(super) fn connect_watcher(&mut self, watcher: usize) {
        if self.watchers[watcher].connection.is_some() {
            return;
        }

        let member = self.choose_member();
        let resumes_after_event = self.rngs.clients.chance(50);
        if !self.nodes[&member].is_responsive() {
            return;
        }

        self.last_stream_id += 1;
        let stream = self.last_stream_id;
        let request = self.watchers[watcher].connect(stream, member, resumes_after_event);
        self.feed_hub(member, HubInput::Open(StreamId(stream)));
        self.feed_hub(member, HubInput::Request(StreamId(stream), request));
        self.schedule_hub(member);
    }

    /// Ends the streams at a member whose process has ended.
    pub(super) fn disconnect_watchers(&mut self, member: u64) {
        for watcher in 0..self.watchers.len() {
            if self.watchers[watcher].connection.is_some_and(|connection| connection.member == member) {
                self.watchers[watcher].connection = None;
                let delay = self.network.draw_latency() * 4;
                self.schedule(delay, Event::Connect { watcher });
            }
        }
    }

    /// Sends a response of a member's hub, unless the watcher has left that stream.
    pub(super) fn send_to_watcher(&mut self, member: u64, stream: u64, message: Bytes, cost: usize) {
        let connection = Some(Connection { stream, member });
        if let Some(watcher) = self.watchers.iter().position(|watcher| watcher.connection == connection) {
            let session = self.watchers[watcher].session;
            self.schedule(self.options.latency.min, Event::WatchMessage { watcher, session, message, cost });
        }
    }

    pub(super) fn on_watch_response(&mut self, watcher: usize, session: u64, message: &Bytes, cost: usize) -> Checked {
        let receiver = &mut self.watchers[watcher];
        let Some(connection) = receiver.connection else { return Ok(()) };
        if receiver.session != session {
            return Ok(());
        }

        let is_canceled = receiver.receive(message)?;
        if receiver.is_stalled {
            receiver.unread_cost += cost;
        } else {
            self.send_credit(self.options.latency.min, connection, cost);
        }

        if is_canceled {
            self.close_stream(connection);
            self.schedule_after_latency(Event::Connect { watcher });
        }
        Ok(())
    }

    pub(super) fn on_credit(&mut self, member: u64, stream: u64, cost: usize) {
        self.feed_hub(member, HubInput::Credit(StreamId(stream), cost));
        self.schedule_hub(member);
    }

    fn resume_reading(&mut self, watcher: usize, connection: Connection) {
        self.watchers[watcher].is_stalled = false;
        let unread_cost = std::mem::take(&mut self.watchers[watcher].unread_cost);
        if unread_cost > 0 {
            self.send_credit(0, connection, unread_cost);
        }
    }

    fn send_credit(&mut self, delay: u64, connection: Connection, cost: usize) {
        self.schedule(delay, Event::Credit { member: connection.member, stream: connection.stream, cost });
    }

    fn close_stream(&mut self, connection: Connection) {
        self.feed_hub(connection.member, HubInput::Close(StreamId(connection.stream)));
    }

    fn feed_hub(&mut self, member: u64, input: HubInput) {
        if let Some(process) = &mut self.node_mut(member).process {
            process.hub.feed(input);
        }
    }
}
