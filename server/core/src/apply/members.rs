//! Applies changes of the cluster's identity and of its members. The replicated state is their only source.
//!
//! The state describes the members twice. The *list* has their names and URLs, and is what clients see and change. The
//! *configuration* has the voters and learners that raft counts. The leader brings the configuration in line with the
//! list by proposing one safe step at a time (see [`crate::member`]), and `configure` applies each.
//!
//! # Invariants
//!
//! - A removed member leaves the list at once. Its record is kept until it has also left the configuration: until then,
//!   the other members may need its vote, and so its URLs.
//! - The id of a removed member is never added again.

use super::digest_links::{link, status_code};
use super::state::State;
use super::{AnswerTo, Outcomes};
use crate::checksum::digest::Link;
use crate::limits::{MEMBERS_MAX, PREDECESSORS_MAX};
use crate::membership::{AppliedChange, ConfChange, Configuration, Step};
use crate::outcome::{Error, Response};
use crate::types::entry::Entry;
use crate::types::{Index, MemberId};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb;
use prost::Message;

impl State {
    /// Whether a voter has left the list, and still counts for the quorum.
    pub fn has_removal_under_way(&self) -> bool {
        self.conf.all_voters().any(|voter| self.members_removed.contains(&voter.0))
    }

    /// Checks that the `running` members are still a quorum without the member `id`.
    ///
    /// An unknown member and the last voter pass this check, since the removal itself has better errors for them.
    ///
    /// # Errors
    ///
    /// [`Error::UnhealthyCluster`] if the remaining members would have no quorum, or if another voter is being removed.
    pub fn check_removal(&self, id: u64, running: &[u64]) -> Result<(), Error> {
        let is_listed_voter = self.conf.is_voter(MemberId(id)) && !self.members_removed.contains(&id);
        if !is_listed_voter {
            return Ok(());
        }

        // The leader may carry out pending removals in any order. With two of them pending, the intermediate
        // configuration might have no quorum.
        if self.has_removal_under_way() {
            return Err(Error::UnhealthyCluster);
        }

        let mut after = self.conf.clone();
        after.voters.remove(&MemberId(id));
        let is_last_voter = after.is_empty();
        if !is_last_voter && !after.has_quorum(|voter| running.contains(&voter.0)) {
            return Err(Error::UnhealthyCluster);
        }
        Ok(())
    }

    /// Computes [`State::founding`], the fingerprint that distinguishes clusters with equal ids, from the `entry` in
    /// which the first member publishes its URLs. The result is never 0, which means unknown.
    pub fn founding_of(entry: &Entry) -> u32 {
        crc32c::crc32c(&entry.data).max(1)
    }

    /// Whether a peer's `founding` fingerprint proves that it belongs to another cluster, despite an equal cluster id.
    pub fn was_founded_apart(&self, founding: u32) -> bool {
        let both_are_known = founding != 0 && self.founding != 0;
        both_are_known && founding != self.founding
    }

    /// Whether this cluster continues the data of another one, and has not had a quorum yet.
    pub fn is_unproven(&self) -> bool {
        self.begins_at != 0 && self.applied_index == self.begins_at
    }

    /// The ids of the clusters whose members must stop, since this one has taken their place.
    ///
    /// The list is empty until this cluster has had a quorum. Otherwise, restoring a backup on one member by mistake
    /// would stop all other members.
    pub fn fenced_clusters(&self) -> Vec<u64> {
        let is_other_cluster = |id: u64| id != 0 && id != self.cluster_id;
        let ids = self.predecessors.iter().map(|predecessor| predecessor.cluster_id);
        ids.filter(|id| !self.is_unproven() && is_other_cluster(*id)).collect()
    }

    /// The record of a listed member.
    fn listed_member_mut(&mut self, id: u64) -> Result<&mut pb::Member, Error> {
        if self.members_removed.contains(&id) {
            return Err(Error::MemberNotFound);
        }
        self.members.get_mut(&id).ok_or(Error::MemberNotFound)
    }

    /// Checks that the member `id` is listed.
    fn check_listed(&self, id: u64) -> Result<(), Error> {
        if self.listed().any(|member| member.id == id) { Ok(()) } else { Err(Error::MemberNotFound) }
    }

    /// Checks that no listed member other than `id` has one of these peer URLs.
    fn check_peer_urls(&self, id: u64, urls: &[String]) -> Result<(), Error> {
        for other in self.listed().filter(|member| member.id != id) {
            if other.peer_ur_ls.iter().any(|url| urls.contains(url)) {
                return Err(Error::PeerUrlsExist);
            }
        }
        Ok(())
    }

