//! The driver's handle: requests and questions wait for their answers; inputs are only queued.

use crate::failpoint::failpoint;
use crate::pipeline::fast::FastPath;
use crate::pipeline::pending::Pending;
use crate::pipeline::replies::AnswerSender;
use crate::pipeline::stage::{Kinds, Refused, Stage};
use mechi_core::auth::Caller;
use mechi_core::effect::{Answer, Reached, Role};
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

/// How much longer than the member itself a client waits: the member knows more about the outcome.
const PATIENCE: Duration = Duration::from_millis(200);

/// Small commands, which the driver defers while a leader gathers them for its next entry.
pub(super) const COMMANDS: Kinds = Kinds::kind(0);

/// Reads, which the driver defers while a round of others is under way.
pub(super) const READS: Kinds = Kinds::kind(1);

/// Commands of this many bytes or more are never deferred: one may fill an entry alone.
const LARGE_BYTES: usize = 16 << 10;

pub(in crate::pipeline) enum Event {
    Input(Input),
    /// An input whose answer goes to a client.
    Question {
        token: Token,
        input: Input,
        client: AnswerSender,
    },
    Stop,
}

/// A handle to the driver; cheap to clone.
#[derive(Clone)]
pub struct DriverHandle {
    events: Stage<Event>,
    fast: Arc<FastPath>,
    pending: Pending,
    tokens: Arc<AtomicU64>,
    role: watch::Receiver<Role>,
    leader_lost: watch::Receiver<Option<Instant>>,
    has_had_leader: Arc<AtomicBool>,
    request_timeout: Duration,
    gauges: Arc<Gauges>,
}

/// The member's numbers after its last settle.
#[derive(Default)]
pub(super) struct Gauges {
    pub(super) leases_expired: AtomicU64,
    pub(super) log_bytes: AtomicUsize,
}

/// The driver's end.
pub struct DriverQueue {
    pub(super) events: Stage<Event>,
    pub(super) fast: Arc<FastPath>,
    pub(super) gauges: Arc<Gauges>,
    role: watch::Sender<Role>,
    leader_lost: watch::Sender<Option<Instant>>,
    has_had_leader: Arc<AtomicBool>,
}

/// Makes the driver's queue. Clients wait for `request_timeout` at most (etcd: 5 s and two election timeouts).
pub fn queue(pending: Pending, request_timeout: Duration) -> (DriverHandle, DriverQueue) {
    let (events, fast) = (Stage::new("driver"), Arc::<FastPath>::default());
    let (role_sender, role) = watch::channel(Role::default());
    let (lost_sender, leader_lost) = watch::channel(Some(Instant::now()));
    let gauges = Arc::<Gauges>::default();
    let has_had_leader = Arc::<AtomicBool>::default();
    let queue = DriverQueue {
        events: events.clone(),
        fast: fast.clone(),
        gauges: gauges.clone(),
        role: role_sender,
        leader_lost: lost_sender,
        has_had_leader: has_had_leader.clone(),
    };
    let tokens = Arc::default();
    (DriverHandle { events, fast, pending, tokens, role, leader_lost, has_had_leader, request_timeout, gauges }, queue)
}

impl DriverQueue {
    /// Whether this member leads.
    #[cfg(feature = "failpoints")]
    pub(super) fn leads(&self) -> bool {
        self.role.borrow().kind == mechi_core::effect::RoleKind::Leader
    }

    /// Shows the member's new role to the handles.
    pub(super) fn set_role(&self, role: Role) {
        // Without a leader the role may change again, as when this member becomes a candidate; the leader was lost
        // once.
        self.leader_lost.send_if_modified(|lost| {
            let is_changed = lost.is_some() == role.leader.is_some();
            if is_changed {
                *lost = role.leader.is_none().then(Instant::now);
            }
            is_changed
        });
        self.has_had_leader.fetch_or(role.leader.is_some(), Relaxed);
        self.role.send_replace(role);
    }
}

impl DriverHandle {
    /// Puts a command through the log; answers once it is durable and applied.
    ///
    /// - Errors: `TooManyRequests`, `NoLeader`, `Stopped`: nothing changed. `Timeout` and `LeaderChanged` may leave
    ///   the outcome unknown. Everything else is the outcome.
    pub async fn propose(&self, caller: &Caller, request: Request) -> Result<Response, Error> {
        let place = self.pending.register()?;
        let mut command = Command { id: place.id(), request: Some(request), ..Command::default() };
        caller.sign(&mut command);
        let kind = if command.encoded_len() < LARGE_BYTES { COMMANDS } else { Kinds::NONE };
        self.send(Event::Input(Input::Propose(command)), kind)?;
        self.within(place.outcome()).await
    }

