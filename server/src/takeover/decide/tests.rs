//! Runs [`next`] beside a model of etcd's raft, with kills, old and lost answers, changes of members, and returns to
//! etcd. Members prepare at any time, and a start reads only the entries after an anchor that its log still has.

use super::*;
use crate::etcd_files::anchor::{Anchor, Mark};
use mechi_harness::rng::Rng;
use mechi_harness::size;
use std::collections::{BTreeMap, BTreeSet};

const SEEDS: u64 = 1_000;
const EVENTS: usize = 1_200;

/// A mistake that the model must find.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Mutant {
    LongestLogWins,
    OwnLogWins,
    EtcdStartsBehindTheFence,
    UnfencedLogsCount,
    EarlierVotesAreIgnored,
    OpenChangeIsIgnored,
    DoubtIsIgnored,
    UsersAreNotCompared,
    PositionAloneAnchors,
    AnyPreparationIsUsed,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Entry {
    term: Term,
    /// The member that it promotes or removes.
    change: Option<u64>,
    /// The id of its request; 0 for a leader's first entry.
    request: u32,
}

/// The entries whose changes a member has prepared.
struct Preparation {
    entries: Vec<Entry>,
    anchor: Anchor,
}

/// How member 1 differs from the others, although it has their log.
#[derive(Clone, Copy, PartialEq)]
enum Divergence {
    Keys,
    Users,
}

#[derive(Default)]
struct Node {
    log: Vec<Entry>,
    commit: usize,
    term: Term,
    runs_etcd: bool,
    /// As a leader of etcd: how far each log is known to match.
    matched: Option<BTreeMap<u64, usize>>,
    /// The standing of a running Mechi.
    live: Option<Standing>,
    /// The standing in the fence.
    durable: Option<Standing>,
    heard: BTreeMap<u64, Standing>,
    prepared: Option<Preparation>,
}

struct World {
    rng: Rng,
    mutant: Option<Mutant>,
    /// By id; the last one begins as a learner.
    nodes: BTreeMap<u64, Node>,
    committed: Vec<Entry>,
    /// The log of each state.
    states: Vec<Vec<Entry>>,
    decided: Option<Log>,
    /// With a divergence, members compare their data.
    divergence: Option<Divergence>,
    /// Decides on preparations, which change no other choice of a history.
    preparing: Rng,
    requests: u32,
    /// The starts that have used a preparation, and whether one of them has got another state than its log's.
    anchored_starts: usize,
    has_misread: bool,
}

fn marks(log: &[Entry]) -> Vec<Mark> {
    let mark = |(entry, index): (&Entry, Index)| Mark { index, term: entry.term, crc: entry.request };
    log.iter().zip(1..).map(mark).filter(|mark| mark.crc != 0).collect()
}

impl World {
    fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    /// The end of a member's log, with the members after its committed entries.
    fn end(&self, id: u64) -> Log {
        let (node, learner) = (&self.nodes[&id], self.nodes.len() as u64);
        let mut seats: BTreeMap<_, _> = self.nodes.keys().map(|id| (*id, *id == learner)).collect();
        let mut removed = Vec::new();
        for changed in node.log[..node.commit].iter().filter_map(|entry| entry.change) {
            if seats.insert(changed, false) != Some(true) {
                seats.remove(&changed);
                removed.push(changed);
            }
        }
        let members = seats.into_iter().map(|(id, is_learner)| Seat { id, is_learner, ..Seat::default() }).collect();
        let last = (node.log.last().map_or(0, |entry| entry.term), node.log.len() as Index);
        Log { member: id, members, removed, last, commit: node.commit as Index, term: node.term, ..Log::default() }
    }

    fn has_open_change(&self, id: u64) -> bool {
        self.nodes[&id].log[self.nodes[&id].commit..].iter().any(|entry| entry.change.is_some())
    }

    fn elect(&mut self, id: u64) {
        let (end, term) = (self.end(id), self.nodes.values().map(|node| node.term).max().unwrap() + 1);
        let mut votes: Vec<_> =
            end.voters().filter(|it| self.nodes[it].runs_etcd && self.end(*it).last <= end.last).collect();
        votes.retain(|it| *it == id || self.rng.chance(80));
        if votes.contains(&id) && votes.len() >= end.quorum() {
            votes.into_iter().for_each(|it| (self.node(it).term, self.node(it).matched) = (term, None));
            self.node(id).matched = Some(BTreeMap::new());
            self.node(id).log.push(Entry { term, change: None, request: 0 });
        }
    }

