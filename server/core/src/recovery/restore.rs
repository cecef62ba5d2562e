//! Restores the state from the database's checkpoint, and rebuilds the database from a snapshot.
//!
//! A member usually starts with [`restore`], which reads only the keys. [`rebuild`] is for a database that is lost, or
//! is older than a snapshot from the leader. It copies the snapshot into a new database and then calls [`restore`], so
//! every state passes the same checks.

use crate::apply::state::State;
use crate::disk::Disk;
use crate::mvcc::{Restore, Restored};
use crate::outcome::Fatal;
use crate::recovery::whole;
use crate::snapshot::Reader;
use crate::snapshot::manifest::Manifest;
use crate::store::Store;
use crate::store::catalog::{Catalog, Sizes};
use crate::store::checkpoint::Checkpoint;
use crate::store::tally::Tally;

/// Restores the state of a loaded checkpoint. It reads only the frames with the keys, so no value is in memory
/// afterwards.
///
/// The generations that the checkpoint does not list are removed from the store, but only once the state is known to be
/// whole.
///
/// # Errors
///
/// [`Fatal::EngineLost`] if a key frame is damaged, or if the records do not match the checkpoint's checksums.
pub fn restore(store: &impl Store, mut checkpoint: Checkpoint, sizes: Sizes) -> Result<(State, Catalog), Fatal> {
    let mut restore = Restore::new(checkpoint.meta.revision, checkpoint.meta.compact_revision)?;
    restore.reserve(checkpoint.expected_records());
    checkpoint.read_keys(store, &mut |head| restore.push(head))?;
    let restored = restore.finish()?;

    whole::check(&checkpoint.meta, checkpoint.tally, &restored)?;
    checkpoint.remove_others(store)?;

    // The database may contain compacted records that had not been swept yet. They were left out of the index, so no
    // later sweep would find them. Mark them as dead now.
    let Restored { mvcc, attachments, compacted } = restored;
    let mut catalog = Catalog::of(sizes, checkpoint.generations);
    catalog.remove(&compacted);

    let mut state = State::from_meta(checkpoint.meta, mvcc)?;
    state.leases.attach_restored(attachments);
    Ok((state, catalog))
}

/// Copies the snapshot in the folder `dir` into an empty store, and restores the state from there.
///
/// # Errors
///
/// [`Fatal::Corrupt`] if a chunk is damaged, or any error of [`restore`].
pub fn rebuild<D: Disk>(
    store: &impl Store,
    disk: &D,
    dir: &str,
    manifest: &Manifest,
    sizes: Sizes,
) -> Result<(State, Catalog), Fatal> {
    let mut catalog = Catalog::new(sizes);
    copy_records(Reader::new(disk, dir, manifest), manifest, &mut catalog, store)?;
    catalog.checkpoint(store, manifest.meta.clone(), manifest.tally)?.commit(store)?;

    let checkpoint = Checkpoint::load(store)?.ok_or_else(|| Fatal::EngineLost("the checkpoint has vanished".into()))?;
    restore(store, checkpoint, sizes)
}

/// Appends all records of a snapshot to the store, and checks their order and their tally.
fn copy_records<D: Disk>(
    mut reader: Reader<'_, D>,
    manifest: &Manifest,
    catalog: &mut Catalog,
    store: &impl Store,
) -> Result<(), Fatal> {
    let corrupt = |detail: String| Fatal::Corrupt { what: "snapshot", file: manifest.name(), offset: 0, detail };

    let mut tally = Tally::default();
    let mut previous = None;
    while let Some(entries) = reader.next_chunk()? {
        for entry in &entries {
            let ascends = previous.is_none_or(|previous| previous < entry.revision);
            if !ascends || entry.revision.main > manifest.meta.revision {
                return Err(corrupt(format!("revision {} is out of order", entry.revision)));
            }
            previous = Some(entry.revision);
            tally.add(entry.summary());
        }

        catalog.append(store, &entries)?;
        catalog.seal_closed(store)?;
    }

    if tally != manifest.tally {
        return Err(corrupt(format!("{:?} wanted, {tally:?} found", manifest.tally)));
    }
    Ok(())
}
