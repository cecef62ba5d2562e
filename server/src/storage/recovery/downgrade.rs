//! Takes the data directory of a stopped member back to the format of 0.4.0, which cannot read sorted runs, and
//! builds its own database from a snapshot.
//!
//! The identity gets its old format last. Until then 0.4.0 refuses the directory, and this version opens it, from the
//! database or from the snapshot. So an interrupted downgrade loses nothing, and can be repeated.

use super::identity::Identity;
use super::{Opened, folder, free_space};
use crate::failpoint::failpoint;
use crate::storage::disk_size;
use crate::storage::layout::{MEMBER_DIR, SNAP_DIR};
use anyhow::{Context, Result, ensure};
use mechi_core::flush::flush_all;
use mechi_core::limits::STORE_SPARE_BYTES;
use mechi_core::snapshot::build::Builder;
use mechi_core::types::Index;

/// Rewrites the directory that was `opened`, and returns the last entry of its snapshot.
///
/// # Errors
///
/// The disk has no room for the snapshot, or a record cannot be read. This version still opens the directory.
pub fn run(opened: Opened, identity: &Identity) -> Result<Index> {
    let Opened { disk, locks: _locks, mut state, database, .. } = opened;
    free_space::tidy(&disk)?;

    // The WAL's entries go into the checkpoint too: 0.4.0 would not carry out a restore's raise of the revision.
    let meta = state.to_meta();
    let checkpoint = flush_all(&mut state.mvcc, Some(meta), &mut database.catalog.write(), &database.store)?;
    let checkpoint = checkpoint.expect("a flush with a state ends in a checkpoint");
    ensure!(
        !checkpoint.meta.bumps_at_founding,
        "this member was restored, and has not served yet: start it once first"
    );

    if checkpoint.index() > 0 {
        let needed_bytes = checkpoint.stored_live_bytes() + STORE_SPARE_BYTES;
        ensure!(
            !disk_size::lacks_room(disk.root(), needed_bytes),
            "0.4.0 needs a snapshot of about {} MiB, and the disk has less free space",
            needed_bytes.div_ceil(1 << 20)
        );

        let mut builder = Builder::new(disk.clone(), SNAP_DIR);
        checkpoint.read_values(&database.store, |entries| builder.add(entries)).context("write a snapshot")?;
        builder.finish(identity.member_id, checkpoint.meta.clone()).context("write a snapshot")?;
    }

    database.store.close()?;
    failpoint!("downgrade_after_snapshot");
    folder::set_stores_aside(&disk, None)?;
    failpoint!("downgrade_after_rename");
    identity.store_for_downgrade(&disk)?;
    folder::remove_aside(&disk.resolve(MEMBER_DIR));
    Ok(checkpoint.index())
}
