//! Decides whether records are the whole of a state, with its history.
//!
//! A checkpoint and a manifest record a tally of all records and a sum over the newest ones, at a time when the member
//! had them all. Every state that is read from files passes this comparison: at a start, in a repair, an export or a
//! restore. A count of records, or a run of revisions without a gap, proves nothing, since compaction leaves gaps and
//! garbage.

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
