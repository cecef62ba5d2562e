//! Decides whether raft is safe: all members commit and apply one log, across crashes and membership changes.
//!
//! | rule | property |
//! | --- | --- |
//! | R1 | A term has at most one leader. |
//! | R2 | Index and term identify an entry on all members. |
//! | R3 | A leader holds every entry that was committed in an earlier term. |
//! | R4 | A committed entry never changes, and the committed log has no gap. |
//! | R6 | An entry is durable before it is acknowledged, and durable on a quorum before it is committed. |
//! | R8 | A member votes once in a term. Its term and vote are durable before a message relies on them. |
//! | R10 | The membership changes one step at a time, and the quorums of consecutive configurations intersect. |
//! | R11 | A quorum of voters elects a leader. Learners do not count. |
//! | A4, A5 | A member applies only committed entries, and these can be decoded. |
//! | A6 | Members with the same applied index have the same digest and configuration. |
//!
//! The checker remembers the first leader, vote, entry or digest that any member reports, and compares all later
//! reports with it. It thereby collects the committed log, which the final checks replay.

use super::wal::LogImage;
use crate::peer_message::{self, Peek};
use crate::recording::event_log::{FNV_OFFSET_BASIS, FNV_PRIME};
use crate::tested_core::apply::state::State;
use crate::tested_core::membership::{ConfChange, Configuration};
use crate::tested_core::raft::decode_change;
use crate::tested_core::types::entry::{Entry, EntryKind};
use crate::tested_core::types::{Index, MemberId, Term};
use crate::violation::Checked;
use std::collections::{BTreeMap, BTreeSet};

/// The merged history of all members.
#[derive(Debug)]
pub(crate) struct RaftChecker {
    leaders: BTreeMap<Term, u64>,
    /// The candidate for which a member has voted in a term.
    votes: BTreeMap<(u64, Term), u64>,
    /// The fingerprints of all appended entries, committed or not.
    appended: BTreeMap<(Index, Term), u32>,
    /// The membership changes among the appended entries.
    appended_changes: BTreeSet<(Index, Term)>,
    /// The terms whose leader has sent an append.
    replicated_terms: BTreeSet<Term>,
    /// The committed log, from index 1 on.
    committed: Vec<Committed>,
    /// The configurations in the committed log, each with the index at which it takes effect.
    configurations: Vec<(Index, Configuration)>,
    /// The highest commit index that any member has asked its WAL to persist.
    persisted_commit: Index,
}

#[derive(Clone, Debug)]
pub(crate) struct Committed {
    pub(crate) entry: Entry,
    /// When the first member learned that the entry is committed.
    pub(crate) committed_at: u64,
    /// That member's term at the time. The entry was committed in this term or an earlier one.
    known_in_term: Term,
    /// The chain digest after the entry, once a member has applied it.
    digest: Option<u64>,
    /// When the first member applied the entry.
    pub(crate) applied_at: u64,
}

/// A member that reports that it leads.
pub(crate) struct Leader<'a> {
    pub(crate) member: u64,
    pub(crate) term: Term,
    pub(crate) log: &'a LogImage,
    /// The configuration that the member uses for quorums, as of its `applied` index.
    pub(crate) conf: &'a Configuration,
    pub(crate) applied: Index,
}

impl RaftChecker {
    pub(crate) fn new(founding: Configuration) -> Self {
        Self {
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            appended: BTreeMap::new(),
            appended_changes: BTreeSet::new(),
            replicated_terms: BTreeSet::new(),
            committed: Vec::new(),
            configurations: vec![(0, founding)],
            persisted_commit: 0,
        }
    }

    /// R1, R3: a leader is the only one in its term, and holds the committed log.
    pub(crate) fn check_leader(&mut self, leader: &Leader<'_>) -> Checked {
        let Leader { member, term, log, .. } = *leader;
        match self.leaders.insert(term, member) {
            None => self.check_election(leader)?,
            Some(first) if first == member => {}
            Some(first) => return Err(format!("R1: {first} and {member} lead in term {term}")),
        }

        // Check only the entries that were committed before the leader's term. A stale leader need not have later ones.
        for committed in self.committed.iter().filter(|committed| committed.known_in_term < term) {
            let Entry { index, term: wanted, .. } = committed.entry;
            let found = log.term(index);
            if found != wanted {
                return Err(format!(
                    "R3: {member} leads in term {term} with term {found} at index {index}, committed was term {wanted}"
                ));
            }
        }
        Ok(())
    }

