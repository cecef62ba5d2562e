//! The handle through which other tasks and threads reach the driver.
//!
//! The handle sends three kinds of input. A *command* goes through the log, and its caller waits for the outcome. A
//! *question* is answered by the core without a log entry, and its caller waits for the answer. Any other input is
//! queued without waiting.

use crate::failpoint::failpoint;
use crate::pipeline::fast_path::FastPath;
use crate::pipeline::pending::Pending;
use crate::pipeline::replies::AnswerSender;
use crate::pipeline::stage::{Kinds, Refused, Stage};
use mechi_core::auth::Caller;
use mechi_core::effect::{Answer, Progress, Role};
use mechi_core::input::{Input, Token};
use mechi_core::lease::Remaining;
use mechi_core::limits::DRIVER_EVENTS_MAX;
use mechi_core::outcome::{Error, Response};
use mechi_core::types::{Index, LeaseId, MemberId};
use mechi_proto::mechipb::{Command, command::Request};
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};

/// How much longer a client waits than the core does. The core's timeout should expire first, because the core knows
/// more about the outcome.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(200);

/// Small commands. They do not wake the driver while a leader is gathering commands for its next entry.
pub(super) const COMMANDS: Kinds = Kinds::single(0);

/// Reads. They do not wake the driver while the read index for earlier reads is still being confirmed.
pub(super) const READS: Kinds = Kinds::single(1);

/// Commands of at least this size always wake the driver, because a single one may fill an entry.
const LARGE_COMMAND_BYTES: usize = 16 << 10;

/// A message in the driver's queue.
pub(super) enum Event {
    Input(Input),
    /// An input whose answer goes to a client.
    Question {
        token: Token,
        input: Input,
        client: AnswerSender,
    },
    Stop,
}

/// A handle to the driver. It is cheap to clone.
#[derive(Clone)]
pub struct DriverHandle {
    events: Stage<Event>,
    fast_path: Arc<FastPath>,
    pending: Pending,
    /// The token of the newest question.
    last_token: Arc<AtomicU64>,
    role: watch::Receiver<Role>,
    leader_lost: watch::Receiver<Option<Instant>>,
    stepped_out: watch::Receiver<bool>,
    has_had_leader: Arc<AtomicBool>,
    request_timeout: Duration,
    gauges: Arc<Gauges>,
}

/// The core's statistics, as of the driver's last turn.
pub(super) struct Gauges {
    pub(super) leases_expired: AtomicU64,
    pub(super) log_bytes: AtomicUsize,
    pub(super) log_needed_after: AtomicU64,
}

impl Default for Gauges {
    fn default() -> Self {
        Self { leases_expired: 0.into(), log_bytes: 0.into(), log_needed_after: Index::MAX.into() }
    }
}

/// The driver's end of its queue, through which it also publishes its role.
pub struct DriverQueue {
    pub(super) events: Stage<Event>,
    pub(super) fast_path: Arc<FastPath>,
    pub(super) gauges: Arc<Gauges>,
    role: watch::Sender<Role>,
    leader_lost: watch::Sender<Option<Instant>>,
    pub(super) stepped_out: watch::Sender<bool>,
    has_had_leader: Arc<AtomicBool>,
}

/// Makes the driver's queue. Clients wait for `request_timeout` at most (etcd: 5 s and two election timeouts).
pub fn queue(pending: Pending, request_timeout: Duration) -> (DriverHandle, DriverQueue) {
    let queue = DriverQueue {
        events: Stage::new("driver"),
        fast_path: Arc::default(),
        gauges: Arc::default(),
        role: watch::Sender::new(Role::default()),
        leader_lost: watch::Sender::new(Some(Instant::now())),
        stepped_out: watch::Sender::new(false),
        has_had_leader: Arc::default(),
    };
    let handle = DriverHandle {
        events: queue.events.clone(),
        fast_path: queue.fast_path.clone(),
        pending,
        last_token: Arc::default(),
        role: queue.role.subscribe(),
        leader_lost: queue.leader_lost.subscribe(),
        stepped_out: queue.stepped_out.subscribe(),
        has_had_leader: queue.has_had_leader.clone(),
        request_timeout,
        gauges: queue.gauges.clone(),
    };
    (handle, queue)
}

