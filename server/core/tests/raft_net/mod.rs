//! Several replicas in one thread, with a network, disks and state machines that the test drives step by step.

use mechi_core::command::{decode, encode};
use mechi_core::effect::{Answer, Effect, RoleKind};
use mechi_core::input::{Fill, Room};
use mechi_core::input::{Ticket, Token};
use mechi_core::member::replica::Replica;
use mechi_core::membership::{AppliedChange, ConfChange, Configuration, Step};
use mechi_core::raft::ReplicaConfig;
use mechi_core::raft::decode_change;
use mechi_core::types::entry::LogTail;
use mechi_core::types::entry::{Entry, HardState};
use mechi_core::types::{Index, MemberId, MonoMillis, Term};
use mechi_core::wal::record::Record;
use mechi_proto::etcdserverpb::PutRequest;
use mechi_proto::mechipb::{Command, command::Request};
use protobuf::Message as _;
use raft::eraftpb::Message;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;

/// Milliseconds per raft tick; an election timeout is ten ticks.
pub(crate) const TICK_MS: u64 = 100;

/// One member with its simulated disk and state machine.
pub(crate) struct Member {
    replica: Replica,
    /// Handed out and not yet durable.
    writes: VecDeque<(Ticket, Vec<Record>, bool)>,
    /// What survives a crash.
    disk: Vec<Record>,
    /// Handed out and not yet applied.
    committed: VecDeque<Entry>,
    pub(crate) applied: Index,
    /// The data in the entries that it has applied since its start.
    pub(crate) applied_bytes: u64,
    /// The configuration as it is applied.
    conf: Configuration,
    boot: u64,
    /// The snapshot that it started from: index and term.
    base: (Index, Term),
    /// Its disk finishes nothing.
    stalled: bool,
    /// Whether it has stepped out.
    #[allow(dead_code, reason = "only some tests ask")]
    pub(crate) is_out: bool,
}

/// The cluster under test.
pub(crate) struct Net {
    seed: u64,
    linger_ms: u64,
    now: MonoMillis,
    pub(crate) members: BTreeMap<u64, Member>,
    /// The member that has led in each term.
    pub(crate) leaders: BTreeMap<Term, u64>,
    /// In flight, oldest first: (from, to, bytes).
    pub(crate) flight: VecDeque<(u64, u64, bytes::Bytes)>,
    /// Batches on their way to a leader: (from, to, bytes).
    pub(crate) forwarded: VecDeque<(u64, u64, bytes::Bytes)>,
    /// Refusals of forwarded batches on their way back: (to, boot, number).
    refused: Vec<(u64, u64, u64)>,
    isolated: BTreeSet<u64>,
    /// The members that avoid leadership from their next start on.
    avoiders: BTreeSet<u64>,
    /// Saved copies of members' disks, each with the boot counter at that time.
    kept: BTreeMap<u64, (Vec<Record>, u64)>,
    /// The configuration at each index at which a member applied a change, as a snapshot would hold it.
    confs: BTreeMap<Index, Configuration>,
    commands: u64,
    reads: u64,
    /// Every effect since the last [`Net::take_text`].
    text: String,
    /// Whether messages and writes are part of the text.
    pub(crate) verbose: bool,
}

impl Net {
    pub(crate) fn new(count: u64, seed: u64) -> Self {
        Self::lingering(count, seed, 0)
    }

    pub(crate) fn lingering(count: u64, seed: u64, linger_ms: u64) -> Self {
        let mut net = Self {
            seed,
            linger_ms,
            now: MonoMillis(1_000),
            members: BTreeMap::new(),
            leaders: BTreeMap::new(),
            flight: VecDeque::new(),
            forwarded: VecDeque::new(),
            refused: Vec::new(),
            isolated: BTreeSet::new(),
            avoiders: BTreeSet::new(),
            kept: BTreeMap::new(),
            confs: BTreeMap::from([(0, Configuration::founding((1..=count).map(MemberId)))]),
            commands: 0,
            reads: 0,
            text: String::new(),
            verbose: true,
        };
        for id in 1..=count {
            let member = net.start(id, Vec::new(), 1, (0, 0));
            net.members.insert(id, member);
        }
        net
    }

