//! Quota rules for key prefixes: checks writes before they are proposed, and reports how much of each rule's limit is
//! used.
//!
//! Limits on keys and bytes are enforced in apply, where all members agree. A write rate depends on a clock, so only
//! the member that receives a write can enforce it, before the log.

use super::handle::MemberHandle;
use crate::admission::fair_queue::Queues;
use crate::limits::QUOTA_METRICS_PAUSE;
use crate::pipeline::write_rates::labels;
use crate::read::list_seat;
use mechi_core::apply::quota::{RemovedBranch, predict, remove_refused_branch};
use mechi_core::auth::Caller;
use mechi_core::outcome::Error;
use mechi_core::outcome::quota_excess::Limit;
use mechi_core::quota::usage::{Sources, Survey};
use mechi_core::quota::write_rate::Refusal;
use mechi_core::types::KeyRange;
use mechi_proto::mechi::v1::QuotaStatus;
use mechi_proto::mechipb::command::Request;
use prometheus::core::Collector;
use std::collections::BTreeSet;
use std::sync::Arc;

impl MemberHandle {
    /// Refuses a write that would exceed a rule's write rate.
    ///
    /// It also refuses a write that apply is expected to refuse, so that a flood of such writes does not fill the WAL.
    pub(super) async fn precheck_quota_rules(&self, caller: &Caller, request: &Request) -> Result<(), Error> {
        let rates = &self.0.progress.rates;
        let find_refusal = || {
            let state = self.0.reads.state.read();
            // A caller without permission must learn nothing about the rules.
            let is_permitted = state.permit(caller, request).is_ok();
            let events = if is_permitted { predict(&state, request) } else { Vec::new() };
            rates.refusal(events)
        };

        let mut refusal = find_refusal();
        if refusal.as_ref().is_some_and(|(_, excess)| excess.kind != Limit::WriteRate) {
            // A client may just have deleted keys through another member, so catch up and check again.
            self.linearize().await?;
            refusal = find_refusal();
        }

        match refusal {
            Some(refusal) => Err(self.refuse_by_rule(refusal)),
            None => Ok(()),
        }
    }

    /// Removes the operations of a txn's branch if a rule refuses them and the branch is not expected to run. The rest
    /// of the txn can then be proposed.
    pub fn remove_refused_branch(&self, caller: &Caller, request: &mut Request) -> Option<Box<RemovedBranch>> {
        let rates = &self.0.progress.rates;
        if !rates.needs_precheck() || !matches!(request, Request::Txn(_)) {
            return None;
        }

        let state = self.0.reads.state.read();
        state.permit(caller, &*request).ok()?;
        remove_refused_branch(&state, request, |events| rates.refusal(events)).map(Box::new)
    }

    /// Counts a refusal, and returns its error.
    pub fn refuse_by_rule(&self, (rule, excess): Refusal) -> Error {
        self.0.progress.rates.count(&rule, &excess, &self.0.metrics);
        Error::QuotaExceeded(Box::new(excess))
    }

    fn review_ceilings(&self) {
        let state = self.0.reads.state.read();
        self.0.progress.rates.with(|meter, _| meter.review(&state.quotas, &state.mvcc));
    }

    /// Lists the rules with their usage. A *scope* is a key range to which a rule's limits apply. Each rule comes with
    /// up to `scopes_max` of its fullest scopes, among those that the caller may read.
    ///
    /// The keys are counted in slices, and each slice waits for its turn in the client's `queues`.
    pub async fn quota_rules(
        &self,
        caller: &Caller,
        scopes_max: u32,
        queues: Option<&Arc<Queues>>,
    ) -> Vec<QuotaStatus> {
        let mut survey = Survey::new(&self.0.reads.state.read().quotas, scopes_max);
        let step = |survey: &mut Survey| {
            let state = self.0.reads.state.read();
            let may_read = |scope: &KeyRange| state.permit(caller, scope).is_ok();
            self.0.progress.rates.with(|meter, now| {
                survey.step(&Sources {
                    rules: &state.quotas,
                    mvcc: &state.mvcc,
                    meter: (meter, now),
                    may_read: &may_read,
                })
            })
        };

        loop {
            let _seat = list_seat(queues).await;
            let has_more = step(&mut survey);
            if !has_more {
                break;
            }
            tokio::task::yield_now().await;
        }

        let mut statuses = survey.finish();
        for status in &mut statuses {
            let labels = labels(&status.rule.clone().unwrap_or_default());
            status.refusals = self.0.metrics.mechi.prefix_quota_refusals_total.with_label_values(&labels).get();
        }
        statuses
    }

    /// Periodically updates the rules' metrics, and lifts the byte ceilings of scopes that have shrunk again. Runs
    /// until it is dropped.
    pub async fn monitor_quota_rules(self) {
        loop {
            self.review_ceilings();
            let current_labels = self.publish_used_ratios().await;
            self.remove_series_of_deleted_rules(&current_labels);

            tokio::time::sleep(QUOTA_METRICS_PAUSE).await;
        }
    }

    /// Sets the gauge of each rule to the use of its fullest scope. Returns the labels of all rules.
    async fn publish_used_ratios(&self) -> BTreeSet<[String; 2]> {
        /// From this use on, the gauge names the folder. Below it, the fullest one changes too often for a label.
        const NAMED_RATIO_MIN: f64 = 0.8;

        let scopes_max = 1;
        let statuses = self.quota_rules(&Caller::Member, scopes_max, None).await;

        let gauges = &self.0.metrics.mechi.prefix_quota_used_ratio;
        let mut outdated = series_of(gauges, ["rule", "mode", "folder"]);
        let mut all_labels = BTreeSet::new();
        for status in statuses {
            let [rule, mode] = labels(&status.rule.unwrap_or_default());
            let fullest = status.uses.into_iter().next().unwrap_or_default();
            let folder = if fullest.used_ratio >= NAMED_RATIO_MIN { &fullest.prefix[..] } else { &[] };

            let series = [rule.clone(), mode.clone(), String::from_utf8_lossy(folder).into_owned()];
            gauges.with_label_values(&series).set(fullest.used_ratio);
            outdated.remove(&series);
            all_labels.insert([rule, mode]);
        }

        for series in outdated {
            // This fails only if the series is gone already.
            let _ = gauges.remove_label_values(&series);
        }
        all_labels
    }

    fn remove_series_of_deleted_rules(&self, current_labels: &BTreeSet<[String; 2]>) {
        let refusals = &self.0.metrics.mechi.prefix_quota_refusals_total;
        for labels in series_of(refusals, ["rule", "mode"]).difference(current_labels) {
            // This fails only if the series is gone already.
            let _ = refusals.remove_label_values(labels);
        }
    }
}

/// The values of these labels in each series of a metric.
fn series_of<const N: usize>(metric: &impl Collector, names: [&str; N]) -> BTreeSet<[String; N]> {
    let mut all = BTreeSet::new();
    for series in metric.collect().iter().flat_map(|family| family.get_metric()) {
        all.insert(names.map(|name| {
            let label = series.get_label().iter().find(|label| label.name() == name);
            label.map(|label| label.value().to_owned()).unwrap_or_default()
        }));
    }
    all
}
