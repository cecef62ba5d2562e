//! From waiting commands to batches, and from batches to the log. Each settle makes one new batch at most. Its author
//! keeps it, and sends it to each new leader, until its fate is known.
//!
//! A batch may reach the log more than once, through several leaders or through one that received it twice. Apply takes
//! each number once ([`crate::apply::dedupe`]). So a batch is sent again unchanged, under its own number, and a command
//! is refused, which means "nothing changed", only if it was never in a batch.
mod admit;
mod forwarded;
mod open;

use crate::command::{self, BatchId};
use crate::effect::Effect;
use crate::entry::{Entry, EntryKind};
use crate::limits::PENDING_REQUESTS_MAX;
use crate::outcome::Error;
use crate::types::{MemberId, MonoMillis, Term};
use admit::Queue;
use bytes::Bytes;
use forwarded::Forwarded;
use mechi_proto::mechipb::{Batch, Command};
use open::Open;

/// Ids of the leader's own commands begin here; clients' ids count up from 1.
///
/// Own commands expire leases or make checkpoints, and are valid only in the leader's term: a checkpoint that reached
/// the log through the next leader could end a lease that was renewed meanwhile.
pub(crate) const OWN_COMMANDS: u64 = 1 << 63;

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

/// The commands of this member until their fate is known, and the batches that other members forward to it.
pub(crate) struct Proposals {
    member: MemberId,
    boot: u64,
    timeout_ms: u64,
    now: MonoMillis,
    /// The wall clock at the last tick, in milliseconds since 1970.
    wall_ms: i64,
    clients: Queue,
    /// The leader's own commands.
    own: Queue,
    /// The term in which this member leads, as of the last [`Proposals::lead`].
    leads: Option<Term>,
    open: Open,
    forwarded: Forwarded,
    answers: Vec<Effect>,
}

/// The batches that this leader appends in one settle.
#[derive(Default)]
pub(crate) struct ForLog {
    /// The data of their entries.
    pub(crate) data: Vec<Bytes>,
    /// The numbers of own batches; those from `fresh` on are new.
    own: Vec<u64>,
    fresh: usize,
    others: Vec<BatchId>,
}

