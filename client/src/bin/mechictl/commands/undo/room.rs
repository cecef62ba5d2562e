//! Checks, before an undo's first write, that its plan fits into the store's quota.
//!
//! An undo that reached the quota would stop halfway, and raise the alarm NOSPACE, which stops all other writers too.

use super::plan::Plan;
use super::source::retried;
use crate::limits::UNDO_TXN_OPS_MAX;
use crate::output::complain;
use crate::session::Session;
use mechi_client::Kind;
use mechi_client::pb::AlarmType;

/// The storage overhead of one version of a key, in addition to the key and the value.
const RECORD_BYTES: u64 = 32;

/// The bytes that a server reserves for each put of a request while it checks its quota.
const RESERVED_BYTES: u64 = 256;

/// The advice for a full store. It asks for a snapshot because the usual remedy, a compaction, would discard the old
/// state that the undo needs.
const ADVICE: &str = "Raise --quota-backend-bytes or free space. Before you compact, save a snapshot for --from";

pub(super) async fn check(session: &Session, plan: &mut Plan) -> Result<(), String> {
    let needed = needed_bytes(plan)?;
    if needed == 0 {
        return Ok(());
    }

    let client = &session.client;
    let read = retried(session, async || Ok((client.status().await?, client.alarms().await?.alarms))).await;
    let (status, alarms) = match read {
        Ok(read) => read,
        // Skip the check instead of failing: an undo should need no permissions beyond those for its keys.
        Err(error) if error.kind() == Kind::PermissionDenied => {
            complain("this user may not read the cluster's status, so it is not known whether the keys fit");
            return Ok(());
        }
        Err(error) => return Err(format!("read the cluster's free space: {}", session.error_message(&error))),
    };

    if alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Nospace) {
        return Err(format!("the alarm NOSPACE is raised, so puts are refused. {ADVICE}"));
    }

    // A server without a quota reports 0, and so does etcd before 3.6.
    let quota = status.db_size_quota;
    let free = u64::try_from(quota - status.db_size_in_use).unwrap_or(0);
    if quota > 0 && needed > free {
        return Err(format!("the undo needs {needed} bytes, and the quota of {quota} has {free} left. {ADVICE}"));
    }
    Ok(())
}

/// The space that the plan's writes need. Replaced and deleted values free no space, since they stay in the history.
fn needed_bytes(plan: &mut Plan) -> Result<u64, String> {
    let mut bytes = 0;
    let mut puts = 0;
    for change in plan.read()? {
        let change = change?;
        let Some(value) = change.value.as_ref().filter(|_| !change.is_kept) else { continue };

        // A Kubernetes object with owners may be written twice: first without its owner references, and then with them.
        let writes = if change.object().is_some_and(|object| !object.owners.is_empty()) { 2 } else { 1 };
        bytes += writes * ((change.key.len() + value.len()) as u64 + RECORD_BYTES);
        puts += 1;
    }
    Ok(bytes + RESERVED_BYTES * UNDO_TXN_OPS_MAX.min(puts) as u64)
}
