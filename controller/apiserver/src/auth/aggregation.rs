//! Aggregated ClusterRoles, which have the rules of the ClusterRoles that they select.
//!
//! Authorization computes these rules itself. The stored ones are only for clients to read, so no leader has to keep
//! them current: any server corrects them when a request touches ClusterRoles.

use super::{Mentions, parse, rbac, undecided};
use crate::ApiServer;
use crate::call::Call;
use crate::limits::{AGGREGATION_STEPS_MAX, WRITE_TRIES_MAX};
use crate::selector::selects;
use mechi_model::json::Json;
use mechi_model::kv::{Guard, KeyValue, Txn};
use mechi_model::limits::STORED_BYTES_MAX;
use mechi_model::objects::status::{Result, Status};
use serde_json::Value;
use std::cell::{Cell, OnceCell};
use std::collections::HashSet;

impl ApiServer {
    /// The rules that an aggregated role has now.
    pub(super) async fn aggregated_rules(&self, role: &Value) -> Result<Vec<Value>> {
        Ok(self.cluster_roles().await?.rules_of(role)?.into_iter().cloned().collect())
    }

    /// Corrects the stored rules of aggregated roles if a call is for ClusterRoles. That is due after a write, and
    /// before a read: the garbage collector deletes roles without it, and a server may stop between write and
    /// correction. A failure is not the call's.
    pub(crate) async fn aggregate_if(&self, is_due: bool, call: &Call) {
        if is_due
            && call.resource.builtin_kind() == "ClusterRole"
            && !call.is_dry_run()
            && let Err(error) = self.aggregate().await
        {
            tracing::warn!(%error, "the stored rules of aggregated roles may be out of date");
        }
    }

    async fn aggregate(&self) -> Result<()> {
        // The last pass finds nothing to correct, so a correction from an old read does not stay.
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
        Ok(ClusterRoles { parsed: vec![OnceCell::new(); items.len()], items, steps: Cell::new(0) })
    }
}

/// All ClusterRoles at one revision, by name. Each is parsed when it is first needed.
struct ClusterRoles {
    items: Vec<KeyValue>,
    parsed: Vec<OnceCell<Result<Value>>>,
    steps: Cell<usize>,
}

impl ClusterRoles {
    /// A write for each aggregated role whose stored rules are wrong.
    fn corrections(&self) -> Result<Vec<Txn>> {
        let mut corrections = Vec::new();
        for index in self.mentioning(&Mentions::of(["aggregationRule"]))? {
            let (role, KeyValue { key, modified, lease, .. }) = (self.role(index)?, &self.items[index]);
            if !role.has("aggregationRule") {
                continue;
            }
            let rules = self.rules_of(role)?;
            if rules.iter().copied().eq(role.items("rules")) {
                continue;
            }
            let mut role = role.clone();
            role.set("rules", (!rules.is_empty()).then(|| rules.into_iter().cloned().collect::<Value>()));
            let value = role.to_string();
            if value.len() > STORED_BYTES_MAX {
                tracing::warn!(role = role.name(), bytes_max = STORED_BYTES_MAX, "too many aggregated rules to store");
                continue;
            }
            let unchanged = Txn::new().guard(Guard::Seen { key: key.clone(), modified: *modified });
            corrections.push(unchanged.put_leased(key.clone(), value, *lease));
        }
        Ok(corrections)
    }

    /// The distinct rules of all plain roles that an aggregated one reaches, in Kubernetes' order. The stored rules of
    /// aggregated roles do not count: roles that select each other would keep a removed rule for ever.
    fn rules_of<'a>(&'a self, root: &'a Value) -> Result<Vec<&'a Value>> {
        let (mut rules, mut known) = (Vec::new(), HashSet::new());
        let (mut open, mut visited) = (vec![root], HashSet::new());
        while let Some(role) = open.pop() {
            if !visited.insert(role.name()) {
                continue;
            }
            if !role.has("aggregationRule") {
                rules.extend(role.items("rules").iter().filter(|rule| known.insert(*rule)));
            }
            for selector in role.items("aggregationRule.clusterRoleSelectors").iter().rev() {
                let labels = Mentions::of(selector.entries("matchLabels").map(|(key, _)| &**key));
                for index in self.mentioning(&labels)?.into_iter().rev() {
                    open.extend(Some(self.role(index)?).filter(|other| selects(selector, other)));
                }
            }
        }
        Ok(rules)
    }

    fn mentioning(&self, mentions: &Mentions) -> Result<Vec<usize>> {
        self.steps.set(self.steps.get() + self.items.len());
        if self.steps.get() > AGGREGATION_STEPS_MAX {
            let why = format!("the aggregation compares selectors with roles more than {AGGREGATION_STEPS_MAX} times");
            return Err(Status::internal(why));
        }
        Ok((0..self.items.len()).filter(|index| mentions.are_in(&self.items[*index])).collect())
    }

    fn role(&self, index: usize) -> Result<&Value> {
        self.parsed[index].get_or_init(|| parse(&self.items[index])).as_ref().map_err(Status::clone)
    }
}
