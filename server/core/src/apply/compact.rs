//! Applies a compaction. New reads see it at once, and the sweep removes the old versions later.

use super::Outcomes;
use super::state::State;
use crate::outcome::{Error, Response};
use mechi_proto::etcdserverpb as pb;

/// Compacts the key space. The header of the response has the store's current revision.
///
/// # Errors
///
/// [`Error::Compacted`] at or below the compact revision, and [`Error::FutureRevision`] above the store's revision.
pub(super) fn compact(
    state: &mut State,
    request: &pb::CompactionRequest,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    state.mvcc.compact(request.revision)?;
    out.compaction = Some(request.revision);
    Ok(Response::Compaction(pb::CompactionResponse { header: super::header(state.mvcc.revision()) }))
}
