//! The cluster's identity and members; the replicated state is their only source.
//!
//! Clients change the list of members. The configuration follows it: the leader proposes each step, see
//! [`crate::member`].

use super::state::State;
use super::{AnswerTo, Outcomes, link, status_code};
use crate::conf::{AppliedChange, Author, ConfChange, Configuration};
use crate::digest::Link;
use crate::effect::Entry;
use crate::limits::MEMBERS_MAX;
use crate::outcome::{Error, Response};
use crate::types::{Index, MemberId};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb;
use prost::Message;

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
pub(super) fn publish(state: &mut State, told: &mechipb::MemberPublish, out: &mut Outcomes) -> Result<Response, Error> {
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
    let own = state.members.remove(&reset.member_id).unwrap_or_default();
    state.members_removed.extend(state.members.keys());
    state.members = [(reset.member_id, pb::Member { id: reset.member_id, is_learner: false, ..own })].into();
    state.members_removed.remove(&reset.member_id);
    state.join_tokens.clear();
    state.conf = Configuration::founding([MemberId(reset.member_id)]);
    (state.cluster_id, state.begins_at) = (reset.cluster_id, index);
    if reset.bump_revision > 0 {
        state.mvcc.raise(reset.bump_revision);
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
