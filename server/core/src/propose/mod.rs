//! Takes commands from a member's queue into the log, exactly once, whichever member leads.
//!
//! Waiting commands are packed into a *batch*, which becomes the data of one entry. The member that made a batch is its
//! *author*. An author that is the leader appends the batch itself; any other forwards it to the leader. A message can
//! be lost, and a new leader can drop an entry. So the author keeps the batch *open*, and sends it to each new leader,
//! until it is committed or overdue.
//!
//! A batch may therefore reach the log more than once. Two rules make that safe:
//!
//! - A batch is sent again unchanged, under its own number. Apply executes each number once ([`crate::apply::dedupe`]).
//! - A refusal promises that nothing has changed. So a command is refused only if its batch was never appended or sent.
//!   Any other command that is given up has an unknown outcome.

mod waiting;
mod forwarded;
mod open_batches;

use crate::command::{self, BatchId};
use crate::effect::Effect;
use crate::limits::PENDING_REQUESTS_MAX;
use crate::outcome::Error;
use crate::types::entry::{Entry, EntryKind};
use crate::types::{MemberId, MonoMillis, Term};
use bytes::Bytes;
use forwarded::{Forwarded, ForwardedBatch};
use mechi_proto::mechipb::{Batch, Command};
use open_batches::{OpenBatches, OwnBatch};
use waiting::Queue;

/// The ids from this one on are for the commands that a leader proposes by itself. The ids of clients' commands count
/// up from 1.
///
/// Such commands, like the expiry or the checkpoint of a lease, are valid only in their leader's term. A checkpoint
/// that reached the log through the next leader could end a lease that was renewed meanwhile.
pub(crate) const OWN_COMMAND_ID_BASE: u64 = 1 << 63;

/// The member that appends to the log now, as this member sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leader {
    /// This member, in this term.
    Own(Term),
    /// This member, but it is transferring leadership.
    Leaving(Term),
    /// Another member.
    Other(Term, MemberId),
    /// No leader is known.
    None,
}

/// This member's commands until they are committed or given up, and the batches that other members forward to it.
pub(crate) struct Proposals {
    member: MemberId,
    boot: u64,
    timeout_ms: u64,
    now: MonoMillis,
    /// The wall clock for new batches, in milliseconds since 1970.
    wall_ms: i64,
    /// The term in which this member leads, as of the last [`Proposals::set_leader`].
    leading_term: Option<Term>,
    /// Bytes of commands in a new batch. Its first command is taken even if it is larger.
    batch_bytes_max: usize,
    /// Whether forwarded batches took all the room at the last append. This leader's clients then come first.
    is_clients_turn: bool,

    /// The commands of clients that are in no batch yet.
    client_commands: Queue,
    /// This leader's own commands that are in no batch yet.
    own_commands: Queue,
    open: OpenBatches,
    forwarded: Forwarded,

    /// The refusals and unknown outcomes since the last settle.
    answers: Vec<Effect>,
}

/// The batches that this leader appends in one settle.
#[derive(Default)]
pub(crate) struct BatchesToAppend {
    /// The encoded batches, one for each entry.
    pub(crate) data: Vec<Bytes>,
    /// The numbers of this member's batches: first those that were open before, then the new ones.
    own_numbers: Vec<u64>,
    /// How many of `own_numbers` belong to batches that were open before.
    repeated_count: usize,
    /// The batches of other members.
    forwarded: Vec<BatchId>,
    /// The room for further batches.
    bytes_left: usize,
}

impl BatchesToAppend {
    /// The other members that have forwarded some of the batches.
    pub(crate) fn forwarders(&self) -> impl Iterator<Item = MemberId> {
        self.forwarded.iter().map(|id| MemberId(id.member))
    }

    fn push_own(&mut self, batch: OwnBatch) {
        self.bytes_left = self.bytes_left.saturating_sub(batch.data.len());
        self.own_numbers.push(batch.number);
        self.data.push(batch.data);
    }

    fn push_forwarded(&mut self, batch: ForwardedBatch) {
        self.bytes_left = self.bytes_left.saturating_sub(batch.data.len());
        self.forwarded.push(batch.id);
        self.data.push(batch.data);
    }
}

