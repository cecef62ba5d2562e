//! What a member decides beside raft: leases, answers to clients, and differing digests.

use super::*;
use crate::command::decode;
use crate::limits::{DIGEST_EVERY, LEASE_PAUSE_GRACE_MS};
use crate::membership::Step;
use crate::types::MemberId;
use crate::types::entry::Entry;
use crate::wal::record::Record;
use mechi_proto::etcdserverpb::LeaseCheckpoint;

/// A member whose disk and state machine finish at once; a test moves its clock.
struct One {
    member: Member,
    now: u64,
    /// Its effects, except for writes and entries.
    seen: Vec<Effect>,
    /// Every applied command.
    commands: Vec<Request>,
    /// Entries wait in `waiting` and are not applied.
    paused: bool,
    waiting: Vec<Entry>,
    /// Every written entry.
    wal: Vec<Entry>,
}

const TICK: u64 = 10;

fn config(voters: u64, leases: Vec<mechipb::Lease>) -> MemberConfig {
    let conf = Configuration::founding((1..=voters).map(MemberId));
    MemberConfig { leases, ..MemberConfig::empty(ReplicaConfig::new(MemberId(1), conf, TICK)) }
}

fn lease(id: i64, ttl: i64, remaining_ttl: i64) -> mechipb::Lease {
    mechipb::Lease { id, ttl, remaining_ttl, grant_index: 0 }
}

impl One {
    fn new(voters: u64, leases: Vec<mechipb::Lease>) -> Self {
        let member = Member::new(config(voters, leases)).unwrap();
        let mut one = Self {
            member,
            now: 1_000,
            seen: Vec::new(),
            commands: Vec::new(),
            paused: false,
            waiting: Vec::new(),
            wal: Vec::new(),
        };
        one.feed(Input::Tick { wall_ms: 0 });
        one
    }

    fn feed(&mut self, input: Input) {
        self.member.feed(MonoMillis(self.now), input);
        loop {
            let mut effects = Vec::new();
            let more = self.member.settle(&mut effects);
            let mut any = !effects.is_empty();
            for effect in effects {
                match effect {
                    Effect::ReadLog { to, wanted } => {
                        let entries = vec![self.wal[wanted.first as usize - 1].clone()];
                        self.member.feed(MonoMillis(self.now), Input::LogRead { to, first: wanted.first, entries });
                    }
                    Effect::Persist { ticket, sync: true, records } => {
                        let entry = |record| if let Record::Entry(entry) = record { Some(entry) } else { None };
                        self.wal.extend(records.into_iter().filter_map(entry));
                        self.member.feed(MonoMillis(self.now), Input::Persisted(ticket));
                    }
                    Effect::Persist { .. } => {}
                    Effect::Apply(entries) => self.waiting.extend(entries),
                    effect => self.seen.push(effect),
                }
            }
            if !self.paused {
                any |= !self.waiting.is_empty();
                self.apply();
            }
            if !more && !any {
                return;
            }
        }
    }

    fn apply(&mut self) {
        for entry in std::mem::take(&mut self.waiting) {
            let commands = if entry.data.is_empty() { Vec::new() } else { decode(&entry.data).unwrap().commands };
            let mut lease_events = Vec::new();
            for request in commands.into_iter().filter_map(|command| command.request) {
                match &request {
                    Request::LeaseExpire(expiry) => lease_events
                        .push(LeaseEvent::Revoked { id: LeaseId(expiry.id), grant_index: expiry.grant_index }),
                    Request::LeaseCheckpoint(notes) => {
                        lease_events.extend(notes.checkpoints.iter().map(|&LeaseCheckpoint { id, remaining_ttl }| {
                            LeaseEvent::Checkpointed { id: LeaseId(id), grant_index: 0, remaining_ttl }
                        }));
                    }
                    _ => {}
                }
                self.commands.push(request);
            }
            let applied =
                Input::Applied { index: entry.index, lease_events, digests: Vec::new(), conf_changes: Vec::new() };
            self.member.feed(MonoMillis(self.now), applied);
        }
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / TICK {
            self.now += TICK;
            self.feed(Input::Tick { wall_ms: 0 });
        }
    }

