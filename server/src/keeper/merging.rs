//! Merges generations of the database, which frees disk space and replaces damaged ones.

use super::work::{Look, Work};
use crate::failpoint::failpoint;
use mechi_core::outcome::Fatal;
use std::time::Instant;

impl Work {
    /// Copies one slice, and then pauses as long unless the disk is almost full or a snapshot is overdue. Returns
    /// whether it has copied one.
    ///
    /// A new merge waits for the end of the sweep (`is_swept`), so that it does not copy what is about to die. It
    /// waits at most until the next compaction, or until a snapshot is overdue.
    pub(super) fn step_merge(&mut self, look: &Look, is_swept: bool) -> Result<bool, Fatal> {
        let is_overdue = self.is_snapshot_overdue(look);
        if self.merge_rest.is_on() && !self.hooks.space.is_tight() && !is_overdue {
            return Ok(false);
        }
        self.merge_rest.end();
        let may_begin = is_swept || self.flush.is_none() && (is_overdue || self.is_sweep_overtaken());
        let (database, damaged) = (&*self.database, &self.repairs.generations);
        // A snapshot reads the generations of its checkpoint.
        if self.builder.is_some() || !database.catalog.read().wants_merge(may_begin, damaged) {
            return Ok(false);
        }
        let (mut catalog, began) = (database.catalog.write(), Instant::now());
        if !catalog.begin_merge(damaged, |bytes| bytes == 0 || (self.hooks.has_room)(bytes)) {
            return Ok(false);
        }
        catalog.step_merge(&database.store)?;
        failpoint!("store_mid_merge");
        self.merge_rest.begin(began.elapsed());
        Ok(true)
    }
}
