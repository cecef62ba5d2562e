//! The paths in a data directory that several modules share, relative to its root.

/// The folder with all files of a member.
pub const MEMBER_DIR: &str = "member";

/// The WAL's folder. `--wal-dir` may replace it.
pub const WAL_DIR: &str = "member/wal";

/// The folder in which an older version or a takeover leaves snapshots. A start converts or deletes them.
pub const SNAP_DIR: &str = "member/snap";

/// The folder of this version's database.
pub const STORE_DIR: &str = "member/store-v5";

/// The folder of the database in 0.4.0, which keeps a snapshot beside it. The files have the same format.
pub const STORE_DIR_V3: &str = "member/store-v3";

/// The folder of a database that is filled from a peer's snapshot. A start puts it in the place of the member's own.
pub const RECEIVED_DIR: &str = "member/received";

/// The folder for the temporary files of a start's trial replay of the WAL. Nothing in it is needed after the start.
pub(super) const SCRATCH_DIR: &str = "member/salvage";

/// The name of a generation's folder within a database.
pub(super) fn generation_name(id: u64) -> String {
    format!("{id:08}")
}
