//! The stage that owns the [`Member`]: it feeds inputs to the core and runs its effects.

mod handle;
mod postponed;
#[cfg(test)]
mod tests;

pub(super) use handle::Event;
pub use handle::{DriverHandle, DriverQueue, queue};

use crate::eager;
use crate::failpoint::failpoint;
use crate::fatal::end_process;
use crate::peer::Outgoing;
use crate::pipeline::fast;
use crate::pipeline::pending::Pending;
use crate::pipeline::replies::{AnswerSender, Replies, Reply};
use crate::pipeline::stage::{Kinds, Next, Stage, Worker};
use crate::pipeline::wal_thread::{Request, WalHandle};
use handle::{COMMANDS, READS};
use mechi_core::effect::{Effect, Role, RoleKind};
use mechi_core::entry::Entry;
use mechi_core::input::{Input, Token};
use mechi_core::limits::LEASE_PAUSE_MS;
use mechi_core::member::Member;
use mechi_core::outcome::Fatal;
use mechi_core::types::{Index, MemberId, MonoMillis};
use postponed::Postponed;
use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// What the apply thread receives.
#[derive(Debug)]
pub enum Committed {
    /// Apply these in order, tell [`Input::Applied`], then answer their clients.
    Entries(Vec<Entry>),
    /// The driver has ended.
    Stop,
}

/// What the driver's thread works with. Its functions must not block.
pub struct Driver {
    /// This member's id, for the log lines.
    pub id: MemberId,
    /// The core.
    pub member: Member,
    /// The inputs.
    pub queue: DriverQueue,
    /// The clients that wait for outcomes.
    pub pending: Pending,
    /// Delivers answers to clients.
    pub replies: Replies,
    /// The log.
    pub wal: WalHandle,
    /// The apply thread. Its queue needs no bound: the member refuses new commands while much waits there.
    pub apply: Stage<Committed>,
    /// Sends to another member.
    pub send: Box<dyn FnMut(MemberId, Outgoing) + Send>,
    /// Makes a snapshot, for a member that lags beyond the log.
    pub build_snapshot: Box<dyn Fn() + Send>,
    /// This member's state differs, at this index, from that of a majority.
    pub diverged: Box<dyn Fn(Index) + Send>,
    /// Reports a transfer of leadership for a slow disk: to whom, the own milliseconds, and those of the others.
    pub slow_disk: Box<dyn Fn(MemberId, u64, u64) + Send>,
    /// Reports by how much each tick of a leader is late.
    pub leader_ticked: Box<dyn Fn(Duration) + Send>,
}

impl Driver {
    /// Starts the thread: the member takes part in its cluster from now on.
    ///
    /// - Errors: the operating system gives no thread.
    pub fn spawn(self) -> std::io::Result<JoinHandle<()>> {
        let stage = self.queue.events.clone();
        self.queue.fast.clone().spawn(stage.clone(), self.wal.requests.clone(), self.apply.clone());
        stage.spawn(Running {
            next_tick: Instant::now(),
            driver: self,
            effects: Vec::new(),
            started: Instant::now(),
            waiting: HashMap::new(),
            answered: Vec::new(),
            postponed: Postponed::default(),
        })
    }
}

struct Running {
    driver: Driver,
    effects: Vec<Effect>,
    started: Instant,
    /// When the member needs its next tick.
    next_tick: Instant,
    /// The clients of open questions; the member answers every question once.
    waiting: HashMap<Token, AnswerSender>,
    /// Answers since the last delivery.
    answered: Vec<Reply>,
    postponed: Postponed,
}

impl Worker<Event> for Running {
    fn turn(&mut self, events: &mut Vec<Event>) -> Next {
        let is_alarm = events.is_empty() && !fast::is_current() && Instant::now() >= self.next_tick;
        for event in events.drain(..) {
            match event {
                Event::Input(input) => self.feed(input),
                Event::Question { token, input, client } => {
                    self.waiting.insert(token, client);
                    self.feed(input);
                }
                Event::Stop => {
                    self.postponed.flush(&self.driver.wal.requests);
                    self.driver.pending.stop();
                    self.driver.apply.send(Committed::Stop);
                    self.driver.queue.fast.end();
                    return Next::Never;
                }
            }
        }
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let wall_ms = i64::try_from(wall.as_millis()).unwrap_or(i64::MAX);
        self.driver.member.set_wall_clock(wall_ms);
        // The tick comes after the messages: after a pause, the leader's heartbeats must be handled before the election
        // timeout fires.
        let is_tick = self.driver.member.takes_tick(self.now());
        if is_tick {
            if self.next_tick.elapsed() >= Duration::from_millis(LEASE_PAUSE_MS) {
                self.feed(Input::Paused);
            }
            if self.driver.member.role().kind == RoleKind::Leader {
                (self.driver.leader_ticked)(self.next_tick.elapsed());
            }
            self.driver.queue.fast.keep_network_alive();
            self.feed(Input::Tick { wall_ms });
        }
        if self.deadline().is_some_and(|deadline| Instant::now() >= deadline) {
            self.feed(Input::Deadline);
        }
        match is_alarm.then(|| self.driver.queue.fast.runtime()).flatten() {
            // This thread writes the heartbeats to their sockets, which saves waking the runtime.
            Some(runtime) => {
                let _entered = runtime.enter();
                eager::collect(|| self.settle()).run();
            }
            None => self.settle(),
        }
        if is_tick {
            self.postponed.tick(&self.driver.wal.requests);
        }
        let member = &self.driver.member;
        self.next_tick = self.started + Duration::from_millis(member.next_tick().0);
        let until = self.deadline().map_or(self.next_tick, |deadline| deadline.min(self.next_tick));
        Next::Until(until, Kinds::NONE.with_if(member.gathers(), COMMANDS).with_if(member.reads_wait(), READS))
    }

