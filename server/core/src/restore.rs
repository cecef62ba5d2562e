//! Restores the state from a checkpoint, and rebuilds the database from a snapshot.

use crate::apply::state::State;
use crate::disk::Disk;
use crate::mvcc::{Restore, Restored};
use crate::outcome::Fatal;
use crate::snapshot::Reader;
use crate::snapshot::manifest::Manifest;
use crate::store::Store;
use crate::store::catalog::{Catalog, Sizes};
use crate::store::checkpoint::Checkpoint;
use crate::store::tally::Tally;
use crate::whole;

/// Restores the state of a loaded checkpoint from its key frames; no value is in memory afterwards. Removes all other
/// generations from the store, once the state is known to be whole.
///
/// - Errors: [`Fatal::EngineLost`] if a key frame is damaged, or the records do not have the checkpoint's sums.
pub fn restore(store: &impl Store, mut checkpoint: Checkpoint, sizes: Sizes) -> Result<(State, Catalog), Fatal> {
    let mut restore = Restore::new(checkpoint.meta.revision, checkpoint.meta.compact_revision)?;
    checkpoint.read_keys(store, &mut |head| restore.push(head))?;
    let restored = restore.finish()?;
    whole::check(&checkpoint.meta, checkpoint.tally, &restored)?;
    checkpoint.remove_others(store)?;

    let Restored { mvcc, attachments, compacted } = restored;
    let mut catalog = Catalog::of(sizes, checkpoint.generations);
    catalog.remove(&compacted);
    let mut state = State::from_meta(checkpoint.meta, mvcc)?;
    attachments.into_iter().for_each(|(key, lease)| state.attach(&key, lease.0));
    Ok((state, catalog))
}

/// Copies a snapshot into an empty store, and restores the state from there.
///
/// - Errors: [`Fatal::Corrupt`] if a chunk is damaged, and those of [`restore`].
pub fn rebuild<D: Disk>(
    store: &impl Store,
    disk: &D,
    dir: &str,
    manifest: &Manifest,
    sizes: Sizes,
) -> Result<(State, Catalog), Fatal> {
    let (mut reader, mut catalog, mut tally) =
        (Reader::new(disk, dir, manifest), Catalog::new(sizes), Tally::default());
    let corrupt = |detail: String| Fatal::Corrupt { what: "snapshot", file: manifest.name(), offset: 0, detail };
    let mut last = None;
    while let Some(entries) = reader.next_chunk()? {
        for entry in &entries {
            if last.replace(entry.revision) >= Some(entry.revision) || entry.revision.main > manifest.meta.revision {
                return Err(corrupt(format!("revision {} is out of order", entry.revision)));
            }
            tally.add(entry.summary());
        }
        catalog.append(store, &entries)?;
        catalog.seal_closed(store)?;
    }
    if tally != manifest.tally {
        return Err(corrupt(format!("{:?} wanted, {tally:?} found", manifest.tally)));
    }
    catalog.checkpoint(store, manifest.meta.clone(), manifest.tally)?.commit(store)?;
    let checkpoint = Checkpoint::load(store)?.ok_or_else(|| Fatal::EngineLost("the checkpoint has vanished".into()))?;
    restore(store, checkpoint, sizes)
}
