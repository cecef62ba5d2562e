//! The list of failpoints, and their evaluation.

use std::cell::Cell;

thread_local! {
    /// Whether this thread is running the action of a failpoint. It stays set if that action panics.
    static IS_IN_ACTION: Cell<bool> = const { Cell::new(false) };
}

/// The names of all failpoints. `docs/internals/failpoints.md` describes each.
pub const SITES: &[&str] = &[
    // The WAL.
    "wal_before_append",
    "wal_after_append_before_sync",
    "wal_after_sync",
    "hs_before_save",
    "hs_after_save",
    "wal_before_truncate",
    "wal_after_truncate",
    // Messages.
    "send_before_leader",
    "send_before_follower",
    "forward_before_send",
    // Apply.
    "apply_before",
    "apply_mid_batch",
    "apply_after",
    "lease_before_revoke",
    "lease_before_checkpoint",
    "compact_after_mark",
    // The database.
    "engine_read",
    "engine_write",
    "engine_before_commit",
    "engine_after_commit",
    "store_before_seal",
    "store_before_checkpoint",
    "store_after_checkpoint",
    "store_mid_merge",
    "compact_mid_batch",
    "compact_after_batch_before_finish",
    "compact_after_finish",
    // The note of an orderly stop.
    "ckpt_after_flush_before_fsync",
    "ckpt_after_fsync_before_record",
    "ckpt_after_record",
    "ckpt_before_trim",
    // A store that is set aside.
    "rebuild_before_swap",
    "rebuild_after_swap",
    "store_before_rename",
    "store_after_rename",
    "migration_before_identity",
    "migration_after_identity",
    "migration_before_removal",
    "downgrade_after_snapshot",
    "downgrade_after_rename",
    // Snapshots.
    "snap_recv_mid",
    "snap_recv_before_sync",
    "snap_before_apply",
    "snap_after_apply",
    // Watches.
    "watch_before_send",
    "watch_before_sync",
    "watch_before_victims",
    "watch_before_progress",
    // Reads.
    "readindex_after_confirm",
    "readindex_before_respond",
    // A takeover from etcd.
    "takeover_after_convert",
    "takeover_mid_fence",
    "takeover_after_fence",
    "takeover_after_promise",
    "takeover_after_accept",
    "takeover_after_decide",
    "takeover_mid_install",
];

/// `return(bug)` causes an ordinary panic, which `fatal.rs` handles like any bug in that thread.
const BUG: &str = "bug";

/// Runs the action that a failpoint is set to. Returns the text of the action `return(text)`, or an empty text for a
/// bare `return`.
///
/// # Panics
///
/// If the action is `panic` or `return(bug)`. `panic` ends the process on any thread (see [`is_hit`]).
pub fn hit(name: &'static str) -> Option<String> {
    debug_assert!(SITES.contains(&name), "{name} is not among the places");

    let was_in_action = IS_IN_ACTION.replace(true);
    let returned = fail::eval(name, Option::unwrap_or_default);
    IS_IN_ACTION.set(was_in_action);

    assert!(returned.as_deref() != Some(BUG), "a bug at {name}");
    returned
}

/// Whether this thread is running a failpoint's action. The panic handler uses this to end the process at a simulated
/// crash, even in a task whose panic the runtime would otherwise survive.
pub fn is_hit() -> bool {
    IS_IN_ACTION.get()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failpoint::{arm, failpoint};

    fn place() -> Result<(), String> {
        failpoint!("snap_recv_mid", |text| Err(text));
        failpoint!(if false, "snap_recv_mid", |_| Err("never".to_owned()));
        Ok(())
    }

    #[test]
    fn a_failpoint_runs_its_action_the_configured_number_of_times() {
        assert_eq!(place(), Ok(()));
        arm("snap_recv_mid", "2*return(cut)").unwrap();
        assert_eq!((place(), place(), place()), (Err("cut".into()), Err("cut".into()), Ok(())));
        arm("snap_recv_mid", "return(bug)").unwrap();
        assert!(std::panic::catch_unwind(place).is_err());
        arm("snap_recv_mid", "off").unwrap();
        assert!(!is_hit());
    }
}