    /// R10, R11: a quorum of voters has elected a new leader, under the newest configuration that it knows of.
    fn check_election(&self, leader: &Leader<'_>) -> Checked {
        let Leader { member, term, log, conf, applied } = *leader;

        let has_voted = |voter: u64| voter == member || self.votes.get(&(voter, term)) == Some(&member);
        if !conf.has_quorum(|voter| has_voted(voter.0)) || !conf.is_voter(MemberId(member)) {
            let votes = members_where(conf, has_voted);
            return Err(format!("R11: {member} leads in term {term} by the votes of {votes:?} under {conf:?}"));
        }

        let mut unapplied = self.appended_changes.range((applied + 1, 0)..(log.hard_state.commit + 1, 0));
        if let Some(change) = unapplied.find(|(index, term)| log.term(*index) == *term) {
            return Err(format!("R10: {member} leads in term {term}, and knows of the change {change:?} from before"));
        }
        Ok(())
    }

    /// R6, R8: a vote, a term or an acknowledged entry must be in the sender's `durable` log before a message relies on
    /// it.
    pub(crate) fn check_message(&mut self, from: u64, to: u64, message: Peek, durable: &LogImage) -> Checked {
        let term = message.term;
        let stored = durable.hard_state;
        let is_vote_durable = |candidate: u64| stored.term > term || (stored.term == term && stored.vote == candidate);

        match message.kind {
            peer_message::REQUEST_VOTE_RESPONSE if !message.reject => {
                if !is_vote_durable(to) {
                    return Err(format!("R8: {from} votes for {to} in term {term} before that is durable"));
                }
                self.check_vote(from, term, to)
            }
            peer_message::REQUEST_VOTE => {
                if !is_vote_durable(from) {
                    return Err(format!("R8: {from} asks for votes in term {term} before its own is durable"));
                }
                self.check_vote(from, term, from)
            }
            peer_message::APPEND if stored.term < term => {
                Err(format!("R8: {from} leads in term {term} before that is durable"))
            }
            peer_message::APPEND => {
                self.replicated_terms.insert(term);
                Ok(())
            }
            // A later leader may replace acknowledged entries before they are written. Once its term is durable, the
            // sender's disk is as if it had written them first, and the network had delayed the acknowledgement.
            peer_message::APPEND_RESPONSE if stored.term > term => Ok(()),
            peer_message::APPEND_RESPONSE if !message.reject && message.index > durable.last_index() => Err(format!(
                "R6: {from} acknowledges entry {} while its durable log ends at {}",
                message.index,
                durable.last_index()
            )),
            _ => Ok(()),
        }
    }

    /// R8: a member votes once in a term, across all its crashes.
    fn check_vote(&mut self, member: u64, term: Term, candidate: u64) -> Checked {
        let first = *self.votes.entry((member, term)).or_insert(candidate);
        if first != candidate {
            return Err(format!("R8: in term {term} {member} votes for {first} and for {candidate}"));
        }
        Ok(())
    }

    /// Forgets a repaired member's votes in the terms after its snapshot, since the member has lost them and may vote
    /// again. If a leader still relies on a forgotten vote, R11 reports it.
    pub(crate) fn forget_votes(&mut self, member: u64, snapshot_term: Term) {
        self.votes.retain(|(voter, term), _| *voter != member || *term <= snapshot_term);
    }

    /// Forgets the entries that a restarted member had only in memory, in terms after its `durable_term`.
    ///
    /// A sole voter needs no other vote, so it leads before its term is durable. After a crash it leads in the same
    /// term again, with other entries. That is safe if it has sent none of the earlier ones, which R8 requires.
    pub(crate) fn forget_unsent_terms(&mut self, member: u64, durable_term: Term) {
        for (term, leader) in self.leaders.range(durable_term + 1..) {
            if *leader == member && !self.replicated_terms.contains(term) {
                self.appended.retain(|(_, entry_term), _| entry_term != term);
                self.appended_changes.retain(|(_, entry_term)| entry_term != term);
            }
        }
    }

    /// R2: an appended entry equals all others with its index and term.
    pub(crate) fn check_append(&mut self, member: u64, entry: &Entry) -> Checked {
        if entry.kind == EntryKind::ConfChangeV2 {
            self.appended_changes.insert((entry.index, entry.term));
        }

        let fingerprint = fingerprint(entry);
        let first = *self.appended.entry((entry.index, entry.term)).or_insert(fingerprint);
        if first != fingerprint {
            return Err(format!("R2: {member} holds another entry {} of term {} than others", entry.index, entry.term));
        }
        Ok(())
    }