    /// Lets a leader append, replicate to `other` or commit. Acknowledgements outlive their senders.
    fn lead(&mut self, id: u64, other: u64) {
        let (end, Node { log, commit, term, .. }) = (self.end(id), &self.nodes[&id]);
        let (log, commit, term) = (log.clone(), *commit, *term);
        match self.rng.below(5) {
            0 => {
                let is_settled = log[..commit].last().is_some_and(|it| it.term == term) && !self.has_open_change(id);
                let may_change = is_settled && other != id && !end.removed.contains(&other) && end.quorum() > 1;
                let change = (may_change && self.rng.chance(20)).then_some(other);
                self.requests += 1;
                let request = self.requests;
                self.node(id).log.push(Entry { term, change, request });
            }
            1 => {
                let matched = self.nodes[&id].matched.as_ref().unwrap();
                let has = |voter: &u64| *voter == id || matched.get(voter).is_some_and(|it| *it > commit);
                let own = log.iter().position(|it| it.term == term).unwrap().max(commit);
                let reaches = |voter: &u64| has(voter) && (*voter == id || matched[voter] > own);
                if own < log.len() && end.voters().filter(reaches).count() >= end.quorum() {
                    self.node(id).commit = own + 1;
                    assert!(log.starts_with(&self.committed) || self.committed.starts_with(&log[..=own]), "the model");
                    if own >= self.committed.len() {
                        self.committed = log[..=own].to_vec();
                    }
                }
            }
            _ if other != id && self.nodes[&other].runs_etcd && self.nodes[&other].term <= term => {
                let (sent, node) = (log.len() - self.rng.below(2) as usize, self.node(other));
                if !node.log.starts_with(&log[..sent]) {
                    node.log = log[..sent].to_vec();
                }
                (node.term, node.matched, node.commit) = (term, None, node.commit.max(commit.min(sent)));
                self.node(id).matched.as_mut().unwrap().insert(other, sent);
            }
            _ => {}
        }
    }

    fn kill(&mut self, id: u64) {
        let node = self.node(id);
        (node.runs_etcd, node.matched, node.live) = (false, None, None);
        node.heard.clear();
    }

    fn start_etcd(&mut self, id: u64) {
        self.kill(id);
        self.node(id).runs_etcd =
            self.nodes[&id].durable.is_none() || self.mutant == Some(Mutant::EtcdStartsBehindTheFence);
    }

    /// Prepares a member with its committed entries. Some preparations are left from before a restore: that cluster had
    /// the same ids, terms and indexes, and other requests.
    fn prepare(&mut self, id: u64) {
        let node = &self.nodes[&id];
        let mut entries = node.log[..node.commit].to_vec();
        if self.preparing.chance(20) {
            for entry in entries.iter_mut().filter(|entry| entry.request != 0) {
                entry.request = !entry.request;
            }
        }

        let Some(entry) = marks(&entries).pop() else { return };
        entries.truncate(entry.index as usize);
        let anchor = Anchor { member: id, entry, ..Anchor::default() };
        self.node(id).prepared = Some(Preparation { entries, anchor });
    }

    /// The entries whose changes a start has: those of a preparation up to its anchor, and then those of the log.
    fn read(&mut self, id: u64) -> Vec<Entry> {
        let Node { log, prepared, .. } = &self.nodes[&id];
        let Some(Preparation { entries, anchor }) = prepared else { return log.clone() };

        // etcd removes the oldest segments of its WAL.
        let mut marks = marks(log);
        marks.drain(..self.preparing.below(marks.len() as u64 + 1) as usize / 2);
        if self.mutant == Some(Mutant::PositionAloneAnchors) {
            for mark in &mut marks {
                mark.crc = anchor.entry.crc;
            }
        }
        if !anchor.is_in(0, id, &marks) && self.mutant != Some(Mutant::AnyPreparationIsUsed) {
            return log.clone();
        }

        let read = [&entries[..], &log[entries.len()..]].concat();
        self.anchored_starts += 1;
        self.has_misread |= read != *log;
        read
    }

    fn start_mechi(&mut self, id: u64) {
        self.kill(id);
        let keys = (0, u64::from(self.divergence == Some(Divergence::Keys) && id == 1));
        let log = Log { state: self.states.len() as u64, keys, ..self.end(id) };
        let state = self.read(id);
        self.states.push(state);
        let is_unfit = self.has_open_change(id) && self.mutant != Some(Mutant::OpenChangeIsIgnored);
        let read = Standing { log, stage: if is_unfit { Stage::Unfit } else { Stage::Read }, ..Standing::default() };
        let evidence = Evidence { is_doubtful: self.divergence.is_some(), ..Evidence::default() };
        let read = Standing { evidence, ..read };
        self.node(id).live = self.nodes[&id].durable.clone().or(Some(read));
    }

    /// Lets a member hear the standing of `other`, or a failure.
    fn ask(&mut self, id: u64, other: u64, is_lost: bool) {
        match self.nodes[&other].live.clone().filter(|_| !is_lost && other != id) {
            Some(standing) => self.node(id).heard.insert(other, standing),
            None => self.node(id).heard.remove(&other),
        };
    }