    /// Waits for a read point that covers every write acknowledged before the call, and until it is applied.
    pub async fn read(&self) -> Result<Index, Error> {
        match self.ask(Input::Read, READS).await? {
            Answer::ReadAt(index) => {
                failpoint!("readindex_before_respond");
                Ok(index)
            }
            other => unreachable!("a read was answered with {other:?}"),
        }
    }

    /// Renews a lease; returns its time to live in seconds, 0 if there is no such lease.
    ///
    /// - Errors: `NotLeader` if this member does not lead.
    pub async fn keep_alive(&self, id: LeaseId) -> Result<i64, Error> {
        match self.ask(|token| Input::KeepAlive { token, id }, Kinds::NONE).await? {
            Answer::Renewed(ttl) => Ok(ttl),
            other => unreachable!("a keep-alive was answered with {other:?}"),
        }
    }

    /// Returns how long a lease has left, `None` if there is no such lease.
    ///
    /// - Errors: `NotLeader` if this member does not lead.
    pub async fn time_to_live(&self, id: LeaseId) -> Result<Option<Remaining>, Error> {
        match self.ask(|token| Input::TimeToLive { token, id }, Kinds::NONE).await? {
            Answer::Remaining(remaining) => Ok(remaining),
            other => unreachable!("a time to live was answered with {other:?}"),
        }
    }

    /// Returns how far a member's log reaches.
    ///
    /// - Errors: `NotLeader` if this member does not lead.
    pub async fn reached(&self, member: MemberId) -> Result<Reached, Error> {
        match self.ask(|token| Input::Reached { token, member }, Kinds::NONE).await? {
            Answer::Reached(reached) => Ok(reached),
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

    /// Hands an input in.
    ///
    /// While the queue is full, messages of other members and news of their connections are dropped: raft and the
    /// authors of batches send again. All other inputs are few, and always taken.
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
        let _ = self.offer(Event::Input(input), Kinds::NONE, if may_drop { DRIVER_EVENTS_MAX } else { usize::MAX });
    }

    /// Asks for another leader; member 0 lets the member choose. [`DriverHandle::role`] shows whether it happens.
    pub fn transfer(&self, to: MemberId) {
        self.feed(Input::Transfer(to));
    }

    /// Leases that this member ended because they were not renewed, since the start.
    pub fn leases_expired(&self) -> u64 {
        self.gauges.leases_expired.load(Relaxed)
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

    /// For waiting until leadership changes.
    pub fn role_changes(&self) -> watch::Receiver<Role> {
        self.role.clone()
    }

    /// Since when this member has known no leader; `None` while it knows one.
    pub fn leader_lost(&self) -> watch::Receiver<Option<Instant>> {
        self.leader_lost.clone()
    }

    /// Ends the driver: all waiting clients are answered with `Stopped`, and the apply thread ends after its last
    /// entries.
    pub fn stop(&self) {
        self.events.send(Event::Stop);
    }

    fn send(&self, event: Event, kind: Kinds) -> Result<(), Error> {
        self.offer(event, kind, DRIVER_EVENTS_MAX).map_err(|refused| match refused {
            Refused::Full => Error::TooManyRequests,
            Refused::Closed => Error::Stopped,
        })
    }

    fn offer(&self, event: Event, kind: Kinds, bound: usize) -> Result<(), Refused> {
        if self.events.offer(event, kind, bound)? {
            self.fast.schedule(&self.events);
        }
        Ok(())
    }

    async fn ask(&self, input: impl FnOnce(Token) -> Input, kind: Kinds) -> Result<Answer, Error> {
        let (client, answer) = oneshot::channel();
        let token = Token(self.tokens.fetch_add(1, Relaxed) + 1);
        self.send(Event::Question { token, input: input(token), client }, kind)?;
        // A driver that ends drops the questions that it has not answered.
        self.within(async { answer.await.unwrap_or(Err(Error::Stopped)) }).await
    }

    async fn within<T>(&self, answer: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        tokio::time::timeout(self.request_timeout + PATIENCE, answer).await.unwrap_or(Err(Error::Timeout))
    }
}