    /// R10: a log holds at most one membership change above its commit index.
    ///
    /// A candidate has applied all changes that it knows to be committed. With this rule, it is therefore at most one
    /// change behind. That is safe, because the quorums of consecutive configurations intersect.
    pub(crate) fn check_pending_changes(&self, member: u64, log: &LogImage, commit: Index) -> Checked {
        let above_commit = self.appended_changes.range((commit + 1, 0)..);
        let open: Vec<_> = above_commit.filter(|(index, term)| log.term(*index) == *term).collect();
        if open.len() > 1 {
            return Err(format!("R10: the log of {member}, committed up to {commit}, holds the open changes {open:?}"));
        }
        Ok(())
    }

    /// R6: a leader raises the commit index only to an entry that is durable on a quorum of its voters.
    ///
    /// `leader` is `None` if a follower reports the index. `confs` are the configurations that the leader has used
    /// since it last reported a commit index.
    pub(crate) fn check_commit_index(
        &mut self,
        leader: Option<u64>,
        commit: Index,
        is_durable_on: impl Fn(u64) -> bool,
        confs: &[&Configuration],
    ) -> Checked {
        if commit <= self.persisted_commit {
            return Ok(());
        }
        self.persisted_commit = commit;

        let Some(leader) = leader else { return Ok(()) };
        if !confs.iter().any(|conf| conf.has_quorum(|voter| is_durable_on(voter.0))) {
            let holders = members_where(confs[0], is_durable_on);
            return Err(format!("R6: {leader} commits {commit}, which is durable on {holders:?}, under {confs:?}"));
        }
        Ok(())
    }

    /// R4: an entry that `member` considers committed in its `term` agrees with the committed log, or extends it.
    pub(crate) fn check_committed(
        &mut self,
        member: u64,
        term: Term,
        now: u64,
        entry: &Entry,
        is_durable_on: impl Fn(u64) -> bool,
    ) -> Checked {
        if let Some(first) = self.committed.get(entry.index as usize - 1) {
            if first.entry.term == entry.term && first.entry.data == entry.data {
                return Ok(());
            }
            return Err(format!(
                "R4: {member} has committed term {} at index {}, others term {}",
                entry.term, entry.index, first.entry.term
            ));
        }
        if entry.index != self.commit_index() + 1 {
            return Err(format!("R4: {member} commits index {} before anyone the one before it", entry.index));
        }

        self.check_quorum_holds(member, entry.index, is_durable_on)?;
        if let Some(change) = decode_change(entry).map_err(|error| format!("A5: {error}"))? {
            self.check_membership_change(entry.index, &change)?;
        }

        self.committed.push(Committed {
            entry: entry.clone(),
            committed_at: now,
            known_in_term: term,
            digest: None,
            applied_at: now,
        });
        Ok(())
    }

    /// R6: the entry that extends the committed log is durable on a quorum.
    fn check_quorum_holds(&self, member: u64, index: Index, is_durable_on: impl Fn(u64) -> bool) -> Checked {
        // Accept a quorum of the previous configuration, too: the leader may not have applied the newest change when it
        // counted the acknowledgements.
        let mut newest_two = self.configurations.iter().rev().take(2);
        if newest_two.any(|(_, conf)| conf.has_quorum(|voter| is_durable_on(voter.0))) {
            return Ok(());
        }

        let conf = self.configuration();
        let holders = members_where(conf, is_durable_on);
        Err(format!("R6: {member} calls index {index} committed, and {holders:?} hold it durably, under {conf:?}"))
    }

    /// R10: a committed change is valid, and every quorum before it intersects every quorum after it.
    fn check_membership_change(&mut self, index: Index, change: &ConfChange) -> Checked {
        let before = self.configuration();
        let after = before
            .after(&change.steps)
            .map_err(|error| format!("R10: {change:?} is committed after {before:?}: {error}"))?;
        if let Some((one, other)) = disjoint_quorums(before, &after) {
            return Err(format!("R10: {one:?} decide before {change:?}, {other:?} after it"));
        }

        self.configurations.push((index, after));
        Ok(())
    }

    /// A4, A6: a state follows from the committed log, whether its member ran, restarted or installed a snapshot.
    pub(crate) fn check_applied(&mut self, member: u64, now: u64, state: &State) -> Checked {
        let index = state.applied_index;
        if index > self.commit_index() {
            return Err(format!("A4: {member} has applied {index}, which nobody committed"));
        }

        let wanted = self.configuration_at(index);
        if state.conf != *wanted {
            return Err(format!("A6: at index {index} {member} has {:?}, the log leads to {wanted:?}", state.conf));
        }
        if index == 0 {
            return Ok(());
        }

        let digest = state.chain_digest;
        let committed = &mut self.committed[index as usize - 1];
        match committed.digest {
            None => {
                committed.digest = Some(digest);
                committed.applied_at = now;
                Ok(())
            }
            Some(first) if first == digest => Ok(()),
            Some(first) => Err(format!("A6: at index {index} {member} has digest {digest:016x}, others {first:016x}")),
        }
    }

