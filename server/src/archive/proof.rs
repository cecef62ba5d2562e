//! Reads a backup, one object at a time, and replays it. Proofs, `verify` and `restore` all go this way.

use super::layout::{Backup, Object, Point};
use super::replay::{NoRoom, Replay, Room};
use super::target::Target;
use super::{Damage, changes};
use anyhow::{Context, Result, ensure};
use mechi_core::snapshot::chunk;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::tally::Tally;
use mechi_text::moment::Moment;
use std::collections::BTreeSet;

/// Is called before each object with the number of those that were read; its error ends the work.
pub(super) type Step<'a> = &'a dyn Fn(u64) -> Result<()>;

/// A backup that is read up to some point.
pub(super) struct Proof {
    /// The state there, or why it does not fit. Without one, objects are only checked by their sums.
    pub(super) replay: Result<Replay, NoRoom>,
    /// The last point that was checked.
    pub(super) point: Point,
    full_bytes: u64,
    /// The objects of changes with their bytes: one whose length changes is read again.
    read: BTreeSet<(Object, u64)>,
}

impl Proof {
    /// Reads the full copy.
    ///
    /// - Errors: a [`Damage`], or the target's.
    pub(super) fn begin(target: &Target, backup: &Backup, room: &Room, step: Step<'_>) -> Result<Self> {
        let folder = &backup.folder;
        let point = backup.start.ok_or_else(|| Damage(format!("the full copy of backup {folder} is missing")))?;
        let path = Object::Full(point, backup.chunks).path(folder);
        let manifest = Manifest::decode(&target.get(&path)?, &path).map_err(|why| Damage(why.to_string()))?;
        let mut tally = Tally::default();
        manifest.chunks.iter().for_each(|chunk| tally.merge(&chunk.tally));
        let is_named = (manifest.index(), manifest.meta.chain_digest) == (point.index, point.digest);
        ensure!(is_named && tally == manifest.tally, Damage(format!("{path} contradicts itself")));
        let mut chunks = manifest.chunks.iter().zip(0..).map(|(chunk, position)| -> Result<_> {
            step(position)?;
            let path = Object::Chunk(position).path(folder);
            Ok(chunk::decode(chunk, &target.get(&path)?, &path).map_err(|why| Damage(why.to_string()))?)
        });
        let replay = match Replay::load(room, &manifest, &mut chunks) {
            Ok(replay) => Ok(replay),
            Err(error) => Err(error.downcast::<NoRoom>()?),
        };
        chunks.try_for_each(|records| records.map(drop))?;
        Ok(Self { replay, point, full_bytes: backup.full_bytes, read: BTreeSet::new() })
    }

    /// Reads the changes that are new in this listing of the backup, up to `moment`; returns whether it has reached
    /// that.
    ///
    /// - Errors: a [`Damage`], or the target's; after the latter it can be called again.
    pub(super) fn advance(
        &mut self,
        target: &Target,
        backup: &Backup,
        moment: Option<Moment>,
        step: Step<'_>,
    ) -> Result<bool> {
        let is_unchanged = backup.full_bytes == self.full_bytes && backup.end.index >= self.point.index;
        ensure!(is_unchanged, Damage(format!("objects of backup {} were changed or removed", backup.folder)));
        for (&(object, bytes), position) in backup.changes.iter().zip(backup.chunks..) {
            let Object::Changes(end, first) = object else { continue };
            if self.read.contains(&(object, bytes)) {
                continue;
            }
            step(position)?;
            let path = object.path(&backup.folder);
            let entries = changes::decode(target.get(&path)?.into(), first..=end.index);
            let entries = entries.ok_or_else(|| Damage(format!("{path} lacks the entries that its name has")))?;
            if let Ok(replay) = &mut self.replay {
                match replay.advance(&entries, end, moment) {
                    Ok(true) => return Ok(true),
                    Ok(false) => {}
                    Err(error) => {
                        self.replay = Err(error.downcast::<NoRoom>().with_context(|| format!("apply {path}"))?)
                    }
                }
            }
            self.point = self.point.max(end);
            self.read.insert((object, bytes));
        }
        Ok(false)
    }
}
