//! Reads a backup and replays it, for a leader's proofs and for the commands `verify` and `restore`.
//!
//! A successful write to the target does not show that the backup can be restored. A [`Proof`] therefore performs a
//! restore: it loads the full copy, applies the changes, and compares the state with the digests in the objects' names.
//! It keeps the replayed state, so that a leader's next proof needs to read only the new objects.
//!
//! A replay that outgrows its [`Budget`] is dropped. The proof then goes on, and verifies only the checksums of the
//! objects.

use super::Damage;
use super::chain::{Backup, Listed};
use super::layout::{Object, Point};
use super::replay::{Budget, OverBudget, Replay, Stop};
use super::target::Target;
use anyhow::{Context, Result, ensure};
use mechi_core::snapshot::chunk;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::tally::Tally;
use mechi_core::types::Index;
use mechi_core::types::entry::Entry;
use std::collections::BTreeSet;

/// A callback after each object that was read. It shows progress, or ends the work with an error.
pub(super) type AfterRead<'a> = &'a dyn Fn() -> Result<()>;

/// A backup that has been read up to some point.
pub(super) struct Proof {
    /// The state at that point, or the reason why it was dropped.
    pub(super) replay: Result<Replay, OverBudget>,
    /// The last point that was checked.
    pub(super) point: Point,
    /// The objects that were checked. One whose length has changed since then is read again.
    checked: BTreeSet<Listed>,
}

impl Proof {
    /// Reads the full copy.
    ///
    /// # Errors
    ///
    /// A [`Damage`], or the target's error.
    pub(super) fn begin(target: &Target, backup: &Backup, budget: &Budget, after_read: AfterRead<'_>) -> Result<Self> {
        let manifest = read_manifest(target, backup)?;
        let mut chunk_objects = Vec::new();
        for (position, chunk) in manifest.chunks.iter().enumerate() {
            chunk_objects.push(Listed { object: Object::Chunk(position as u64), bytes: chunk.file_bytes.into() });
        }

        let mut chunks = backup.read(target, &chunk_objects).zip(&manifest.chunks).map(|(read, chunk)| -> Result<_> {
            let (Listed { object, .. }, content) = read?;
            after_read()?;
            let records = chunk::decode(chunk, &content, &object.path(&backup.folder));
            backup.locate_damage(object, records.map_err(|why| Damage(why.to_string()).into()))
        });
        let replay = match Replay::load(budget, &manifest, &mut chunks) {
            Ok(replay) => Ok(replay),
            Err(error) => Err(error.downcast::<OverBudget>()?),
        };

        // If the replay was dropped, some chunks are still unread. Read them to verify their checksums.
        for records in chunks {
            records?;
        }

        Ok(Self { replay, point: backup.start.unwrap_or_default(), checked: backup.full.iter().copied().collect() })
    }

    /// Whether the full copy in this listing is the one that was read.
    pub(super) fn has_checked_full_copy(&self, backup: &Backup) -> bool {
        backup.full.iter().all(|listed| self.checked.contains(listed))
    }

    /// Reads the changes that are new in this listing of the backup, up to `stop`.
    ///
    /// # Errors
    ///
    /// A [`Damage`], or the target's error. If an object could not be read, the call can be repeated. If it could not
    /// be applied, the proof is of no more use.
    pub(super) fn advance(
        &mut self,
        target: &Target,
        backup: &Backup,
        stop: Option<Stop>,
        after_read: AfterRead<'_>,
    ) -> Result<()> {
        let folder = &backup.folder;
        ensure!(backup.end.index >= self.point.index, Damage(format!("objects of backup {folder} were removed")));

        // Forget the objects that a restore no longer reads, such as those that were combined.
        let (known, new): (Vec<Listed>, Vec<Listed>) =
            backup.changes.iter().partition(|listed| self.checked.contains(listed));
        self.checked = backup.full.iter().copied().chain(known).collect();
        if stop == Some(Stop::After(self.point.index)) {
            return Ok(());
        }

        // The names of redundant objects provide further digests to check along the way.
        let waypoints: BTreeSet<Point> = backup.redundant.iter().filter_map(|listed| listed.object.point()).collect();
        for read in backup.read_entries(target, &new) {
            let (listed, entries) = read?;
            after_read()?;

            let object = listed.object;
            if let Some(stop_index) = self.apply(backup, object, &entries, &waypoints, stop)? {
                let stop_position = (stop_index - object.indexes().start) as usize;
                return check_no_other_history(target, backup, &entries[..=stop_position]);
            }

            let end = object.point().unwrap_or_default();
            self.point = self.point.max(end);
            self.checked.insert(listed);

            // Stop before the next object: it is not needed, so damage in it must not fail the replay.
            if stop == Some(Stop::After(end.index)) {
                return check_no_other_history(target, backup, &entries);
            }
        }
        Ok(())
    }