    /// The highest index that any member knows to be committed.
    pub(crate) fn commit_index(&self) -> Index {
        self.committed.len() as Index
    }

    pub(crate) fn committed_entry(&self, index: Index) -> &Committed {
        &self.committed[index as usize - 1]
    }

    /// The terms of the entries from 1 to `index`; `None` if they are not all committed.
    pub(crate) fn terms_up_to(&self, index: Index) -> Option<Vec<Term>> {
        let prefix = self.committed.get(..index as usize)?;
        Some(prefix.iter().map(|committed| committed.entry.term).collect())
    }

    /// The configuration that all committed changes lead to.
    pub(crate) fn configuration(&self) -> &Configuration {
        self.configuration_at(self.commit_index())
    }

    /// The configuration after the entry at `index`.
    pub(crate) fn configuration_at(&self, index: Index) -> &Configuration {
        let newest = self.configurations.iter().rev().find(|(since, _)| *since <= index);
        let (_, configuration) = newest.expect("the founding configuration holds from index 0 on");
        configuration
    }

    /// The first of the members 1 to `count` that is no longer in the configuration.
    pub(crate) fn removed_member(&self, count: u64) -> Option<MemberId> {
        (1..=count).map(MemberId).find(|member| self.configuration().members().all(|known| known != *member))
    }

    pub(crate) fn membership_change_count(&self) -> u64 {
        self.configurations.len() as u64 - 1
    }

    /// The number of terms that had a leader.
    pub(crate) fn leader_count(&self) -> usize {
        self.leaders.len()
    }
}

fn members_where(conf: &Configuration, condition: impl Fn(u64) -> bool) -> Vec<u64> {
    conf.members().map(|member| member.0).filter(|member| condition(*member)).collect()
}

/// Finds a quorum of `one` and a quorum of `other` that share no member, by trying every split of the members.
fn disjoint_quorums(one: &Configuration, other: &Configuration) -> Option<(Vec<u64>, Vec<u64>)> {
    let members: BTreeSet<u64> = one.members().chain(other.members()).map(|member| member.0).collect();
    let subset = |mask: u32| -> Vec<u64> {
        let chosen = members.iter().enumerate().filter(|(bit, _)| mask & (1 << bit) != 0);
        chosen.map(|(_, member)| *member).collect()
    };
    let is_quorum = |conf: &Configuration, group: &[u64]| conf.has_quorum(|member| group.contains(&member.0));

    let mut splits = (0..1_u32 << members.len()).map(|mask| (subset(mask), subset(!mask)));
    splits.find(|(group, rest)| is_quorum(one, group) && is_quorum(other, rest))
}

/// A fast hash of an entry's kind and data, which is good enough to tell entries apart.
fn fingerprint(entry: &Entry) -> u32 {
    let mut hash = FNV_OFFSET_BASIS;
    for chunk in entry.data.chunks(8) {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        hash = (hash ^ u64::from_le_bytes(word)).wrapping_mul(FNV_PRIME).rotate_left(23);
    }

    let folded = (hash ^ (hash >> 32)) as u32;
    folded ^ entry.data.len() as u32 ^ entry.kind as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(ids: &[u64]) -> Configuration {
        Configuration::founding(ids.iter().copied().map(MemberId))
    }

    #[test]
    fn disjoint_majorities_are_found() {
        assert_eq!(disjoint_quorums(&voters(&[1, 2, 3]), &voters(&[1, 2])), None);
        assert_eq!(disjoint_quorums(&voters(&[1, 2, 3]), &voters(&[1, 2, 3, 4])), None);
        assert!(disjoint_quorums(&voters(&[1, 2, 3]), &voters(&[1])).is_some());
        assert!(disjoint_quorums(&voters(&[1, 2]), &voters(&[2, 3, 4])).is_some());
    }

    #[test]
    fn a_commit_counted_with_a_learner_is_found() {
        let mut conf = voters(&[1, 2]);
        conf.learners.insert(MemberId(3));
        let mut checker = RaftChecker::new(conf.clone());
        assert!(checker.check_commit_index(Some(1), 1, |member| member != 2, &[&conf]).is_err());
        assert!(checker.check_commit_index(Some(1), 2, |member| member != 3, &[&conf]).is_ok());
    }
}