    fn start(&self, id: u64, disk: Vec<Record>, boot: u64, base: (Index, Term)) -> Member {
        let mut tail = read_tail(&disk, base);
        let conf = self.confs.range(..=base.0).next_back().expect("the first stands at 0").1.clone();
        let (seed, linger_ms) = (self.seed, self.linger_ms);
        let config = ReplicaConfig { boot, seed, linger_ms, ..ReplicaConfig::new(MemberId(id), conf.clone(), TICK_MS) };
        let config = ReplicaConfig { avoids_leadership: self.avoiders.contains(&id), ..config };
        tail.hard_state.commit = tail.hard_state.commit.max(base.0);
        let mut replica = Replica::new(config, tail, base.0).expect("a disk that was written in order");
        replica.tick(self.now, 0);
        Member {
            replica,
            writes: VecDeque::new(),
            disk,
            committed: VecDeque::new(),
            applied: base.0,
            applied_bytes: 0,
            conf,
            boot,
            base,
            stalled: false,
            is_out: false,
        }
    }

    /// Ends a member's process and starts it from what was durable; what it had applied is gone.
    pub(crate) fn crash(&mut self, id: u64) {
        let old = self.members.remove(&id).expect("a member of this cluster");
        self.flight.retain(|(from, to, _)| *from != id && *to != id);
        self.forwarded.retain(|(from, to, _)| *from != id && *to != id);
        let member = self.start(id, old.disk, old.boot + 1, old.base);
        self.members.insert(id, member);
    }

    /// Restarts a member with or without `--avoid-leadership`.
    pub(crate) fn restart_avoiding(&mut self, id: u64, avoids: bool) {
        if avoids {
            self.avoiders.insert(id);
        } else {
            self.avoiders.remove(&id);
        }
        self.crash(id);
    }

    /// Saves a copy of a member's disk.
    pub(crate) fn keep(&mut self, id: u64) {
        let member = &self.members[&id];
        self.kept.insert(id, (member.disk.clone(), member.boot));
    }

    /// Ends a member's process, restores the saved copy of its disk, and starts it.
    pub(crate) fn put_back(&mut self, id: u64) {
        self.crash(id);
        let (disk, boot) = self.kept[&id].clone();
        let member = self.start(id, disk, boot + 1, (0, 0));
        self.members.insert(id, member);
    }

    /// Stops a member and starts it from a snapshot that it has fetched; its log begins there.
    pub(crate) fn install(&mut self, id: u64, index: Index, term: Term) {
        let old = self.members.remove(&id).expect("a member of this cluster");
        let disk = old.disk.into_iter().filter(|record| matches!(record, Record::HardState(_))).collect();
        let member = self.start(id, disk, old.boot + 1, (index, term));
        self.members.insert(id, member);
    }

    /// Tells a member that it has a new snapshot.
    pub(crate) fn snapshot_made(&mut self, id: u64, index: Index, term: Term) {
        self.replica(id).snapshot_made(index, term);
    }

    /// The entries that would survive a crash of a member.
    pub(crate) fn durable_log(&self, id: u64) -> Vec<Entry> {
        let member = &self.members[&id];
        read_tail(&member.disk, member.base).entries
    }

    /// Lets a member's keeper report its `room`.
    pub(crate) fn report_room(&mut self, id: u64, room: Room) {
        self.replica(id).set_room(room);
    }

    /// Lets a member's keeper report how full it is.
    pub(crate) fn set_fill(&mut self, id: u64, fill: Fill) {
        self.replica(id).set_room(Room { fill, ..Room::default() });
    }

    /// Tells a member what became of a snapshot that it offered.
    pub(crate) fn snapshot_sent(&mut self, id: u64, to: u64, ok: bool) {
        self.replica(id).snapshot_sent(MemberId(to), ok);
    }

    /// Ends a member's process: nothing goes in or out, and all others see its connections break.
    pub(crate) fn lose(&mut self, id: u64) {
        self.isolate(id);
        for other in self.members.keys().copied().filter(|other| *other != id).collect::<Vec<_>>() {
            self.replica(other).reset(MemberId(id));
        }
    }

    /// Lets a member see a connection to another one break.
    pub(crate) fn reset(&mut self, id: u64, peer: u64) {
        self.replica(id).reset(MemberId(peer));
    }

    /// Tells a member that no leader is to be expected.
    pub(crate) fn leaderless(&mut self, id: u64) {
        let now = self.now;
        self.replica(id).leaderless(now);
    }

    /// Stalls or resumes a member's disk.
    pub(crate) fn stall(&mut self, id: u64, stalled: bool) {
        self.members.get_mut(&id).expect("a member of this cluster").stalled = stalled;
    }

