//! What a start would refuse because of the data directory and the backups, for `mechi config`.
//!
//! These are the checks of a start that need no other member. They take no lock and write nothing, so the member may be
//! running.

use super::{Bootstrap, advice, claims};
use crate::backup;
use crate::config::Config;
use crate::limits::BACKUP_PREVIEW_TIMEOUT;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::identity::Identity;
use crate::storage::recovery::{self, replace};
use anyhow::{Context, Result};
use mechi_core::apply::state::State;
use std::sync::mpsc;

/// Returns the reason for which a start would be refused, if there is one.
///
/// # Errors
///
/// The data directory or the backups cannot be read, so the outcome of a start is not known.
pub fn refusal(config: &Config) -> Result<Option<String>> {
    match recovery::owner(&config.data_dir)? {
        Some(owner) => refusal_of_member(config, &owner),
        None => refusal_of_founder(config),
    }
}

fn refusal_of_member(config: &Config, owner: &Identity) -> Result<Option<String>> {
    let meta = replace::newest_meta(&RealDisk::new(&config.data_dir))?;
    let state = State {
        members: meta.members.into_iter().map(|member| (member.id, member)).collect(),
        applied_index: meta.applied_index,
        begins_at: meta.begins_at,
        predecessors: meta.predecessors,
        ..State::empty()
    };

    let checked = claims::check_founder(config, owner).and(claims::check_restored(config, owner.member_id, &state));
    Ok(checked.err().map(|refusal| refusal.to_string()))
}

fn refusal_of_founder(config: &Config) -> Result<Option<String>> {
    if config.joins || config.auto_join {
        return Ok(None);
    }
    let cluster_id = Bootstrap::from_flags(config)?.identity.cluster_id;
    let Some(backups) = backup::Setup::load(config)? else { return Ok(None) };

    // A target can hang, and its thread then ends with the process.
    let (sender, listed) = mpsc::channel();
    std::thread::Builder::new().spawn(move || sender.send(backups.has_cluster(cluster_id)))?;
    let has_backups = listed.recv_timeout(BACKUP_PREVIEW_TIMEOUT).context("--backup-to does not answer")?;

    let has_backups = has_backups.context("list --backup-to, for which a first start waits")?;
    Ok(has_backups.then(|| advice::restore_backups(config, cluster_id)))
}