    /// Drops the records of the removed members that have left the configuration.
    fn drop_departed_members(&mut self) {
        self.members.retain(|&id, _| !self.members_removed.contains(&id) || self.conf.contains(MemberId(id)));
    }
}

/// Sets the cluster's id and its first members. Only the first such entry has an effect.
pub(super) fn init(state: &mut State, init: &mechipb::ClusterInit, out: &mut Outcomes) -> Result<Response, Error> {
    let is_initialized = state.cluster_id != 0 || !state.members.is_empty();
    if is_initialized {
        return Ok(Response::Internal);
    }

    state.cluster_id = init.cluster_id;
    state.members = init.members.iter().map(|member| (member.id, member.clone())).collect();

    // On a running member this changes nothing, since raft needed the first voters to commit this entry.
    let voters = init.members.iter().filter(|member| !member.is_learner);
    state.init_voters(voters.map(|member| MemberId(member.id)));

    out.members_changed = true;
    Ok(Response::Internal)
}

/// Sets the name and the client URLs that a member has published at its start.
pub(super) fn publish(
    state: &mut State,
    published: &mechipb::MemberPublish,
    entry: &Entry,
    wall_ms: i64,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    let is_first_of_cluster = state.members.values().all(|member| member.client_ur_ls.is_empty());
    if state.founding == 0 && is_first_of_cluster {
        state.founding = State::founding_of(entry);
    }

    // No member serves before it has published, so no client has seen a revision of this cluster yet. The time comes
    // from the log because the members, which were restored one by one, must agree on it.
    if std::mem::take(&mut state.bumps_at_founding) {
        bump_revision(state, bump_to_clock(state.mvcc.revision(), wall_ms), out)?;
    }

    // The member may have left the cluster since it proposed this.
    let member = state.members.get_mut(&published.member_id).ok_or(Error::MemberNotFound)?;
    if member.name != published.name || member.client_ur_ls != published.client_urls {
        member.name.clone_from(&published.name);
        member.client_ur_ls.clone_from(&published.client_urls);
        out.members_changed = true;
    }
    Ok(Response::Internal)
}

/// Adds a member to the list.
pub(super) fn add(state: &mut State, request: &mechipb::MemberAdd, out: &mut Outcomes) -> Result<Response, Error> {
    let new = request.member.clone().unwrap_or_default();
    if state.members.contains_key(&new.id) || state.members_removed.contains(&new.id) {
        return Err(Error::MemberExists);
    }
    state.check_peer_urls(new.id, &new.peer_ur_ls)?;

    // The bound on learners comes with the request, since the members' flags may differ. 0 means no bound.
    let learner_count = state.listed().filter(|member| member.is_learner).count();
    let is_at_learner_limit = request.learners_max > 0 && learner_count >= request.learners_max as usize;
    if new.is_learner && is_at_learner_limit {
        return Err(Error::TooManyLearners);
    }
    if state.listed().count() >= MEMBERS_MAX {
        return Err(Error::TooManyMembers);
    }

    state.members.insert(new.id, new);
    out.members_changed = true;
    Ok(Response::Internal)
}

/// Removes a member from the list, unless no listed voter would be left.
pub(super) fn remove(state: &mut State, id: u64, out: &mut Outcomes) -> Result<Response, Error> {
    state.check_listed(id)?;
    let has_other_voter = state.listed().any(|member| member.id != id && state.conf.is_voter(MemberId(member.id)));
    if !has_other_voter {
        return Err(Error::NotEnoughStartedMembers);
    }

    state.members_removed.insert(id);
    state.drop_departed_members();
    out.alarms_changed |= state.alarms.remove_member(id);
    out.members_changed = true;
    Ok(Response::Internal)
}

/// Removes a member from the list, unless the running members would then be too few for a quorum.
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
    state.check_listed(request.id)?;
    state.check_peer_urls(request.id, &request.peer_ur_ls)?;

    state.listed_member_mut(request.id)?.peer_ur_ls.clone_from(&request.peer_ur_ls);
    out.members_changed = true;
    Ok(Response::Internal)
}

/// Lists a learner as a voter. The leader promotes it in the configuration as soon as it keeps up.
pub(super) fn promote(state: &mut State, id: u64, out: &mut Outcomes) -> Result<Response, Error> {
    let member = state.listed_member_mut(id)?;
    if !member.is_learner {
        return Err(Error::MemberNotLearner);
    }

    member.is_learner = false;
    out.members_changed = true;
    Ok(Response::Internal)
}