    /// Runs for `ms` milliseconds without faults, in steps of 1 ms: a message takes one step, and a write another.
    pub(crate) fn wait(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now = MonoMillis(self.now.0 + 1);
            for member in self.members.values_mut() {
                member.replica.tick(self.now, 0);
            }
            self.settle();
            self.deliver();
            for id in self.members.keys().copied().collect::<Vec<_>>() {
                self.persist(id, usize::MAX);
                self.apply(id);
            }
        }
    }

    pub(crate) fn take_text(&mut self) -> String {
        std::mem::take(&mut self.text)
    }

    pub(crate) fn tick(&mut self, ticks: u64, only: Option<u64>) {
        for _ in 0..ticks {
            self.now = MonoMillis(self.now.0 + TICK_MS);
            for (id, member) in &mut self.members {
                if only.is_none_or(|only| only == *id) {
                    member.replica.tick(self.now, 0);
                }
            }
        }
    }

    fn replica(&mut self, id: u64) -> &mut Replica {
        &mut self.members.get_mut(&id).expect("a member of this cluster").replica
    }

    /// Proposes a put; returns the command's id.
    pub(crate) fn put(&mut self, id: u64, value_bytes: usize) -> u64 {
        self.commands += 1;
        let put = PutRequest { key: "k".into(), value: vec![0; value_bytes].into(), ..Default::default() };
        let command = Command { id: self.commands, request: Some(Request::Put(put)), ..Default::default() };
        self.replica(id).propose(command);
        self.commands
    }

    /// Proposes a membership change; returns its id.
    pub(crate) fn configure(&mut self, id: u64, steps: Vec<Step>) -> u64 {
        self.commands += 1;
        let change = self.commands;
        self.replica(id).configure(change, &steps);
        change
    }

    pub(crate) fn read(&mut self, id: u64) -> u64 {
        self.reads += 1;
        let token = Token(self.reads);
        self.replica(id).read(token);
        token.0
    }

    pub(crate) fn transfer(&mut self, id: u64, to: u64) {
        self.replica(id).transfer(MemberId(to));
    }

    pub(crate) fn isolate(&mut self, id: u64) {
        self.isolated.insert(id);
        self.flight.retain(|(from, to, _)| *from != id && *to != id);
        self.forwarded.retain(|(from, to, _)| *from != id && *to != id);
    }

    pub(crate) fn heal(&mut self) {
        self.isolated.clear();
    }

    /// Settles every member until nothing is left; returns whether there were effects.
    pub(crate) fn settle(&mut self) -> bool {
        let mut any = false;
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            loop {
                let mut effects = Vec::new();
                let more = self.members.get_mut(&id).expect("just listed").replica.settle(&mut effects);
                let persists = effects.iter().filter(|effect| matches!(effect, Effect::Persist { .. })).count();
                assert!(persists <= 1, "at most one write per settle");
                any |= !effects.is_empty();
                for effect in effects {
                    self.perform(id, effect);
                }
                if !more {
                    break;
                }
            }
        }
        any
    }

    fn perform(&mut self, id: u64, effect: Effect) {
        let shown = show(&effect);
        let inner = matches!(effect, Effect::Send { .. } | Effect::Persist { .. } | Effect::ReadLog { .. });
        if self.verbose || !inner {
            writeln!(self.text, "{id}: {shown}").expect("a string takes any text");
        }
        let member = self.members.get_mut(&id).expect("an effect of a member");
        match effect {
            Effect::Send { to, .. } if self.isolated.contains(&id) || self.isolated.contains(&to.0) => {}
            Effect::Send { to, message, .. } => self.flight.push_back((id, to.0, message)),
            Effect::Forward { to, .. } if self.isolated.contains(&id) || self.isolated.contains(&to.0) => {}
            Effect::Forward { to, batch } => self.forwarded.push_back((id, to.0, batch)),
            Effect::RefuseBatch { to, boot, number, .. } => self.refused.push((to.0, boot, number)),
            Effect::Persist { ticket, records, sync } => member.writes.push_back((ticket, records, sync)),
            Effect::Apply(entries) => member.committed.extend(entries),
            Effect::ReadLog { to, wanted } => {
                let mut entries = read_tail(&member.disk, member.base).entries;
                entries.retain(|entry| (wanted.first..=wanted.last).contains(&entry.index));
                let mut bytes = 0;
                entries.retain(|entry| {
                    bytes += entry.data.len() as u64;
                    entry.index == wanted.first || bytes <= wanted.bytes_max
                });
                member.replica.log_read(to, wanted.first, entries);
            }
            Effect::SteppedOut(is_out) => member.is_out = is_out,
            Effect::Role(role) if role.kind == RoleKind::Leader => {
                self.leaders.insert(role.term, id);
            }
            _ => {}
        }
    }

    /// Makes a member's writes durable, at most `count` of those that need a sync; returns how many.
    pub(crate) fn persist(&mut self, id: u64, count: usize) -> usize {
        let member = self.members.get_mut(&id).expect("a member of this cluster");
        let count = if member.stalled { 0 } else { count };
        let mut durable = 0;
        while durable < count
            && let Some((ticket, records, sync)) = member.writes.pop_front()
        {
            member.disk.extend(records);
            if sync {
                member.replica.persisted(ticket);
                durable += 1;
            }
        }
        durable
    }

    /// Applies what a member was handed; returns how many entries.
    pub(crate) fn apply(&mut self, id: u64) -> usize {
        let member = self.members.get_mut(&id).expect("a member of this cluster");
        let count = member.committed.len();
        for entry in member.committed.drain(..) {
            assert_eq!(entry.index, member.applied + 1, "committed entries come in order, without gap or repeat");
            member.applied = entry.index;
            member.applied_bytes += entry.data.len() as u64;
            let mut conf_changes = Vec::new();
            if let Some(ConfChange { author, steps }) = decode_change(&entry).expect("a change") {
                member.conf = member.conf.after(&steps).expect("a leader proposes what fits");
                let known = self.confs.entry(entry.index).or_insert_with(|| member.conf.clone());
                assert_eq!(*known, member.conf, "the same configuration everywhere");
                writeln!(self.text, "{id}: {}", show_conf(&member.conf)).expect("a string takes any text");
                if (author.member, author.boot) == (id, member.boot) {
                    writeln!(self.text, "{id}: change {} is applied", author.id).expect("a string takes any text");
                }
                conf_changes.push(AppliedChange { index: entry.index, steps, now: member.conf.clone() });
            }
            member.replica.applied(entry.index, &conf_changes);
        }
        count
    }

    /// Corrupts the batches on their way to a leader, as a bug or an author of another version could.
    pub(crate) fn spoil(&mut self, how: &str) -> Result<(), String> {
        for (_, _, data) in &mut self.forwarded {
            let mut batch = decode(data).expect("a batch");
            match how {
                "author" => batch.member += 1,
                "command" => batch.commands[0].request = None,
                "key" => batch.commands[0].request = Some(Request::Put(PutRequest::default())),
                "end" | "number" => {}
                _ => return Err(format!("nothing is spoilt by {how}")),
            }
            let mut bytes = encode(&batch).to_vec();
            match how {
                "end" => bytes.truncate(bytes.len() - 1),
                // Repeat the number field with a different value.
                "number" => bytes.extend([3 << 3, 99]),
                _ => {}
            }
            *data = bytes.into();
        }
        Ok(())
    }

    /// Delivers the messages in flight; returns how many.
    pub(crate) fn deliver(&mut self) -> usize {
        let flight = std::mem::take(&mut self.flight);
        let forwarded = std::mem::take(&mut self.forwarded);
        let refused = std::mem::take(&mut self.refused);
        let count = flight.len() + forwarded.len() + refused.len();
        for (_, to, message) in flight {
            self.replica(to).peer(&message);
        }
        for (from, to, batch) in forwarded {
            self.replica(to).forwarded(MemberId(from), batch);
        }
        for (to, boot, number) in refused {
            self.replica(to).batch_refused(boot, number);
        }
        count
    }

    /// Delivers, persists, applies and settles until nothing moves.
    pub(crate) fn run(&mut self) {
        for _ in 0..1_000 {
            let mut moved = self.settle();
            moved |= self.deliver() > 0;
            for id in self.members.keys().copied().collect::<Vec<_>>() {
                moved |= self.persist(id, usize::MAX) > 0;
                moved |= self.apply(id) > 0;
            }
            if !moved {
                return;
            }
        }
        panic!("the cluster does not come to rest");
    }
}

