//! The cluster's identity and members; the replicated state is their only source.
//!
//! Clients change the list of members. The configuration follows it: the leader proposes each step, see
//! [`crate::member`].

use super::state::State;
use super::{AnswerTo, Outcomes, link, status_code};
use crate::conf::{AppliedChange, Author, ConfChange, Configuration};
use crate::digest::Link;
use crate::entry::Entry;
use crate::limits::{MEMBERS_MAX, PREDECESSORS_MAX};
use crate::outcome::{Error, Response};
use crate::types::{Index, MemberId};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb;
use prost::Message;

impl State {
    /// Whether a voter has left the list, and still counts for the quorum.
    pub fn has_removal_under_way(&self) -> bool {
        self.conf.all_voters().any(|voter| self.members_removed.contains(&voter.0))
    }

    /// Checks that the `running` members are a quorum without member `id`.
    ///
    /// Voters are removed one at a time. The leader takes them in any order, and with two under way the configuration in
    /// between might have no quorum.
    ///
    /// - Errors: `UnhealthyCluster`. An unknown member and the last voter pass: the removal has better errors for them.
    pub fn check_removal(&self, id: u64, running: &[u64]) -> Result<(), Error> {
        if !self.conf.is_voter(MemberId(id)) || self.members_removed.contains(&id) {
            return Ok(());
        }
        let mut after = self.conf.clone();
        after.voters.remove(&MemberId(id));
        let keeps_quorum = after.is_empty() || after.has_quorum(|voter| running.contains(&voter.0));
        if keeps_quorum && !self.has_removal_under_way() { Ok(()) } else { Err(Error::UnhealthyCluster) }
    }

    /// The [`State::founding`] of a cluster in which `entry` publishes the first member.
    pub fn founding_of(entry: &Entry) -> u32 {
        crc32c::crc32c(&entry.data).max(1)
    }

    /// Whether a member with this cluster's id and that `founding` is of another cluster.
    pub fn was_founded_apart(&self, founding: u32) -> bool {
        founding != 0 && self.founding != 0 && founding != self.founding
    }

    /// Whether this cluster goes on with the data of another one, and has not had a quorum yet.
    pub fn is_unproven(&self) -> bool {
        self.begins_at != 0 && self.applied_index == self.begins_at
    }

    /// The ids of the clusters whose members must stop, since this one has taken their place.
    ///
    /// There are none before its first quorum: a backup that is restored on one member by mistake must not stop the others.
    pub fn fenced_clusters(&self) -> Vec<u64> {
        let ids = self.predecessors.iter().map(|predecessor| predecessor.cluster_id);
        ids.filter(|id| !self.is_unproven() && ![0, self.cluster_id].contains(id)).collect()
    }
}

/// Sets the cluster's identity and first members. Only the first such entry has an effect.
pub(super) fn init(state: &mut State, init: &mechipb::ClusterInit, out: &mut Outcomes) -> Result<Response, Error> {
    if state.cluster_id == 0 && state.members.is_empty() {
        state.cluster_id = init.cluster_id;
        state.members = init.members.iter().map(|member| (member.id, member.clone())).collect();
        // The state of a running member has its first voters already.
        state.found(init.members.iter().filter(|member| !member.is_learner).map(|member| MemberId(member.id)));
        out.members_changed = true;
    }
    Ok(Response::Internal)
}

/// Sets a member's name and client URLs, unless the member was removed meanwhile.
pub(super) fn publish(
    state: &mut State,
    told: &mechipb::MemberPublish,
    entry: &Entry,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    if state.founding == 0 && state.members.values().all(|member| member.client_ur_ls.is_empty()) {
        state.founding = State::founding_of(entry);
    }
    let member = state.members.get_mut(&told.member_id).ok_or(Error::MemberNotFound)?;
    if member.name != told.name || member.client_ur_ls != told.client_urls {
        member.name.clone_from(&told.name);
        member.client_ur_ls.clone_from(&told.client_urls);
        out.members_changed = true;
    }
    Ok(Response::Internal)
}

