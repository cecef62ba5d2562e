//! The advice in the error messages of refused starts. It must be safe for an operator to follow any of it literally.

use crate::config::Config;
use crate::member::peer_info::ClusterInfo;

/// How a member whose data is lost or outdated gets a new place in its cluster.
pub(crate) fn replace(config: &Config, member: u64) -> String {
    format!(
        "If --data-dir is wrong or its volume is not mounted, correct that. Otherwise start the other members, run \
         `mechictl member replace {member:x}` against them, move {} aside, and start this member with the initial \
         cluster and its state as that command prints them. If the others are no majority, follow `mechi recover \
         --help` on one of them",
        config.data_dir.display()
    )
}

/// How a machine that is not on the cluster's list becomes a member.
pub(crate) fn add(config: &Config) -> String {
    format!(
        "run `mechictl member add {} --peer-urls={}` against a running member, and start this one with the initial \
         cluster and its state as that command prints them",
        config.name,
        super::url_texts(&config.advertise_peer_urls).join(",")
    )
}

/// How a machine that still has the data of a former member becomes a member again.
pub(crate) fn add_again(config: &Config) -> String {
    format!(
        "move {} aside, {}. If the cluster still lists this machine, use `mechictl member replace` instead of `member \
         add`",
        config.data_dir.display(),
        add(config)
    )
}

/// The error message for a member without data whose flags would found a new cluster. The running cluster `old` has a
/// different token, and still lists `member` at this address.
pub(super) fn other_token(config: &Config, old: &ClusterInfo, member: u64, url: &impl std::fmt::Display) -> String {
    let others = old.members.iter().filter(|other| other.id != member);
    let other_ids: Vec<String> = others.map(|other| format!("{:x}", other.id)).collect();

    format!(
        "member {member:x} has already been bootstrapped at this address, with another --initial-cluster-token than \
         {:?}: its cluster {:x} still runs at {url}, and these flags would bootstrap a new, empty one. To keep that \
         cluster, start this member with its volume, or else with --initial-cluster-state=existing, which names the \
         next step. To give up its data, stop all its members before you start the new ones. --assume-lost={} starts \
         this member without that, and the old members then serve their data until you stop them",
        config.cluster_token,
        old.cluster_id,
        other_ids.join(",")
    )
}

/// The refusal for a member without data whose peer at `url` runs etcd.
pub(super) fn beside_etcd(config: &Config, url: &impl std::fmt::Display) -> String {
    format!(
        "the cluster at {url} is etcd's, and a member without data cannot join members of etcd. Data directory {} \
         is empty: if --data-dir is wrong or its volume is not mounted, correct that. Otherwise start etcd on this \
         machine. To take the cluster over, replace the program on each member in turn, with the same flags and \
         data directory: `mechictl migrate check` prints the steps",
        config.data_dir.display()
    )
}

/// Returns extra advice to append to `refusal` if this member was added by `mechi join`, and otherwise an empty string.
///
/// Such a member keeps its flags and certificates in the data directory. So it loses them if the operator follows the
/// usual advice to move the directory aside.
pub(crate) fn for_joined(config: &Config, refusal: &str) -> &'static str {
    let advises_moving_aside = refusal.contains(" aside");
    if !advises_moving_aside || !config.data_dir.join("join").is_dir() {
        return "";
    }

    ". `mechi join` has added this member, and keeps its flags and certificates in the data directory. So instead of \
     `member add` or `member replace`, run `mechictl member remove` if the cluster lists it, move the directory aside, \
     and run `mechi join` with a new token"
}

/// The refusal of a first start whose `--backup-to` has backups of a cluster with the id `cluster`.
pub(super) fn restore_backups(config: &Config, cluster: u64) -> String {
    format!(
        "--backup-to has backups of cluster {cluster:x}, but data directory {} is empty, and these flags would found \
         an empty cluster with that id. If --data-dir is wrong or its volume is not mounted, correct that. If the \
         data of all members is lost, bring it back with `mechictl backup restore`. To begin anew instead, give all \
         members another --initial-cluster-token",
        config.data_dir.display()
    )
}
