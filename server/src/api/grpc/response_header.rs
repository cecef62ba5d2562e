//! The `ResponseHeader` of responses. Apply sets only the revision, and the responding member adds its ids and term.

use crate::member::handle::MemberHandle;
use mechi_proto::etcdserverpb as pb;

/// Passed to [`MemberHandle::header`] in place of a revision, this selects the member's current revision.
pub(super) const CURRENT_REVISION: i64 = 0;

/// Fills in the ids and the term. A header without a revision gets the member's current one.
pub fn fill(member: &MemberHandle, header: &mut Option<pb::ResponseHeader>) {
    let revision = header.as_ref().map_or(CURRENT_REVISION, |header| header.revision);
    *header = Some(member.header(revision));
}

/// The header of the Cluster service's responses, which has no revision.
pub fn without_revision(member: &MemberHandle) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: 0, ..member.header(CURRENT_REVISION) })
}
