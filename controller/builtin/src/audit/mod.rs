//! The auditor: replays the store's history, and checks the control plane's safety rules at every revision.
//!
//! It uses the history alone, and trusts no component. Each module opens with the rules that it checks:
//!
//! | rules | subject | module |
//! | --- | --- | --- |
//! | S0, S1, S4, S7, S8, S14 | the life of a single object | `objects` |
//! | S2, S3 | binds fit their node, and come from the leader | `binds` |
//! | S4, S5, S6 | ReplicaSets and Deployments never have too many pods | `replicas` |
//! | S6 | a rollout keeps enough pods ready | `rollouts` |
//! | S12 | evictions from lost nodes | `nodes` |
//! | S13 | preemptions | `preemptions` |
//! | S15 | anti-affinities | `affinity` |
//! | S4, S16 to S19 | StatefulSets, Jobs, CronJobs, DaemonSets and volumes | `workloads` |
//!
//! Three rules need more than the history, and have auditors of their own: S9 on what [watchers](watch) receive, S10 on
//! the [journals] of nodes, and S11 on the scheduler's [queues].

mod violations;
mod overwritten;
mod objects;
mod binds;
mod replicas;
mod rollouts;
mod nodes;
mod preemptions;
mod affinity;
mod workloads;
mod reassignments;
pub mod watch;
pub mod journals;
pub mod queues;

use affinity::AntiAffinities;
use mechi_model::cache::{Cache, Changes, ReflectorCache};
use mechi_model::format;
use mechi_model::keys::{BY_USER, FORMAT};
use mechi_model::kv::{Batch, KeyValue, Revision, WatchEvent};
use mechi_model::limits::FINDINGS_MAX;
use objects::ObservedGenerations;
use overwritten::Overwritten;
use reassignments::Reassignments;
use rollouts::Rollouts;
use violations::{Violation, Violations};

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The rule.
    pub rule: &'static str,
    /// The revision that breaks it.
    pub revision: Revision,
    /// The key of the object.
    pub key: String,
    /// What is wrong.
    pub text: String,
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at revision {}: {}: {}", self.rule, self.revision, self.key, self.text)
    }
}

/// Replays a history.
///
/// ```
/// # mod mechi_controller { pub use {mechi_model::*, mechi_builtin::*}; }
/// use mechi_controller::audit::Auditor;
/// use mechi_controller::keys::{ROOT, prefix_end};
/// use mechi_controller::kv::{Txn, memory::Memory};
///
/// let mut store = Memory::new(1);
/// let key = "/mechi-control/pods/shop/web";
/// let pod_on = |node: &str| {
///     let metadata = serde_json::json!({"namespace": "shop", "name": "web", "uid": "1"});
///     Txn::new().put(key, serde_json::json!({"metadata": metadata, "spec": {"nodeName": node}}).to_string())
/// };
/// store.txn(&pod_on("node-0"))?;
/// let mut auditor = Auditor::begin(1, vec![store.get(key.as_bytes()).unwrap().clone()], store.revision());
///
/// // Rule S1: a bound pod never moves.
/// store.txn(&pod_on("node-1"))?;
/// auditor.see(store.events(&ROOT.into(), &prefix_end(ROOT).into(), store.revision(), 100)?);
/// assert!(auditor.findings().iter().any(|finding| finding.rule == "S1"));
/// # anyhow::Ok(())
/// ```
#[derive(Debug, Default)]
pub struct Auditor {
    cache: Cache,
    findings: Vec<Finding>,
    /// The number of findings dropped because `findings` was full.
    omitted_findings: usize,
    checked_revisions: u64,
    checked_changes: u64,
    observed_generations: ObservedGenerations,
    rollouts: Rollouts,
    anti_affinities: AntiAffinities,
    reassignments: Reassignments,
    /// While objects are migrated, each appears under its new key already bound and owned, which is no violation.
    is_migrating: bool,
}

impl Auditor {
    /// Begins with the state at a revision, which is not checked.
    pub fn begin(cluster_id: u64, items: Vec<KeyValue>, at: Revision) -> Self {
        let is_migrating = items.iter().any(|item| item.key == FORMAT && format::is_migrating(&item.value));
        let mut auditor = Self { is_migrating, ..Self::default() };

        let mut staged = Default::default();
        auditor.cache.stage(&mut staged, cluster_id, items);
        auditor.cache.replace(staged, cluster_id, at);
        auditor.take_state_as_given();
        auditor
    }

    /// Resets the rules that keep state between revisions, taking the cache's current state as their starting point.
    fn take_state_as_given(&mut self) {
        self.rollouts = Rollouts::begin(&self.cache);
        self.anti_affinities = AntiAffinities::begin(&self.cache);
    }

