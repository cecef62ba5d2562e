//! Unique ids for boots of the machine, for members and for temporary folders.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

/// The id of this boot of the machine.
///
/// If the system provides no boot id, each call returns a new id, as if the machine had rebooted.
pub fn machine_boot() -> String {
    crate::platform::boot_id().filter(|id| !id.is_empty()).unwrap_or_else(unique_name)
}

/// A name that no other call returns: a random id from Linux, or one made of process id and time.
pub fn unique_name() -> String {
    let uuid = fs::read_to_string("/proc/sys/kernel/random/uuid").unwrap_or_default();
    if !uuid.trim().is_empty() {
        return uuid.trim().to_owned();
    }

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("unknown-{}-{}", std::process::id(), now.as_nanos())
}