impl ForLog {
    /// The other members that have forwarded some of the batches.
    pub(crate) fn forwarders(&self) -> impl Iterator<Item = MemberId> {
        self.others.iter().map(|id| MemberId(id.member))
    }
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
            clients: Queue::default(),
            own: Queue::default(),
            leads: None,
            open: Open::default(),
            forwarded: Forwarded::default(),
            answers: Vec::new(),
        }
    }

    /// Takes the time from which the next commands count as waiting.
    pub(crate) fn set_time(&mut self, now: MonoMillis) {
        self.now = self.now.max(now);
    }

    /// Takes the time for the next batches.
    pub(crate) fn set_wall_clock(&mut self, wall_ms: i64) {
        self.wall_ms = wall_ms;
    }

    /// Takes the time, and gives up overdue commands.
    pub(crate) fn tick(&mut self, now: MonoMillis, wall_ms: i64, leader: Leader) {
        self.set_time(now);
        self.wall_ms = wall_ms;
        let why = if leader == Leader::None { Error::NoLeader } else { Error::Timeout };
        for id in self.clients.overdue(self.now, self.timeout_ms) {
            self.answers.push(Effect::Refuse { id, why: why.clone() });
        }
        for id in self.open.overdue(self.now, self.timeout_ms) {
            self.answers.push(Effect::Unknown { id, why: Error::Timeout });
        }
    }

    /// Queues a command; above a bound it is refused with `too many requests`.
    pub(crate) fn offer(&mut self, command: Command) {
        let id = command.id;
        let queue = if id >= OWN_COMMANDS { &mut self.own } else { &mut self.clients };
        let full = queue.len() + self.open.commands() >= PENDING_REQUESTS_MAX;
        if full || !queue.push(command, self.now) {
            self.answers.push(Effect::Refuse { id, why: Error::TooManyRequests });
        }
    }

    /// Takes in a batch that another member asks this leader to append. A batch that could not be applied is refused:
    /// it is decoded here for this check alone, since apply decodes it only after its commit. A known batch, and one
    /// without room, is dropped before that.
    pub(crate) fn forwarded(&mut self, from: MemberId, batch: Bytes) {
        let id = command::peek(&batch).unwrap_or_default();
        if !self.forwarded.wants(&id, batch.len()) {
            return;
        }
        match command::check_foreign(&batch, from) {
            Ok(commands) => self.forwarded.offer(id, batch, commands),
            Err(unfit) => {
                let BatchId { boot, number, .. } = id;
                self.answers.push(Effect::RefuseBatch { to: from, boot, number, why: unfit.to_string() });
            }
        }
    }

    /// Gives up a batch that a leader has refused. Its outcome is unknown, since an earlier leader may have appended
    /// it. It is not sent again: the next leader would most likely refuse it too.
    pub(crate) fn batch_refused(&mut self, boot: u64, number: u64) {
        if boot == self.boot {
            let given_up = self.open.remove(number);
            self.answers.extend(given_up.into_iter().map(|id| Effect::Unknown { id, why: Error::BatchRefused }));
        }
    }

    /// Takes the current leader, and gives up what is valid only in a term that this member no longer leads.
    pub(crate) fn lead(&mut self, leader: Leader) {
        let leads = match leader {
            Leader::Own(term) | Leader::Leaving(term) => Some(term),
            Leader::Other(..) | Leader::None => None,
        };
        self.forwarded.lead(leads);
        if leads.is_none() {
            let refused = self.own.drain().map(|command| Effect::Refuse { id: command.id, why: Error::NotLeader });
            self.answers.extend(refused);
        }
        if self.leads != leads {
            self.leads = leads;
            let lost = self.open.unbind(leads);
            self.answers.extend(lost.into_iter().map(|id| Effect::Unknown { id, why: Error::LeaderChanged }));
        }
    }

    /// Commands of clients that wait to be appended or sent.
    pub(crate) fn waiting_commands(&self) -> usize {
        self.clients.len() + self.forwarded.commands()
    }

    /// Bytes that wait to be appended or sent.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.clients.bytes() + self.forwarded.bytes()
    }

    /// Takes the batches that this leader appends now: own ones that its log lacks, those of other members, and a new
    /// one.
    pub(crate) fn for_log(&mut self, term: Term) -> ForLog {
        let mut taken = ForLog::default();
        for (number, data) in self.open.append(term, self.member, self.now) {
            taken.own.push(number);
            taken.data.push(data);
        }
        for (id, data) in self.forwarded.take() {
            taken.others.push(id);
            taken.data.push(data);
        }
        taken.fresh = taken.own.len();
        for bound in [Some(term), None] {
            if let Some((number, data)) = self.open_next(bound) {
                taken.own.push(number);
                taken.data.push(data);
            }
        }
        taken
    }

    /// Records that the batches of `taken` are in this leader's log.
    pub(crate) fn appended(&mut self, taken: &ForLog, term: Term) {
        for number in &taken.own {
            self.open.appended(*number, term, self.member, None);
        }
    }

    /// None of these batches was appended: too many bytes are uncommitted. New ones are refused. Known ones are tried
    /// again later, by this member and by the other authors.
    pub(crate) fn refused(&mut self, taken: &ForLog, term: Term) {
        for id in &taken.others {
            self.forwarded.forget(id);
        }
        let (known, fresh) = taken.own.split_at(taken.fresh);
        for number in known {
            self.open.appended(*number, term, self.member, Some(self.now));
        }
        for number in fresh {
            let refused = self.open.remove(*number);
            self.answers.extend(refused.into_iter().map(|id| Effect::Refuse { id, why: Error::TooManyRequests }));
        }
    }

    /// Sends the leader one new batch, and those that it has not received, or received long ago.
    pub(crate) fn forward(&mut self, term: Term, leader: MemberId, effects: &mut Vec<Effect>) {
        if self.open.has_way() {
            self.open_next(None);
        }
        let batches = self.open.ask(term, leader, self.now);
        effects.extend(batches.into_iter().map(|batch| Effect::Forward { to: leader, batch }));
    }

    /// Makes a batch of waiting commands.
    fn open_next(&mut self, bound: Option<Term>) -> Option<(u64, Bytes)> {
        let queue = if bound.is_some() { &mut self.own } else { &mut self.clients };
        if !self.open.has_room() {
            return None;
        }
        let (commands, since) = queue.take_batch()?;
        let number = self.open.next_number();
        let ids = commands.iter().map(|command| command.id).collect();
        let batch = Batch { member: self.member.0, boot: self.boot, number, wall_ms: self.wall_ms, commands };
        let data = command::encode(&batch);
        self.open.push(data.clone(), ids, since, bound);
        Some((number, data))
    }

    /// These entries are committed, and so the fate of their batches is known.
    pub(crate) fn committed(&mut self, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            let Some(id) = command::peek(&entry.data) else { continue };
            self.forwarded.forget(&id);
            if (id.member, id.boot) == (self.member.0, self.boot) {
                self.open.remove(id.number);
            }
        }
    }

    /// Moves the answers to commands and batches to `effects`.
    pub(crate) fn settle(&mut self, effects: &mut Vec<Effect>) {
        effects.append(&mut self.answers);
    }

    /// Whether another settle would do something; a leader that `gathers` appends nothing now.
    pub(crate) fn is_unsettled(&self, leader: Leader, gathers: bool) -> bool {
        let work = match leader {
            Leader::Own(_) if gathers => false,
            Leader::Own(term) => {
                let waits = self.clients.len() + self.own.len() > 0;
                self.forwarded.is_waiting()
                    || waits && self.open.has_room()
                    || self.open.wants_append(term, self.member, self.now)
            }
            Leader::Other(term, leader) => {
                let waits = self.clients.len() > 0;
                waits && self.open.has_room() && self.open.has_way() || self.open.wants(term, leader, self.now)
            }
            Leader::Leaving(_) | Leader::None => false,
        };
        work || !self.answers.is_empty()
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
        proposals.lead(Leader::Other(term, OTHER));
        proposals.forward(term, OTHER, &mut effects);
        effects.len()
    }

    #[test]
    fn own_commands_end_with_their_term_and_clients_commands_go_to_the_next_leader() {
        let mut proposals = proposals();
        proposals.lead(Leader::Own(4));
        proposals.offer(command(OWN_COMMANDS + 1));
        proposals.offer(command(1));
        let taken = proposals.for_log(4);
        assert_eq!(taken.data.len(), 2, "own commands have a batch of their own");
        proposals.appended(&taken, 4);
        proposals.offer(command(OWN_COMMANDS + 2));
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
        proposals.lead(Leader::Own(4));
        proposals.forwarded(OTHER, command::encode(&Batch { member: 2, boot: 1, number: 1, ..Default::default() }));
        let taken = proposals.for_log(4);
        assert_eq!(taken.data.len(), 3);
        proposals.refused(&taken, 4);
        let settled = settled(&mut proposals);
        assert!(settled.len() == 1 && settled[0].starts_with("Refuse { id: 2"), "{settled:?}");
        assert!(!proposals.is_unsettled(Leader::Own(4), false), "it is tried again later");
        proposals.tick(MonoMillis(crate::limits::FORWARD_RESEND_MS), 0, Leader::Own(4));
        assert_eq!(proposals.for_log(4).data.len(), 1);
    }

    #[test]
    fn a_leader_refuses_a_batch_of_a_wrong_author_or_without_one() {
        let mut proposals = proposals();
        proposals.forwarded(OTHER, Bytes::new());
        assert_eq!(settled(&mut proposals), [""; 0]);
        proposals.lead(Leader::Own(4));
        proposals
            .forwarded(MemberId(3), command::encode(&Batch { member: 2, boot: 1, number: 1, ..Default::default() }));
        proposals.forwarded(OTHER, Bytes::new());
        proposals.forwarded(OTHER, vec![1, 2, 3].into());
        assert!(proposals.for_log(4).data.is_empty());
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