/// Which commands a new batch takes. The two kinds never share a batch, since only clients' commands may be sent to a
/// later leader.
#[derive(Clone, Copy)]
enum Source {
    Clients,
    /// This member's own commands as the leader of this term.
    Leader(Term),
}

impl Proposals {
    /// Starts without commands. A command is given up after `timeout_ms`.
    pub(crate) fn new(member: MemberId, boot: u64, timeout_ms: u64) -> Self {
        Self {
            member,
            boot,
            timeout_ms,
            now: MonoMillis::default(),
            wall_ms: 0,
            leading_term: None,
            batch_bytes_max: usize::MAX,
            is_clients_turn: false,
            client_commands: Queue::default(),
            own_commands: Queue::default(),
            open: OpenBatches::default(),
            forwarded: Forwarded::default(),
            answers: Vec::new(),
        }
    }

    /// Advances the clock that records when commands arrive.
    pub(crate) fn set_time(&mut self, now: MonoMillis) {
        self.now = self.now.max(now);
    }

    /// Sets the wall clock for the next batches.
    pub(crate) fn set_wall_clock(&mut self, wall_ms: i64) {
        self.wall_ms = wall_ms;
    }

    /// Limits the size of the next batches of several commands.
    pub(crate) fn set_batch_bytes_max(&mut self, bytes: u64) {
        self.batch_bytes_max = usize::try_from(bytes).unwrap_or(usize::MAX);
    }

    /// Advances both clocks, and gives up overdue commands.
    pub(crate) fn tick(&mut self, now: MonoMillis, wall_ms: i64, leader: Leader) {
        self.set_time(now);
        self.wall_ms = wall_ms;

        for id in self.client_commands.take_overdue(self.now, self.timeout_ms) {
            let why = if leader == Leader::None { Error::NoLeader } else { Error::Timeout };
            self.answers.push(Effect::Refuse { id, why });
        }
        for id in self.open.remove_overdue(self.now, self.timeout_ms) {
            self.answers.push(Effect::Unknown { id, why: Error::Timeout });
        }
    }

    /// Queues a command, or refuses it if too many commands or bytes are pending.
    pub(crate) fn offer(&mut self, command: Command) {
        let id = command.id;
        let queue = if id >= OWN_COMMAND_ID_BASE { &mut self.own_commands } else { &mut self.client_commands };

        let has_room = queue.len() + self.open.command_count() < PENDING_REQUESTS_MAX;
        let is_queued = has_room && queue.try_push(command, self.now);
        if !is_queued {
            self.answers.push(Effect::Refuse { id, why: Error::TooManyRequests });
        }
    }

    /// Takes in a batch that another member asks this leader to append. Refuses a batch that members would fail to
    /// apply.
    pub(crate) fn forwarded(&mut self, from: MemberId, batch: Bytes) {
        let id = command::peek(&batch).unwrap_or_default();
        if !self.forwarded.accepts(&id, batch.len()) {
            return;
        }

        // Decode the batch now, only to validate it. Apply decodes it again after the commit, but then it is too late
        // to refuse it.
        match command::check_forwarded(&batch, from) {
            Ok(command_count) => self.forwarded.offer(id, batch, command_count),
            Err(reason) => {
                let BatchId { boot, number, .. } = id;
                self.answers.push(Effect::RefuseBatch { to: from, boot, number, why: reason.to_string() });
            }
        }
    }

    /// Gives up a batch that a leader has refused, since the next leader would most likely refuse it too. Its outcome
    /// is unknown, because an earlier leader may have appended it.
    pub(crate) fn batch_refused(&mut self, boot: u64, number: u64) {
        if boot != self.boot {
            return;
        }

        for id in self.open.remove(number) {
            self.answers.push(Effect::Unknown { id, why: Error::BatchRefused });
        }
    }

    /// Notes the current leader. If this member's term as leader has ended, gives up what was valid only in that term.
    pub(crate) fn set_leader(&mut self, leader: Leader) {
        let leading_term = match leader {
            Leader::Own(term) | Leader::Leaving(term) => Some(term),
            Leader::Other(..) | Leader::None => None,
        };
        self.forwarded.set_leading_term(leading_term);

        if leading_term.is_none() {
            for command in self.own_commands.drain() {
                self.answers.push(Effect::Refuse { id: command.id, why: Error::NotLeader });
            }
        }

        if self.leading_term != leading_term {
            self.leading_term = leading_term;
            for id in self.open.remove_of_other_terms(leading_term) {
                self.answers.push(Effect::Unknown { id, why: Error::LeaderChanged });
            }
        }
    }

