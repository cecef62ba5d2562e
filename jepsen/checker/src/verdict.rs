//! The verdicts of checkers, their combination, and their EDN form.

use crate::edn::Edn;
use crate::limits::FINDINGS_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// One broken rule, with the fewest operations that show it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// The short name of the rule: `K3`, `W5`, `lost`.
    pub rule: String,
    /// What happened, in words.
    pub text: String,
    /// The indexes, in the history, of the operations involved.
    pub ops: Vec<u64>,
}

impl Finding {
    /// A finding about some operations.
    pub fn new(rule: &str, text: impl Into<String>, ops: impl IntoIterator<Item = u64>) -> Self {
        Self { rule: rule.to_owned(), text: text.into(), ops: ops.into_iter().collect() }
    }

    fn to_edn(&self) -> Edn {
        Edn::map([
            ("rule", Edn::text(&self.rule)),
            ("text", Edn::text(&self.text)),
            ("ops", Edn::Vector(self.ops.iter().copied().map(Edn::from).collect())),
        ])
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.text)
    }
}

/// The verdict of a checker on a history.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum Verdict {
    /// No finding.
    #[default]
    Valid,
    /// A bound was reached or evidence is missing.
    Unknown(Vec<String>),
    /// At least one rule is broken.
    Invalid(Vec<Finding>),
}

impl Verdict {
    /// Returns `Valid` if there are no findings, and otherwise `Invalid` with at most [`FINDINGS_MAX`] of them.
    pub fn of(findings: Vec<Finding>) -> Self {
        if findings.is_empty() { Self::Valid } else { Self::Invalid(select_findings(findings)) }
    }

    /// The worse of two verdicts, with the findings or reasons of both.
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Invalid(mut all), Self::Invalid(more)) => {
                all.extend(more);
                Self::Invalid(all)
            }
            (Self::Unknown(mut all), Self::Unknown(more)) => {
                all.extend(more);
                Self::Unknown(all)
            }
            (Self::Invalid(all), _) | (_, Self::Invalid(all)) => Self::Invalid(all),
            (Self::Unknown(all), _) | (_, Self::Unknown(all)) => Self::Unknown(all),
            (Self::Valid, Self::Valid) => Self::Valid,
        }
    }

    /// The findings.
    pub fn findings(&self) -> &[Finding] {
        match self {
            Self::Invalid(findings) => findings,
            _ => &[],
        }
    }

    /// Whether this is `Valid`.
    pub fn is_valid(&self) -> bool {
        *self == Self::Valid
    }

    fn to_edn(&self) -> Edn {
        match self {
            Self::Valid => Edn::map([("valid?", Edn::Bool(true))]),
            Self::Unknown(why) => Edn::map([
                ("valid?", Edn::keyword("unknown")),
                ("why", Edn::Vector(why.iter().map(Edn::text).collect())),
            ]),
            Self::Invalid(findings) => Edn::map([
                ("valid?", Edn::Bool(false)),
                ("findings", Edn::Vector(findings.iter().map(Finding::to_edn).collect())),
            ]),
        }
    }
}

/// Keeps at most [`FINDINGS_MAX`] findings, in their order.
///
/// Many findings of one rule must not hide another rule. So it takes the first finding of every rule, then the second
/// of every rule, and so on.
fn select_findings(findings: Vec<Finding>) -> Vec<Finding> {
    struct Ranked {
        rank_in_rule: usize,
        position: usize,
        finding: Finding,
    }

    let mut counts_by_rule: BTreeMap<String, usize> = BTreeMap::new();
    let mut all = Vec::new();
    for (position, finding) in findings.into_iter().enumerate() {
        let count = counts_by_rule.entry(finding.rule.clone()).or_default();
        *count += 1;
        all.push(Ranked { rank_in_rule: *count, position, finding });
    }

    all.sort_by_key(|ranked| (ranked.rank_in_rule, ranked.position));
    all.truncate(FINDINGS_MAX);

    all.sort_by_key(|ranked| ranked.position);
    all.into_iter().map(|ranked| ranked.finding).collect()
}

impl FromIterator<Verdict> for Verdict {
    fn from_iter<I: IntoIterator<Item = Verdict>>(verdicts: I) -> Self {
        verdicts.into_iter().fold(Self::Valid, Self::and)
    }
}

/// The verdicts of all checkers on one run.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Results(BTreeMap<String, Verdict>);

impl Results {
    /// Adds a verdict of the checker `name`, and combines it with that checker's earlier ones.
    pub fn add(&mut self, name: &str, verdict: Verdict) {
        let before = self.0.remove(name).unwrap_or_default();
        self.0.insert(name.to_owned(), before.and(verdict));
    }

    /// The worst verdict.
    pub fn verdict(&self) -> Verdict {
        self.0.values().cloned().collect()
    }

    /// Each checker's verdict, by its name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Verdict)> {
        self.0.iter().map(|(name, verdict)| (name.as_str(), verdict))
    }

    /// The indexes of all operations that a finding names.
    pub fn involved_ops(&self) -> BTreeSet<u64> {
        self.0.values().flat_map(Verdict::findings).flat_map(|finding| finding.ops.iter().copied()).collect()
    }

    /// The content of `results.edn`, modelled on Jepsen's file of that name: `{:valid? true|false|:unknown, :checkers
    /// {...}}`.
    pub fn to_edn(&self) -> Edn {
        let validity = self.verdict().to_edn().get("valid?").clone();
        let checkers = Edn::map(self.iter().map(|(name, verdict)| (name, verdict.to_edn())));
        Edn::map([("valid?", validity), ("checkers", checkers)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_verdict_counts() {
        let bad = || Verdict::of(vec![Finding::new("K3", "went back", [4, 7])]);
        let open = || Verdict::Unknown(vec!["too many states".into()]);
        let mut results = Results::default();
        assert_eq!(results.to_edn().to_string(), "{:checkers {}, :valid? true}");
        results.add("revision", Verdict::Valid);
        results.add("serializable", open());
        assert_eq!(results.verdict(), open());
        assert_eq!(*results.to_edn().get("valid?"), Edn::keyword("unknown"));
        results.add("revision", bad());
        assert_eq!(results.verdict(), bad());
        assert_eq!(results.involved_ops(), BTreeSet::from([4, 7]));
        let text = results.to_edn().to_string();
        assert!(text.contains(":revision {:findings [{:ops [4 7], :rule \"K3\", :text \"went back\"}]"), "{text}");
        assert_eq!([open(), bad(), Verdict::Valid].into_iter().collect::<Verdict>(), bad());
    }
}
