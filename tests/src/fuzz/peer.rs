//! One member of three that receives arbitrary messages of the others and must not panic.

use super::parts::split;
use bytes::Bytes;
use mechi_core::apply::state::State;
use mechi_core::apply::{AnswerTo, Outcomes, apply};
use mechi_core::effect::{Effect, RoleKind};
use mechi_core::input::Input;
use mechi_core::member::{Member, MemberConfig};
use mechi_core::membership::Configuration;
use mechi_core::raft::ReplicaConfig;
use mechi_core::store::AllInMemory;
use mechi_core::types::entry::Entry;
use mechi_core::types::{Index, MemberId, MonoMillis};
use mechi_core::wal::record::Record;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{Command, command::Request};
use mechi_proto::mechipeerpb::PeerMessage;
use mechi_proto::mechipeerpb::peer_message::Message;
use prost::Message as _;
use std::collections::VecDeque;

/// The largest number of messages in one input.
const MESSAGES_MAX: usize = 16;

/// The flag that sends the messages to the leader and not to a follower.
pub(super) const LEADER: u8 = 1;

/// Milliseconds of a tick, and of the time after the messages.
const TICK_MS: u64 = 100;
const AFTER_MS: u64 = 3_000;

/// The largest number of ticks until a leader is elected.
const ELECTION_TICKS_MAX: usize = 500;

/// Sends the input's parts, each a `PeerMessage`, to a member of a cluster that has elected a leader and written some
/// keys.
///
/// Skips the two kinds of messages at which raft ends the process on purpose, since acknowledged entries would be lost:
/// a heartbeat that commits entries that the member does not have, and entries that contradict committed ones.
pub fn peer(input: &[u8]) {
    let input = split(input, MESSAGES_MAX);
    let messages: Vec<PeerMessage> = input.parts.iter().filter_map(|part| PeerMessage::decode(*part).ok()).collect();
    if messages.is_empty() {
        return;
    }
    let mut trio = Trio::elected();
    let told = if input.flags & LEADER != 0 { trio.leader() } else { trio.follower() };
    let from = if told == 0 { 1 } else { 0 };
    let one = &mut trio.members[told];
    for message in messages.into_iter().filter_map(|message| message.message) {
        if !one.tell(MemberId(from as u64 + 1), message) {
            return;
        }
    }
    let until = one.now + AFTER_MS;
    while one.now < until && one.tick() {}
}

/// Three members whose disks and state machines complete every request at once.
pub(super) struct Trio {
    members: Vec<One>,
    on_the_way: VecDeque<(MemberId, MemberId, Message)>,
    /// Undelivered messages with their receivers.
    pub(super) said: Vec<(MemberId, PeerMessage)>,
}

impl Trio {
    /// Elects a leader and writes three keys.
    pub(super) fn elected() -> Self {
        let members = (1..=3).map(One::new).collect();
        let mut trio = Self { members, on_the_way: VecDeque::new(), said: Vec::new() };
        for _ in 0..ELECTION_TICKS_MAX {
            trio.tick();
            if trio.members.iter().any(|one| one.member_leads()) {
                break;
            }
        }
        let leader = trio.leader();
        for n in 0..3u64 {
            let put = pb::PutRequest { key: vec![b'a' + n as u8].into(), value: "v".into(), ..Default::default() };
            let command = Command { id: n + 1, request: Some(Request::Put(put)), ..Default::default() };
            // One of them through a follower, which forwards its batch.
            let at = if n == 1 { trio.follower() } else { leader };
            trio.members[at].feed(Input::Propose(command));
            (0..3).for_each(|_| trio.tick());
        }
        trio
    }

    pub(super) fn leader(&self) -> usize {
        self.members.iter().position(One::member_leads).expect("one of three leads within the bound")
    }

    fn follower(&self) -> usize {
        (self.leader() + 1) % 3
    }

    fn tick(&mut self) {
        for n in 0..3 {
            assert!(self.members[n].tick(), "members that tell the truth go on");
            self.collect(n);
        }
        while let Some((from, to, message)) = self.on_the_way.pop_front() {
            let n = to.0 as usize - 1;
            assert!(self.members[n].tell(from, message), "members that tell the truth go on");
            self.collect(n);
        }
    }

    fn collect(&mut self, n: usize) {
        let from = MemberId(n as u64 + 1);
        for (to, message) in self.members[n].sent.drain(..) {
            self.said.push((to, PeerMessage { message: Some(message.clone()) }));
            self.on_the_way.push_back((from, to, message));
        }
    }
}

struct One {
    member: Member,
    state: State,
    now: u64,
    last: Index,
    commit: Index,
    leads: bool,
    /// Whether another member has sent it entries; those come from a leader and are trusted.
    follows: bool,
    sent: Vec<(MemberId, Message)>,
}

