//! Builds a member's *standing*, the summary of its log that it publishes during a takeover, from etcd's files. Also
//! derives the new member's identity from the log that the members have chosen.

use super::decide::{Evidence, Log, Seat, Stage, Standing};
use crate::etcd_files::stopped_member::{Stopped, state_id};
use crate::member::bootstrap::Bootstrap;
use crate::storage::recovery::identity::Identity;
use mechi_proto::etcdserverpb as pb;

/// The standing of a member that has just read its files.
pub(super) fn first_standing(stopped: &Stopped) -> Standing {
    let meta = &stopped.meta;
    let log = Log {
        member: stopped.member,
        members: meta.members.iter().map(to_seat).collect(),
        removed: meta.members_removed.clone(),
        last: (meta.applied_term, meta.applied_index),
        commit: stopped.commit,
        term: stopped.term,
        keys: (meta.revision, meta.content_sum),
        state: state_id(meta, stopped.tally),
    };

    let stage = if stopped.obstacle.is_some() { Stage::Unfit } else { Stage::Read };
    let evidence = Evidence {
        is_doubtful: true,
        committed: Some(stopped.committed),
        open_items: stopped.open_items.clone(),
        ..Evidence::default()
    };
    Standing { cluster: meta.cluster_id, log, stage, evidence, ..Standing::default() }
}

/// The ids of the member `own` in the cluster that begins with `log`.
pub(super) fn bootstrap(own: &Standing, log: &Log) -> Bootstrap {
    let identity = Identity {
        cluster_id: own.cluster,
        member_id: own.log.member,
        // etcd does not store the cluster token from which it derived the ids.
        token: String::new(),
        voters: log.voters().collect(),
    };
    Bootstrap { identity, members: log.members.iter().map(to_member).collect() }
}

fn to_seat(member: &pb::Member) -> Seat {
    let pb::Member { id, name, peer_ur_ls: peer_urls, is_learner, .. } = member.clone();
    Seat { id, name, peer_urls, is_learner }
}

fn to_member(seat: &Seat) -> pb::Member {
    let Seat { id, peer_urls: peer_ur_ls, is_learner, .. } = seat.clone();
    pb::Member { id, peer_ur_ls, is_learner, ..pb::Member::default() }
}
