//! Evaluates the compares of a txn, and checks that a put or a txn can run, before anything is written.
//!
//! Nothing here writes. The rules, including their treatment of odd requests and the order of their errors, are those
//! of etcd's `txn/txn.go`.

use super::kv::{fields, read_revision};
use super::txn::{Plan, Step};
use crate::lease::Leases;
use crate::mvcc::{Item, Mvcc};
use crate::outcome::{Error, Fatal};
use crate::store::Values;
use crate::types::{KeyRange, LeaseId};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use std::cmp::Ordering;

/// The state before a request.
#[derive(Clone, Copy)]
pub(super) struct PriorState<'a> {
    pub(super) mvcc: &'a Mvcc,
    pub(super) leases: &'a Leases,
    pub(super) values: &'a dyn Values,
}

/// A write by an earlier step of the same txn.
enum EarlierWrite<'a> {
    Put(&'a Bytes),
    Delete(KeyRange),
}

impl PriorState<'_> {
    /// Checks that a put can run.
    ///
    /// # Errors
    ///
    /// - [`Error::LeaseNotFound`] if its lease does not exist.
    /// - Otherwise [`Error::KeyNotFound`] if it keeps the value or the lease of a key that does not exist.
    pub(super) fn check_put(&self, request: &pb::PutRequest) -> Result<(), Error> {
        if request.lease != 0 && self.leases.get(LeaseId(request.lease)).is_none() {
            return Err(Error::LeaseNotFound);
        }
        if needs_existing_key(request) && self.mvcc.get(&request.key, self.mvcc.revision()).is_none() {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    /// Checks that all steps of a plan can run, in their order.
    ///
    /// # Errors
    ///
    /// The first error of a step: those of [`PriorState::check_put`], or [`Error::FutureRevision`] and
    /// [`Error::Compacted`] for a range.
    pub(super) fn check_plan(&self, plan: &Plan<'_>) -> Result<(), Error> {
        self.check_steps(plan, &mut Vec::new())
    }

    fn check_steps<'a>(&self, plan: &Plan<'a>, earlier: &mut Vec<EarlierWrite<'a>>) -> Result<(), Error> {
        for step in &plan.steps {
            match step {
                Step::Range(range) => self.check_range(range)?,
                Step::Put(put) => {
                    self.check_put(put)?;

                    // etcd checks only the state before the txn, so all its members crash if an earlier step of the txn
                    // deletes the key. We fail the txn instead, as if the key had not existed.
                    if needs_existing_key(put) && is_deleted(&put.key, earlier) {
                        return Err(Error::KeyNotFound);
                    }

                    // A put matters only if it follows a delete, so most txns need no list.
                    if !earlier.is_empty() {
                        earlier.push(EarlierWrite::Put(&put.key));
                    }
                }
                Step::Delete(delete) => {
                    earlier.push(EarlierWrite::Delete(KeyRange::new(&delete.key, &delete.range_end)));
                }
                Step::Txn(nested) => self.check_steps(nested, earlier)?,
                Step::Nothing => {}
            }
        }
        Ok(())
    }

    fn check_range(&self, request: &pb::RangeRequest) -> Result<(), Error> {
        // Outside a txn, a negative revision means the newest revision. Inside a txn, etcd first compares it with the
        // compact revision, so we do that, too.
        if request.revision < 0 && request.revision < self.mvcc.compact_revision() {
            return Err(Error::Compacted);
        }

        read_revision(self.mvcc, request.revision, self.mvcc.revision())?;
        Ok(())
    }

    /// Whether every compare holds.
    pub(super) fn holds(&self, compares: &[pb::Compare]) -> Result<bool, Fatal> {
        for compare in compares {
            if !self.compare_keys(compare)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether every key of the compare's range satisfies it. A range without keys counts as one missing key.
    fn compare_keys(&self, compare: &pb::Compare) -> Result<bool, Fatal> {
        let revision = self.mvcc.revision();
        if compare.range_end.is_empty() {
            return match self.mvcc.get(&compare.key, revision) {
                Some(item) => self.compare_item(compare, &item),
                None => Ok(compare_missing(compare)),
            };
        }

        // The scan stops at the first key that fails, so the last result is that of the whole range.
        let mut last_result = None;
        self.mvcc.scan(&KeyRange::new(&compare.key, &compare.range_end), revision, &mut |item| {
            last_result = Some(self.compare_item(compare, &item));
            matches!(last_result, Some(Ok(true)))
        });
        last_result.unwrap_or_else(|| Ok(compare_missing(compare)))
    }

    fn compare_item(&self, compare: &pb::Compare, item: &Item) -> Result<bool, Fatal> {
        let actual = match CompareTarget::try_from(compare.target) {
            Ok(CompareTarget::Version) => item.version,
            Ok(CompareTarget::Create) => item.create_revision,
            Ok(CompareTarget::Mod) => item.mod_revision.main,
            // The lease table knows the key's lease, so its record need not be loaded.
            Ok(CompareTarget::Lease) => self.leases.of_key(item.key()).unwrap_or_default().0,
            Ok(CompareTarget::Value) => {
                let record = item.record(self.values)?;
                let order = fields(&record)?.value.cmp(wanted_value(compare));
                return Ok(satisfies(compare, order));
            }
            // An unknown target compares as equal.
            Err(_) => return Ok(satisfies(compare, Ordering::Equal)),
        };
        Ok(satisfies(compare, actual.cmp(&wanted_number(compare))))
    }
}

/// Whether a put keeps the key's value or lease.
fn needs_existing_key(put: &pb::PutRequest) -> bool {
    put.ignore_value || put.ignore_lease
}

/// Whether the last of the `earlier` writes of `key` has deleted it.
fn is_deleted(key: &Bytes, earlier: &[EarlierWrite<'_>]) -> bool {
    for write in earlier.iter().rev() {
        match write {
            EarlierWrite::Put(put_key) if *put_key == key => return false,
            EarlierWrite::Delete(range) if range.contains(key) => return true,
            EarlierWrite::Put(_) | EarlierWrite::Delete(_) => {}
        }
    }
    false
}

/// Compares a key that does not exist. Every compare of its value fails, and all its numbers are 0.
fn compare_missing(compare: &pb::Compare) -> bool {
    match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => false,
        Ok(_) => satisfies(compare, 0.cmp(&wanted_number(compare))),
        Err(_) => satisfies(compare, Ordering::Equal),
    }
}

/// The number to compare with; 0 if the request has none, or has one for another target.
fn wanted_number(compare: &pb::Compare) -> i64 {
    match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(number)))
        | (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(number)))
        | (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(number)))
        | (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    }
}

/// The value to compare with; empty if the request has none.
fn wanted_value(compare: &pb::Compare) -> &[u8] {
    match &compare.target_union {
        Some(TargetUnion::Value(value)) => value,
        _ => &[],
    }
}

/// Whether the compare holds, given how the key's actual value is ordered relative to the wanted value. A compare with
/// an unknown operator always holds.
fn satisfies(compare: &pb::Compare, order: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