    /// Takes the answer to a question, if there is one.
    fn answer(&mut self, token: u64) -> Option<Result<Answer, Error>> {
        let place = self
            .seen
            .iter()
            .position(|effect| matches!(effect, Effect::Answered { token: asked, .. } if asked.0 == token))?;
        let Effect::Answered { answer, .. } = self.seen.remove(place) else { return None };
        Some(answer)
    }

    fn keep_alive(&mut self, token: u64, id: i64) -> Option<Result<Answer, Error>> {
        self.feed(Input::KeepAlive { token: Token(token), id: LeaseId(id) });
        self.answer(token)
    }

    fn expiries(&self) -> usize {
        self.commands.iter().filter(|command| matches!(command, Request::LeaseExpire(_))).count()
    }
}

#[test]
fn a_single_member_has_an_active_lessor_and_answers_every_question_once() {
    let mut one = One::new(1, vec![lease(7, 600, 0), lease(8, 600, 300), lease(9, 1, 0)]);
    assert!(one.seen.iter().any(|effect| matches!(effect, Effect::LessorActive(1))));
    one.feed(Input::Leases(Token(1)));
    assert_eq!(one.answer(1), Some(Ok(Answer::Leases(vec![LeaseId(9), LeaseId(8), LeaseId(7)]))));
    one.feed(Input::Read(Token(2)));
    assert_eq!(one.answer(2), Some(Ok(Answer::ReadAt(1))));
    assert_eq!(one.keep_alive(3, 7), Some(Ok(Answer::Renewed(600))));
    assert_eq!(one.keep_alive(4, 5), Some(Ok(Answer::Renewed(0))));
    one.feed(Input::TimeToLive { token: Token(5), id: LeaseId(5) });
    assert_eq!(one.answer(5), Some(Ok(Answer::Remaining(None))));
    assert!(one.answer(2).is_none());
}

#[test]
fn a_new_leader_answers_questions_about_leases_once_its_lessor_is_active() {
    let mut one = One::new(1, vec![lease(7, 600, 0)]);
    let mut member = Member::new(config(1, vec![lease(7, 600, 0)])).unwrap();
    std::mem::swap(&mut one.member, &mut member);
    (one.seen, one.paused) = (Vec::new(), true);
    one.feed(Input::Tick { wall_ms: 0 });
    assert_eq!(one.member.role().kind, RoleKind::Leader);
    assert_eq!(one.keep_alive(1, 7), None);
    one.feed(Input::TimeToLive { token: Token(2), id: LeaseId(7) });
    assert_eq!(one.answer(2), None);
    one.paused = false;
    one.pass(TICK);
    assert_eq!(one.answer(1), Some(Ok(Answer::Renewed(600))));
    assert!(matches!(one.answer(2), Some(Ok(Answer::Remaining(Some(_))))));
}

/// A lease whose expiry is committed is not renewed, even before the leader has applied that (etcd 20813).
#[test]
fn reg_lease_renew_revoked() {
    let mut one = One::new(1, vec![lease(7, 600, 0)]);
    one.paused = true;
    let end = Request::LeaseExpire(mechipb::LeaseExpire { id: 7, grant_index: 0, ..Default::default() });
    one.feed(Input::Propose(Command { id: 5, request: Some(end), ..Command::default() }));
    assert_eq!(one.keep_alive(1, 7), None, "its end is committed, and not applied");
    one.paused = false;
    one.pass(TICK);
    assert_eq!(one.answer(1), Some(Ok(Answer::Renewed(0))));
    assert_eq!(one.keep_alive(2, 7), Some(Ok(Answer::Renewed(0))));
}

#[test]
fn a_leader_applies_committed_entries_before_it_answers_a_time_to_live() {
    let mut one = One::new(1, vec![lease(7, 600, 0)]);
    one.paused = true;
    let end = Request::LeaseExpire(mechipb::LeaseExpire { id: 7, grant_index: 0, ..Default::default() });
    one.feed(Input::Propose(Command { id: 5, request: Some(end), ..Command::default() }));
    one.feed(Input::TimeToLive { token: Token(1), id: LeaseId(7) });
    assert_eq!(one.answer(1), None, "its end is committed, and not applied");
    one.paused = false;
    one.pass(TICK);
    assert_eq!(one.answer(1), Some(Ok(Answer::Remaining(None))));
}