    /// Applies the entries of an object, unless the replay was dropped. If the replay reaches `stop`, returns the index
    /// of the entry at which it stopped.
    fn apply(
        &mut self,
        backup: &Backup,
        object: Object,
        entries: &[Entry],
        waypoints: &BTreeSet<Point>,
        stop: Option<Stop>,
    ) -> Result<Option<Index>> {
        let Ok(replay) = &mut self.replay else { return Ok(None) };
        let error = match replay.advance(entries, object.point().unwrap_or_default(), waypoints, stop) {
            Ok(stop_index) => return Ok(stop_index),
            Err(error) => error,
        };

        match error.downcast::<OverBudget>() {
            Ok(over_budget) => {
                self.replay = Err(over_budget);
                Ok(None)
            }
            Err(error) => {
                let failed = Err(error).with_context(|| format!("apply {}", object.path(&backup.folder)));
                backup.locate_damage(object, failed)
            }
        }
    }
}

/// Reads the manifest of a full copy, and checks it against its name and its own chunks.
pub(super) fn read_manifest(target: &Target, backup: &Backup) -> Result<Manifest> {
    let Some(object @ Object::Full(point, chunk_count)) = backup.full.last().map(|listed| listed.object) else {
        return Err(Damage(format!("the full copy of backup {} is missing", backup.folder)).into());
    };
    let path = object.path(&backup.folder);

    let manifest = target.get(&path).and_then(|content| decode_manifest(&content, &path, point, chunk_count));
    backup.locate_damage(object, manifest)
}

/// Decodes a manifest whose name has `point` and `chunk_count`.
fn decode_manifest(content: &[u8], path: &str, point: Point, chunk_count: u64) -> Result<Manifest> {
    let manifest = Manifest::decode(content, path).map_err(|why| Damage(why.to_string()))?;

    let mut chunks_tally = Tally::default();
    for chunk in &manifest.chunks {
        chunks_tally.merge(&chunk.tally);
    }

    let matches_name = manifest.index() == point.index
        && manifest.meta.chain_digest == point.digest
        && manifest.chunks.len() as u64 == chunk_count;
    ensure!(matches_name && chunks_tally == manifest.tally, Damage(format!("{path} contradicts itself")));
    Ok(manifest)
}

/// Checks that the backup contains only one history at the point where a replay has stopped. Fails if an overlapping
/// object has a different version of either of the last two `entries`.
///
/// The digest in that object's name would show this too, but the replay stops before it reaches that object's end.
fn check_no_other_history(target: &Target, backup: &Backup, entries: &[Entry]) -> Result<()> {
    let last_two = &entries[entries.len().saturating_sub(2)..];
    let overlaps = |listed: &Listed| last_two.iter().any(|entry| listed.object.indexes().contains(&entry.index));
    let overlapping: Vec<_> = backup.redundant.iter().copied().filter(overlaps).collect();

    for read in backup.read_entries(target, &overlapping) {
        let others = match read {
            Ok((_, others)) => others,
            // The restore does not need this object, and the leader may have removed it.
            Err(error) if error.is::<Damage>() => continue,
            Err(error) => return Err(error),
        };

        let differs = |other: &Entry| last_two.iter().any(|entry| entry.index == other.index && entry != other);
        ensure!(
            !others.iter().any(differs),
            "two copies of the cluster have written this moment to backup {}: restore an earlier one, or another \
             backup",
            backup.folder
        );
    }
    Ok(())
}
