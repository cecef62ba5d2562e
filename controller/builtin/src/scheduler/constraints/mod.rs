//! A pod's hard constraints beyond its node's own labels and resources: its volumes, and where other pods are.
//!
//! Each constraint about other pods becomes a [`Check`], which counts the pods that it concerns in each *domain*: in
//! each group of nodes that have the same value of a label, such as a zone. The counting is done once for each attempt.
//! A node then costs one look-up, and preemption can ask what the answer would be without some pods of that node.
//!
//! A nominated pod may never be bound. It can therefore rule a domain out, but never makes a domain feasible.

use super::cache::{Count, SchedulerCache};
use super::filter::Obstacle;
use super::profile::{Effect, Profile, Term};
use super::spread::{self, SelectedPods, Strictness};
use super::table::{Domains, NodeIndex};
use super::volumes::Volumes;
use mechi_model::types::pod::Pod;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Whether one of the pod's hard constraints depends on pods on other nodes, as an anti-affinity in a zone does.
pub(super) fn spans_nodes(pod: &Pod, profile: &Profile, volumes: &Volumes) -> bool {
    let has_required_term = profile.terms.iter().any(|term| matches!(term.effect, Effect::Attracts | Effect::Repels));
    let has_hard_spread = spread::constraints(pod, Strictness::Hard).next().is_some();
    has_required_term || has_hard_spread || !volumes.exclusive_claims.is_empty()
}

/// The hard constraints of a pod at one state of the cache.
#[derive(Default)]
pub(super) struct Constraints {
    pub(super) volumes: Volumes,
    /// In the order in which Kubernetes reports them.
    checks: Vec<Check>,
}

/// The pods of one node that preemption treats as removed, to see whether their removal would help.
#[derive(Default)]
pub(super) struct Absent {
    /// How much these pods contribute to the count of each check. It stays empty until the first pod is added.
    by_check: Vec<i64>,
}

impl Absent {
    fn count(&self, check_position: usize) -> i64 {
        self.by_check.get(check_position).copied().unwrap_or(0)
    }
}

impl Constraints {
    pub(super) fn new(cache: &mut SchedulerCache, pod: &Pod, profile: &Profile, volumes: Volumes) -> Self {
        let mut constraints = Self { volumes, checks: Vec::new() };
        constraints.add_exclusive_claims_checks(cache, profile);
        constraints.add_spread_checks(cache, pod, profile);
        constraints.add_affinity_checks(cache, profile);
        constraints.add_anti_affinity_checks(cache, profile);
        constraints.add_anti_affinity_of_others_checks(cache, profile);
        constraints
    }

    fn add_exclusive_claims_checks(&mut self, cache: &SchedulerCache, profile: &Profile) {
        let claims = &self.volumes.exclusive_claims;
        if !claims.is_empty() {
            let rule = Rule::ExclusiveClaims { namespace: profile.namespace.clone(), claims: claims.clone() };
            self.checks.push(Check::count_pods(cache, rule, cache.table.single_domain()));
        }
    }

    fn add_spread_checks(&mut self, cache: &mut SchedulerCache, pod: &Pod, profile: &Profile) {
        for spread in spread::count(cache, pod, profile, Strictness::Hard) {
            let rule = Rule::Spread { selected: spread.selected, count_max: spread.count_max };
            self.checks.push(Check::new(rule, spread.domains, spread.counts));
        }
    }

    fn add_affinity_checks(&mut self, cache: &mut SchedulerCache, profile: &Profile) {
        let terms: Vec<Arc<Term>> = profile.terms_with(Effect::Attracts).cloned().collect();
        let selects_itself = terms.iter().all(|term| cache.objects.selects(term, profile));

        for term in &terms {
            let domains = cache.table.domains(&term.topology_key);
            self.checks.push(Check::count_pods(
                cache,
                Rule::Affinity { terms: terms.clone(), selects_itself },
                domains,
            ));
        }
    }

    fn add_anti_affinity_checks(&mut self, cache: &mut SchedulerCache, profile: &Profile) {
        for term in profile.terms_with(Effect::Repels) {
            let domains = cache.table.domains(&term.topology_key);
            self.checks.push(Check::count_pods(cache, Rule::AntiAffinity(term.clone()), domains));
        }
    }

    fn add_anti_affinity_of_others_checks(&mut self, cache: &mut SchedulerCache, profile: &Profile) {
        let mut terms_by_topology_key = BTreeMap::<&str, Vec<Arc<Term>>>::new();
        for term in cache.peers.by_term.keys() {
            if term.effect == Effect::Repels && cache.objects.selects(term, profile) {
                terms_by_topology_key.entry(&term.topology_key).or_default().push(term.clone());
            }
        }

        for (topology_key, terms) in terms_by_topology_key {
            let domains = cache.table.domains(topology_key);
            let holders = terms.iter().flat_map(|term| &cache.peers.by_term[term]);
            let counts = domains.sums(holders.map(|(&node, count)| (node, count.all())));
            self.checks.push(Check::new(Rule::AntiAffinityOfOthers(terms), domains, counts));
        }
    }

    /// Whether every node passes.
    pub(super) fn is_empty(&self) -> bool {
        self.checks.is_empty() && self.volumes.allows_all_nodes()
    }

