//! The order in which to replace the members.

use super::{Answer, name};
use crate::printers::humanize::bytes;
use mechi_client::pb::Member;

/// Returns the instructions for the takeover. All members must have answered.
pub(super) fn steps(members: &[Member], answers: &[Answer]) -> Vec<String> {
    if answers.iter().any(|answer| answer.is_mechi) {
        let step = "The cluster runs Mechi. If it replaced etcd, etcd's files are in `etcd-backup` in each data \
                    directory. Once you do not need them, delete only that folder. Removing etcd's package may \
                    delete the data: first move each member to Mechi's own unit and directory.";
        return vec![step.to_owned()];
    }

    // Replace the leader as the last voter, so that etcd needs no election while it still serves.
    let leader = answers.first().map(|answer| answer.status.leader);
    let mut order: Vec<&Member> = members.iter().collect();
    order.sort_by_key(|member| (member.is_learner, Some(member.id) == leader, &member.name));
    let voter_count = members.iter().filter(|member| !member.is_learner).count();

    let mut steps = vec![
        "Save a snapshot: `mechictl snapshot save before.db`.".to_owned(),
        "On each member, run `mechi prepare before.db` with etcd's flags and variables, and correct what it reports."
            .to_owned(),
        quota(answers),
        "If Patroni uses this cluster, run `patronictl pause`. Otherwise it may demote its primary.".to_owned(),
    ];
    for (member, replaced_count) in order.into_iter().zip(1..) {
        let effect = effect(replaced_count, voter_count);
        steps.push(format!("Replace etcd with Mechi on {}, with the same flags and directory. {effect}", name(member)));
    }

    steps.push("Check the cluster: `mechictl endpoint health --cluster`.".to_owned());
    steps.push("If you have paused Patroni, run `patronictl resume`.".to_owned());
    steps.push(
        "If etcd came from a package, move each member to Mechi's own unit and directory before you remove that \
         package, which may delete the data."
            .to_owned(),
    );
    steps
}

/// The step that warns of a higher quota. Before 3.6, etcd does not tell its own.
fn quota(answers: &[Answer]) -> String {
    let told = answers.iter().map(|answer| answer.status.db_size_quota).filter(|quota| *quota > 0).min();
    let now = told.map_or_else(|| "2 GB by default".to_owned(), |quota| bytes(quota.unsigned_abs()));
    format!(
        "etcd's quota is {now}. Without --quota-backend-bytes, Mechi's rises to what the disk holds. Set that flag if \
         other programs share the disk."
    )
}

/// Describes the cluster's state after `replaced_count` members have been replaced.
fn effect(replaced_count: usize, voter_count: usize) -> &'static str {
    let quorum = voter_count / 2 + 1;

    if replaced_count > quorum {
        "Do it at once: its clients get no service until then. End etcd with SIGKILL, so that their requests \
         fail instead of timing out. It catches up."
    } else if replaced_count == quorum {
        "Writes pause, and Mechi takes over. From here, only a snapshot leads back to etcd."
    } else if voter_count - replaced_count < quorum {
        "Writes stop until the next step. To go back, start etcd again."
    } else {
        "It waits, and etcd goes on serving. To go back, start etcd again."
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_client::pb::StatusResponse;

    /// Each member's name and the start of its effect, if `m1` leads and `m2` is a learner.
    fn order(count: u64) -> Vec<String> {
        let member = |id| Member { id, name: format!("m{id}"), is_learner: id == 2, ..Member::default() };
        let answer = Answer { status: StatusResponse { leader: 1, ..Default::default() }, ..Answer::default() };
        let steps = steps(&(1..=count).map(member).collect::<Vec<_>>(), &[answer]);
        let short = |step: &String| {
            let (name, rest) = step.strip_prefix("Replace etcd with Mechi on ")?.split_once(',')?;
            Some(format!("{name} {}", rest.split_once(". ")?.1.split([',', ':', '.']).next()?))
        };
        steps.iter().filter_map(short).collect()
    }

    #[test]
    fn a_cluster_of_mechi_gets_conditional_advice_that_names_the_folder_to_delete() {
        let steps = steps(&[], &[Answer { is_mechi: true, ..Answer::default() }]);
        assert!(steps.len() == 1 && steps[0].contains("If it replaced etcd"), "{steps:?}");
        assert!(steps[0].contains("`etcd-backup`"), "{steps:?}");
    }

    #[test]
    fn followers_come_first_then_the_leader_then_learners() {
        assert_eq!(order(1), ["m1 Writes pause"]);
        assert_eq!(order(3), ["m3 Writes stop until the next step", "m1 Writes pause", "m2 Do it at once"]);
        assert_eq!(order(4), ["m3 It waits", "m4 Writes pause", "m1 Do it at once", "m2 Do it at once"]);
        assert_eq!(order(6)[..3], ["m3 It waits", "m4 It waits", "m5 Writes pause"]);
    }
}
