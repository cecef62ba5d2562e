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
