//! Refuses to start with the data of another member, because two processes must never vote under the same member id.
//!
//! This could happen if a data directory is copied, or a volume is mounted on the wrong machine. The directory then
//! contains the identity of one member, while the flags give the name or the peer URLs of another. A name or URL that
//! belongs to no other member is allowed: the member publishes it to the cluster.

use super::{flag_default, url_texts};
use crate::config::Config;
use crate::member::identity;
use crate::storage::recovery::identity::Identity;
use anyhow::{Result, bail};
use mechi_core::apply::state::State;
use mechi_proto::etcdserverpb as pb;

/// Refuses the start if the data directory belongs to one founder (`owner`), but the flags give the peer URLs of
/// another.
///
/// The log need not be open for this, because a founder's id is a hash of its first peer URLs. A member that joined
/// later passes, since it may have taken over a founder's URLs.
pub(super) fn check_founder(config: &Config, owner: &Identity) -> Result<()> {
    let urls = url_texts(&config.advertise_peer_urls);
    let claimed_id = identity::member_id(&urls, &owner.token, None).0;

    let are_both_founders = owner.voters.contains(&claimed_id) && owner.voters.contains(&owner.member_id);
    if are_both_founders && claimed_id != owner.member_id {
        let flag = format!("--initial-advertise-peer-urls={}", urls.join(","));
        return refuse(config, owner.member_id, &flag, claimed_id);
    }
    Ok(())
}

/// At the first start of a restored directory, the other members that `--initial-cluster` lists and the data does not.
///
/// If those were restored in the same way, each would lead a cluster of its own.
pub(super) fn missing_from_restore(config: &Config, own: u64, state: &State) -> Vec<pb::Member> {
    // A member that joins later can get the same state as its first snapshot, and is not listed in it.
    let is_first_start = state.is_unproven() && state.members.contains_key(&own);
    let is_restored = is_first_start && state.predecessors.last().is_none_or(|old| old.is_imported);
    let listed = config.initial_cluster.iter().flatten().filter(|(name, _)| is_restored && **name != config.name);

    let is_in_data = |other: &pb::Member| {
        let shares_url = |member: &pb::Member| member.peer_ur_ls.iter().any(|url| other.peer_ur_ls.contains(url));
        state.members.values().any(|member| member.name == other.name || shares_url(member))
    };
    let members =
        listed.map(|(name, urls)| pb::Member { name: name.clone(), peer_ur_ls: url_texts(urls), ..Default::default() });
    members.filter(|other| !is_in_data(other)).collect()
}

/// Refuses the first start of a restored directory whose flags list members that its data lacks. With `--auto-join`,
/// the flags list those that are to join.
pub(super) fn check_restored(config: &Config, own: u64, state: &State) -> Result<()> {
    let missing = Vec::from_iter(missing_from_restore(config, own, state).into_iter().map(|member| member.name));
    if !missing.is_empty() && !config.auto_join {
        bail!(
            "data directory {} was restored as a cluster without {}, but --initial-cluster lists them: each part would \
             take writes alone. Move it aside, and restore again on every member with its --name, --initial-cluster \
             and --initial-advertise-peer-urls. To run only what was restored, list no other in --initial-cluster",
            config.data_dir.display(),
            missing.join(", ")
        );
    }
    Ok(())
}

/// Refuses the name or a peer URL of another current member.
///
/// If `state` does not list this member yet, it may still list the member that this one replaces, with the same name
/// and URLs. In that case, only the URLs are checked, against the member list `at_first_start`.
pub(super) fn check_members(config: &Config, own: u64, state: &State, at_first_start: &[pb::Member]) -> Result<()> {
    let state_has_own = state.members.contains_key(&own);
    let members: Vec<_> = if state_has_own { state.listed().collect() } else { at_first_start.iter().collect() };
    let urls = url_texts(&config.advertise_peer_urls);
    // Several members may have the default name.
    let is_named = config.name != flag_default("name");

    for other in members.into_iter().filter(|member| member.id != own) {
        if let Some(url) = urls.iter().find(|url| other.peer_ur_ls.contains(url)) {
            return refuse(config, own, &format!("--initial-advertise-peer-urls={url}"), other.id);
        }
        if state_has_own && is_named && other.name == config.name {
            return refuse(config, own, &format!("--name={}", config.name), other.id);
        }
    }
    Ok(())
}

/// Fails because `flag` belongs to member `other`, while the data directory belongs to member `own`.
fn refuse(config: &Config, own: u64, flag: &str, other: u64) -> Result<()> {
    bail!(
        "{flag} belongs to member {other:x}, but data directory {} holds the data of member {own:x}: two processes \
         must never share one member's vote; give each member its own --data-dir and flags",
        config.data_dir.display()
    )
}
