//! Aggregated ClusterRoles, which have the rules of the ClusterRoles that they select.
//!
//! Authorization computes these rules itself. The rules stored in an aggregated role are only for clients to read, so
//! no leader has to keep them current: any server corrects them when a request touches ClusterRoles.

use super::{Prefilter, rbac, undecided};
use crate::ApiServer;
use crate::call::Call;
use crate::limits::{AGGREGATION_STEPS_MAX, WRITE_TRIES_MAX};
use crate::selector::selects;
use crate::storage::parse_object;
use mechi_model::json::Json;
use mechi_model::kv::{Guard, KeyValue, Txn};
use mechi_model::limits::STORED_BYTES_MAX;
use mechi_model::rules::status::{Result, Status};
use serde_json::Value;
use std::cell::{Cell, OnceCell};
use std::collections::HashSet;

impl ApiServer {
    /// The rules that an aggregated role has now.
    pub(super) async fn aggregated_rules(&self, role: &Value) -> Result<Vec<Value>> {
        Ok(self.cluster_roles().await?.rules_of(role)?.into_iter().cloned().collect())
    }

    /// Corrects the stored rules of aggregated roles, if `is_due` is set and the call is for ClusterRoles.
    ///
    /// A correction is due after a write. It is also due before a read, because the garbage collector deletes roles
    /// without a correction, and a server may stop between a write and its correction. A failure does not fail the
    /// call.
    pub(crate) async fn aggregate_if(&self, is_due: bool, call: &Call) {
        if !is_due || call.resource.builtin_kind() != "ClusterRole" || call.is_dry_run() {
            return;
        }

        if let Err(error) = self.aggregate().await {
            tracing::warn!(%error, "the stored rules of aggregated roles may be out of date");
        }
    }

    async fn aggregate(&self) -> Result<()> {
        // A role may change between our read and our write, which makes the correction stale. So repeat until a fresh
        // read shows nothing to correct.
        for _ in 0..WRITE_TRIES_MAX {
            let corrections = self.cluster_roles().await?.corrections()?;
            if corrections.is_empty() {
                return Ok(());
            }
            for txn in &corrections {
                self.kv.write(txn).await?;
            }
        }
        Err(Status::internal(format!("the ClusterRoles changed {WRITE_TRIES_MAX} times during their aggregation")))
    }

    async fn cluster_roles(&self) -> Result<ClusterRoles> {
        let items = self.read_prefix(&rbac::resource("clusterroles").prefix("")).await.map_err(undecided)?;
        Ok(ClusterRoles { parsed: vec![OnceCell::new(); items.len()], items, search_count: Cell::new(0) })
    }
}

/// All ClusterRoles at one revision, by name. Each is parsed when it is first needed.
struct ClusterRoles {
    items: Vec<KeyValue>,
    parsed: Vec<OnceCell<Result<Value>>>,
    /// The number of text searches so far, counting one per searched role. [`AGGREGATION_STEPS_MAX`] bounds it.
    search_count: Cell<usize>,
}

impl ClusterRoles {
    /// Returns a write for each aggregated role whose stored rules are wrong.
    fn corrections(&self) -> Result<Vec<Txn>> {
        let mut corrections = Vec::new();
        for index in self.mentioning(&Prefilter::of(["aggregationRule"]))? {
            if let Some(correction) = self.correction(index)? {
                corrections.push(correction);
            }
        }
        Ok(corrections)
    }

    fn correction(&self, index: usize) -> Result<Option<Txn>> {
        let role = self.role(index)?;
        if !role.has("aggregationRule") {
            return Ok(None);
        }

        let rules = self.rules_of(role)?;
        if rules.iter().copied().eq(role.items("rules")) {
            return Ok(None);
        }

        let mut corrected = role.clone();
        let rules: Value = if rules.is_empty() { Value::Null } else { rules.into_iter().cloned().collect() };
        corrected.set("rules", rules);
        let value = corrected.to_string();
        if value.len() > STORED_BYTES_MAX {
            tracing::warn!(role = role.name(), bytes_max = STORED_BYTES_MAX, "too many aggregated rules to store");
            return Ok(None);
        }

        let item = &self.items[index];
        let unchanged = Txn::new().guard(Guard::Seen { key: item.key.clone(), modified: item.modified });
        Ok(Some(unchanged.put_leased(item.key.clone(), value, item.lease)))
    }

    /// Returns the distinct rules of all non-aggregated roles that `root` selects, directly or indirectly, in
    /// Kubernetes' order.
    ///
    /// The stored rules of aggregated roles are ignored. Otherwise two roles that select each other would keep copying
    /// a removed rule from one another.
    fn rules_of<'a>(&'a self, root: &'a Value) -> Result<Vec<&'a Value>> {
        let mut rules = Vec::new();
        let mut seen_rules = HashSet::new();
        let mut seen_roles = HashSet::new();

        let mut stack = vec![root];
        while let Some(role) = stack.pop() {
            if !seen_roles.insert(role.name()) {
                continue;
            }

            if !role.has("aggregationRule") {
                for rule in role.items("rules") {
                    if seen_rules.insert(rule) {
                        rules.push(rule);
                    }
                }
            }

            // The selected roles are pushed in reverse, so that they are popped in order.
            for selector in role.items("aggregationRule.clusterRoleSelectors").iter().rev() {
                let label_keys = Prefilter::of(selector.entries("matchLabels").map(|(key, _)| &**key));
                for index in self.mentioning(&label_keys)?.into_iter().rev() {
                    let candidate = self.role(index)?;
                    if selects(selector, candidate) {
                        stack.push(candidate);
                    }
                }
            }
        }
        Ok(rules)
    }

    /// Returns the indexes of the roles whose stored JSON contains all the given strings. Fails once the aggregation
    /// has searched too many roles.
    fn mentioning(&self, prefilter: &Prefilter) -> Result<Vec<usize>> {
        self.search_count.set(self.search_count.get() + self.items.len());
        if self.search_count.get() > AGGREGATION_STEPS_MAX {
            let why = format!("the aggregation compares selectors with roles more than {AGGREGATION_STEPS_MAX} times");
            return Err(Status::internal(why));
        }

        Ok((0..self.items.len()).filter(|index| prefilter.matches(&self.items[*index])).collect())
    }

    fn role(&self, index: usize) -> Result<&Value> {
        self.parsed[index].get_or_init(|| parse_object(&self.items[index])).as_ref().map_err(Status::clone)
    }
}
