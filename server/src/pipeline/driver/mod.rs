//! The stage that owns the core's [`Member`], and connects it to clocks, disks, peers and clients.
//!
//! The core only computes. In each turn, the driver feeds it all waiting inputs and the time, and then lets it
//! *settle*: the core returns its effects, and the driver passes each to its stage, peer or client. Feeding all inputs
//! before settling is what batches many commands into one entry.
//!
//! The driver never blocks, because it also sends the heartbeats.

mod handle;
mod postponed;
#[cfg(test)]
mod tests;

pub use handle::{DriverHandle, DriverQueue, queue};

use crate::failpoint::failpoint;
use crate::fast_path_tasks;
use crate::fatal::end_process;
use crate::peer::Outgoing;
use crate::pipeline::fast_path;
use crate::pipeline::pending::Pending;
use crate::pipeline::replies::{AnswerSender, Replies, Reply};
use crate::pipeline::stage::{Kinds, Next, Stage, Worker};
use crate::pipeline::wal_handle::{Request, WalHandle};
use handle::{COMMANDS, Event, READS};
use mechi_core::effect::{Effect, Role, RoleKind};
use mechi_core::input::{Input, Token};
use mechi_core::limits::LEASE_PAUSE_MS;
use mechi_core::member::Member;
use mechi_core::outcome::Fatal;
use mechi_core::types::entry::Entry;
use mechi_core::types::{Index, MemberId, MonoMillis};
use postponed::Postponed;
use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A message from the driver to the apply stage.
#[derive(Debug)]
pub enum Committed {
    /// Apply these entries in order, send [`Input::Applied`] to the driver, and then answer their clients.
    Entries(Vec<Entry>),
    /// The driver has ended.
    Stop,
}

/// The parts that the driver works with. None of the callbacks may block.
pub struct Driver {
    /// This member's id, for the log lines.
    pub id: MemberId,
    /// The core.
    pub member: Member,
    /// The inputs.
    pub queue: DriverQueue,
    /// The clients that wait for the outcomes of commands.
    pub pending: Pending,
    /// Delivers answers to clients.
    pub replies: Replies,
    /// The WAL stage.
    pub wal: WalHandle,
    /// The apply stage. Its queue needs no bound, because the core refuses new commands while many entries wait there.
    pub apply: Stage<Committed>,
    /// Sends a message to another member.
    pub send: Box<dyn FnMut(MemberId, Outgoing) + Send>,
    /// Asks the keeper for a snapshot, because a member needs entries that the log no longer contains.
    pub build_snapshot: Box<dyn Fn() + Send>,
    /// Reports that this member's state differs from that of a majority at this index.
    pub diverged: Box<dyn Fn(Index) + Send>,
    /// Reports that leadership is transferred because of a slow disk. The arguments are the successor, this member's
    /// disk latency, and the other members' disk latency, both in milliseconds.
    pub slow_disk: Box<dyn Fn(MemberId, u64, u64) + Send>,
    /// Called at each tick of a leader, with the time by which the tick was late.
    pub leader_ticked: Box<dyn Fn(Duration) + Send>,
}

impl Driver {
    /// Starts the stage's thread and the fast path. The member takes part in its cluster from now on.
    ///
    /// # Errors
    ///
    /// The operating system cannot start a thread.
    pub fn spawn(self) -> std::io::Result<JoinHandle<()>> {
        let stage = self.queue.events.clone();
        self.queue.fast_path.clone().spawn(stage.clone(), self.wal.requests.clone(), self.apply.clone());

        stage.spawn(DriverWorker {
            next_tick: Instant::now(),
            driver: self,
            effects: Vec::new(),
            started: Instant::now(),
            questions: HashMap::new(),
            answers: Vec::new(),
            postponed: Postponed::default(),
        })
    }
}

/// The stage's worker.
struct DriverWorker {
    driver: Driver,
    /// A buffer for the core's effects. It is empty between turns, and kept only to reuse its allocation.
    effects: Vec<Effect>,
    /// The instant at which the core's monotonic clock reads zero.
    started: Instant,
    /// When the core needs its next tick.
    next_tick: Instant,
    /// The clients of the questions that the core has not answered yet.
    questions: HashMap<Token, AnswerSender>,
    /// The answers of this turn, which are delivered together.
    answers: Vec<Reply>,
    postponed: Postponed,
}