impl DriverQueue {
    /// Whether this member leads.
    #[cfg(feature = "failpoints")]
    pub(super) fn leads(&self) -> bool {
        self.role.borrow().kind == mechi_core::effect::RoleKind::Leader
    }

    /// Publishes the member's new role to the handles.
    pub(super) fn set_role(&self, role: Role) {
        let has_leader = role.leader.is_some();

        // The role may change several times while there is no leader, for example from follower to candidate. Keep the
        // time at which the leader was first lost.
        self.leader_lost.send_if_modified(|lost_at| {
            let had_leader = lost_at.is_none();
            if has_leader == had_leader {
                return false;
            }
            *lost_at = if has_leader { None } else { Some(Instant::now()) };
            true
        });

        self.has_had_leader.fetch_or(has_leader, Relaxed);
        self.role.send_replace(role);
    }
}

impl DriverHandle {
    /// Puts a command through the log, and returns once it is durable and applied.
    ///
    /// # Errors
    ///
    /// After `TooManyRequests` and `NoLeader`, nothing has changed. After `Timeout`, `LeaderChanged` and `Stopped`, the
    /// outcome may be unknown. Any other error is the outcome of the command.
    pub async fn propose(&self, caller: &Caller, request: Request) -> Result<Response, Error> {
        let place = self.pending.register()?;
        let mut command = Command { id: place.id(), request: Some(request), ..Command::default() };
        caller.sign(&mut command);

        let kind = if command.encoded_len() < LARGE_COMMAND_BYTES { COMMANDS } else { Kinds::NONE };
        self.send(Event::Input(Input::Propose(command)), kind)?;
        self.with_timeout(place.outcome()).await
    }

    /// Gets a read index, waits until this member has applied it, and returns it. The index covers every write that was
    /// acknowledged before the call.
    pub async fn read(&self) -> Result<Index, Error> {
        match self.ask(Input::Read, READS).await? {
            Answer::ReadAt(index) => {
                failpoint!("readindex_before_respond");
                Ok(index)
            }
            other => unreachable!("a read was answered with {other:?}"),
        }
    }

    /// Renews a lease. Returns its time to live in seconds, or 0 if there is no such lease.
    ///
    /// # Errors
    ///
    /// `NotLeader` if this member does not lead.
    pub async fn keep_alive(&self, id: LeaseId) -> Result<i64, Error> {
        match self.ask(|token| Input::KeepAlive { token, id }, Kinds::NONE).await? {
            Answer::Renewed(ttl) => Ok(ttl),
            other => unreachable!("a keep-alive was answered with {other:?}"),
        }
    }

    /// Returns how long a lease has left, `None` if there is no such lease.
    ///
    /// # Errors
    ///
    /// `NotLeader` if this member does not lead.
    pub async fn time_to_live(&self, id: LeaseId) -> Result<Option<Remaining>, Error> {
        match self.ask(|token| Input::TimeToLive { token, id }, Kinds::NONE).await? {
            Answer::Remaining(remaining) => Ok(remaining),
            other => unreachable!("a time to live was answered with {other:?}"),
        }
    }

    /// Returns how far a member's log reaches.
    ///
    /// # Errors
    ///
    /// `NotLeader` if this member does not lead.
    pub async fn reached(&self, member: MemberId) -> Result<Progress, Error> {
        match self.ask(|token| Input::Progress { token, member }, Kinds::NONE).await? {
            Answer::Progress(reached) => Ok(reached),
            other => unreachable!("the question how far a member is was answered with {other:?}"),
        }
    }

    /// Lists the leases: soonest to expire first if this member leads, else in the order of their grants.
    pub async fn leases(&self) -> Result<Vec<LeaseId>, Error> {
        match self.ask(Input::Leases, Kinds::NONE).await? {
            Answer::Leases(leases) => Ok(leases),
            other => unreachable!("a list of leases was answered with {other:?}"),
        }
    }