    fn next(&self, own: &Standing) -> Step {
        let (mut own, mut others) = (own.clone(), Vec::from_iter(self.nodes[&own.log.member].heard.values().cloned()));
        let (id, promised) = (own.log.member, own.promised);
        for it in others.iter_mut().chain([&mut own]) {
            match self.mutant {
                Some(Mutant::LongestLogWins) => it.log.last.0 = 0,
                Some(Mutant::OwnLogWins) if it.log.member != id => it.log.last = (0, 0),
                Some(Mutant::UnfencedLogsCount) if it.log.member != id && it.stage == Stage::Converted => {
                    (it.stage, it.promised) = (Stage::Fenced, promised);
                }
                Some(Mutant::EarlierVotesAreIgnored) => drop(it.accepted.take_if(|vote| vote.ballot < promised)),
                Some(Mutant::UsersAreNotCompared) => {
                    it.evidence.matched.values_mut().for_each(|is_equal| *is_equal = true)
                }
                Some(Mutant::DoubtIsIgnored) => it.evidence.is_doubtful = false,
                _ => {}
            }
        }
        next(&own, &others)
    }

    fn step(&mut self, id: u64) {
        let Some(mut own) = self.nodes[&id].live.clone().filter(|own| own.decided.is_none()) else { return };
        for other in self.nodes[&id].heard.values().filter(|_| self.divergence.is_some()) {
            if other.log.last < own.log.last {
                own.evidence.compared.insert(other.log.state, Some(other.log.keys == own.log.keys));
            }
            if other.log.last <= own.log.last && other.stage >= Stage::Converted {
                let differs = self.divergence == Some(Divergence::Users) && [id, other.log.member].contains(&1);
                own.evidence.matched.insert(other.log.state, !differs);
            }
        }
        let step = self.next(&own);
        if let Step::Accept(vote) = &step
            && !self.nodes.values().flat_map(|node| &node.live).any(|it| it.holds(vote.log.state))
        {
            return;
        }
        let own = own.after(&step);
        if own.stage == Stage::Fenced || own.decided.is_some() {
            self.node(id).durable = Some(own.clone());
        }
        self.node(id).live = Some(own);
    }

    fn has_diverged(&self, id: u64) -> bool {
        self.divergence.is_some() && id == 1
    }

    fn check(&mut self) -> Result<(), &'static str> {
        if self.has_misread {
            return Err("a preparation gives another state than the log");
        }
        let durable = || self.nodes.values().flat_map(|node| &node.durable);
        let Some(log) = self.decided.clone().or_else(|| durable().find_map(|it| it.decided.clone())) else {
            return Ok(());
        };
        let holders = durable().filter(|it| it.can_vote() && it.holds(log.state)).count();
        let failures = [
            (durable().flat_map(|it| &it.decided).any(|other| *other != log), "two logs are decided"),
            (!self.states[log.state as usize].starts_with(&self.committed), "a committed entry is lost"),
            (self.committed.iter().skip(log.commit as usize).any(|it| it.change.is_some()), "a change is lost"),
            (self.has_diverged(log.member) && log.quorum() > 1, "a diverged member is the source"),
            (holders < log.quorum(), "members without data are a majority"),
            (self.committed.last().is_some_and(|entry| entry.term >= log.term), "the term is not higher"),
        ];
        self.decided = Some(log);
        failures.into_iter().find(|(has_failed, _)| *has_failed).map_or(Ok(()), |(_, why)| Err(why))
    }

    fn happen(&mut self, is_calm: bool) {
        let count = self.nodes.len() as u64;
        let (id, other) = (1 + self.rng.below(count), 1 + self.rng.below(count));
        if self.nodes[&id].durable.is_none() && self.preparing.chance(5) {
            self.prepare(id);
        }
        let Node { runs_etcd, matched, live, .. } = &self.nodes[&id];
        match self.rng.below(100) {
            0 if !is_calm => self.kill(id),
            1..=2 if !is_calm => self.start_etcd(id),
            3..=8 if !is_calm && live.is_none() => self.start_mechi(id),
            9..=14 if *runs_etcd => self.elect(id),
            _ if matched.is_some() => self.lead(id, other),
            roll @ 15..=59 if live.is_some() => self.ask(id, other, roll < 27),
            _ => self.step(id),
        }
    }
}

/// The end of a history without a violation.
#[derive(Debug, PartialEq)]
struct Outcome {
    has_decided: bool,
    anchored_starts: usize,
}