    /// Checks the next changes: whole revisions, in order.
    pub fn see(&mut self, batch: Batch) {
        let mut events = batch.events.into_iter().peekable();
        while let Some(revision) = events.peek().map(WatchEvent::revision) {
            let of_revision = std::iter::from_fn(|| events.next_if(|event| event.revision() == revision)).collect();
            self.see_revision(Batch { events: of_revision, through: revision });
        }

        // The last revisions of the batch may have changed only keys outside the control plane.
        self.cache.apply(Batch { events: Vec::new(), through: batch.through });
    }

    /// Applies changes without reporting their violations. This is for changes that Kubernetes allows users but not
    /// controllers to make, such as creating a pod that already has a node.
    pub fn accept(&mut self, batch: Batch) {
        let finding_count = self.findings.len();
        let omitted_findings = self.omitted_findings;

        self.see(batch);

        self.findings.truncate(finding_count);
        self.omitted_findings = omitted_findings;
    }

    /// Applies the changes of one revision to the cache, and checks them unless they belong to a migration.
    fn see_revision(&mut self, batch: Batch) {
        let was_migrating = self.is_migrating;
        if let Some(event) = batch.events.iter().rfind(|event| event.key() == FORMAT) {
            self.is_migrating = matches!(event, WatchEvent::Put(format) if format::is_migrating(&format.value));
        }
        if was_migrating || self.is_migrating {
            self.cache.apply(batch);
            if !self.is_migrating {
                self.take_state_as_given();
            }
            return;
        }

        let revision = batch.through;
        let is_by_user = batch.events.iter().any(|event| event.key() == BY_USER);
        let overwritten = Overwritten::by(&batch, &self.cache);
        let changes = self.cache.apply(batch);
        self.checked_revisions += 1;
        self.checked_changes += changes.objects.len() as u64;

        // The rules for controllers also run for a user's revision, to keep their state up to date. Their violations
        // are then discarded.
        let mut violations = self.check_rules_for_everyone(&changes);
        let controller_violations = self.check_rules_for_controllers(&overwritten, &changes);
        if !is_by_user {
            violations.list.extend(controller_violations.list);
        }
        self.reassignments.excuse(&mut violations);
        self.reassignments.observe(&self.cache, &changes, is_by_user);

        self.record(violations, revision);
    }

    fn check_rules_for_everyone(&self, changes: &Changes) -> Violations {
        let mut violations = Violations::default();
        for change in &changes.objects {
            objects::check_parsable(change, &mut violations);
            objects::check_generation(change, &mut violations);
            objects::check_stays_on_node(change, &mut violations);
        }
        for change in self.cache.any_changes(changes) {
            objects::check_finalizers_respected(change, &mut violations);
            objects::check_never_goes_back(change, &mut violations);
            objects::check_may_be_created(&self.cache, change, &mut violations);
        }
        violations
    }

    /// Checks the rules that Kubernetes lets its users break: they may create a pod on a full node, for example.
    fn check_rules_for_controllers(&mut self, overwritten: &Overwritten, changes: &Changes) -> Violations {
        let cache = &self.cache;
        let mut violations = Violations::default();

        for change in &changes.objects {
            objects::check_created_unbound(change, &mut violations);
            self.observed_generations.check(change, &mut violations);
        }
        for change in cache.any_changes(changes) {
            objects::check_leaves_nothing(cache, change, &mut violations);
        }

        binds::check(cache, overwritten, changes, &mut violations);
        replicas::check(cache, changes, &mut violations);
        workloads::check(cache, changes, &mut violations);
        nodes::check(cache, overwritten, changes, &mut violations);
        preemptions::check(changes, &mut violations);
        self.anti_affinities.check(cache, changes, &mut violations);
        self.rollouts.check(cache, changes, &mut violations);
        violations
    }

    fn record(&mut self, violations: Violations, revision: Revision) {
        for Violation { rule, key, text } in violations.list {
            if self.findings.len() < FINDINGS_MAX {
                self.findings.push(Finding { rule, revision, key, text });
            } else {
                self.omitted_findings += 1;
            }
        }
    }

    /// The violations, [`FINDINGS_MAX`] at most.
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// The number of violations that were dropped because they exceeded [`FINDINGS_MAX`].
    pub fn more(&self) -> usize {
        self.omitted_findings
    }

    /// How many revisions and changes of objects were checked. Without any, the absence of violations proves nothing.
    pub fn looked_at(&self) -> (u64, u64) {
        (self.checked_revisions, self.checked_changes)
    }

    /// The state after the last revision.
    pub fn cache(&self) -> &Cache {
        &self.cache
    }
}

#[cfg(test)]
mod tests;
