//! Tells by its ids whether a stored state is another cluster's.
//!
//! Another cluster id alone proves nothing: `mechi recover` gives the cluster a new id, and the member keeps its older
//! files. Nor need those files name the member: it may have joined with a snapshot from before it was added. So a state
//! counts as foreign only if no file shows that the member's cluster once had the state's id.

use mechi_proto::mechipb::StateMeta;

/// The ids in one checkpoint or manifest.
#[derive(Debug, Default)]
pub(super) struct Ids {
    /// 0 if it is not known.
    cluster_id: u64,
    /// The ids that the cluster had before its recoveries.
    former_cluster_ids: Vec<u64>,
    /// The members that the state lists, and the member that has written it.
    member_ids: Vec<u64>,
}

impl Ids {
    /// `author` is the member that has written the state, if the file records that.
    pub(super) fn new(meta: &StateMeta, author: Option<u64>) -> Self {
        let recoveries = meta.predecessors.iter().filter(|predecessor| !predecessor.is_imported);
        Self {
            cluster_id: meta.cluster_id,
            former_cluster_ids: recoveries.map(|predecessor| predecessor.cluster_id).collect(),
            member_ids: meta.members.iter().map(|member| member.id).chain(author).collect(),
        }
    }
}

/// The ids that a member's cluster is known to have had.
#[derive(Debug)]
pub(super) struct Lineage {
    cluster_ids: Vec<u64>,
}

impl Lineage {
    /// Collects the ids from those `states` that have the member's cluster id, or that name the member.
    pub(super) fn new<'a>(cluster_id: u64, member_id: u64, states: impl Iterator<Item = &'a Ids>) -> Self {
        let mut cluster_ids = vec![cluster_id];
        for state in states {
            if state.cluster_id == cluster_id || state.member_ids.contains(&member_id) {
                cluster_ids.push(state.cluster_id);
                cluster_ids.extend(&state.former_cluster_ids);
            }
        }
        Self { cluster_ids }
    }

    /// Whether `state` has a cluster id that the member's cluster is not known to have had.
    pub(super) fn excludes(&self, state: &Ids) -> bool {
        state.cluster_id != 0 && !self.cluster_ids.contains(&state.cluster_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_proto::etcdserverpb::Member;
    use mechi_proto::mechipb::Predecessor;

    const OLD_CLUSTER: u64 = 100;
    const CLUSTER: u64 = 200;
    const PEER: u64 = 1;
    const MEMBER: u64 = 3;

    fn meta(cluster_id: u64, member_ids: &[u64]) -> StateMeta {
        let members = member_ids.iter().map(|&id| Member { id, ..Member::default() }).collect();
        StateMeta { cluster_id, members, ..StateMeta::default() }
    }

    /// Whether a peer's snapshot of the old cluster, from before the member joined, counts as foreign beside `other`.
    fn is_early_snapshot_excluded_beside(other: &StateMeta) -> bool {
        let early = Ids::new(&meta(OLD_CLUSTER, &[PEER]), Some(PEER));
        let other = Ids::new(other, None);
        Lineage::new(CLUSTER, MEMBER, [&early, &other].into_iter()).excludes(&early)
    }

    fn successor(is_imported: bool) -> StateMeta {
        let predecessor = Predecessor { cluster_id: OLD_CLUSTER, is_imported, ..Predecessor::default() };
        StateMeta { predecessors: vec![predecessor], ..meta(CLUSTER, &[MEMBER]) }
    }

    #[test]
    fn a_snapshot_from_before_the_join_is_own_if_a_state_of_its_cluster_names_the_member() {
        assert!(!is_early_snapshot_excluded_beside(&meta(OLD_CLUSTER, &[PEER, MEMBER])));
    }

    #[test]
    fn a_snapshot_from_before_the_join_is_own_if_the_cluster_was_recovered_from_it() {
        assert!(!is_early_snapshot_excluded_beside(&successor(false)));
    }

    #[test]
    fn a_snapshot_is_foreign_if_no_state_ties_its_cluster_to_the_member() {
        assert!(is_early_snapshot_excluded_beside(&meta(CLUSTER, &[MEMBER])));
        assert!(is_early_snapshot_excluded_beside(&meta(OLD_CLUSTER, &[PEER])));

        // An import begins with an empty directory, so no file of the old cluster is the member's.
        assert!(is_early_snapshot_excluded_beside(&successor(true)));
    }
}