/// The log that these records leave after the snapshot `base`.
fn read_tail(disk: &[Record], base: (Index, Term)) -> LogTail {
    let mut tail = LogTail { before: base, ..LogTail::default() };
    for record in disk {
        match record {
            Record::Entry(entry) => {
                tail.entries.retain(|kept| kept.index < entry.index);
                tail.entries.push(entry.clone());
            }
            Record::HardState(state) => tail.hard_state = *state,
            _ => {}
        }
    }
    tail
}

/// One effect on one line.
fn show(effect: &Effect) -> String {
    match effect {
        Effect::Persist { ticket, records, sync } => {
            let records: Vec<String> = records.iter().map(show_record).collect();
            let lazily = if *sync { "" } else { " lazily" };
            format!("persist #{}{lazily}: {}", ticket.0, records.join(", "))
        }
        Effect::Send { to, message, .. } => {
            let message = Message::parse_from_bytes(message).expect("raft's own message");
            let mut text = format!("send {to} {:?} term={}", message.get_msg_type(), message.term);
            if !message.entries.is_empty() {
                let places: Vec<String> =
                    message.entries.iter().map(|entry| format!("{}@{}", entry.index, entry.term)).collect();
                write!(text, " entries={}", places.join(",")).expect("a string takes any text");
            }
            if message.reject {
                text.push_str(" reject");
            }
            text
        }
        Effect::Apply(entries) => {
            format!("apply {}", entries.iter().map(show_entry).collect::<Vec<_>>().join(", "))
        }
        Effect::Forward { to, batch } => format!("forward {to} {}", show_batch(batch)),
        Effect::RefuseBatch { to, boot, number, why } => format!("refuse batch {to}/{boot}/{number}: {why}"),
        Effect::SlowDisk { to, own_ms, others_ms } => {
            format!("hand over to {to}: {own_ms} ms, the others {others_ms} ms")
        }
        Effect::LeaderLacks { committed } => format!("stop: the leader lacks entries up to {committed}"),
        Effect::SteppedOut(is_out) => if *is_out { "step out" } else { "return" }.to_owned(),
        Effect::ReadLog { to, wanted } => format!("read the WAL from {} for {to}", wanted.first),
        Effect::BuildSnapshot => "build a snapshot".to_owned(),
        Effect::SendSnapshot { to, index, term } => format!("offer {to} the snapshot {index}@{term}"),
        Effect::Answered { token, answer: Ok(Answer::ReadAt(at)) } => format!("serve read {} at {at}", token.0),
        Effect::Answered { token, answer: Err(why) } => format!("refuse read {}: {why}", token.0),
        Effect::Refuse { id, why } => format!("refuse command {id}: {why}"),
        Effect::Unknown { id, why } => format!("command {id} unknown: {why}"),
        Effect::Role(role) => {
            let leader = role.leader.map_or("none".to_owned(), |leader| leader.to_string());
            let settled = if role.settled { " settled" } else { "" };
            format!("role {:?} term={} leader={leader}{settled}", role.kind, role.term)
        }
        other => panic!("consensus alone asks for no {other:?}"),
    }
}

