//! What the flags' checks need to know about the data directory.

use std::path::Path;

/// The folder to which a takeover moves etcd's files.
pub const ETCD_BACKUP_DIR: &str = "etcd-backup";

/// The folder in which a takeover keeps the converted data until it installs them.
pub const UNFINISHED_TAKEOVER_DIR: &str = "unfinished-takeover";

/// Whether the directory belongs to a member that has run before. If that cannot be told, the answer is no, which
/// makes the checks stricter.
pub(super) fn has_member(data_dir: &Path) -> bool {
    // A takeover has no `member/` from the move of etcd's folder until the installation of its own.
    let has_moved_etcd = data_dir.join(ETCD_BACKUP_DIR).join("member").exists();
    let is_unfinished = data_dir.join(UNFINISHED_TAKEOVER_DIR).exists();

    data_dir.join("member").exists() || (has_moved_etcd && is_unfinished)
}