/// Adds a member to the list.
pub(super) fn add(state: &mut State, request: &mechipb::MemberAdd, out: &mut Outcomes) -> Result<Response, Error> {
    let new = request.member.clone().unwrap_or_default();
    let learners = state.listed().filter(|member| member.is_learner).count();
    if state.members.contains_key(&new.id) || state.members_removed.contains(&new.id) {
        return Err(Error::MemberExists);
    }
    check_urls(state, new.id, &new.peer_ur_ls)?;
    if new.is_learner && request.learners_max > 0 && learners >= request.learners_max as usize {
        return Err(Error::TooManyLearners);
    }
    if state.listed().count() >= MEMBERS_MAX {
        return Err(Error::TooManyMembers);
    }
    state.members.insert(new.id, new);
    out.members_changed = true;
    Ok(Response::Internal)
}

/// Removes a member from the list. Its record stays until it has left the configuration too: until then its vote may be
/// needed, so it must be reached.
pub(super) fn remove(state: &mut State, id: u64, out: &mut Outcomes) -> Result<Response, Error> {
    if state.listed().all(|member| member.id != id) {
        return Err(Error::MemberNotFound);
    }
    let votes = |member: &pb::Member| member.id != id && state.conf.is_voter(MemberId(member.id));
    if !state.listed().any(votes) {
        return Err(Error::NotEnoughStartedMembers);
    }
    state.members_removed.insert(id);
    out.alarms_changed |= state.alarms.forget(id);
    forget_removed(state);
    out.members_changed = true;
    Ok(Response::Internal)
}

/// Removes a member from the list, unless that would cost the quorum.
pub(super) fn remove_guarded(
    state: &mut State,
    request: &mechipb::GuardedRemove,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    state.check_removal(request.id, &request.running)?;
    remove(state, request.id, out)
}

/// Replaces a member's peer URLs.
pub(super) fn update(
    state: &mut State,
    request: &pb::MemberUpdateRequest,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    if state.listed().all(|member| member.id != request.id) {
        return Err(Error::MemberNotFound);
    }
    check_urls(state, request.id, &request.peer_ur_ls)?;
    let member = state.members.get_mut(&request.id).ok_or(Error::MemberNotFound)?;
    member.peer_ur_ls.clone_from(&request.peer_ur_ls);
    out.members_changed = true;
    Ok(Response::Internal)
}

/// Lets a learner vote as soon as it keeps up.
pub(super) fn promote(state: &mut State, id: u64, out: &mut Outcomes) -> Result<Response, Error> {
    let is_listed = state.listed().any(|member| member.id == id);
    let member = state.members.get_mut(&id).filter(|_| is_listed).ok_or(Error::MemberNotFound)?;
    if !member.is_learner {
        return Err(Error::MemberNotLearner);
    }
    member.is_learner = false;
    out.members_changed = true;
    Ok(Response::Internal)
}

/// Begins a new cluster of one member that goes on with this state. Only the start of that member applies it, before raft
/// begins: all later members get a snapshot.
pub(super) fn reset(
    state: &mut State,
    reset: &mechipb::ClusterReset,
    index: Index,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    if state.predecessors.len() >= PREDECESSORS_MAX {
        state.predecessors.remove(0);
    }
    state.predecessors.push(mechipb::Predecessor {
        cluster_id: state.cluster_id,
        members: state.members.values().cloned().collect(),
        is_imported: false,
        recovered_ms: reset.wall_ms,
        revision: state.mvcc.revision(),
    });
    let own = state.members.remove(&reset.member_id).unwrap_or_default();
    state.members_removed.extend(state.members.keys());
    state.members = [(reset.member_id, pb::Member { id: reset.member_id, is_learner: false, ..own })].into();
    state.members_removed.remove(&reset.member_id);
    state.join_tokens.clear();
    state.conf = Configuration::founding([MemberId(reset.member_id)]);
    (state.cluster_id, state.begins_at) = (reset.cluster_id, index);
    if reset.bump_revision > 0 {
        state.mvcc.bump_revision(reset.bump_revision);
        let revision = state.mvcc.revision();
        state.mvcc.compact(revision)?;
        out.compaction = Some(revision);
    }
    out.members_changed = true;
    Ok(Response::Internal)
}