    /// Queues an input, without waiting.
    ///
    /// While the queue is full, inputs from other members and about their connections are dropped. That is safe,
    /// because raft resends its messages, and a follower resends its batches. Other inputs are few, and always queued.
    pub fn feed(&self, input: Input) {
        let may_drop = matches!(
            input,
            Input::Peer(_)
                | Input::Forwarded { .. }
                | Input::BatchRefused { .. }
                | Input::Digest { .. }
                | Input::Unreachable(_)
                | Input::Reset(_)
        );
        let bound = if may_drop { DRIVER_EVENTS_MAX } else { usize::MAX };
        let _ = self.offer(Event::Input(input), Kinds::NONE, bound);
    }

    /// Asks to transfer leadership. With id 0, the core chooses the successor. [`DriverHandle::role`] shows the result.
    pub fn transfer(&self, to: MemberId) {
        self.feed(Input::Transfer(to));
    }

    /// The number of leases that this member has expired since it was opened.
    pub fn leases_expired(&self) -> u64 {
        self.gauges.leases_expired.load(Relaxed)
    }

    /// Members that lag need the entries after this one from the WAL.
    pub fn log_needed_after(&self) -> Index {
        self.gauges.log_needed_after.load(Relaxed)
    }

    /// Bytes of the log's entries in memory.
    pub fn log_bytes(&self) -> usize {
        self.gauges.log_bytes.load(Relaxed)
    }

    /// Leadership as this member sees it.
    pub fn role(&self) -> Role {
        *self.role.borrow()
    }

    /// Whether this member has known a leader since it was opened.
    pub fn has_had_leader(&self) -> bool {
        self.has_had_leader.load(Relaxed)
    }

    /// A channel that reports each change of [`DriverHandle::role`].
    pub fn role_changes(&self) -> watch::Receiver<Role> {
        self.role.clone()
    }

    /// A channel with the time since which this member has had no leader; `None` while it has a leader.
    pub fn leader_lost(&self) -> watch::Receiver<Option<Instant>> {
        self.leader_lost.clone()
    }

    /// A channel that says whether this member has stepped out, because it cannot keep up.
    pub fn stepped_out(&self) -> watch::Receiver<bool> {
        self.stepped_out.clone()
    }

    /// Ends the driver: all waiting clients are answered with `Stopped`, and the apply thread ends after its last
    /// entries.
    pub fn stop(&self) {
        self.events.send(Event::Stop);
    }

    /// Queues a client's event, unless the queue is full or closed.
    fn send(&self, event: Event, kind: Kinds) -> Result<(), Error> {
        self.offer(event, kind, DRIVER_EVENTS_MAX).map_err(|refused| match refused {
            Refused::Full => Error::TooManyRequests,
            Refused::Closed => Error::Stopped,
        })
    }

    fn offer(&self, event: Event, kind: Kinds, bound: usize) -> Result<(), Refused> {
        let needs_turn = self.events.offer(event, kind, bound)?;
        if needs_turn {
            self.fast_path.schedule(&self.events);
        }
        Ok(())
    }

    /// Asks the core a question, which `input` builds from a new token, and waits for the answer.
    async fn ask(&self, input: impl FnOnce(Token) -> Input, kind: Kinds) -> Result<Answer, Error> {
        let (client, answer) = oneshot::channel();
        let token = Token(self.last_token.fetch_add(1, Relaxed) + 1);
        self.send(Event::Question { token, input: input(token), client }, kind)?;

        // A driver that ends drops the questions that it has not answered.
        self.with_timeout(async { answer.await.unwrap_or(Err(Error::Stopped)) }).await
    }

    async fn with_timeout<T>(&self, answer: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        tokio::time::timeout(self.request_timeout + TIMEOUT_MARGIN, answer).await.unwrap_or(Err(Error::Timeout))
    }
}