/// Begins a new cluster of one member, which continues with this state. `index` is the entry's raft index.
///
/// Only that member applies this command, at its start and before raft runs. All later members get a snapshot.
pub(super) fn reset(
    state: &mut State,
    reset: &mechipb::ClusterReset,
    index: Index,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    record_predecessor(state, reset.wall_ms);
    keep_only_member(state, reset.member_id);
    state.cluster_id = reset.cluster_id;
    state.begins_at = index;

    bump_revision(state, reset.bump_revision, out)?;
    out.members_changed = true;
    Ok(Response::Internal)
}

/// The bump that takes `revision` to the microseconds since 1970, or 0 if it is beyond them. No cluster makes a
/// revision in each microsecond, so the result is above all that an earlier restore of the same data has
/// given out.
pub fn bump_to_clock(revision: i64, wall_ms: i64) -> i64 {
    wall_ms.saturating_mul(1_000).saturating_sub(revision).max(0)
}

/// Raises the revision and compacts up to it, so that clients which have seen revisions that this state lacks must read
/// everything again.
fn bump_revision(state: &mut State, bump: i64, out: &mut Outcomes) -> Result<(), Error> {
    if bump > 0 {
        state.mvcc.bump_revision(bump);
        let revision = state.mvcc.revision();
        state.mvcc.compact(revision)?;
        out.compaction = Some(revision);
    }
    Ok(())
}

/// Notes the present cluster as the newest predecessor, so that its members can be fenced.
fn record_predecessor(state: &mut State, recovered_ms: i64) {
    if state.predecessors.len() >= PREDECESSORS_MAX {
        state.predecessors.remove(0);
    }

    state.predecessors.push(mechipb::Predecessor {
        cluster_id: state.cluster_id,
        members: state.members.values().cloned().collect(),
        is_imported: false,
        recovered_ms,
        revision: state.mvcc.revision(),
    });
}

/// Makes `id` the only member and the only voter. All other members count as removed.
fn keep_only_member(state: &mut State, id: u64) {
    let survivor = state.members.remove(&id).unwrap_or_default();
    state.members_removed.extend(state.members.keys());
    state.members_removed.remove(&id);

    state.members.clear();
    state.members.insert(id, pb::Member { id, is_learner: false, ..survivor });
    state.conf = Configuration::founding([MemberId(id)]);
    state.join_tokens.clear();
}

/// Applies a configuration change, or refuses it. The configuration is part of the state, so all members make the same
/// decision.
///
/// Returns the link of the chain digest. It covers the outcome, and the configuration that every member must now have.
pub(super) fn configure(
    state: &mut State,
    entry: &Entry,
    change: ConfChange,
    answer_to: AnswerTo,
    out: &mut Outcomes,
) -> Link {
    let ConfChange { author, steps } = change;
    let outcome = change_configuration(state, entry.index, steps, out);

    let conf_crc = crc32c::crc32c(&state.conf.to_meta().encode_to_vec());
    let link = link(state, conf_crc, status_code(&outcome));

    let is_own_proposal = answer_to == AnswerTo { member: author.member, boot: author.boot };
    if is_own_proposal {
        out.answers.push((author.id, outcome));
    }
    link
}

fn change_configuration(
    state: &mut State,
    index: Index,
    steps: Vec<Step>,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    state.conf = state.conf.after(&steps)?;
    state.drop_departed_members();

    out.members_changed = true;
    out.conf_changes.push(AppliedChange { index, steps, now: state.conf.clone() });
    Ok(Response::Internal)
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
    fn only_the_first_member_that_publishes_in_a_restored_cluster_raises_the_revision() {
        let entry = Entry { index: 2, term: 2, kind: crate::types::entry::EntryKind::Normal, data: "publish".into() };
        for (is_restored, wanted) in [(true, (7_000, 7_000)), (false, (1, -1))] {
            let mut state = State { bumps_at_founding: is_restored, ..cluster(&[1, 2]) };
            for (member_id, wall_ms) in [(1, 7), (2, 9)] {
                let published = mechipb::MemberPublish { member_id, ..Default::default() };
                publish(&mut state, &published, &entry, wall_ms, &mut Outcomes::default()).unwrap();
            }
            assert_eq!((state.mvcc.revision(), state.mvcc.compact_revision()), wanted);
        }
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