/// Refuses peer URLs of another member.
fn check_urls(state: &State, own: u64, urls: &[String]) -> Result<(), Error> {
    let mut others = state.listed().filter(|member| member.id != own);
    match others.any(|other| other.peer_ur_ls.iter().any(|url| urls.contains(url))) {
        true => Err(Error::PeerUrlsExist),
        false => Ok(()),
    }
}

/// Drops the records of removed members that have left the configuration.
fn forget_removed(state: &mut State) {
    let State { conf, members, members_removed, .. } = state;
    members.retain(|id, _| !members_removed.contains(id) || conf.members().any(|member| member.0 == *id));
}

/// Applies a configuration change, or refuses it, equally on every member: the configuration is part of the state.
///
/// Returns the link of the chain digest, with the outcome and the configuration that every member must have now.
pub(super) fn configure(
    state: &mut State,
    entry: &Entry,
    change: ConfChange,
    answer: AnswerTo,
    out: &mut Outcomes,
) -> Link {
    let ConfChange { author: Author { member, boot, id }, steps } = change;
    let outcome = state.conf.after(&steps).map(|now| {
        state.conf = now.clone();
        forget_removed(state);
        out.members_changed = true;
        out.conf_changes.push(AppliedChange { index: entry.index, steps, now });
        Response::Internal
    });
    let conf_crc = crc32c::crc32c(&state.conf.to_meta().encode_to_vec());
    let link = link(state, conf_crc, status_code(&outcome));
    if (AnswerTo { member, boot }) == answer {
        out.answers.push((id, outcome));
    }
    link
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(voters: &[u64]) -> State {
        let members = voters.iter().map(|&id| pb::Member { id, ..Default::default() }).collect();
        let mut state = State::empty();
        init(&mut state, &mechipb::ClusterInit { cluster_id: 100, members }, &mut Outcomes::default()).unwrap();
        state
    }

    #[test]
    fn a_removal_needs_a_running_quorum_of_the_others_and_no_other_removal_under_way() {
        let mut state = cluster(&[1, 2, 3, 4]);
        assert_eq!(state.check_removal(1, &[1, 2]), Err(Error::UnhealthyCluster));
        assert_eq!(state.check_removal(4, &[1, 2]), Ok(()));
        let request = |id| mechipb::GuardedRemove { id, running: vec![1, 2, 3] };
        assert!(remove_guarded(&mut state, &request(1), &mut Outcomes::default()).is_ok());
        assert_eq!(remove_guarded(&mut state, &request(2), &mut Outcomes::default()), Err(Error::UnhealthyCluster));
        assert_eq!(remove_guarded(&mut state, &request(1), &mut Outcomes::default()), Err(Error::MemberNotFound));
    }

    #[test]
    fn a_recovered_cluster_fences_its_newest_predecessors_from_its_first_quorum_on() {
        let mut state = cluster(&[1, 2, 3]);
        for cluster_id in 101..=110 {
            state.applied_index += 1;
            let (index, request) =
                (state.applied_index, mechipb::ClusterReset { cluster_id, member_id: 2, ..Default::default() });
            reset(&mut state, &request, index, &mut Outcomes::default()).unwrap();
            assert_eq!((state.listed().count(), state.fenced_clusters()), (1, Vec::new()));
            state.applied_index += 1;
            assert_eq!(state.fenced_clusters().last(), Some(&(cluster_id - 1)));
        }
        assert_eq!(state.fenced_clusters().len(), PREDECESSORS_MAX);
    }
}
