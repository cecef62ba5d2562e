//! Refuses the data of another member: two processes must never vote as the same one.
//!
//! That could happen with a copied data directory, or a volume that is mounted at the wrong member. The directory has
//! the member's identity, and the flags show which member the operator means. Other flags may change from start to
//! start: a new name and new URLs are published to the cluster.

use super::texts;
use crate::config;
use crate::config::Config;
use crate::member::identity;
use crate::storage::recovery::identity::Identity;
use anyhow::{Result, bail};
use mechi_core::apply::state::State;
use mechi_proto::etcdserverpb as pb;

/// Refuses the peer URLs of another of the cluster's first members. The log need not be open for it: a member's id is a
/// hash of its first peer URLs. A member that joined later may have taken over these URLs.
pub(super) fn check_founder(config: &Config, owner: &Identity) -> Result<()> {
    let urls = texts(&config.advertise_peer_urls);
    let claimed = identity::member_id(&urls, &owner.token, None).0;
    if claimed != owner.member_id && owner.voters.contains(&claimed) && owner.voters.contains(&owner.member_id) {
        return refuse(config, owner.member_id, &format!("--initial-advertise-peer-urls={}", urls.join(",")), claimed);
    }
    Ok(())
}

/// Refuses the first start of a directory that was restored without cluster flags, if this start lists several members.
/// Each member that was restored in that way would lead a cluster of its own, with the same ids as the others.
pub(super) fn check_restored(config: &Config, state: &State) -> Result<()> {
    let default = config::table::find("initial-advertise-peer-urls").map_or("", |flag| flag.default);
    let Ok(listed) = &config.initial_cluster else { return Ok(()) };
    let is_unnamed = state.members.len() == 1 && state.members.values().all(|member| member.peer_ur_ls == [default]);
    let is_listed = listed.iter().any(|(_, urls)| texts(urls) == [default]);
    if state.is_unproven() && is_unnamed && listed.len() > 1 && !is_listed {
        bail!(
            "data directory {} was restored as a cluster of one member, but --initial-cluster lists {}: each would take \
             writes alone. Move it aside, and restore again on every member with its --name, --initial-cluster and \
             --initial-advertise-peer-urls. To run only this member, list no other in --initial-cluster",
            config.data_dir.display(),
            listed.len()
        );
    }
    Ok(())
}

/// Refuses the name or a peer URL of another current member.
///
/// A state from before this member was added may list its predecessor, with the same name and URLs. Then the URLs of the
/// members `at_first_start` count instead.
pub(super) fn check_members(config: &Config, own: u64, state: &State, at_first_start: &[pb::Member]) -> Result<()> {
    let state_has_own = state.members.contains_key(&own);
    let members: Vec<_> = if state_has_own { state.listed().collect() } else { at_first_start.iter().collect() };
    let urls = texts(&config.advertise_peer_urls);
    let default = |flag: &str| config::table::find(flag).map_or("", |flag| flag.default);
    // Without the flag, several members may have this name.
    let is_named = config.name != default("name");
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

fn refuse(config: &Config, own: u64, flag: &str, other: u64) -> Result<()> {
    bail!(
        "{flag} belongs to member {other:x}, but data directory {} holds the data of member {own:x}: two processes must \
         never share one member's vote; give each member its own --data-dir and flags",
        config.data_dir.display()
    )
}