    /// The first constraint that keeps the pod off a node, if the node's `absent` pods were not there.
    pub(super) fn obstacle(&self, cache: &SchedulerCache, node: NodeIndex, absent: &Absent) -> Option<Obstacle> {
        if let Some(obstacle) = self.volumes.obstacle(cache.table.node(node)) {
            return Some(obstacle);
        }

        for (position, check) in self.checks.iter().enumerate() {
            let Some(domain) = check.domains.of(node) else {
                // The node lacks the topology label, so it is in no domain. Spread and affinity require a domain, while
                // the other rules cannot be violated outside of one.
                match check.rule {
                    Rule::Spread { .. } => return Some(Obstacle::SpreadLabel),
                    Rule::Affinity { .. } => return Some(Obstacle::Affinity),
                    _ => continue,
                }
            };

            let count = check.counts[domain] - absent.count(position);
            let (is_met, obstacle) = match check.rule {
                Rule::ExclusiveClaims { .. } => (count <= 0, Obstacle::ClaimInUse),
                Rule::Spread { count_max, .. } => (count <= count_max, Obstacle::Spread),
                Rule::Affinity { selects_itself, .. } => {
                    (count > 0 || (selects_itself && self.affinity_selects_no_pod(absent)), Obstacle::Affinity)
                }
                Rule::AntiAffinity(_) => (count <= 0, Obstacle::AntiAffinity),
                Rule::AntiAffinityOfOthers(_) => (count <= 0, Obstacle::AntiAffinityOfOthers),
            };
            if !is_met {
                return Some(obstacle);
            }
        }
        None
    }

    /// Whether no domain contains a pod that the affinity terms select.
    fn affinity_selects_no_pod(&self, absent: &Absent) -> bool {
        self.checks
            .iter()
            .enumerate()
            .filter(|(_, check)| matches!(check.rule, Rule::Affinity { .. }))
            .all(|(position, check)| check.total <= absent.count(position))
    }

    /// Marks `count` pods with this profile as absent. A negative count marks them as present again.
    pub(super) fn add_absent(&self, cache: &SchedulerCache, absent: &mut Absent, profile: &Profile, count: Count) {
        absent.by_check.resize(self.checks.len(), 0);
        for (check, absent_count) in self.checks.iter().zip(&mut absent.by_check) {
            *absent_count += check.rule.match_count(cache, profile) * check.rule.counted(count);
        }
    }
}

/// One rule, with the number of pods that it concerns in each domain.
struct Check {
    rule: Rule,
    domains: Arc<Domains>,
    counts: Vec<i64>,
    total: i64,
}

impl Check {
    fn new(rule: Rule, domains: Arc<Domains>, counts: Vec<i64>) -> Self {
        assert_eq!(counts.len(), domains.count, "each domain has a count");
        Self { total: counts.iter().sum(), rule, domains, counts }
    }

    /// Counts the pods of all profiles that the rule matches.
    fn count_pods(cache: &SchedulerCache, rule: Rule, domains: Arc<Domains>) -> Self {
        let matching = cache.peers.by_profile.iter().filter(|(profile, _)| rule.match_count(cache, profile) > 0);
        let pods = matching.flat_map(|(_, by_node)| by_node);
        let counts = domains.sums(pods.map(|(&node, &count)| (node, rule.counted(count))));
        Self::new(rule, domains, counts)
    }
}

enum Rule {
    /// No pod may use any of these claims.
    ExclusiveClaims { namespace: String, claims: Vec<String> },
    /// The domain may contain at most `count_max` of the selected pods.
    Spread { selected: SelectedPods, count_max: i64 },
    /// The domain must contain a pod that all terms select. If there is none anywhere and the terms select the new pod
    /// itself, the pod is allowed. Otherwise the first pod of such a group could never start.
    Affinity { terms: Vec<Arc<Term>>, selects_itself: bool },
    /// The domain must have no pod that the term selects.
    AntiAffinity(Arc<Term>),
    /// These anti-affinity terms of other pods select the new pod. The domain must contain no pod that has one of them.
    AntiAffinityOfOthers(Vec<Arc<Term>>),
}

impl Rule {
    /// How many times the rule counts the pod `other`: 0 or 1, except that `AntiAffinityOfOthers` counts each matching
    /// term.
    fn match_count(&self, cache: &SchedulerCache, other: &Profile) -> i64 {
        match self {
            Self::ExclusiveClaims { namespace, claims } => {
                let shares_claim = claims.iter().any(|claim| other.claims.contains(claim));
                i64::from(other.namespace == *namespace && shares_claim)
            }
            Self::Spread { selected, .. } => selected.contains(other).into(),
            Self::Affinity { terms, .. } => terms.iter().all(|term| cache.objects.selects(term, other)).into(),
            Self::AntiAffinity(term) => cache.objects.selects(term, other).into(),
            Self::AntiAffinityOfOthers(terms) => other.terms.iter().filter(|term| terms.contains(term)).count() as i64,
        }
    }

    /// How many of the matching pods the rule counts. Rules differ in whether they include terminating and nominated
    /// pods.
    fn counted(&self, count: Count) -> i64 {
        match self {
            Self::Spread { .. } => count.active_or_nominated(),
            Self::Affinity { .. } => count.active_or_terminating(),
            Self::ExclusiveClaims { .. } | Self::AntiAffinity(_) | Self::AntiAffinityOfOthers(_) => count.all(),
        }
    }
}

#[cfg(test)]
mod tests;
