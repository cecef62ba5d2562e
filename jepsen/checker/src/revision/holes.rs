//! Lists the possible writers of each *hole*: a revision that no response claims to have written. The writer is an
//! *unknown write* (a write whose outcome is unknown), a revoke, or the expiry of a lease.
//!
//! A later read or a watch event often shows a version that was written at a hole. Most puts of a workload have a
//! unique value, so that version usually identifies the writer. This keeps the search small.
//!
//! Operations are named by their position in the oracle's list.

use super::Logged;
use super::operation::{Mutation, Operation};
use crate::history::Kind;
use crate::history::store::{Request, Response};
use crate::model::Model;
use crate::sightings::{Sighting, Sightings};
use crate::watch::Stream;
use bytes::Bytes;
use mechi_proto::mvccpb::KeyValue;
use std::collections::{BTreeMap, BTreeSet};

/// The writer of a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writer {
    Operation { position: usize },
    Expiry { lease: i64 },
}

/// The candidates and the evidence for all holes of a history.
pub(super) struct Holes<'a> {
    operations: &'a [Operation<'a>],
    unknown: UnknownWrites<'a>,
    /// The successful revokes, by the revision of their response. A revoke may have written that revision.
    revokes: BTreeMap<i64, Vec<usize>>,
    /// The ids of all leases that a client asked for.
    leases: BTreeSet<i64>,

    /// What clients saw of each hole.
    evidence: Evidence<'a>,
    /// The unknown writes that are the only possible source of a value which a client saw. Such a write must have
    /// written that value's revision, so it is not tried for holes without evidence.
    pinned: BTreeSet<usize>,

    /// When clients first saw each revision. A hole's writer must have started before that time.
    sightings: Sightings,
    /// For each revision that is not a hole, when its writer started.
    known_starts_ns: BTreeMap<i64, u64>,
}

impl<'a> Holes<'a> {
    /// Indexes a history whose replay ends at `last_revision`.
    pub(super) fn new(operations: &'a [Operation<'a>], streams: &'a [Stream], last_revision: i64) -> Self {
        let mut revokes: BTreeMap<i64, Vec<usize>> = BTreeMap::new();
        let mut leases = BTreeSet::new();
        let mut known_starts_ns = BTreeMap::new();
        for (position, op) in operations.iter().enumerate() {
            match (op.request, op.response) {
                (Request::LeaseGrant(_), Some(Response::LeaseGrant(granted))) => {
                    leases.insert(granted.id);
                }
                (Request::LeaseGrant(requested), _) => {
                    leases.insert(requested.id);
                }
                (Request::LeaseRevoke(_), Some(_)) => revokes.entry(op.revision).or_default().push(position),
                _ => {}
            }
            if op.wrote_revision {
                known_starts_ns.insert(op.revision, op.invoked_ns);
            }
        }

        let unknown = UnknownWrites::new(operations);
        let evidence = Evidence::new(operations, streams, |revision| !known_starts_ns.contains_key(&revision));

        let mut pinned = BTreeSet::new();
        for seen in evidence.versions.values().flatten().filter(|seen| !seen.kv.value.is_empty()) {
            if let [only_source] = unknown.with_put(&seen.kv.key, &seen.kv.value) {
                pinned.insert(*only_source);
            }
        }

        let responses = operations.iter().filter(|op| op.kind == Kind::Ok && op.revision <= last_revision);
        let sightings =
            Sightings::new(responses.map(|op| (op.revision, Sighting { at_ns: op.returned_ns, op: op.id })));

