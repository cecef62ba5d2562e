//! Decides whether all members ended with the same data (H1).
//!
//! After the last write, the runner asks each member for the hash of its keys. Hashes of the same revision and the same
//! compact revision must be equal, and every member must answer. The post-mortem of etcd's data inconsistency in 3.5
//! shows why an answer is required: etcd's own check had skipped the members that did not answer.

use crate::edn::Edn;
use crate::verdict::{Finding, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// A member's answer to a hash request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The member.
    pub node: String,
    /// The hashed revision.
    pub revision: i64,
    /// The compact revision.
    pub compact_revision: i64,
    /// The hash, or the error.
    pub hash: Result<u32, String>,
}

impl Answer {
    /// Reads a line `{:node "n1", :revision 7, :compact-revision 2, :hash 99}`, or one with an `:error`.
    pub fn from_edn(edn: &Edn) -> Result<Self, String> {
        let hash = match edn.get("hash").unsigned() {
            Some(hash) => Ok(u32::try_from(hash).map_err(|_| format!("{hash} is not a hash"))?),
            None => Err(edn.get("error").name().unwrap_or("no answer").to_owned()),
        };
        Ok(Self {
            node: edn.get("node").name().ok_or_else(|| format!("{edn} names no node"))?.to_owned(),
            revision: edn.get("revision").int().unwrap_or(0),
            compact_revision: edn.get("compact-revision").int().unwrap_or(0),
            hash,
        })
    }
}

/// The part of the history that a hash covers. Only hashes of the same span are comparable.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    revision: i64,
    compact_revision: i64,
}

struct MemberHash<'a> {
    node: &'a str,
    hash: u32,
}

/// Compares the answers of all `members` after the last write.
pub fn check(answers: &[Answer], members: &[String]) -> Verdict {
    let hashes_by_span = group_by_span(answers);

    let mut findings: Vec<Finding> = members.iter().filter_map(|member| check_answered(member, answers)).collect();
    findings.extend(hashes_by_span.iter().filter_map(|(span, hashes)| check_equal(span, hashes)));

    let all_were_compared = hashes_by_span.values().any(|hashes| count_members(hashes) == members.len());
    if findings.is_empty() && !all_were_compared {
        return Verdict::Unknown(vec!["there is no revision with the hashes of all members".into()]);
    }
    Verdict::of(findings)
}

fn group_by_span(answers: &[Answer]) -> BTreeMap<Span, Vec<MemberHash<'_>>> {
    let mut groups: BTreeMap<Span, Vec<MemberHash<'_>>> = BTreeMap::new();
    for answer in answers {
        if let Ok(hash) = answer.hash {
            let span = Span { revision: answer.revision, compact_revision: answer.compact_revision };
            groups.entry(span).or_default().push(MemberHash { node: &answer.node, hash });
        }
    }
    groups
}

/// The member's last answer must have a hash.
fn check_answered(member: &str, answers: &[Answer]) -> Option<Finding> {
    let text = match answers.iter().rfind(|answer| answer.node == member) {
        Some(Answer { hash: Ok(_), .. }) => return None,
        Some(Answer { hash: Err(error), .. }) => format!("{member} did not return its hash: {error}"),
        None => format!("{member} was not asked"),
    };
    Some(Finding::new("H1", text, []))
}

fn check_equal(span: &Span, hashes: &[MemberHash<'_>]) -> Option<Finding> {
    if hashes.iter().all(|member| member.hash == hashes[0].hash) {
        return None;
    }

    let listed: Vec<String> = hashes.iter().map(|member| format!("{} has {:08x}", member.node, member.hash)).collect();
    let text = format!("at revision {}, compacted at {}: {}", span.revision, span.compact_revision, listed.join(", "));
    Some(Finding::new("H1", text, []))
}

fn count_members(hashes: &[MemberHash<'_>]) -> usize {
    hashes.iter().map(|member| member.node).collect::<BTreeSet<_>>().len()
}
