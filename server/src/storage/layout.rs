//! The paths in a data directory that several modules share, relative to its root.

/// The folder with all files of a member.
pub const MEMBER_DIR: &str = "member";

/// The WAL's folder. `--wal-dir` may replace it.
pub const WAL_DIR: &str = "member/wal";

/// The snapshots' folder.
pub const SNAP_DIR: &str = "member/snap";

/// The folder of this version's database.
pub const STORE_DIR: &str = "member/store-v3";

/// The folder for the temporary files of a start: those of its trial replay of the WAL, and those of a salvage. Nothing
/// in it is needed after the start.
pub(super) const SCRATCH_DIR: &str = "member/salvage";

/// The name of a generation's folder within a database.
pub(super) fn generation_name(id: u64) -> String {
    format!("{id:08}")
}
