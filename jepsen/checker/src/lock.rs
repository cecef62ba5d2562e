//! Decides whether each lock and each election had one owner at a time.
//!
//! Every ownership has a fencing token: the create revision of the owner's key. The checker compares the times and the
//! tokens of all operations on one lock or election.
//!
//! | rule | what must hold |
//! | --- | --- |
//! | X3 | While its lease lives, an owner is the only owner. |
//! | X4 | An ownership that was requested after another one had begun has a higher token. |
//! | X5 | Once a leader has been observed, no client observes an older one. |
//! | X6 | A leader cannot proclaim after a later leader was observed. |
//!
//! After its lease has expired, an owner may still believe that it has the lock. Jepsen's analysis of etcd 3.4.3 shows
//! that a lock without a fence is unsafe by design. So such overlaps are not findings; [`overlaps`] only counts them.

use crate::history::value::{Election, Lock, Value};
use crate::history::{History, Malformed, Pair};
use crate::realtime::{HighWater, Returned};
use crate::verdict::{Finding, Verdict};
use std::collections::BTreeMap;

/// One client's time as the holder of a lock, or as the leader of an election.
#[derive(Clone, Copy, Debug)]
struct Ownership {
    /// The operation that acquired it.
    id: u64,
    token: i64,
    requested_ns: u64,
    /// When the client learned that it is the owner.
    acquired_ns: u64,
    /// When the client gave it up, or `u64::MAX` if it never did.
    released_ns: u64,
    /// The earliest time at which its lease may end.
    lease_end_ns: u64,
}

/// Two overlapping ownerships: `second` began before `first` had ended.
struct Overlap {
    first: Ownership,
    second: Ownership,
}

/// Checks the locks and elections of a history.
pub fn check(history: &History) -> Result<Verdict, Malformed> {
    let pairs = history.pairs()?;

    let mut findings = Vec::new();
    for (name, ownerships) in ownerships_by_name(&pairs) {
        findings.extend(check_exclusion(name, &ownerships));
        findings.extend(check_tokens_rise(name, &ownerships));
    }
    findings.extend(check_observed_leaders(&pairs));

    Ok(Verdict::of(findings))
}

/// Counts how many times two clients believed at the same time that they had the same lock.
pub fn overlaps(history: &History) -> Result<u64, Malformed> {
    let mut count = 0;
    for ownerships in ownerships_by_name(&history.pairs()?).values() {
        count += find_overlaps(ownerships, |ownership| ownership.released_ns).len() as u64;
    }
    Ok(count)
}

/// The ownerships of each lock or election, in the order in which they were acquired.
fn ownerships_by_name<'a>(pairs: &[Pair<'a>]) -> BTreeMap<&'a str, Vec<Ownership>> {
    let mut by_name: BTreeMap<&str, Vec<Ownership>> = BTreeMap::new();
    for (position, pair) in pairs.iter().enumerate().filter(|(_, pair)| pair.is_ok()) {
        let (Value::Lock(Lock::Acquire { name, fence: Some(token), until_ns })
        | Value::Election(Election::Campaign { name, fence: Some(token), until_ns })) = &pair.done.value
        else {
            continue;
        };

        let release = pairs[position + 1..]
            .iter()
            .find(|later| later.invoke.process == pair.invoke.process && ends_ownership(&later.invoke.value, name));
        by_name.entry(name).or_default().push(Ownership {
            id: pair.id(),
            token: *token,
            requested_ns: pair.invoked_ns(),
            acquired_ns: pair.returned_ns(),
            released_ns: release.map_or(u64::MAX, Pair::invoked_ns),
            lease_end_ns: until_ns.unwrap_or(0),
        });
    }

    for ownerships in by_name.values_mut() {
        ownerships.sort_by_key(|ownership| ownership.acquired_ns);
    }
    by_name
}

/// Whether starting `operation` shows that a client has given up the lock or election named `owned`.
fn ends_ownership(operation: &Value, owned: &str) -> bool {
    match operation {
        Value::Lock(Lock::Release { name } | Lock::Acquire { name, .. })
        | Value::Election(Election::Resign { name, .. } | Election::Campaign { name, .. }) => name == owned,
        _ => false,
    }
}

