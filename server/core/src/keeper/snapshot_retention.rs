//! Decides which snapshots stay, and how far the WAL may be trimmed.
//!
//! The member needs only its newest snapshot and the WAL after it. While there is room, it also keeps the snapshot
//! before that one, the *older* snapshot, with its WAL. A start falls back on them if the newest one is damaged.
//!
//! # Invariants
//!
//! - The WAL keeps all entries after the oldest kept snapshot.
//! - The keeper removes the older snapshot only right after it has verified a newer one.

use super::free_space::Pressure;
use super::usage::Usage;
use super::{Event, Host, Keeper};
use crate::disk::Disk;
use crate::outcome::Fatal;
use crate::snapshot;
use crate::snapshot::manifest::Manifest;

impl<D: Disk> Keeper<D> {
    /// Registers a new, durable snapshot. The previous snapshot is kept if the disk has room and no file is damaged.
    pub(super) fn snapshot_made(
        &mut self,
        host: &impl Host,
        manifest: Manifest,
        pressure: Pressure,
    ) -> Result<(), Fatal> {
        let live_bytes = host.state().mvcc.live_bytes();
        let log_bytes = host.wal_bytes_since(self.snapshot_index());
        self.snapshotting.older_log_bytes = Some(log_bytes);

        let used_bytes = self.snapshots.last().map_or(0, Manifest::bytes) + manifest.bytes() + log_bytes;
        let coming_bytes = self.snapshot_trigger_bytes(live_bytes);
        let has_room = pressure == Pressure::None && self.policy.keeps_older(used_bytes, coming_bytes, live_bytes);
        let is_repair = self.repairs.is_building();

        // After a downgrade, the older version could not read a snapshot of a higher level.
        self.snapshots.retain(|older| older.meta.feature_level <= manifest.meta.feature_level);
        // The newest snapshot may have been rewritten at the same index. Do not list it twice.
        self.snapshots.retain(|older| older.index() < manifest.index());
        self.snapshots.push(manifest);
        let kept_count = if has_room && !is_repair { 2 } else { 1 };
        self.keep_newest(host, kept_count)?;

        // A repair trims the snapshot's last entry too, since a damaged segment may end with it.
        let oldest_index = self.snapshots[0].index();
        self.trimming.allowed = if is_repair { oldest_index + 1 } else { oldest_index };
        let trim = self.next_trim(host, pressure == Pressure::None && !is_repair);
        let manifest = self.snapshots.last().expect("the new snapshot is kept");
        host.report(Event::SnapshotMade { manifest, trim });

        if is_repair {
            self.finish_snapshot_repair(host);
        }
        Ok(())
    }

    /// Removes the older snapshot if there is no room for three snapshots. Also removes the leftovers of interrupted
    /// snapshots.
    pub(super) fn make_room_for_snapshot(&mut self, host: &impl Host, usage: &Usage) -> Result<(), Fatal> {
        if let [older, newest] = &self.snapshots[..] {
            // The third snapshot will be about as large as the newest.
            let used_bytes = older.bytes() + 2 * newest.bytes() + self.kept_log_bytes(host, usage);
            let may_keep = self.policy.keeps_older(used_bytes, 0, usage.live_bytes) && usage.pressure == Pressure::None;
            if !may_keep || self.room_below_bounds(host, usage).is_near_with_third_snapshot {
                self.remove_older(host)?;
            }
        }

        // Delete nothing while a repair is pending: the leftover files may contain the only redundant copy of some
        // records.
        if self.repairs.needs_snapshot() {
            return Ok(());
        }
        self.collect_garbage(host)
    }

    /// Removes the older snapshot and its WAL if space is scarce.
    ///
    /// This cannot wait for the next snapshot, which may never come while writes wait or are refused.
    pub(super) fn remove_older_if_scarce(&mut self, host: &impl Host, usage: &Usage) -> Result<(), Fatal> {
        // After a restart, the WAL may reach back before the only snapshot: the previous process may have stopped
        // before trimming it, or may have installed a peer's snapshot.
        let may_have_older_log = !self.snapshots.is_empty() && self.snapshotting.older_log_bytes.is_none();
        let has_older_files = self.has_older_snapshot() || may_have_older_log;

        if usage.is_space_scarce() && has_older_files && !self.may_need_unlisted_files() {
            self.remove_older(host)?;
        }
        Ok(())
    }

    /// Notes that the host no longer needs some files, such as those of a snapshot that it has sent, or of a fetch that
    /// has lacked room. The next step removes the files that no kept snapshot uses.
    ///
    /// This cannot wait for the member's own next snapshot. A member that has fallen behind takes none, and the files
    /// may take the room that it needs to catch up.
    pub fn files_unpinned(&mut self) {
        self.snapshotting.may_have_leftovers = true;
    }

    /// Does the removal that [`Self::files_unpinned`] has planned, unless a snapshot or a repair may use the files.
    pub(super) fn remove_leftovers(&mut self, host: &impl Host) -> Result<(), Fatal> {
        if !self.snapshotting.may_have_leftovers || self.may_need_unlisted_files() {
            return Ok(());
        }

        self.snapshotting.may_have_leftovers = false;
        self.collect_garbage(host)
    }

    /// Whether a snapshot in progress or a pending repair may need files that no kept snapshot lists.
    fn may_need_unlisted_files(&self) -> bool {
        self.snapshotting.is_building() || self.repairs.needs_snapshot()
    }

    pub(super) fn has_older_snapshot(&self) -> bool {
        self.snapshots.len() > 1
    }

    /// Bytes of WAL since the older snapshot.
    pub(super) fn kept_log_bytes(&self, host: &impl Host, usage: &Usage) -> u64 {
        match self.snapshotting.older_log_bytes {
            Some(older_log_bytes) => older_log_bytes + usage.new_log_bytes,
            None => host.wal_bytes(),
        }
    }

    /// Deletes the manifests and chunks that no kept snapshot uses, unless the host has pinned them.
    pub(super) fn collect_garbage(&self, host: &impl Host) -> Result<(), Fatal> {
        assert!(!self.snapshotting.is_building(), "the chunks of a snapshot in progress would count as garbage");

        let kept: Vec<&Manifest> = self.snapshots.iter().collect();
        let is_pinned = |name: &str| host.is_pinned(name);
        snapshot::collect_unpinned_garbage(&self.files.disk, &self.files.snapshots, &kept, &is_pinned)?;
        Ok(())
    }

    /// Removes all snapshots but the newest, and their WAL, if the newest is intact.
    fn remove_older(&mut self, host: &impl Host) -> Result<(), Fatal> {
        if !self.check_newest_snapshot(host) {
            return Ok(());
        }

        self.keep_newest(host, 1)?;
        self.trimming.allowed = self.snapshot_index();
        self.snapshotting.older_log_bytes = Some(0);
        Ok(())
    }

    /// Removes all but the newest `count` snapshots.
    fn keep_newest(&mut self, host: &impl Host, count: usize) -> Result<(), Fatal> {
        self.snapshots.drain(..self.snapshots.len().saturating_sub(count));
        assert!(!self.snapshots.is_empty(), "the newest snapshot stays");
        self.collect_garbage(host)
    }
}
