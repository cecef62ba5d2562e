//! Finds out whether other members have had this one's data, and keeps what cannot be found out again.
//!
//! Keys are compared by their history, and users and leases by the manifests of the states. Both are on the disks. But
//! once etcd has compacted the history, only the hashes of the running etcds show that their keys were equal, and these
//! are gone as soon as a majority is replaced. So that result is on the disk too, and a member may restart at any time.

use super::decide::{Stage, Standing};
use super::directory::{self, Directory, EVIDENCE, STATES};
use super::peers::{Asker, Heard};
use crate::backup::items::{self, Older};
use crate::backup::stopped::Stopped;
use crate::storage::recovery::folder;
use anyhow::Result;
use mechi_core::disk::{self, join};
use mechi_core::types::{Index, Term};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use tokio::task::spawn_blocking;

const NOTICE: &str = "These members had equal keys under etcd, while this one waited for a takeover.";

/// The content of [`EVIDENCE`].
#[derive(Serialize, Deserialize)]
struct Stored {
    /// The cluster, the member, and the end of its log. The evidence is void once etcd has run here again.
    found_by: (u64, u64, (Term, Index)),
    etcds: Vec<u64>,
}

fn finder(own: &Standing) -> (u64, u64, (Term, Index)) {
    (own.cluster, own.log.member, own.log.last)
}

/// The members that an earlier process has found to be equal; none if the file is missing, damaged or void.
pub(super) fn load(directory: &Directory, own: &Standing) -> Vec<u64> {
    let text = std::fs::read_to_string(directory.path(&join(STATES, EVIDENCE))).unwrap_or_default();
    let stored = directory::decode::<Stored>(&text).ok().filter(|stored| stored.found_by == finder(own));
    stored.map(|stored| stored.etcds).unwrap_or_default()
}

/// Writes the members that `own` knows to be equal; durable when it returns.
pub(super) fn store(directory: &Directory, own: &Standing) -> Result<()> {
    let text = directory::encode(NOTICE, &Stored { found_by: finder(own), etcds: own.evidence.etcds.clone() })?;
    folder::ensure(&directory.disk, &directory.path(STATES), "the folder")?;
    Ok(disk::write_atomic(&directory.disk, &join(STATES, EVIDENCE), text.as_bytes())?)
}

/// Compares this member's history with the committed keys of the older logs that it has not seen yet.
pub(super) async fn compare_keys(own: &mut Standing, others: &[Standing], stopped: &Arc<Stopped>) -> Result<()> {
    own.evidence.compared.retain(|state, _| others.iter().any(|other| other.log.state == *state));
    for Standing { log, evidence, .. } in others.iter().filter(|other| other.counts() && other.log.last < own.log.last)
    {
        if own.evidence.compared.contains_key(&log.state) {
            continue;
        }
        let (keys, stopped) = (evidence.committed.or((log.commit == log.last.1).then_some(log.keys)), stopped.clone());
        let has_had = spawn_blocking(move || stopped.has_had(keys?)).await?;
        if has_had == Some(false) {
            let (other, revision) = (log.label(log.member), keys.map(|(revision, _)| revision));
            tracing::warn!(other, revision, "etcd's members had diverged: this one never had the other's keys");
        }
        own.evidence.compared.insert(log.state, has_had);
    }
    Ok(())
}

/// Compares this member's users, roles, leases and alarms with those of the logs that are no newer, once their members
/// can send their states.
pub(super) async fn compare_items(
    own: &mut Standing,
    heard: &Heard,
    asker: &Asker,
    stopped: &Arc<Stopped>,
    wal_dir: &Path,
) -> Result<()> {
    let answers = || heard.iter().filter_map(|((_, url), answer)| Some((url, &answer.as_ref().ok()?.standing)));
    own.evidence.matched.retain(|state, _| answers().any(|(_, other)| other.log.state == *state));

    for (url, other) in answers() {
        let is_older = other.cluster == own.cluster && other.log.last <= own.log.last;
        let has_state = other.counts() && other.stage >= Stage::Converted && other.decided.is_none();
        if !is_older || !has_state || own.evidence.matched.contains_key(&other.log.state) {
            continue;
        }
        // The next step asks again.
        let Ok(manifest) = asker.manifest(url, other.log.state).await else { continue };

        let (stopped, wal_dir) = (stopped.clone(), wal_dir.to_owned());
        let (commit, open) = (other.log.commit, other.evidence.open_items.clone());
        let compare =
            move || items::difference(&stopped.meta, &wal_dir, &Older { meta: &manifest.meta, commit, open: &open });
        let difference = spawn_blocking(compare).await??;
        if let Some(item) = &difference {
            let other = other.log.label(other.log.member);
            tracing::warn!(other, ?item, "etcd's members had diverged in users, roles, leases or alarms");
        }
        own.evidence.matched.insert(other.log.state, difference.is_none());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::disk::RealDisk;

    #[test]
    fn the_evidence_outlives_a_process_but_not_a_return_to_etcd() {
        let home = tempfile::tempdir().unwrap();
        let directory = Directory { disk: RealDisk::new(home.path()) };
        let mut own = Standing::default();
        own.evidence.etcds = vec![2, 3];
        assert!(load(&directory, &own).is_empty());

        store(&directory, &own).unwrap();
        assert_eq!(load(&directory, &own), [2, 3]);
        own.log.last.1 += 1;
        assert!(load(&directory, &own).is_empty());

        directory.remove_states().unwrap();
        assert!(!directory.has(STATES).unwrap());
    }
}