fn run(seed: u64, mutant: Option<Mutant>) -> Result<Outcome, &'static str> {
    let mut rng = Rng::new(seed);
    let ids = 1..=*rng.pick(&[1, 2, 3, 3, 3, 5, 5]) + 1;
    let nodes = ids.clone().map(|id| (id, Node { runs_etcd: true, ..Node::default() })).collect();
    let divergence = match seed % 16 {
        7 => Some(Divergence::Keys),
        15 => Some(Divergence::Users),
        _ => None,
    };
    let mut world = World {
        rng,
        mutant,
        nodes,
        committed: Vec::new(),
        states: Vec::new(),
        decided: None,
        divergence,
        preparing: Rng::new(!seed),
        requests: 0,
        anchored_starts: 0,
        has_misread: false,
    };
    for event in 0..EVENTS {
        // In a calm period etcd has time to commit, and ballots to compete.
        world.happen(event / 100 % 2 == 0);
        world.check()?;
    }
    ids.clone().for_each(|id| world.start_mechi(id));
    for id in ids.clone().cycle().take(20 * world.nodes.len()) {
        ids.clone().for_each(|other| world.ask(id, other, false));
        world.step(id);
        world.check()?;
    }
    let all: Vec<_> = world.nodes.values().flat_map(|node| &node.live).collect();
    let sound = || all.iter().filter(|it| it.can_vote() && !world.has_diverged(it.log.member));
    let agreeing = |log: &Log| sound().filter(|it| it.log.has_members_of(log)).count();
    let can_decide = all.iter().any(|it| agreeing(&it.log) >= it.log.quorum());
    let has_decided = all.iter().all(|it| it.decided.is_some());
    let is_changing =
        all.iter().any(|it| !it.can_vote() || !it.log.has_members_of(&all[0].log) || divergence.is_some());
    match has_decided {
        false if can_decide => Err("a majority waits forever"),
        false if !is_changing => Err("members wait although no change of members was under way"),
        _ => Ok(Outcome { has_decided, anchored_starts: world.anchored_starts }),
    }
}

#[test]
fn every_history_decides_one_log_with_all_committed_entries() {
    let seeds = size::seeds(SEEDS, 10 * SEEDS);
    let outcomes: Vec<_> =
        seeds.map(|seed| run(seed, None).unwrap_or_else(|why| panic!("seed {seed}: {why}"))).collect();
    let histories = outcomes.len();
    let decided = outcomes.iter().filter(|outcome| outcome.has_decided).count();
    let anchored = outcomes.iter().filter(|outcome| outcome.anchored_starts > 0).count();
    assert!(anchored > histories / 10 || !size::has_usual_seeds(), "only {anchored} histories have used a preparation");

    // `run` has checked that in each of the others a change of members was under way or a member had diverged, so the
    // members refuse each other.
    assert!(decided > histories * 8 / 10 || !size::has_usual_seeds(), "only {decided} histories have come to an end");
}

#[test]
fn each_mutant_of_the_choice_and_of_the_fence_is_found() {
    use Mutant::*;
    let (lost, two) = ("a committed entry is lost", "two logs are decided");
    let misread = "a preparation gives another state than the log";
    let mut missed = BTreeSet::new();
    // Each search begins with the seed that has found the mutant.
    for (mutant, failure, known) in [
        (LongestLogWins, lost, 160),
        (OwnLogWins, lost, 16),
        (EtcdStartsBehindTheFence, lost, 5),
        (UnfencedLogsCount, lost, 285),
        (EarlierVotesAreIgnored, two, 2_518),
        (OpenChangeIsIgnored, "a change is lost", 61),
        (DoubtIsIgnored, "a diverged member is the source", 7),
        (UsersAreNotCompared, "a diverged member is the source", 15),
        (PositionAloneAnchors, misread, 0),
        (AnyPreparationIsUsed, misread, 0),
    ] {
        let found = [known].into_iter().chain(0..10 * SEEDS).find(|seed| run(*seed, Some(mutant)) == Err(failure));
        println!("{mutant:?}: seed {found:?}");
        missed.extend(found.is_none().then(|| format!("{mutant:?}")));
    }
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
fn members_of_another_cluster_or_with_other_members_or_keys_are_no_majority() {
    let members: Vec<_> = (1..=3).map(|id| Seat { id, ..Seat::default() }).collect();
    let of = |member| Standing {
        log: Log { member, members: members.clone(), ..Log::default() },
        stage: Stage::Converted,
        ..Standing::default()
    };
    assert_eq!(next(&of(1), &[of(2)]), Step::Fence);
    let changes: [fn(&mut Standing); 5] = [
        |other| other.cluster = 7,
        |other| other.log.members[2].is_learner = true,
        |other| other.log.members[2].peer_urls.push("http://moved:1".into()),
        |other| other.log.removed.push(4),
        |other| other.log.keys.1 = 7,
    ];
    for change in changes {
        let mut other = of(2);
        change(&mut other);
        assert_eq!(next(&of(1), &[other]), Step::Wait);
    }
}