        Self { operations, unknown, revokes, leases, evidence, pinned, sightings, known_starts_ns }
    }

    /// The possible writers of the hole at `revision`, the likeliest first.
    ///
    /// `model` has the state before that revision, and the operations in `used` have written other holes.
    pub(super) fn candidates(&self, revision: i64, model: &Model, used: &BTreeSet<usize>) -> Vec<Writer> {
        let deadline_ns = self.sightings.first_ns(revision);
        let mut writes = self.writes_that_fit_evidence(revision);
        writes.retain(|position| !used.contains(position) && self.operations[*position].invoked_ns < deadline_ns);

        // Most operations take effect soon after they start. The hole's writer therefore probably started at about the
        // same time as the last known writer before the hole, so try the closest starts first.
        let around_ns = self.known_starts_ns.range(..revision).next_back().map_or(0, |(_, start_ns)| *start_ns);
        writes.sort_by_key(|position| self.operations[*position].invoked_ns.abs_diff(around_ns));

        let revokes: Vec<usize> = self.revokes_at(revision).filter(|position| !used.contains(position)).collect();
        let revoked_keys: Vec<Bytes> =
            revokes.iter().flat_map(|position| self.revoked_keys(*position, model)).collect();
        if revoked_keys.is_empty() {
            return as_writers(revokes.into_iter().chain(writes)).chain(self.expiries(model)).collect();
        }

        // A revoke responded with this revision, and its lease still has keys before the revision. The hole's writer
        // must therefore have removed these keys from the lease, so keep only the writes that can change them.
        //
        // Leave out the expiries. An expiry of this lease has the same result as the revoke, and trying both would
        // double the search at every revoke.
        writes.retain(|position| may_change(&self.operations[*position], &revoked_keys));
        as_writers(revokes.into_iter().chain(writes)).collect()
    }

    /// The possible writers of a hole, given its changes from the log. `model` has the state before the hole.
    pub(super) fn candidates_for(&self, logged: &Logged, model: &Model) -> Vec<Writer> {
        let mut positions: Vec<usize> = self.revokes_at(logged.revision).collect();
        if let Some((key, Some(kv))) = logged.changes.iter().find(|(_, kv)| kv.is_some()) {
            positions.extend(self.unknown.with_put(key, &kv.value));
        }
        positions.extend(&self.unknown.not_identified_by_value);

        as_writers(positions).chain(self.expiries(model)).collect()
    }

    /// Whether `model`, whose newest revision is `revision`, agrees with all that clients saw of that hole.
    pub(super) fn agrees_with_evidence(&self, revision: i64, model: &Model) -> bool {
        let has_version = |seen: &SeenVersion<'_>| model.get(&seen.kv.key).is_some_and(|kv| seen.matches(kv));
        let has_deleted = |key: &Bytes| model.changes(revision).any(|change| change.key == key && change.now.is_none());

        self.evidence.versions_at(revision).iter().all(has_version)
            && self.evidence.deletions_at(revision).iter().copied().all(has_deleted)
    }

    /// Whether a client saw a version that the hole at `revision` wrote.
    pub(super) fn has_seen_version(&self, revision: i64) -> bool {
        !self.evidence.versions_at(revision).is_empty()
    }

    /// The id of the first operation that read a version of the hole at `revision`.
    pub(super) fn first_reader(&self, revision: i64) -> Option<u64> {
        self.evidence.versions_at(revision).iter().find_map(|seen| seen.reader)
    }

    /// The unknown writes that can have made the changes that clients saw of a hole, in the order of their starts.
    fn writes_that_fit_evidence(&self, revision: i64) -> Vec<usize> {
        let unknown = &self.unknown;

        if let Some(SeenVersion { kv, .. }) = self.evidence.versions_at(revision).first() {
            // A keys-only read returns empty values, so an empty value does not rule out any write.
            let others = if kv.value.is_empty() { &unknown.all } else { &unknown.not_identified_by_value };
            let mut writes = [unknown.with_put(&kv.key, &kv.value), others].concat();
            writes.sort_unstable();
            writes.dedup();
            return writes;
        }
        if !self.evidence.deletions_at(revision).is_empty() {
            return unknown.not_identified_by_value.clone();
        }
        unknown.all.iter().copied().filter(|position| !self.pinned.contains(position)).collect()
    }

    fn revokes_at(&self, revision: i64) -> impl Iterator<Item = usize> {
        self.revokes.get(&revision).into_iter().flatten().copied()
    }

    fn revoked_keys(&self, position: usize, model: &Model) -> Vec<Bytes> {
        let Request::LeaseRevoke(revoke) = self.operations[position].request else {
            unreachable!("the operation at {position} is listed as a revoke");
        };
        model.attached(revoke.id)
    }

    /// The expiries that would create a revision: those of leases with keys.
    fn expiries(&self, model: &Model) -> impl Iterator<Item = Writer> {
        let with_keys = self.leases.iter().filter(move |lease| !model.attached(**lease).is_empty());
        with_keys.map(|&lease| Writer::Expiry { lease })
    }
}