fn show_record(record: &Record) -> String {
    match record {
        Record::Entry(entry) => show_entry(entry),
        Record::HardState(HardState { term, vote, commit }) => format!("term={term} vote={vote} commit={commit}"),
        other => format!("{other:?}"),
    }
}

fn show_entry(entry: &Entry) -> String {
    let place = format!("{}@{}", entry.index, entry.term);
    if let Some(change) = decode_change(entry).expect("a change") {
        return format!("{place} {}", show_steps(&change.steps));
    }
    if entry.data.is_empty() {
        return place;
    }
    format!("{place} {}", show_batch(&entry.data))
}

fn show_batch(data: &bytes::Bytes) -> String {
    let batch = decode(data).expect("a batch");
    let commands: Vec<String> = batch.commands.iter().map(|command| command.id.to_string()).collect();
    format!("[{}/{}/{}: {}]", batch.member, batch.boot, batch.number, commands.join(" "))
}

fn show_steps(steps: &[Step]) -> String {
    let show = |step: &Step| match step {
        Step::Promote(member) => format!("promote {member}"),
        Step::Learn(member) => format!("learn {member}"),
        Step::Remove(member) => format!("remove {member}"),
    };
    if steps.is_empty() { "leave".to_owned() } else { steps.iter().map(show).collect::<Vec<_>>().join(" and ") }
}

fn show_conf(conf: &Configuration) -> String {
    let ids = |set: &BTreeSet<MemberId>| set.iter().map(MemberId::to_string).collect::<Vec<_>>().join(" ");
    let mut text = format!("voters {}", ids(&conf.voters));
    for (what, set) in
        [("before", &conf.outgoing), ("learners", &conf.learners), ("then learners", &conf.learners_next)]
    {
        if !set.is_empty() {
            write!(text, ", {what} {}", ids(set)).expect("a string takes any text");
        }
    }
    text
}