#[test]
fn a_lease_with_a_checkpoint_is_renewed_once_that_is_cleared() {
    let mut one = One::new(1, vec![lease(8, 600, 300)]);
    one.paused = true;
    assert_eq!(one.keep_alive(1, 8), None);
    assert_eq!(one.keep_alive(2, 8), None, "both wait for one clearing");
    one.paused = false;
    one.pass(TICK);
    assert_eq!(one.answer(1), Some(Ok(Answer::Renewed(600))));
    assert_eq!(one.answer(2), Some(Ok(Answer::Renewed(600))));
    assert_eq!(one.commands.len(), 1);
}

#[test]
fn a_lease_ends_after_its_time_and_not_right_after_a_pause_of_the_process() {
    let mut one = One::new(1, vec![lease(9, 2, 0)]);
    one.pass(2_000);
    assert_eq!(one.expiries(), 0, "a new leader grants an election timeout more");
    one.pass(200);
    assert_eq!((one.expiries(), one.member.leases_expired()), (1, 1));

    let mut one = One::new(1, vec![lease(9, 2, 0)]);
    // The process stood still for longer than the lease: keep-alives that wait in the connections are read first.
    one.now += 60_000;
    one.feed(Input::Paused);
    one.feed(Input::Tick { wall_ms: 0 });
    one.pass(LEASE_PAUSE_GRACE_MS - 100);
    assert_eq!(one.expiries(), 0);
    assert_eq!(one.keep_alive(1, 9), Some(Ok(Answer::Renewed(2))));
    one.pass(1_900);
    assert_eq!(one.expiries(), 0, "the renewal counts from when it was heard");
    one.pass(200);
    assert_eq!(one.expiries(), 1);
}

#[test]
fn a_gap_between_ticks_counts_as_a_pause() {
    let mut one = One::new(1, vec![lease(9, 2, 0)]);
    one.now += 60_000;
    one.feed(Input::Tick { wall_ms: 0 });
    one.pass(LEASE_PAUSE_GRACE_MS - 100);
    assert_eq!(one.expiries(), 0);
}

#[test]
fn a_follower_lists_leases_and_neither_renews_nor_ends_them() {
    let mut one = One::new(3, vec![lease(7, 1, 0), lease(8, 600, 300)]);
    assert_eq!(one.keep_alive(1, 7), Some(Err(Error::NotLeader)));
    one.feed(Input::TimeToLive { token: Token(2), id: LeaseId(7) });
    assert_eq!(one.answer(2), Some(Err(Error::NotLeader)));
    one.feed(Input::Leases(Token(3)));
    assert_eq!(one.answer(3), Some(Ok(Answer::Leases(vec![LeaseId(7), LeaseId(8)]))));
    one.feed(Input::Read(Token(4)));
    one.pass(6_000);
    assert_eq!(one.answer(4), Some(Err(Error::NoLeader)));
    assert_eq!(one.expiries(), 0);
}

fn digested(one: &mut One, index: Index, chain: u64) {
    let digests = vec![(index, chain)];
    one.feed(Input::Applied { index: 0, lease_events: Vec::new(), digests, conf_changes: Vec::new() });
}

#[test]
fn a_member_that_differs_from_a_majority_notices_it() {
    let mut one = One::new(3, Vec::new());
    digested(&mut one, DIGEST_EVERY, 7);
    let told: Vec<u64> = one
        .seen
        .iter()
        .filter_map(|effect| match effect {
            Effect::Digest { to, index: DIGEST_EVERY, chain: 7 } => Some(to.0),
            _ => None,
        })
        .collect();
    assert_eq!(told, [2, 3]);
    one.feed(Input::Digest { from: MemberId(2), index: DIGEST_EVERY, chain: 8 });
    assert!(!one.seen.iter().any(|effect| matches!(effect, Effect::Diverged { .. })));
    one.feed(Input::Digest { from: MemberId(3), index: DIGEST_EVERY, chain: 8 });
    assert!(one.seen.iter().any(|effect| matches!(effect, Effect::Diverged { index: DIGEST_EVERY })));
}

