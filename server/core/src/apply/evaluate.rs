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
use crate::types::key_set::KeySet;
use crate::types::{KeyRange, LeaseId};
use mechi_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use std::cmp::Ordering;
use std::convert::Infallible;

/// The state before a request.
#[derive(Clone, Copy)]
pub(super) struct PriorState<'a> {
    pub(super) mvcc: &'a Mvcc,
    pub(super) leases: &'a Leases,
    pub(super) values: &'a dyn Values,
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
        self.check_steps(plan, &mut KeySet::default())
    }

    /// `deleted` has the keys that earlier steps delete. No step puts one of them again before another step keeps its
    /// value, since a txn must not put a key twice.
    fn check_steps(&self, plan: &Plan<'_>, deleted: &mut KeySet) -> Result<(), Error> {
        for step in &plan.steps {
            match step {
                Step::Range(range) => _ = range_revision(self.mvcc, range)?,
                Step::Put(put) => {
                    self.check_put(put)?;

                    // etcd checks only the state before the txn, so all its members crash if an earlier step of the txn
                    // deletes the key. We fail the txn instead, as if the key had not existed.
                    if needs_existing_key(put) && deleted.contains(&put.key) {
                        return Err(Error::KeyNotFound);
                    }
                }
                Step::Delete(delete) => deleted.add(&KeyRange::new(&delete.key, &delete.range_end)),
                Step::Txn(nested) => self.check_steps(nested, deleted)?,
                Step::Nothing => {}
            }
        }
        Ok(())
    }

    /// Whether every compare holds.
    pub(super) fn holds(&self, compares: &[pb::Compare]) -> Result<bool, Fatal> {
        if !holds_but_for_values(self.mvcc, self.leases, compares) {
            return Ok(false);
        }

        for compare in compares.iter().filter(|compare| is_of_values(compare)) {
            let holds_for = |item: &Item| Ok(value_satisfies(compare, fields(&item.record(self.values)?)?.value));
            if !compare_keys(self.mvcc, compare, holds_for)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The revision at which a range of a txn reads, unless the txn has written before it.
///
/// # Errors
///
/// [`Error::FutureRevision`] and [`Error::Compacted`].
pub fn range_revision(mvcc: &Mvcc, request: &pb::RangeRequest) -> Result<i64, Error> {
    // Outside a txn, a negative revision means the newest revision. Inside a txn, etcd first compares it with the
    // compact revision, so we do that, too.
    if request.revision < 0 && request.revision < mvcc.compact_revision() {
        return Err(Error::Compacted);
    }
    read_revision(mvcc, request.revision, mvcc.revision())
}

/// Whether every compare holds that needs no value.
pub fn holds_but_for_values(mvcc: &Mvcc, leases: &Leases, compares: &[pb::Compare]) -> bool {
    compares.iter().filter(|compare| !is_of_values(compare)).all(|compare| {
        let Ok(holds) = compare_keys(mvcc, compare, |item| Ok::<_, Infallible>(compare_number(compare, item, leases)));
        holds
    })
}

/// Whether a compare is of values. It holds if its range has a key, and [`value_satisfies`] holds for each.
pub fn is_of_values(compare: &pb::Compare) -> bool {
    compare.target == i32::from(CompareTarget::Value)
}

/// Whether a key's `value` satisfies a compare of values.
pub fn value_satisfies(compare: &pb::Compare, value: &[u8]) -> bool {
    satisfies(compare, value.cmp(wanted_value(compare)))
}

/// Whether `holds_for` is true of every key of the compare's range. A range without keys counts as one missing key.
fn compare_keys<E>(
    mvcc: &Mvcc,
    compare: &pb::Compare,
    holds_for: impl Fn(&Item) -> Result<bool, E>,
) -> Result<bool, E> {
    if compare.range_end.is_empty() {
        return match mvcc.get(&compare.key, mvcc.revision()) {
            Some(item) => holds_for(&item),
            None => Ok(compare_missing(compare)),
        };
    }

    // The scan stops at the first key that fails, so the last result is that of the whole range.
    let mut last_result = None;
    mvcc.scan(&KeyRange::new(&compare.key, &compare.range_end), mvcc.revision(), &mut |item| {
        last_result = Some(holds_for(&item));
        matches!(last_result, Some(Ok(true)))
    });
    last_result.unwrap_or_else(|| Ok(compare_missing(compare)))
}

fn compare_number(compare: &pb::Compare, item: &Item, leases: &Leases) -> bool {
    let actual = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => item.version,
        Ok(CompareTarget::Create) => item.create_revision,
        Ok(CompareTarget::Mod) => item.mod_revision.main,
        // The lease table knows the key's lease, so its record need not be loaded.
        Ok(CompareTarget::Lease) => leases.of_key(item.key()).unwrap_or_default().0,
        Ok(CompareTarget::Value) => unreachable!("a value is no number"),
        // An unknown target compares as equal.
        Err(_) => return satisfies(compare, Ordering::Equal),
    };
    satisfies(compare, actual.cmp(&wanted_number(compare)))
}

/// Whether a put keeps the key's value or lease.
fn needs_existing_key(put: &pb::PutRequest) -> bool {
    put.ignore_value || put.ignore_lease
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