impl Worker<Event> for DriverWorker {
    fn turn(&mut self, events: &mut Vec<Event>) -> Next {
        let is_woken_for_tick = events.is_empty() && !fast_path::is_current() && Instant::now() >= self.next_tick;

        for event in events.drain(..) {
            match event {
                Event::Input(input) => self.feed(input),
                Event::Question { token, input, client } => {
                    self.questions.insert(token, client);
                    self.feed(input);
                }
                Event::Stop => {
                    self.stop();
                    return Next::Never;
                }
            }
        }

        // Feed the time after the messages. If this process was paused, the leader's queued heartbeats must be handled
        // before the election timeout can fire.
        let has_ticked = self.feed_time();

        if is_woken_for_tick {
            self.settle_and_write_to_peers();
        } else {
            self.settle();
        }
        if has_ticked {
            self.postponed.tick(&self.driver.wal.requests);
        }

        self.next_tick = self.instant_of(self.driver.member.next_tick());
        self.next_turn()
    }

    /// Every turn is brief, because the driver only computes.
    fn is_brief(&self, _: &[Event]) -> bool {
        true
    }
}

impl DriverWorker {
    fn feed(&mut self, input: Input) {
        self.driver.member.feed(self.now(), input);
    }

    /// Sets the core's wall clock, and feeds `Tick` and `Deadline` if they are due. Returns whether it has fed a tick.
    fn feed_time(&mut self) -> bool {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let wall_ms = i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX);
        self.driver.member.set_wall_clock(wall_ms);