fn as_writers(positions: impl IntoIterator<Item = usize>) -> impl Iterator<Item = Writer> {
    positions.into_iter().map(|position| Writer::Operation { position })
}

/// Whether an operation can change one of `keys`. To be safe, we assume that any delete can.
fn may_change(op: &Operation<'_>, keys: &[Bytes]) -> bool {
    op.mutations().iter().any(|mutation| match mutation {
        Mutation::Put(put) => keys.contains(&put.key),
        Mutation::Delete => true,
    })
}

/// The operations of unknown outcome that can have written a revision. Each list is in the order of their starts.
#[derive(Default)]
struct UnknownWrites<'a> {
    all: Vec<usize>,
    /// The writes that put a value, indexed by the key and then the value.
    by_put: BTreeMap<&'a [u8], BTreeMap<&'a [u8], Vec<usize>>>,
    /// The writes with a change that no value identifies: a delete, a revoke, or a put that keeps the old value.
    not_identified_by_value: Vec<usize>,
}

impl<'a> UnknownWrites<'a> {
    fn new(operations: &[Operation<'a>]) -> Self {
        let mut writes = Self::default();
        for (position, op) in operations.iter().enumerate() {
            if op.kind == Kind::Info && op.can_write() {
                writes.add(position, op);
            }
        }
        writes
    }

    fn add(&mut self, position: usize, op: &Operation<'a>) {
        self.all.push(position);

        let mut has_change_without_value = false;
        for mutation in op.mutations() {
            match mutation {
                Mutation::Put(put) if !put.ignore_value => {
                    self.by_put.entry(&put.key).or_default().entry(&put.value).or_default().push(position);
                }
                Mutation::Put(_) | Mutation::Delete => has_change_without_value = true,
            }
        }
        if has_change_without_value {
            self.not_identified_by_value.push(position);
        }
    }

    fn with_put(&self, key: &[u8], value: &[u8]) -> &[usize] {
        self.by_put.get(key).and_then(|by_value| by_value.get(value)).map_or(&[], Vec::as_slice)
    }
}

/// What responses and watch events show of each hole, by its revision.
#[derive(Default)]
struct Evidence<'a> {
    versions: BTreeMap<i64, Vec<SeenVersion<'a>>>,
    /// The deleted keys. Only watch events show them.
    deletions: BTreeMap<i64, Vec<&'a Bytes>>,
}

/// A version of a key that a client saw.
struct SeenVersion<'a> {
    kv: &'a KeyValue,
    /// The id of the operation that read it, or `None` for a watch event.
    reader: Option<u64>,
}

impl<'a> Evidence<'a> {
    fn new(operations: &[Operation<'a>], streams: &'a [Stream], is_hole: impl Fn(i64) -> bool) -> Self {
        let mut evidence = Self::default();
        for op in operations {
            for kv in op.versions_seen() {
                if is_hole(kv.mod_revision) {
                    evidence.versions.entry(kv.mod_revision).or_default().push(SeenVersion { kv, reader: Some(op.id) });
                }
            }
        }

        for (_, event) in streams.iter().flat_map(Stream::events) {
            let kv = &event.kv;
            if !is_hole(kv.mod_revision) {
                continue;
            }
            if event.delete {
                evidence.deletions.entry(kv.mod_revision).or_default().push(&kv.key);
            } else {
                evidence.versions.entry(kv.mod_revision).or_default().push(SeenVersion { kv, reader: None });
            }
        }
        evidence
    }

    fn versions_at(&self, revision: i64) -> &[SeenVersion<'a>] {
        self.versions.get(&revision).map_or(&[], Vec::as_slice)
    }

    fn deletions_at(&self, revision: i64) -> &[&'a Bytes] {
        self.deletions.get(&revision).map_or(&[], Vec::as_slice)
    }
}

impl SeenVersion<'_> {
    /// Whether this can be the model's version `kv`. A keys-only read shows neither the value nor the lease.
    fn matches(&self, kv: &KeyValue) -> bool {
        self.kv.mod_revision == kv.mod_revision
            && self.kv.create_revision == kv.create_revision
            && self.kv.version == kv.version
            && (self.kv.value.is_empty() || self.kv.value == kv.value)
    }
}
