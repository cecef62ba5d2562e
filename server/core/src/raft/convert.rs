//! Conversions between raft-rs's protobuf types and the core's.

use crate::effect::RoleKind;
use crate::membership::{Author, ConfChange, Configuration, Step};
use crate::outcome::Fatal;
use crate::types::MemberId;
use crate::types::entry::{Entry, EntryKind, HardState};
use bytes::Bytes;
use mechi_proto::mechipb::MoveContext;
use prost::Message as _;
use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb as pb;

/// Converts an entry of raft; its data are shared, not copied.
pub(super) fn entry(entry: &pb::Entry) -> Entry {
    let kind = match entry.get_entry_type() {
        pb::EntryType::EntryNormal => EntryKind::Normal,
        pb::EntryType::EntryConfChange => EntryKind::ConfChange,
        pb::EntryType::EntryConfChangeV2 => EntryKind::ConfChangeV2,
    };
    Entry { index: entry.index, term: entry.term, kind, data: entry.data.clone() }
}

/// Converts an entry to raft's form.
pub(super) fn raft_entry(entry: Entry) -> pb::Entry {
    let entry_type = match entry.kind {
        EntryKind::Normal => pb::EntryType::EntryNormal,
        EntryKind::ConfChange => pb::EntryType::EntryConfChange,
        EntryKind::ConfChangeV2 => pb::EntryType::EntryConfChangeV2,
    };

    let mut converted = pb::Entry { index: entry.index, term: entry.term, data: entry.data, ..Default::default() };
    converted.set_entry_type(entry_type);
    converted
}

/// Converts raft's hard state.
pub(super) fn hard_state(state: &pb::HardState) -> HardState {
    HardState { term: state.term, vote: state.vote, commit: state.commit }
}

/// Converts a hard state to raft's form.
pub(super) fn raft_hard_state(state: HardState) -> pb::HardState {
    pb::HardState { term: state.term, vote: state.vote, commit: state.commit, ..Default::default() }
}

/// Converts a configuration to raft's form, in which the leader ends a joint configuration by itself.
pub(super) fn raft_conf_state(conf: &Configuration) -> pb::ConfState {
    let meta = conf.to_meta();
    pb::ConfState {
        voters: meta.voters,
        learners: meta.learners,
        voters_outgoing: meta.voters_outgoing,
        learners_next: meta.learners_next,
        auto_leave: meta.auto_leave,
        ..Default::default()
    }
}

/// Converts raft's configuration.
pub(super) fn configuration(state: &pb::ConfState) -> Configuration {
    let set = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
    Configuration {
        voters: set(&state.voters),
        outgoing: set(&state.voters_outgoing),
        learners: set(&state.learners),
        learners_next: set(&state.learners_next),
    }
}

/// Converts a configuration change to raft's form. raft applies a single step directly. For several steps, it enters a
/// joint configuration, and later leaves it automatically. A change without steps ends a joint configuration.
pub(super) fn raft_change(steps: &[Step], context: Vec<u8>) -> pb::ConfChangeV2 {
    let mut change = pb::ConfChangeV2::default();
    change.set_changes(steps.iter().map(raft_step).collect());
    change.context = context.into();
    change
}

fn raft_step(step: &Step) -> pb::ConfChangeSingle {
    let change_type = match step {
        Step::Promote(_) => pb::ConfChangeType::AddNode,
        Step::Learn(_) => pb::ConfChangeType::AddLearnerNode,
        Step::Remove(_) => pb::ConfChangeType::RemoveNode,
    };

    let mut single = pb::ConfChangeSingle { node_id: step.member().0, ..Default::default() };
    single.set_change_type(change_type);
    single
}

fn step_from_raft(single: &pb::ConfChangeSingle) -> Step {
    let member = MemberId(single.node_id);
    match single.get_change_type() {
        pb::ConfChangeType::AddNode => Step::Promote(member),
        pb::ConfChangeType::AddLearnerNode => Step::Learn(member),
        pb::ConfChangeType::RemoveNode => Step::Remove(member),
    }
}

/// Encodes a configuration change as the data of its entry. `wall_ms` is the leader's wall clock, for dumps of the log.
pub fn encode_change(change: &ConfChange, wall_ms: i64) -> Bytes {
    let Author { member, boot, id } = change.author;
    let context = MoveContext { member, boot, id, wall_ms }.encode_to_vec();
    raft_change(&change.steps, context).write_to_bytes().expect("a change has no required fields").into()
}

/// Decodes the configuration change of an entry; `None` if the entry holds none.
///
/// # Errors
///
/// [`Fatal::Bug`] for a change that this version does not know. A member that cannot apply an entry must stop.
pub fn decode_change(entry: &Entry) -> Result<Option<ConfChange>, Fatal> {
    if entry.kind == EntryKind::Normal {
        return Ok(None);
    }
    let unknown = || Fatal::Bug(format!("entry {} holds a membership change unknown to this version", entry.index));

    // Mechi writes only version 2, with automatic transitions.
    let change = pb::ConfChangeV2::parse_from_bytes(&entry.data).map_err(|_| unknown())?;
    if entry.kind != EntryKind::ConfChangeV2 || change.get_transition() != pb::ConfChangeTransition::Auto {
        return Err(unknown());
    }

    let MoveContext { member, boot, id, .. } = MoveContext::decode(change.get_context()).map_err(|_| unknown())?;
    let steps = change.get_changes().iter().map(step_from_raft).collect();
    Ok(Some(ConfChange { author: Author { member, boot, id }, steps }))
}

/// Converts raft's role.
pub(super) fn role(state: StateRole) -> RoleKind {
    match state {
        StateRole::Follower => RoleKind::Follower,
        StateRole::PreCandidate => RoleKind::PreCandidate,
        StateRole::Candidate => RoleKind::Candidate,
        StateRole::Leader => RoleKind::Leader,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RUSTSEC-2024-0437 reports an unbounded recursion in other versions of the parser.
    #[test]
    fn a_million_nested_groups_are_refused_without_a_stack_overflow() {
        let groups = [0xa3, 0x01].repeat(1 << 20);
        assert!(pb::Message::parse_from_bytes(&groups).is_err());
        assert!(pb::ConfChangeV2::parse_from_bytes(&groups).is_err());
    }
}