#[test]
fn a_leader_raises_corrupt_if_no_majority_agrees() {
    let mut one = One::new(1, Vec::new());
    one.member.agreement = Agreement::new(MemberId(1), Configuration::founding([MemberId(1), MemberId(2)]));
    digested(&mut one, DIGEST_EVERY, 7);
    one.feed(Input::Digest { from: MemberId(2), index: DIGEST_EVERY, chain: 8 });
    let alarm = pb::AlarmRequest { action: 1, member_id: 0, alarm: pb::AlarmType::Corrupt.into() };
    assert_eq!(one.commands, [Request::Alarm(alarm)]);
}

#[test]
fn a_membership_change_is_refused_with_a_reason_or_changes_the_compared_digests() {
    let refused = |one: &mut One, steps: &[Step]| {
        one.seen.clear();
        one.feed(Input::Configure { id: 4, steps: steps.to_vec() });
        one.seen.iter().find_map(|effect| match effect {
            Effect::Refuse { id: 4, why } => Some(why.clone()),
            _ => None,
        })
    };
    let demote = |id| Step::Learn(MemberId(id));
    assert_eq!(refused(&mut One::new(1, Vec::new()), &[demote(1)]), Some(Error::NotEnoughStartedMembers));
    assert_eq!(refused(&mut One::new(1, Vec::new()), &[]), Some(Error::UnhealthyCluster));
    let mut one = One::new(3, Vec::new());
    assert_eq!(refused(&mut one, &[demote(2)]), Some(Error::NotLeader));

    // Member 3 is demoted: its digest no longer counts.
    let now = one.member.configuration().after(&[demote(3)]).unwrap();
    let conf_changes = vec![AppliedChange { index: 0, steps: vec![demote(3)], now: now.clone() }];
    one.feed(Input::Applied { index: 0, lease_events: Vec::new(), digests: Vec::new(), conf_changes });
    assert_eq!(*one.member.configuration(), now);
    digested(&mut one, DIGEST_EVERY, 7);
    one.feed(Input::Digest { from: MemberId(3), index: DIGEST_EVERY, chain: 8 });
    one.feed(Input::Digest { from: MemberId(2), index: DIGEST_EVERY, chain: 8 });
    assert!(!one.seen.iter().any(|effect| matches!(effect, Effect::Diverged { .. })));
}

#[test]
fn a_member_asks_for_ticks_only_for_raft_for_leases_and_after_a_change_of_role() {
    let replica = ReplicaConfig::new(MemberId(1), Configuration::founding([MemberId(1)]), 1_000);
    let member = Member::new(MemberConfig { leases: vec![lease(7, 1, 0)], ..MemberConfig::empty(replica) }).unwrap();
    let mut one = One { member, now: 3, ..One::new(1, Vec::new()) };
    let mut gaps = Vec::new();
    while one.expiries() == 0 {
        one.feed(Input::Tick { wall_ms: 0 });
        let next = one.member.next_tick().0;
        gaps.push(next - std::mem::replace(&mut one.now, next));
    }
    let (alert, later) = gaps.split_at((FAST_TICKS_MS / DRIVER_TICK_MS_MIN) as usize);
    assert!(alert.iter().all(|gap| *gap == DRIVER_TICK_MS_MIN), "{alert:?}");
    // The lease has its second and an election timeout, and ends a millisecond after them.
    let (quiet, last) = later.split_at(100);
    assert!(quiet.iter().all(|gap| *gap == DRIVER_TICK_MS_MAX), "{quiet:?}");
    assert_eq!(last[0], DRIVER_TICK_MS_MIN);
}

/// Three members that exchange their messages at once.
struct Three {
    members: [One; 3],
    /// The sender of each message that was delivered.
    senders: Vec<u64>,
    /// This member receives nothing.
    deaf: u64,
}

impl Three {
    /// Starts them with member 1 as the leader.
    fn new() -> Self {
        let start = |id| {
            let mut config = config(3, Vec::new());
            config.replica.member = MemberId(id);
            One { member: Member::new(config).unwrap(), wal: Vec::new(), ..One::new(1, Vec::new()) }
        };
        let mut three = Self { members: [1, 2, 3].map(start), senders: Vec::new(), deaf: 0 };
        three.members[0].pass(25 * TICK);
        three.deliver();
        assert!(three.members[0].member.role().settled);
        three
    }