    /// The driver only computes.
    fn is_brief(&self, _: &[Event]) -> bool {
        true
    }
}

impl Running {
    fn deadline(&self) -> Option<Instant> {
        self.driver.member.deadline().map(|deadline| self.started + Duration::from_millis(deadline.0))
    }

    fn now(&self) -> MonoMillis {
        MonoMillis(u64::try_from(self.started.elapsed().as_millis()).expect("a process does not run for 500 M years"))
    }

    fn feed(&mut self, input: Input) {
        self.driver.member.feed(self.now(), input);
    }

    fn settle(&mut self) {
        loop {
            let more = self.driver.member.settle(&mut self.effects);
            let mut effects = std::mem::take(&mut self.effects);
            for effect in effects.drain(..) {
                self.perform(effect);
            }
            self.effects = effects;
            if !more {
                self.driver.replies.send(std::mem::take(&mut self.answered));
                let Driver { queue, member, .. } = &self.driver;
                queue.gauges.leases_expired.store(member.leases_expired(), Relaxed);
                queue.gauges.log_bytes.store(member.log_bytes(), Relaxed);
                return;
            }
        }
    }

    fn perform(&mut self, effect: Effect) {
        // These effects wake only stages and eager tasks, which the fast path runs itself.
        if !matches!(effect, Effect::Persist { .. } | Effect::Apply(_) | Effect::Send { .. } | Effect::Forward { .. }) {
            fast::note_wake();
        }
        let Driver { id, pending, wal, apply, send, build_snapshot, diverged, slow_disk, queue, .. } = &mut self.driver;
        match effect {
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
                tracing::error!(from = %to, boot, number, why, "refused a batch of another member: it could not be applied");
                send(to, Outgoing::Refused { boot, number, why });
            }
            Effect::Digest { to, index, chain } => send(to, Outgoing::Digest { index, chain }),
            Effect::SendSnapshot { to, index, term } => send(to, Outgoing::Snapshot { index, term }),
            Effect::Persist { ticket, records, sync: false } => {
                self.postponed.hold_commit(Request::Persist { ticket, records, sync: false });
            }
            Effect::Persist { ticket, records, sync } => {
                self.postponed.synced();
                // Other clients would have to wait for the disk, too.
                let is_idle = self.waiting.is_empty() && pending.count() <= 1;
                pass(&wal.requests, Request::Persist { ticket, records, sync }, is_idle && queue.fast.may_block());
            }
            Effect::Apply(entries) => pass(apply, Committed::Entries(entries), true),
            Effect::Answered { token, answer } => {
                failpoint!(if matches!(answer, Ok(mechi_core::effect::Answer::ReadAt(_))), "readindex_after_confirm");
                let client = self.waiting.remove(&token).expect("the member answers every question once");
                self.answered.push(Reply::Question(client, answer));
            }
            Effect::Refuse { id, why } | Effect::Unknown { id, why } => pending.answer([(id, Err(why))]),
            Effect::Role(role) => {
                let Role { kind, term, leader, settled } = role;
                let leader = leader.map(|leader| leader.to_string());
                tracing::info!(member = %id, ?kind, term, leader, settled, "leadership changed");
                queue.set_role(role);
            }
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
}

/// Passes a message to the next stage: on the fast path if this turn runs there and it `may_stay`, else to the stage's thread.
fn pass<T: Send + 'static>(stage: &Stage<T>, message: T, may_stay: bool) {
    if may_stay && fast::is_current() {
        // An error says that the member stops.
        let _ = stage.offer(message, Kinds::NONE, usize::MAX);
    } else {
        stage.send(message);
    }
}
