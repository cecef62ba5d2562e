//! Reads a backup and replays it. Proofs, `verify` and `restore` all go this way.

use super::Damage;
use super::backup::{Backup, Listed};
use super::layout::{Object, Point};
use super::replay::{NoRoom, Replay, Room, Stop};
use super::target::Target;
use anyhow::{Context, Result, ensure};
use mechi_core::entry::Entry;
use mechi_core::snapshot::chunk;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::tally::Tally;
use std::collections::BTreeSet;

/// Is called for each object that was read; its error ends the work.
pub(super) type Step<'a> = &'a dyn Fn() -> Result<()>;

/// A backup that is read up to some point.
pub(super) struct Proof {
    /// The state there, or why it does not fit. Without one, objects are only checked by their sums.
    pub(super) replay: Result<Replay, NoRoom>,
    /// The last point that was checked.
    pub(super) point: Point,
    /// The objects with their bytes: one whose length changes is read again.
    read: BTreeSet<Listed>,
}

/// Reads the manifest of a full copy.
pub(super) fn manifest(target: &Target, backup: &Backup) -> Result<Manifest> {
    let Some(&(object @ Object::Full(point, chunks), _)) = backup.full.last() else {
        return Err(Damage(format!("the full copy of backup {} is missing", backup.folder)).into());
    };
    let path = object.path(&backup.folder);
    let read = || {
        let manifest = Manifest::decode(&target.get(&path)?, &path).map_err(|why| Damage(why.to_string()))?;
        let mut tally = Tally::default();
        manifest.chunks.iter().for_each(|chunk| tally.merge(&chunk.tally));
        let named = (manifest.index(), manifest.meta.chain_digest, manifest.chunks.len() as u64);
        let is_right = named == (point.index, point.digest, chunks) && tally == manifest.tally;
        ensure!(is_right, Damage(format!("{path} contradicts itself")));
        Ok(manifest)
    };
    backup.blame(object, read())
}

impl Proof {
    /// Reads the full copy.
    ///
    /// - Errors: a [`Damage`], or the target's.
    pub(super) fn begin(target: &Target, backup: &Backup, room: &Room, step: Step<'_>) -> Result<Self> {
        let manifest = manifest(target, backup)?;
        let listed =
            manifest.chunks.iter().zip(0..).map(|(chunk, position)| (Object::Chunk(position), chunk.file_bytes.into()));
        let listed: Vec<_> = listed.collect();
        let mut chunks = backup.read(target, &listed).zip(&manifest.chunks).map(|(read, chunk)| -> Result<_> {
            let ((object, _), raw) = read?;
            step()?;
            let records = chunk::decode(chunk, &raw, &object.path(&backup.folder));
            backup.blame(object, records.map_err(|why| Damage(why.to_string()).into()))
        });
        let replay = match Replay::load(room, &manifest, &mut chunks) {
            Ok(replay) => Ok(replay),
            Err(error) => Err(error.downcast::<NoRoom>()?),
        };
        chunks.try_for_each(|records| records.map(drop))?;
        Ok(Self { replay, point: backup.start.unwrap_or_default(), read: backup.full.iter().copied().collect() })
    }

    /// Whether the full copy in this listing is the one that was read.
    pub(super) fn has_full(&self, backup: &Backup) -> bool {
        backup.full.iter().all(|listed| self.read.contains(listed))
    }

    /// Reads the changes that are new in this listing of the backup, up to `stop`; returns whether it has
    /// stopped there.
    ///
    /// - Errors: a [`Damage`], or the target's. After one that came before an object was applied, it can be called
    ///   again.
    pub(super) fn advance(
        &mut self,
        target: &Target,
        backup: &Backup,
        stop: Option<Stop>,
        step: Step<'_>,
    ) -> Result<bool> {
        let folder = &backup.folder;
        ensure!(backup.end.index >= self.point.index, Damage(format!("objects of backup {folder} were removed")));
        let (known, new): (Vec<Listed>, Vec<Listed>) = backup.changes.iter().partition(|it| self.read.contains(it));
        self.read = backup.full.iter().copied().chain(known).collect();
        if stop == Some(Stop::After(self.point.index)) {
            return Ok(true);
        }
        let named = backup.spare.iter().filter_map(|(object, _)| object.point()).collect();
        for read in backup.entries(target, &new) {
            let (listed @ (object, _), entries) = read?;
            step()?;
            let end = object.point().unwrap_or_default();
            if let Ok(replay) = &mut self.replay {
                match replay.advance(&entries, end, &named, stop) {
                    Ok(None) => {}
                    Ok(Some(index)) => {
                        let last = (index - object.indexes().start) as usize;
                        return check_spare(target, backup, &entries[..=last]).map(|()| true);
                    }
                    Err(error) => {
                        let error =
                            error.downcast::<NoRoom>().with_context(|| format!("apply {}", object.path(folder)));
                        self.replay = Err(backup.blame(object, error)?);
                    }
                }
            }
            self.point = self.point.max(end);
            self.read.insert(listed);
            // The next object is not needed, and may be damaged.
            if stop == Some(Stop::After(end.index)) {
                return check_spare(target, backup, &entries).map(|()| true);
            }
        }
        Ok(false)
    }
}

/// Fails if a spare object has another entry in place of the last two of `entries`. The digest in its name would show
/// that, too, but only after the replay has stopped.
fn check_spare(target: &Target, backup: &Backup, entries: &[Entry]) -> Result<()> {
    let entries = &entries[entries.len().saturating_sub(2)..];
    let overlaps = |(object, _): &Listed| entries.iter().any(|entry| object.indexes().contains(&entry.index));
    let spare: Vec<_> = backup.spare.iter().copied().filter(overlaps).collect();
    for read in backup.entries(target, &spare) {
        let others = match read {
            // The restore does not need it, and the leader may have removed it.
            Err(error) if error.is::<Damage>() => continue,
            read => read?.1,
        };
        let differs = |other: &Entry| entries.iter().any(|entry| entry.index == other.index && entry != other);
        let why = format!("two copies of the cluster have written this moment to backup {}", backup.folder);
        ensure!(!others.iter().any(differs), "{why}: restore an earlier one, or another backup");
    }
    Ok(())
}