/// Finds the ownerships that began while an earlier one lasted. `end_ns` says when an ownership counts as ended.
fn find_overlaps(ownerships: &[Ownership], end_ns: impl Fn(&Ownership) -> u64) -> Vec<Overlap> {
    let mut overlaps = Vec::new();
    let mut last_to_end: Option<Ownership> = None;
    for &ownership in ownerships {
        if let Some(earlier) = last_to_end
            && end_ns(&earlier) > ownership.acquired_ns
        {
            overlaps.push(Overlap { first: earlier, second: ownership });
        }
        if last_to_end.is_none_or(|earlier| end_ns(&earlier) < end_ns(&ownership)) {
            last_to_end = Some(ownership);
        }
    }
    overlaps
}

/// X3: while its lease lives, an owner is the only owner.
fn check_exclusion(name: &str, ownerships: &[Ownership]) -> Vec<Finding> {
    let overlaps = find_overlaps(ownerships, |ownership| ownership.released_ns.min(ownership.lease_end_ns));

    let mut findings = Vec::new();
    for Overlap { first, second } in overlaps {
        let text = format!(
            "{name} was held from {} by operation {} and from {} by operation {}, while the first one's lease ran \
             until {}",
            first.acquired_ns, first.id, second.acquired_ns, second.id, first.lease_end_ns
        );
        findings.push(Finding::new("X3", text, [first.id, second.id]));
    }
    findings
}

/// X4: an ownership that was requested after another one had begun has a higher token.
fn check_tokens_rise(name: &str, ownerships: &[Ownership]) -> Vec<Finding> {
    let tokens = HighWater::new(ownerships.iter().map(|ownership| Returned {
        id: ownership.id,
        position: ownership.token,
        returned_ns: ownership.acquired_ns,
    }));
    let mut in_request_order = ownerships.to_vec();
    in_request_order.sort_by_key(|ownership| ownership.requested_ns);

    let mut findings = Vec::new();
    for ownership in in_request_order {
        if let Some(earlier) = tokens.before(ownership.requested_ns)
            && ownership.token <= earlier.position
        {
            let text = format!(
                "operation {} got token {} of {name}, although operation {} had got token {} before it started",
                ownership.id, ownership.token, earlier.id, earlier.position
            );
            findings.push(Finding::new("X4", text, [earlier.id, ownership.id]));
        }
    }
    findings
}

/// A successful operation that reveals the leader of an election, identified by its fencing token.
struct Observation<'a> {
    pair: Pair<'a>,
    election: &'a str,
    token: i64,
    /// Whether the leader itself proclaimed, as opposed to some client reading the leader.
    is_proclamation: bool,
}

impl<'a> Observation<'a> {
    fn from_pair(pair: Pair<'a>) -> Option<Self> {
        if !pair.is_ok() {
            return None;
        }
        match &pair.done.value {
            Value::Election(Election::Observe { name, fence: Some(token), .. }) => {
                Some(Self { pair, election: name, token: *token, is_proclamation: false })
            }
            Value::Election(Election::Proclaim { name, fence: token, .. }) => {
                Some(Self { pair, election: name, token: *token, is_proclamation: true })
            }
            _ => None,
        }
    }
}

/// X5 and X6: once a leader has been observed, no operation shows an older one.
fn check_observed_leaders(pairs: &[Pair<'_>]) -> Vec<Finding> {
    let observations: Vec<Observation<'_>> = pairs.iter().copied().filter_map(Observation::from_pair).collect();

    let mut tokens_by_election: BTreeMap<&str, HighWater> = BTreeMap::new();
    let mut findings = Vec::new();
    for &Observation { pair, election, token, is_proclamation } in &observations {
        let tokens = tokens_by_election.entry(election).or_insert_with(|| observed_tokens(election, &observations));
        let Some(earlier) = tokens.before(pair.invoked_ns()) else { continue };

        if token < earlier.position {
            let (rule, verb) = if is_proclamation { ("X6", "proclaimed as") } else { ("X5", "observed") };
            let text = format!(
                "operation {} {verb} the leader with token {token} of {election}, although operation {} had observed \
                 token {} before it started",
                pair.id(),
                earlier.id,
                earlier.position
            );
            findings.push(Finding::new(rule, text, [earlier.id, pair.id()]));
        }
    }
    findings
}

fn observed_tokens(election: &str, observations: &[Observation<'_>]) -> HighWater {
    let of_election = observations.iter().filter(|observation| observation.election == election);
    HighWater::new(of_election.map(|observation| Returned {
        id: observation.pair.id(),
        position: observation.token,
        returned_ns: observation.pair.returned_ns(),
    }))
}
