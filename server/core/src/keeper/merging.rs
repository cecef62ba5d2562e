//! Merges generations of the database, which frees disk space and replaces damaged ones.

use super::free_space::stored;
use super::{Event, Host, Keeper, Pressure, Usage};
use crate::disk::Disk;
use crate::outcome::Fatal;

impl<D: Disk> Keeper<D> {
    /// Copies one slice, and then pauses as long unless the disk is almost full or a snapshot is overdue. Returns
    /// whether it has copied one.
    ///
    /// A new merge waits for the end of the sweep (`is_swept`), so that it does not copy what is about to die. It
    /// waits at most until the next compaction, or until a snapshot is overdue.
    pub(super) fn step_merge(&mut self, host: &impl Host, usage: &Usage, is_swept: bool) -> Result<bool, Fatal> {
        if self.merge_pause.is_on(host.now()) && usage.pressure == Pressure::None && !usage.is_overdue {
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
        // Only the checkpoint after the merge frees space, so its flush must fit too.
        let has_room = |bytes| bytes == 0 || self.make_way(host, stored(bytes + usage.unflushed));
        let has_begun = catalog.begin_merge(damaged, has_room);
        self.merge_lacks_room = !has_begun;
        if !has_begun {
            // A merge that waits for space would keep smaller ones from freeing it.
            catalog.abandon_merge();
            return Ok(false);
        }
        catalog.step_merge(host.store())?;
        host.report(Event::Merged);
        let now = host.now();
        self.merge_pause.begin(now, now - began);
        Ok(true)
    }
}
