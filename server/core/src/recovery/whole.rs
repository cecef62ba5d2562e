//! Checks that restored records are exactly the records of a state, including its history.
//!
//! Each checkpoint and manifest stores the tally of all records and the content sum of the live keys. Both were
//! computed while the member still had every record. Every state that is read from files is compared with them: at a
//! start, and in a repair, an export or a restore. Counting the records or looking for gaps in the revisions would
//! prove nothing, since compaction leaves both gaps and garbage.

use crate::mvcc::Restored;
use crate::outcome::Fatal;
use crate::store::tally::Tally;
use mechi_proto::mechipb::StateMeta;

/// Compares the `restored` records with the `meta` and the `tally` that were recorded with the state.
///
/// # Errors
///
/// [`Fatal::EngineLost`] if a record is missing, has changed, or does not belong to the state.
pub(crate) fn check(meta: &StateMeta, tally: Tally, restored: &Restored) -> Result<(), Fatal> {
    // The recorded tally includes the compacted records that no sweep had removed yet.
    let retained = restored.mvcc.tally();
    let mut with_compacted = retained;
    for record in &restored.compacted {
        with_compacted.add(*record);
    }

    let content_sum = restored.mvcc.content_sum();
    if [retained, with_compacted].contains(&tally) && content_sum == meta.content_sum {
        return Ok(());
    }
    Err(Fatal::EngineLost(format!(
        "the state at entry {} wants {tally:?} and content sum {:016x}, found {with_compacted:?} and \
         {content_sum:016x}",
        meta.applied_index, meta.content_sum
    )))
}