impl One {
    fn new(id: u64) -> Self {
        let conf = Configuration::founding((1..=3).map(MemberId));
        let config =
            MemberConfig { feature_level: 0, ..MemberConfig::empty(ReplicaConfig::new(MemberId(id), conf, TICK_MS)) };
        let mut state = State::empty();
        state.init_voters((1..=3).map(MemberId));
        let member = Member::new(config).expect("an empty log contradicts nothing");
        Self { member, state, now: 1_000, last: 0, commit: 0, leads: false, follows: false, sent: Vec::new() }
    }

    fn member_leads(&self) -> bool {
        self.leads
    }

    /// Advances time by a tick; returns whether the member still runs.
    fn tick(&mut self) -> bool {
        self.now += TICK_MS;
        self.feed(Input::Tick { wall_ms: self.now as i64 })
    }

    /// Passes on a message of another member, as its connection does.
    fn tell(&mut self, from: MemberId, message: Message) -> bool {
        match message {
            Message::Raft(message) if self.is_alarming(&message) => true,
            Message::Raft(message) => {
                self.follows |= Fields::read(&message).is_none_or(|fields| fields.kind == APPEND);
                self.feed(Input::Peer(message))
            }
            Message::Batch(batch) => self.feed(Input::Forwarded { from, batch }),
            Message::Digest(digest) => self.feed(Input::Digest { from, index: digest.index, chain: digest.chain }),
            Message::Refused(refused) => self.feed(Input::BatchRefused { boot: refused.boot, number: refused.number }),
            // Handled by the server alone.
            Message::Offer(_) | Message::Taken(_) => true,
        }
    }

    fn is_alarming(&self, message: &Bytes) -> bool {
        let Some(fields) = Fields::read(message) else { return false };
        match fields.kind {
            HEARTBEAT => fields.commit > self.last,
            APPEND => fields.entries.iter().any(|entry| entry.index <= self.commit),
            _ => false,
        }
    }

    /// Passes an input on and carries out its effects. Returns false if an entry cannot be applied, which stops a
    /// member.
    fn feed(&mut self, input: Input) -> bool {
        self.member.feed(MonoMillis(self.now), input);
        loop {
            let mut effects = Vec::new();
            let more = self.member.settle(&mut effects);
            let idle = !more && effects.is_empty();
            for effect in effects {
                if !self.perform(effect) {
                    return false;
                }
            }
            if idle {
                return true;
            }
        }
    }

    fn perform(&mut self, effect: Effect) -> bool {
        match effect {
            Effect::Persist { ticket, records, sync } => {
                for record in &records {
                    match record {
                        Record::Entry(entry) => self.last = entry.index,
                        Record::HardState(state) => self.commit = self.commit.max(state.commit),
                        _ => {}
                    }
                }
                if sync {
                    self.member.feed(MonoMillis(self.now), Input::Persisted(ticket));
                }
            }
            Effect::Apply(entries) => return self.apply(&entries),
            Effect::Send { to, message, .. } => self.sent.push((to, Message::Raft(message))),
            Effect::Forward { to, batch } => self.sent.push((to, Message::Batch(batch))),
            Effect::Role(role) => self.leads = role.kind == RoleKind::Leader && role.settled,
            _ => {}
        }
        true
    }

    fn apply(&mut self, entries: &[Entry]) -> bool {
        let Some(last) = entries.last() else { return true };
        self.commit = self.commit.max(last.index);
        let mut out = Outcomes::default();
        let answer = AnswerTo { member: 0, boot: 0 };
        for entry in entries {
            if let Err(error) = apply(&mut self.state, entry, answer, &AllInMemory, &mut out) {
                assert!(self.follows, "a leader has let in what stops every member: {error}");
                return false;
            }
        }
        let (lease_events, digests, conf_changes) = (out.lease_events, out.digests, out.conf_changes);
        self.member
            .feed(MonoMillis(self.now), Input::Applied { index: last.index, lease_events, digests, conf_changes });
        true
    }
}

/// `eraftpb.MessageType`s.
const APPEND: u64 = 3;
const HEARTBEAT: u64 = 8;

/// The fields of a raft message that decide whether it is skipped.
#[derive(prost::Message)]
struct Fields {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(message, repeated, tag = "7")]
    entries: Vec<EntryFields>,
    #[prost(uint64, tag = "8")]
    commit: u64,
}

#[derive(prost::Message)]
struct EntryFields {
    #[prost(uint64, tag = "3")]
    index: u64,
}

impl Fields {
    fn read(message: &[u8]) -> Option<Self> {
        prost::Message::decode(message).ok()
    }
}