        let is_tick_due = self.driver.member.should_tick_at(self.now());
        if is_tick_due {
            self.tick(wall_ms);
        }
        if self.core_deadline().is_some_and(|deadline| Instant::now() >= deadline) {
            self.feed(Input::Deadline);
        }
        is_tick_due
    }

    fn tick(&mut self, wall_ms: i64) {
        let lateness = self.next_tick.elapsed();
        if lateness >= Duration::from_millis(LEASE_PAUSE_MS) {
            self.feed(Input::Paused);
        }
        if self.driver.member.role().kind == RoleKind::Leader {
            (self.driver.leader_ticked)(lateness);
        }

        self.driver.queue.fast_path.keep_network_alive();
        self.feed(Input::Tick { wall_ms });
    }

    /// Settles, and writes the heartbeats to their sockets on this thread, which saves waking the runtime.
    fn settle_and_write_to_peers(&mut self) {
        let Some(runtime) = self.driver.queue.fast_path.runtime() else {
            self.settle();
            return;
        };

        let _entered = runtime.enter();
        let peer_connections = fast_path_tasks::collect(|| self.settle());
        peer_connections.run();
    }

    /// Performs the core's effects until it has none left, and then delivers the answers.
    fn settle(&mut self) {
        let mut effects = std::mem::take(&mut self.effects);
        let mut has_more = true;
        while has_more {
            has_more = self.driver.member.settle(&mut effects);
            for effect in effects.drain(..) {
                self.perform(effect);
            }
        }
        self.effects = effects;

        let Driver { replies, queue, member, .. } = &self.driver;
        replies.send(std::mem::take(&mut self.answers));
        queue.gauges.leases_expired.store(member.leases_expired(), Relaxed);
        queue.gauges.log_bytes.store(member.log_bytes(), Relaxed);
        queue.gauges.log_needed_after.store(member.log_needed_after(), Relaxed);
    }

    fn perform(&mut self, effect: Effect) {
        // These four effects wake only stages and peer connections, which the fast path runs itself. Any other effect
        // may wake a tokio task, to which the fast path must then yield.
        let stays_on_fast_path =
            matches!(effect, Effect::Persist { .. } | Effect::Apply(_) | Effect::Send { .. } | Effect::Forward { .. });
        if !stays_on_fast_path {
            fast_path::note_woken_task();
        }

        let Driver { id, pending, wal, apply, send, build_snapshot, diverged, slow_disk, queue, .. } = &mut self.driver;
        match effect {
            // To other members.
            Effect::Send { to, message, urgent } => {
                failpoint!(if queue.leads(), "send_before_leader", |_| drop(message));
                failpoint!(if !queue.leads(), "send_before_follower", |_| drop(message));
                send(to, Outgoing::Raft { message, urgent });
            }
            Effect::Forward { to, batch } => {
                failpoint!("forward_before_send", |_| send(to, Outgoing::Batch(batch.slice(..batch.len() - 1))));
                send(to, Outgoing::Batch(batch));
            }
            Effect::RefuseBatch { to, boot, number, why } => {
                tracing::error!(
                    from = %to,
                    boot,
                    number,
                    why,
                    "refused a batch of another member: it could not be applied"
                );
                send(to, Outgoing::Refused { boot, number, why });
            }
            Effect::Digest { to, index, chain } => send(to, Outgoing::Digest { index, chain }),
            Effect::SendSnapshot { to, index, term } => {
                send(to, Outgoing::Snapshot { index, term });
            }

            // To the next stages.
            Effect::Persist { ticket, records, sync: false } => {
                self.postponed.hold_commit(Request::Persist { ticket, records, sync: false });
            }
            Effect::Persist { ticket, records, sync: true } => {
                self.postponed.note_synced_write();

                // An fsync on the fast path blocks a thread of the runtime, which would delay other clients' requests.
                // So if other clients are waiting, leave it to the WAL's own thread.
                let request = Request::Persist { ticket, records, sync: true };
                let has_other_clients = !self.questions.is_empty() || pending.count() > 1;
                if !has_other_clients && queue.fast_path.may_block() {
                    pass_on(&wal.requests, request);
                } else {
                    wal.requests.send(request);
                }
            }
            Effect::ReadLog { to, wanted } => wal.requests.send(Request::Read { to, wanted }),
            Effect::Apply(entries) => pass_on(apply, Committed::Entries(entries)),

            // To clients.
            Effect::Answered { token, answer } => {
                failpoint!(if matches!(answer, Ok(mechi_core::effect::Answer::ReadAt(_))), "readindex_after_confirm");
                let client = self.questions.remove(&token).expect("the member answers every question once");
                self.answers.push(Reply::Question(client, answer));
            }
            Effect::Refuse { id, why } | Effect::Unknown { id, why } => pending.answer([(id, Err(why))]),

            // To the rest of the server.
            Effect::Role(role) => {
                let Role { kind, term, leader, settled } = role;
                let leader = leader.map(|leader| leader.to_string());
                tracing::info!(member = %id, ?kind, term, leader, settled, "leadership changed");
                queue.set_role(role);
            }
            Effect::SteppedOut(is_out) => queue.stepped_out.send_modify(|was_out| *was_out = is_out),
            Effect::SlowDisk { to, own_ms, others_ms } => slow_disk(to, own_ms, others_ms),
            Effect::LessorActive(term) => tracing::info!(term, "this member decides when leases end"),
            Effect::BuildSnapshot => build_snapshot(),
            Effect::LeaderLacks { committed } => end_process(&Fatal::LeaderLacks { committed }),
            Effect::Diverged { index } => {
                tracing::error!(index, "this member's state differs from that of a majority");
                diverged(index);
            }
        }
    }

    /// Fails the waiting clients, and ends apply and the fast path. The WAL stage keeps running.
    fn stop(&mut self) {
        self.postponed.flush(&self.driver.wal.requests);
        self.driver.pending.stop();
        self.driver.apply.send(Committed::Stop);
        self.driver.queue.fast_path.end();
    }

    /// When the driver wants its next turn, and which events can wait until then.
    fn next_turn(&self) -> Next {
        let deadline = self.core_deadline().map_or(self.next_tick, |deadline| deadline.min(self.next_tick));

        let mut deferred = Kinds::NONE;
        if self.driver.member.gathers() {
            deferred.insert(COMMANDS);
        }
        if self.driver.member.has_read_round() {
            deferred.insert(READS);
        }
        Next::Until { deadline, deferred }
    }

    /// When the core wants [`Input::Deadline`], if it does.
    fn core_deadline(&self) -> Option<Instant> {
        self.driver.member.deadline().map(|deadline| self.instant_of(deadline))
    }

    /// The time on the core's monotonic clock.
    fn now(&self) -> MonoMillis {
        MonoMillis(u64::try_from(self.started.elapsed().as_millis()).expect("a process does not run for 500 M years"))
    }

    fn instant_of(&self, MonoMillis(millis): MonoMillis) -> Instant {
        self.started + Duration::from_millis(millis)
    }
}

/// Passes a message to another stage. On the fast path, this only queues the message, because the fast path will run
/// that stage next. Otherwise it also wakes the stage's thread.
fn pass_on<T: Send + 'static>(stage: &Stage<T>, message: T) {
    if fast_path::is_current() {
        // An error means that the member is stopping.
        let _ = stage.offer(message, Kinds::NONE, usize::MAX);
    } else {
        stage.send(message);
    }
}
