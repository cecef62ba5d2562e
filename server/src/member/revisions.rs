//! The revisions that changed a range of keys, with their authors and times.

use super::handle::MemberHandle;
use crate::fairness::Queues;
use crate::limits::{HISTORY_KEY_BYTES_MAX, HISTORY_REVISIONS_MAX};
use crate::read::view::list_seat;
use bytes::Bytes;
use mechi_core::auth::Caller;
use mechi_core::limits::SLICE_KEYS_MAX;
use mechi_core::outcome::Error;
use mechi_core::types::{KeyRange, Revision};
use mechi_proto::mechi::v1::{RevisionSummary, RevisionsRequest, RevisionsResponse};
use std::sync::Arc;

impl MemberHandle {
    /// Serves `Audit.Revisions`, in slices under a view.
    ///
    /// - Errors: `Compacted` and `FutureRevision` for the request's revision.
    pub async fn revisions(
        &self,
        caller: &Caller,
        request: &RevisionsRequest,
        queues: &Arc<Queues>,
    ) -> Result<RevisionsResponse, Error> {
        self.linearize().await?;
        let (reads, range) = (&self.0.reads, KeyRange::new(&request.key, &request.range_end));
        let (mut response, last, view) = {
            let state = reads.state.read();
            state.permit(caller, request)?;
            let (mvcc, last) = (&state.mvcc, state.mvcc.readable(request.revision)?);
            let compact_revision = mvcc.compact_revision().max(0);
            let at_compaction = mvcc.changes(compact_revision).next().map(|change| (change.revision.main, change));
            let stamp = at_compaction.filter(|(main, _)| *main == compact_revision).map(|(_, it)| mvcc.stamp(&it));
            let first_revision = (last - HISTORY_REVISIONS_MAX + 1).max(compact_revision).max(1);
            let response = RevisionsResponse {
                header: Some(self.header(mvcc.revision())),
                revisions: Vec::new(),
                first_revision,
                compact_revision,
                compact_wall_ms: stamp.and_then(|stamp| stamp.wall_ms()).unwrap_or(0),
            };
            (response, last, reads.views.open(first_revision))
        };
        let mut next = Some(Revision::new(response.first_revision, 0));
        while let Some(from) = next {
            let _seat = list_seat(Some(queues)).await;
            tokio::task::yield_now().await;
            let state = reads.state.read();
            view.touch()?;
            let mut changes = state.mvcc.changes_from(from).take_while(|change| change.revision.main <= last);
            for change in changes.by_ref().take(SLICE_KEYS_MAX).filter(|change| range.contains(change.key())) {
                let revision = change.revision.main;
                if response.revisions.last().is_none_or(|summary| summary.revision != revision) {
                    let (stamp, key) = (state.mvcc.stamp(&change), change.key());
                    response.revisions.push(RevisionSummary {
                        revision,
                        wall_ms: stamp.wall_ms().unwrap_or(0),
                        author: state.authors.name(stamp).unwrap_or_default().to_owned(),
                        key: Bytes::copy_from_slice(&key[..key.len().min(HISTORY_KEY_BYTES_MAX)]),
                        ..RevisionSummary::default()
                    });
                }
                let summary = response.revisions.last_mut().expect("it was there or has been added");
                *(if change.tombstone { &mut summary.deletes } else { &mut summary.puts }) += 1;
            }
            next = changes.next().map(|change| change.revision);
        }
        self.unless_store_lost(response)
    }
}
