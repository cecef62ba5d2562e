//! Merges generations of the database, which frees disk space and replaces damaged ones.

use super::{Event, Host, Keeper, Usage};
use crate::disk::Disk;
use crate::outcome::Fatal;

impl<D: Disk> Keeper<D> {
    /// Copies one slice, and then pauses as long unless the disk is almost full or a snapshot is overdue. Returns
    /// whether it has copied one.
    ///
    /// A new merge waits for the end of the sweep (`is_swept`), so that it does not copy what is about to die. It
    /// waits at most until the next compaction, or until a snapshot is overdue.
    pub(super) fn step_merge(&mut self, host: &impl Host, usage: &Usage, is_swept: bool) -> Result<bool, Fatal> {
        if self.merge_pause.is_on(host.now()) && !host.is_disk_tight() && !usage.is_overdue {
            return Ok(false);
        }
        self.merge_pause.end();
        let may_begin = is_swept || !self.is_flushing() && (usage.is_overdue || self.is_sweep_overtaken(host));
        let damaged = &self.repairs.generations;
        // A snapshot reads the generations of its checkpoint.
        if self.snapshotting.is_building() || !host.catalog().wants_merge(may_begin, damaged) {
            return Ok(false);
        }
        let (mut catalog, began) = (host.catalog_mut(), host.now());
        if !catalog.begin_merge(damaged, |bytes| bytes == 0 || host.has_room(bytes)) {
            return Ok(false);
        }
        catalog.step_merge(host.store())?;
        host.report(Event::Merged);
        let now = host.now();
        self.merge_pause.begin(now, now - began);
        Ok(true)
    }
}