    fn deliver(&mut self) {
        let is_message = |effect: &Effect| matches!(effect, Effect::Send { .. });
        while let Some(from) = self.members.iter().position(|one| one.seen.iter().any(is_message)) {
            for effect in std::mem::take(&mut self.members[from].seen) {
                if let Effect::Send { to, message, .. } = effect
                    && to.0 != self.deaf
                {
                    self.senders.push(from as u64 + 1);
                    self.members[to.0 as usize - 1].feed(Input::Peer(message));
                }
            }
        }
    }

    fn put(&mut self, bytes: usize) {
        let put = pb::PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..Default::default() };
        self.members[0].feed(Input::Propose(Command { id: 1, request: Some(Request::Put(put)), ..Command::default() }));
        self.deliver();
    }

    /// Lets a few heartbeats pass; returns the MiB of each member's log.
    fn log_mib(&mut self) -> [usize; 3] {
        for _ in 0..3 {
            self.members.iter_mut().for_each(|one| one.pass(TICK));
            self.deliver();
        }
        self.members.each_ref().map(|one| one.member.log_bytes() >> 20)
    }
}

#[test]
fn a_follower_acknowledges_an_entry_and_not_its_commit_notice() {
    let mut three = Three::new();
    three.senders.clear();
    three.put(1);
    three.senders.sort_unstable();
    assert_eq!(three.senders, [1, 1, 1, 1, 2, 3]);
    assert!(three.members.iter().all(|one| matches!(one.commands.last(), Some(Request::Put(_)))));
}

#[test]
fn a_member_that_lags_gets_from_the_wal_what_has_left_the_memory() {
    let mut three = Three::new();
    three.deaf = 3;
    let lagging_at = three.members[2].wal.len() as u64;
    (0..30).for_each(|_| three.put(1 << 20));
    assert_eq!(three.log_mib(), [3, 3, 0]);
    assert_eq!(three.members[..2].iter().map(|one| one.member.log_needed_after()).max(), Some(lagging_at));
    three.deaf = 0;
    assert_eq!(three.log_mib(), [0, 0, 0]);
    assert_eq!(three.members[2].commands.iter().filter(|command| matches!(command, Request::Put(_))).count(), 30);
    assert_eq!(three.members[0].member.log_needed_after(), lagging_at + 30);
}

#[test]
fn lost_appends_from_the_wal_are_sent_again() {
    let mut three = Three::new();
    three.deaf = 3;
    (0..30).for_each(|_| three.put(1 << 20));

    // The follower answers until it has a few entries, and then loses all that are under way.
    three.members[0].pass(TICK);
    while three.members[2].wal.len() < 4 {
        for from in [0, 2] {
            for effect in std::mem::take(&mut three.members[from].seen) {
                if let Effect::Send { to, message, .. } = effect {
                    three.members[to.0 as usize - 1].feed(Input::Peer(message));
                }
            }
        }
    }
    let is_append = |effect: &&Effect| matches!(effect, Effect::Send { urgent: false, .. });
    assert_eq!(three.members[0].seen.iter().filter(is_append).count(), crate::limits::LOG_READS_INFLIGHT_MAX);
    three.deliver();

    three.deaf = 0;
    three.log_mib();
    assert!(three.members[2].wal == three.members[0].wal);
}

#[test]
fn the_entries_after_a_snapshot_stay_in_the_wal_however_long_its_transfer_takes_unless_the_keeper_trims_them() {
    let mut three = Three::new();
    three.deaf = 3;
    (0..70).for_each(|_| three.put(1 << 20));
    let Entry { index, term, .. } = *three.members[0].wal.last().unwrap();
    three.members[0].feed(Input::SnapshotMade { index, term });
    three.deaf = 0;
    three.log_mib();

    // The offer is never answered. An hour passes.
    for _ in 0..100 {
        three.members.iter_mut().for_each(|one| one.now += 36_000);
        three.put(1 << 20);
    }
    assert_eq!((three.log_mib()[0], three.members[0].member.log_needed_after()), (3, index));

    three.members[0].feed(Input::Trimmed(index + 2));
    three.log_mib();
    assert!(three.members[0].member.log_needed_after() > index + 30, "only the window is left");
}
