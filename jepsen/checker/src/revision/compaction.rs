//! Decides whether the store refuses the right revisions: a revision must be refused as compacted if and only if it is
//! compacted, and as future if and only if it does not exist yet (K6).
//!
//! A compaction creates no revision, so the replay cannot tell where it belongs among the reads. This check uses real
//! time instead: a compaction that returned before a request must have taken effect, and a compaction that had only
//! started may have taken effect.

use super::operation::Operation;
use crate::history::Kind;
use crate::history::store::Request;
use crate::verdict::Finding;

/// A range or a compaction: a request that names a revision.
#[derive(Clone, Copy)]
struct Access<'a> {
    op: &'a Operation<'a>,
    /// The revision in the request.
    revision: i64,
    is_compaction: bool,
}

impl<'a> Access<'a> {
    fn from_operation(op: &'a Operation<'a>) -> Option<Self> {
        match op.request {
            Request::Range(range) => Some(Self { op, revision: range.revision, is_compaction: false }),
            Request::Compaction(compaction) => Some(Self { op, revision: compaction.revision, is_compaction: true }),
            _ => None,
        }
    }

    /// Whether the store refuses this access once `compaction` has taken effect.
    fn is_blocked_by(&self, compaction: &Access<'_>) -> bool {
        if compaction.op.id == self.op.id {
            return false;
        }
        // The compact revision itself can be read, but it cannot be compacted again.
        if self.is_compaction { self.revision <= compaction.revision } else { self.revision < compaction.revision }
    }
}

/// Compares every range and compaction with the earlier and concurrent compactions.
pub(super) fn check(operations: &[Operation<'_>]) -> Vec<Finding> {
    let accesses: Vec<Access<'_>> = operations.iter().filter_map(Access::from_operation).collect();
    let compactions: Vec<Access<'_>> =
        accesses.iter().copied().filter(|access| access.is_compaction && access.op.kind != Kind::Fail).collect();
    let newest = NewestResponses::new(operations);

    let mut findings = Vec::new();
    for access in &accesses {
        let broken = match access.op.kind {
            Kind::Ok => [check_served_is_not_future(access), check_served_is_not_compacted(access, &compactions)],
            Kind::Fail => [check_refused_as_compacted(access, &compactions), check_refused_as_future(access, &newest)],
            Kind::Invoke | Kind::Info => continue,
        };
        findings.extend(broken.into_iter().flatten());
    }
    findings
}

/// A served revision is not newer than the revision of the response.
fn check_served_is_not_future(access: &Access<'_>) -> Option<Finding> {
    let Access { op, revision, .. } = *access;
    if revision <= op.revision {
        return None;
    }

    let text = format!(
        "operation {} asked for revision {revision} and was answered at {}, which is older",
        op.id, op.revision
    );
    Some(Finding::new("K6", text, [op.id]))
}

/// A served revision had not been compacted when the request started.
fn check_served_is_not_compacted(access: &Access<'_>, compactions: &[Access<'_>]) -> Option<Finding> {
    let Access { op, revision, .. } = *access;
    // The member that serves a serializable read may not have applied the compaction yet.
    if revision <= 0 || op.request.is_serializable() {
        return None;
    }

    let compaction = compactions.iter().find(|compaction| {
        let had_returned = compaction.op.kind == Kind::Ok && compaction.op.returned_ns < op.invoked_ns;
        had_returned && access.is_blocked_by(compaction)
    })?;

    let text = format!(
        "operation {} was answered for revision {revision}, although operation {} had compacted at {} before",
        op.id, compaction.op.id, compaction.revision
    );
    Some(Finding::new("K6", text, [compaction.op.id, op.id]))
}

/// A "compacted" error is justified only by a compaction that started before the error arrived.
fn check_refused_as_compacted(access: &Access<'_>, compactions: &[Access<'_>]) -> Option<Finding> {
    let Access { op, revision, is_compaction } = *access;
    if !op.error.contains("has been compacted") {
        return None;
    }

    let is_justified = if is_compaction && revision < 0 {
        // The compact revision starts at -1, as in etcd, so a compaction at a negative revision is always refused.
        true
    } else if !is_compaction && revision <= 0 {
        // This range reads the newest revision, which no compaction removes.
        false
    } else {
        let mut started = compactions.iter().filter(|compaction| compaction.op.invoked_ns < op.returned_ns);
        started.any(|compaction| access.is_blocked_by(compaction))
    };
    if is_justified {
        return None;
    }

    let text = format!("operation {} was refused revision {revision} as compacted, without such a compaction", op.id);
    Some(Finding::new("K6", text, [op.id]))
}

/// A "future revision" error is wrong if a response had named that revision before the request started.
fn check_refused_as_future(access: &Access<'_>, newest: &NewestResponses<'_>) -> Option<Finding> {
    let Access { op, revision, .. } = *access;
    if !op.error.contains("future revision") || op.request.is_serializable() {
        return None;
    }

    let earlier = newest.before(op.invoked_ns).filter(|earlier| earlier.revision >= revision)?;
    let text = format!(
        "operation {} was refused revision {revision} as future, although operation {} had ended with {}",
        op.id, earlier.id, earlier.revision
    );
    Some(Finding::new("K6", text, [earlier.id, op.id]))
}

/// Finds the response with the highest revision before a given time. If several responses have that revision, the
/// operation that started last is chosen.
struct NewestResponses<'a> {
    /// Each response that was the newest when it arrived, in the order of time.
    rises: Vec<&'a Operation<'a>>,
}

impl<'a> NewestResponses<'a> {
    fn new(operations: &'a [Operation<'a>]) -> Self {
        let mut responses: Vec<&Operation<'_>> = operations.iter().filter(|op| op.has_current_revision()).collect();
        responses.sort_by_key(|op| op.returned_ns);

        let mut rises: Vec<&Operation<'_>> = Vec::new();
        for op in responses {
            if rises.last().is_none_or(|newest| (op.revision, op.id) > (newest.revision, newest.id)) {
                rises.push(op);
            }
        }
        Self { rises }
    }

    fn before(&self, time_ns: u64) -> Option<&'a Operation<'a>> {
        let count = self.rises.partition_point(|op| op.returned_ns < time_ns);
        self.rises[..count].last().copied()
    }
}