    /// The number of clients' commands that wait to be appended or sent, including forwarded ones.
    pub(crate) fn waiting_commands(&self) -> usize {
        self.client_commands.len() + self.forwarded.command_count()
    }

    /// The size of the commands that [`Proposals::waiting_commands`] counts.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.client_commands.bytes() + self.forwarded.bytes()
    }

    /// Keeps the commands that need more disk space out of the log. Commands that are not in a batch yet are refused. A
    /// batch may already be in another leader's log, so it is only dropped or postponed.
    pub(crate) fn refuse_growth(&mut self, leader: Leader) {
        for id in self.client_commands.take_growth() {
            self.answers.push(Effect::Refuse { id, why: Error::NoSpace });
        }

        self.forwarded.drop_growth();

        if let Leader::Own(term) = leader {
            for batch in self.open.due_to_append(term, self.member, self.now) {
                if command::has_growth(&batch.data) {
                    self.open.postpone(batch.number, term, self.member, self.now);
                }
            }
        }
    }

    /// Takes the batches that this leader appends now. The caller reports the result with [`Proposals::appended`] or
    /// [`Proposals::not_appended`].
    ///
    /// Of the batches with clients' commands, only the last one may exceed `bytes_max`.
    pub(crate) fn take_for_log(&mut self, term: Term, bytes_max: u64) -> BatchesToAppend {
        let bytes_left = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let mut taken = BatchesToAppend { bytes_left, ..BatchesToAppend::default() };

        // This member's open batches that the log of this term lacks.
        for batch in self.open.due_to_append(term, self.member, self.now) {
            if taken.bytes_left > 0 {
                taken.push_own(batch);
            }
        }
        taken.repeated_count = taken.own_numbers.len();

        // If the room is too small for all, the clients of the followers and those of the leader take turns.
        if self.is_clients_turn {
            self.take_new_batches(term, &mut taken);
            self.take_forwarded(&mut taken);
            self.is_clients_turn = false;
        } else {
            self.take_forwarded(&mut taken);
            self.is_clients_turn = taken.bytes_left == 0;
            self.take_new_batches(term, &mut taken);
        }
        taken
    }

    /// Adds the batches of other members to `taken`, while it has room.
    fn take_forwarded(&mut self, taken: &mut BatchesToAppend) {
        for batch in self.forwarded.take(taken.bytes_left) {
            taken.push_forwarded(batch);
        }
    }

    /// Adds a batch of this leader's own commands to `taken`, and one of its clients' commands if `taken` has room.
    fn take_new_batches(&mut self, term: Term, taken: &mut BatchesToAppend) {
        if let Some(batch) = self.open_batch(Source::Leader(term), taken.bytes_left) {
            taken.push_own(batch);
        }

        if taken.bytes_left > 0
            && let Some(batch) = self.open_batch(Source::Clients, taken.bytes_left)
        {
            taken.push_own(batch);
        }
    }

    /// Notes that the batches of `taken` are in this leader's log.
    pub(crate) fn appended(&mut self, taken: &BatchesToAppend, term: Term) {
        for &number in &taken.own_numbers {
            self.open.mark_appended(number, term, self.member);
        }
    }

    /// Notes that raft took none of the batches of `taken`, because too many bytes are uncommitted.
    pub(crate) fn not_appended(&mut self, taken: &BatchesToAppend, term: Term) {
        // The authors of forwarded batches will send them again.
        for id in &taken.forwarded {
            self.forwarded.forget(id);
        }

        // A repeated batch may be in another leader's log, so only the new ones can be refused.
        let (repeated, new) = taken.own_numbers.split_at(taken.repeated_count);
        for &number in repeated {
            self.open.postpone(number, term, self.member, self.now);
        }
        for &number in new {
            for id in self.open.remove(number) {
                self.answers.push(Effect::Refuse { id, why: Error::TooManyRequests });
            }
        }
    }

    /// Sends the leader one new batch, and the open ones that were not sent to it yet, or were sent long ago.
    pub(crate) fn forward(&mut self, term: Term, leader: MemberId, effects: &mut Vec<Effect>) {
        if self.open.has_bytes_left() {
            self.open_batch(Source::Clients, usize::MAX);
        }

        for batch in self.open.send_due(term, leader, self.now) {
            effects.push(Effect::Forward { to: leader, batch });
        }
    }

    /// Packs waiting commands into a new open batch. Returns `None` if none wait, or if too many batches are open.
    fn open_batch(&mut self, source: Source, bytes_max: usize) -> Option<OwnBatch> {
        if !self.open.has_numbers_left() {
            return None;
        }

        let (queue, only_in_term) = match source {
            Source::Clients => (&mut self.client_commands, None),
            Source::Leader(term) => (&mut self.own_commands, Some(term)),
        };
        let oldest_arrival = queue.oldest_arrival()?;
        let commands = queue.take_batch(bytes_max.min(self.batch_bytes_max));

        let number = self.open.next_number();
        let command_ids = commands.iter().map(|command| command.id).collect();
        let batch = Batch { member: self.member.0, boot: self.boot, number, wall_ms: self.wall_ms, commands };
        let data = command::encode(&batch);

        self.open.push(data.clone(), command_ids, oldest_arrival, only_in_term);
        Some(OwnBatch { number, data })
    }

    /// Stops tracking the batches of these committed entries. Apply will answer their commands.
    pub(crate) fn committed(&mut self, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            let Some(id) = command::peek(&entry.data) else { continue };
            self.forwarded.forget(&id);
            if id.member == self.member.0 && id.boot == self.boot {
                self.open.remove(id.number);
            }
        }
    }

    /// Moves the answers to commands and batches to `effects`.
    pub(crate) fn settle(&mut self, effects: &mut Vec<Effect>) {
        effects.append(&mut self.answers);
    }

    /// Whether answers wait for the next settle.
    pub(crate) fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    /// Whether [`Proposals::take_for_log`] has a batch for this leader of `term`.
    pub(crate) fn can_append(&self, term: Term) -> bool {
        let has_commands = !self.client_commands.is_empty() || !self.own_commands.is_empty();
        let can_open_batch = has_commands && self.open.has_numbers_left();
        self.forwarded.is_waiting() || can_open_batch || self.open.has_due_to_append(term, self.member, self.now)
    }

    /// Whether [`Proposals::forward`] would make or send a batch.
    pub(crate) fn can_forward(&self, term: Term, leader: MemberId) -> bool {
        let can_open_batch =
            !self.client_commands.is_empty() && self.open.has_numbers_left() && self.open.has_bytes_left();
        can_open_batch || self.open.has_due_to_send(term, leader, self.now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_proto::mechipb::command::Request;

    const ME: MemberId = MemberId(1);
    const OTHER: MemberId = MemberId(2);

    fn proposals() -> Proposals {
        Proposals::new(ME, 1, 7_000)
    }

    fn command(id: u64) -> Command {
        Command { id, request: Some(Request::LeaseExpire(Default::default())), ..Default::default() }
    }

    fn settled(proposals: &mut Proposals) -> Vec<String> {
        let mut effects = Vec::new();
        proposals.settle(&mut effects);
        effects.iter().map(|effect| format!("{effect:?}")).collect()
    }

    fn forward(proposals: &mut Proposals, term: Term) -> usize {
        let mut effects = Vec::new();
        proposals.set_leader(Leader::Other(term, OTHER));
        proposals.forward(term, OTHER, &mut effects);
        effects.len()
    }

    #[test]
    fn own_commands_end_with_their_term_and_clients_commands_go_to_the_next_leader() {
        let mut proposals = proposals();
        proposals.set_leader(Leader::Own(4));
        proposals.offer(command(OWN_COMMAND_ID_BASE + 1));
        proposals.offer(command(1));
        let taken = proposals.take_for_log(4, u64::MAX);
        assert_eq!(taken.data.len(), 2, "own commands have a batch of their own");
        proposals.appended(&taken, 4);
        proposals.offer(command(OWN_COMMAND_ID_BASE + 2));
        assert_eq!(forward(&mut proposals, 5), 1);
        let settled = settled(&mut proposals);
        assert!(settled[0].starts_with("Refuse { id: 9223372036854775810"), "{settled:?}");
        assert!(settled[1].starts_with("Unknown { id: 9223372036854775809"), "{settled:?}");
        assert_eq!(settled.len(), 2);
    }

    #[test]
    fn a_full_log_refuses_new_commands_and_keeps_sent_batches() {
        let mut proposals = proposals();
        proposals.offer(command(1));
        assert_eq!(forward(&mut proposals, 3), 1);
        proposals.offer(command(2));
        proposals.set_leader(Leader::Own(4));
        proposals.forwarded(OTHER, command::encode(&Batch { member: 2, boot: 1, number: 1, ..Default::default() }));
        let taken = proposals.take_for_log(4, u64::MAX);
        assert_eq!(taken.data.len(), 3);
        proposals.not_appended(&taken, 4);
        let settled = settled(&mut proposals);
        assert!(settled.len() == 1 && settled[0].starts_with("Refuse { id: 2"), "{settled:?}");
        assert!(!proposals.can_append(4) && !proposals.has_answers(), "it is tried again later");
        proposals.tick(MonoMillis(crate::limits::FORWARD_RESEND_MS), 0, Leader::Own(4));
        assert_eq!(proposals.take_for_log(4, u64::MAX).data.len(), 1);
    }

    #[test]
    fn a_leader_refuses_a_batch_of_a_wrong_author_or_without_one() {
        let mut proposals = proposals();
        proposals.forwarded(OTHER, Bytes::new());
        assert_eq!(settled(&mut proposals), [""; 0]);
        proposals.set_leader(Leader::Own(4));
        proposals
            .forwarded(MemberId(3), command::encode(&Batch { member: 2, boot: 1, number: 1, ..Default::default() }));
        proposals.forwarded(OTHER, Bytes::new());
        proposals.forwarded(OTHER, vec![1, 2, 3].into());
        assert!(proposals.take_for_log(4, u64::MAX).data.is_empty());
        assert_eq!(
            settled(&mut proposals),
            [
                r#"RefuseBatch { to: MemberId(3), boot: 1, number: 1, why: "member 2 made it" }"#,
                r#"RefuseBatch { to: MemberId(2), boot: 0, number: 0, why: "it does not begin as a batch does" }"#,
                r#"RefuseBatch { to: MemberId(2), boot: 0, number: 0, why: "it does not begin as a batch does" }"#,
            ]
        );
    }

    #[test]
    fn with_room_for_one_batch_the_clients_of_the_leader_and_of_a_follower_take_turns() {
        let mut proposals = proposals();
        proposals.set_leader(Leader::Own(4));
        for number in 1..=2 {
            proposals.offer(command(number));
            proposals.forwarded(OTHER, command::encode(&Batch { member: 2, boot: 1, number, ..Default::default() }));
        }

        let mut authors = Vec::new();
        for _ in 0..4 {
            let taken = proposals.take_for_log(4, 1);
            proposals.appended(&taken, 4);
            assert_eq!(taken.data.len(), 1);
            authors.push(MemberId(command::peek(&taken.data[0]).expect("a batch").member));
        }
        assert_eq!(authors, [OTHER, ME, OTHER, ME]);
    }

    #[test]
    fn a_refused_batch_is_given_up() {
        let mut proposals = proposals();
        proposals.offer(command(1));
        assert_eq!(forward(&mut proposals, 3), 1);
        proposals.batch_refused(2, 1);
        proposals.batch_refused(1, 2);
        assert_eq!(settled(&mut proposals), [""; 0], "of another boot, or of no batch");
        proposals.batch_refused(1, 1);
        assert_eq!(settled(&mut proposals), ["Unknown { id: 1, why: BatchRefused }"]);
        assert_eq!(forward(&mut proposals, 4), 0);
    }

    #[test]
    fn a_committed_batch_is_not_sent_again() {
        let mut proposals = proposals();
        proposals.offer(command(1));
        assert_eq!(forward(&mut proposals, 3), 1);
        assert_eq!(forward(&mut proposals, 4), 1);
        let data = command::encode(&Batch { member: 1, boot: 1, number: 1, ..Default::default() });
        proposals.committed(&[Entry { index: 9, term: 4, data, ..Default::default() }]);
        assert_eq!(forward(&mut proposals, 5), 0);
    }
}
