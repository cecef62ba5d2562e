//! The paths in a data directory that several modules share, relative to its root.

/// The folder with all files of a member.
pub const MEMBER_DIR: &str = "member";

/// The WAL's folder. `--wal-dir` may replace it.
pub const WAL_DIR: &str = "member/wal";

/// The snapshots' folder.
pub const SNAP_DIR: &str = "member/snap";

/// The folder of this version's database.
pub const STORE_DIR: &str = "member/store-v3";

/// The folder in which a start rehearses and salvages. Nothing in it is needed afterwards.
pub(super) const SCRATCH_DIR: &str = "member/salvage";

/// The name of a generation's folder within a database.
pub(super) fn generation_name(id: u64) -> String {
    format!("{id:08}")
}
