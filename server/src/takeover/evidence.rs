//! Compares this member's data with the other members', to detect whether they had diverged under etcd.
//!
//! Keys are compared through their revision history. Users, roles, leases and alarms (the *items*) are compared through
//! the manifests of the converted snapshots. Both comparisons can be repeated after a restart.
//!
//! Once etcd has compacted the history, however, keys can be compared only through the hashes that the running etcds
//! report. These hashes are unavailable after the etcds have been replaced, so the result of comparing them is stored
//! on disk.

use super::decide::{Stage, Standing};
use super::directory::{self, Directory, EVIDENCE, STATES};
use super::peers::{Asker, Heard};
use crate::etcd_files::compare_buckets::{self, Older};
use crate::etcd_files::stopped_member::Stopped;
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

/// The value of [`Stored::found_by`] for this member now.
fn found_by(own: &Standing) -> (u64, u64, (Term, Index)) {
    (own.cluster, own.log.member, own.log.last)
}

/// Loads the ids of the members whose key hashes were equal. The list is empty if the file is missing, damaged or void.
pub(super) fn load(directory: &Directory, own: &Standing) -> Vec<u64> {
    let text = std::fs::read_to_string(directory.path(&join(STATES, EVIDENCE))).unwrap_or_default();
    match directory::decode::<Stored>(&text) {
        Ok(stored) if stored.found_by == found_by(own) => stored.etcds,
        _ => Vec::new(),
    }
}

/// Durably stores the ids of the members whose key hashes were equal.
pub(super) fn store(directory: &Directory, own: &Standing) -> Result<()> {
    let text = directory::encode(NOTICE, &Stored { found_by: found_by(own), etcds: own.evidence.etcds.clone() })?;
    folder::ensure(&directory.disk, &directory.path(STATES), "the folder")?;
    Ok(disk::write_atomic(&directory.disk, &join(STATES, EVIDENCE), text.as_bytes())?)
}

/// For each voter with an older log, checks once whether this member's history contains that voter's committed keys.
pub(super) async fn compare_keys(own: &mut Standing, others: &[Standing], stopped: &Arc<Stopped>) -> Result<()> {
    own.evidence.compared.retain(|state, _| others.iter().any(|other| other.log.state == *state));

    for other in others {
        let log = &other.log;
        let is_older_voter = other.can_vote() && log.last < own.log.last;
        if !is_older_voter || own.evidence.compared.contains_key(&log.state) {
            continue;
        }

        let keys = other.evidence.committed;
        let stopped = stopped.clone();
        let has_had = spawn_blocking(move || stopped.has_had(keys?)).await?;
        if has_had == Some(false) {
            let other = log.label(log.member);
            let revision = keys.map(|(revision, _sum)| revision);
            tracing::warn!(other, revision, "etcd's members had diverged: this one never had the other's keys");
        }
        own.evidence.compared.insert(log.state, has_had);
    }
    Ok(())
}

/// Compares this member's items with those of each voter whose log is not newer. A voter is compared once it has
/// converted its data, and so can send a manifest.
pub(super) async fn compare_items(
    own: &mut Standing,
    heard: &Heard,
    asker: &Asker,
    stopped: &Arc<Stopped>,
    wal_dir: &Path,
) -> Result<()> {
    let answers = || heard.iter().filter_map(|(peer, answer)| Some((&peer.url, &answer.as_ref().ok()?.standing)));
    own.evidence.matched.retain(|state, _| answers().any(|(_, other)| other.log.state == *state));

    for (url, other) in answers() {
        let is_no_newer = other.cluster == own.cluster && other.log.last <= own.log.last;
        let can_send_state = other.can_vote() && other.stage >= Stage::Converted && other.decided.is_none();
        let is_comparable = is_no_newer && can_send_state;
        if !is_comparable || own.evidence.matched.contains_key(&other.log.state) {
            continue;
        }

        // After a failure, the next step asks again.
        let Ok(manifest) = asker.manifest(url, other.log.state).await else { continue };

        let stopped = stopped.clone();
        let wal_dir = wal_dir.to_owned();
        let commit = other.log.commit;
        let open = other.evidence.open_items.clone();
        let compare = move || {
            compare_buckets::difference(&stopped.meta, &wal_dir, &Older { meta: &manifest.meta, commit, open: &open })
        };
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
