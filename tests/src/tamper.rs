//! Changes the state of a stopped member in a way that its checksums do not reveal, as a bug in the program would.

use anyhow::{Context, Result};
use mechi_core::mvcc::Mvcc;
use mechi_core::store::Store;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::{Checkpoint, Scan};
use mechi_core::store::tally::Tally;
use mechi_core::types::record::{Fields, Record};
use mechi_server::storage::disk::RealDisk;
use mechi_server::storage::recovery::folder::STORE_DIR;
use mechi_server::storage::store::SledStore;
use std::path::Path;

/// Changes the newest value of `key` in the database of a member that was stopped with SIGTERM, and corrects all
/// checksums.
///
/// - Errors: there is no checkpoint, or no such key.
pub fn change_value(data_dir: &Path, key: &[u8], value: &[u8]) -> Result<()> {
    let store = SledStore::new(RealDisk::new(data_dir), STORE_DIR);
    let mut checkpoint = Checkpoint::load(&store)?.context("the database has a checkpoint")?;
    checkpoint.read_keys(&store, &mut |_| Ok(()))?;
    let (mut entries, mut scan) = (Vec::new(), Scan::default());
    while let Some(slice) = scan.next_slice(&checkpoint.generations, &store)? {
        entries.extend(slice);
    }
    let found = entries.iter_mut().rfind(|entry| entry.record.key() == key && !entry.tombstone);
    let entry = found.with_context(|| format!("{} is in the database", key.escape_ascii()))?;
    entry.record = Record::encode(&Fields { value, ..entry.record.fields().context("a record")? });

    let (mut meta, mut catalog, mut tally) = (checkpoint.meta, Catalog::new(Sizes::default()), Tally::default());
    store.retain(&[])?;
    catalog.append(&store, &entries)?;
    entries.iter().for_each(|entry| tally.add(entry.summary()));
    meta.content_sum = Mvcc::restore(meta.revision, meta.compact_revision, entries)?.mvcc.content_sum();
    catalog.checkpoint(&store, meta, tally)?.commit(&store)?;
    Ok(store.close()?)
}
