//! The revisions that changed a range of keys, with their authors and times.

use super::handle::MemberHandle;
use crate::admission::fair_queue::Queues;
use crate::limits::{HISTORY_KEY_BYTES_MAX, HISTORY_REVISIONS_MAX};
use crate::read::list_seat;
use bytes::Bytes;
use mechi_core::apply::state::State;
use mechi_core::auth::Caller;
use mechi_core::limits::SLICE_KEYS_MAX;
use mechi_core::outcome::Error;
use mechi_core::types::{KeyRange, Revision};
use mechi_proto::mechi::v1::{RevisionSummary, RevisionsRequest, RevisionsResponse};
use std::sync::Arc;

impl MemberHandle {
    /// Serves `Audit.Revisions`.
    ///
    /// It reads the history in slices, and releases the state's lock between them. A view keeps compaction from
    /// removing the history meanwhile.
    ///
    /// # Errors
    ///
    /// `Compacted` or `FutureRevision` for the request's revision, and the errors of a read.
    pub async fn revisions(
        &self,
        caller: &Caller,
        request: &RevisionsRequest,
        queues: &Arc<Queues>,
    ) -> Result<RevisionsResponse, Error> {
        self.linearize().await?;
        let reads = &self.0.reads;
        let range = KeyRange::new(&request.key, &request.range_end);

        let (mut response, last_revision, view) = {
            let state = reads.state.read();
            state.permit(caller, request)?;

            let last_revision = state.mvcc.readable(request.revision)?;
            let compact_revision = state.mvcc.compact_revision().max(0);
            let first_revision = (last_revision - HISTORY_REVISIONS_MAX + 1).max(compact_revision).max(1);
            let response = RevisionsResponse {
                header: Some(self.header(state.mvcc.revision())),
                revisions: Vec::new(),
                first_revision,
                compact_revision,
                compact_wall_ms: wall_ms_of(&state, compact_revision).unwrap_or(0),
            };
            (response, last_revision, reads.views.open(first_revision))
        };

        let mut next = Some(Revision::new(response.first_revision, 0));
        while let Some(from) = next {
            let _seat = list_seat(Some(queues)).await;
            tokio::task::yield_now().await;

            let state = reads.state.read();
            view.touch()?;
            next = summarize_slice(&state, &range, from, last_revision, &mut response.revisions);
        }
        self.unless_store_lost(response)
    }
}

/// Returns the wall-clock time of `revision`; `None` if the revision is no longer in the history, or has no recorded
/// time.
fn wall_ms_of(state: &State, revision: i64) -> Option<i64> {
    let change = state.mvcc.changes(revision).next()?;
    if change.revision.main == revision { state.mvcc.stamp(&change).wall_ms() } else { None }
}

/// Reads one slice of the history, and adds the changes within `range` to `summaries`. Returns where the next slice
/// begins.
fn summarize_slice(
    state: &State,
    range: &KeyRange,
    from: Revision,
    last_revision: i64,
    summaries: &mut Vec<RevisionSummary>,
) -> Option<Revision> {
    let mut changes = state.mvcc.changes_from(from).take_while(|change| change.revision.main <= last_revision);
    for change in changes.by_ref().take(SLICE_KEYS_MAX) {
        let key = change.key();
        if !range.contains(key) {
            continue;
        }

        // Start a new summary at the first change of each revision. The summary shows the key of that change.
        let revision = change.revision.main;
        if summaries.last().is_none_or(|summary| summary.revision != revision) {
            let stamp = state.mvcc.stamp(&change);
            summaries.push(RevisionSummary {
                revision,
                wall_ms: stamp.wall_ms().unwrap_or(0),
                author: state.authors.name(stamp).unwrap_or_default().to_owned(),
                key: Bytes::copy_from_slice(&key[..key.len().min(HISTORY_KEY_BYTES_MAX)]),
                ..RevisionSummary::default()
            });
        }

        let summary = summaries.last_mut().expect("the revision has a summary by now");
        if change.tombstone {
            summary.deletes += 1;
        } else {
            summary.puts += 1;
        }
    }
    changes.next().map(|change| change.revision)
}
