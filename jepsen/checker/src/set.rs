//! Decides whether a set that only grows keeps every added element, and gains no other.
//!
//! The method is that of Jepsen's `set-full`. An element is certainly in the set once its add has succeeded, or once a
//! read has returned it. Every read that starts after that must contain it.
//!
//! | rule | a read |
//! | --- | --- |
//! | `lost` | misses such an element, and so do all later reads |
//! | `stale` | misses such an element, but a later read has it |
//! | `phantom` | has an element whose add had not started |
//! | `G1a` | has an element whose add was refused |

use crate::history::value::{Set, Value};
use crate::history::{History, Kind, Malformed, Pair};
use crate::verdict::{Finding, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// A successful read of the set.
struct Read<'a> {
    pair: Pair<'a>,
    elements: &'a BTreeSet<i64>,
}

/// An operation which proves that an element is in the set. Proofs are ordered by time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Proof {
    since_ns: u64,
    op: u64,
}

impl Proof {
    fn by(pair: &Pair<'_>) -> Self {
        Self { since_ns: pair.returned_ns(), op: pair.id() }
    }
}

/// Checks the operations on the set.
pub fn check(history: &History) -> Result<Verdict, Malformed> {
    let mut adds: BTreeMap<i64, Pair<'_>> = BTreeMap::new();
    let mut reads: Vec<Read<'_>> = Vec::new();
    for pair in history.pairs()? {
        if let Value::Set(Set::Add(element)) = &pair.invoke.value {
            adds.insert(*element, pair);
        } else if let Value::Set(Set::Read(Some(elements))) = &pair.done.value
            && pair.is_ok()
        {
            reads.push(Read { pair, elements });
        }
    }
    reads.sort_by_key(|read| read.pair.returned_ns());

    let mut findings = Vec::new();
    for read in &reads {
        findings.extend(read.elements.iter().filter_map(|element| check_was_added(read, *element, adds.get(element))));
    }

    let proofs = first_proofs(&adds, &reads);
    findings.extend(reads.iter().filter_map(|read| check_is_complete(read, &proofs, &reads)));

    Ok(Verdict::of(findings))
}

/// A read may contain an element only if its `add` started before the read ended, and was not refused.
fn check_was_added(read: &Read<'_>, element: i64, add: Option<&Pair<'_>>) -> Option<Finding> {
    let id = read.pair.id();
    let Some(add) = add else {
        return Some(Finding::new("phantom", format!("read {id} contains {element}, which was never added"), [id]));
    };

    if add.done.kind == Kind::Fail {
        let text = format!("read {id} contains {element}, whose add {} was refused", add.id());
        return Some(Finding::new("G1a", text, [add.id(), id]));
    }
    if add.invoked_ns() > read.pair.returned_ns() {
        let text = format!("read {id} contains {element}, which {} added later", add.id());
        return Some(Finding::new("phantom", text, [add.id(), id]));
    }
    None
}

/// For each element, the first operation which proves that it is in the set.
fn first_proofs(adds: &BTreeMap<i64, Pair<'_>>, reads: &[Read<'_>]) -> BTreeMap<i64, Proof> {
    let mut proofs = BTreeMap::new();
    for (element, add) in adds {
        if add.is_ok() {
            proofs.insert(*element, Proof::by(add));
        }
    }

    for read in reads {
        let proof = Proof::by(&read.pair);
        for element in read.elements {
            let first = proofs.entry(*element).or_insert(proof);
            *first = proof.min(*first);
        }
    }
    proofs
}

/// A read must contain all elements that were known to be in the set when it started. The finding names the lowest
/// missing one.
fn check_is_complete(read: &Read<'_>, proofs: &BTreeMap<i64, Proof>, all_reads: &[Read<'_>]) -> Option<Finding> {
    let (element, proof) = proofs
        .iter()
        .find(|(element, proof)| proof.since_ns < read.pair.invoked_ns() && !read.elements.contains(element))?;

    let mut later_reads = all_reads.iter().filter(|later| later.pair.invoked_ns() > read.pair.returned_ns());
    let reappears = later_reads.any(|later| later.elements.contains(element));
    let (rule, verb) = if reappears { ("stale", "misses") } else { ("lost", "has lost") };

    let id = read.pair.id();
    let text = format!("read {id} {verb} {element}, which operation {} had added or read before", proof.op);
    Some(Finding::new(rule, text, [proof.op, id]))
}
