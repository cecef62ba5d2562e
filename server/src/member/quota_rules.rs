//! Quotas by prefix at this member: the check before the log, the use of each rule, and its metrics.

use super::handle::MemberHandle;
use crate::admission::fair_queue::Queues;
use crate::limits::QUOTA_METRICS_PAUSE;
use crate::pipeline::write_rates::labels;
use crate::read::view::list_seat;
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
    /// Refuses a write above a write rate. It also refuses one that apply would, so that a flood does not fill the WAL.
    pub(super) async fn precheck_quota_rules(&self, caller: &Caller, request: &Request) -> Result<(), Error> {
        let rates = &self.0.progress.rates;
        let refusal = || {
            let state = self.0.reads.state.read();
            rates.refusal(state.permit(caller, request).map(|()| predict(&state, request)).unwrap_or_default())
        };
        let mut refused = refusal();
        if refused.as_ref().is_some_and(|(_, excess)| excess.kind != Limit::WriteRate) {
            // A client may have made room through another member just now.
            self.linearize().await?;
            refused = refusal();
        }
        refused.map_or(Ok(()), |refusal| Err(self.refuse_by_rule(refusal)))
    }

    /// Empties the branch of a txn that a rule refuses, unless it is expected to run. The rest can then be proposed.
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

    /// The rules, each with the `scopes_max` fullest of its scopes that the caller may read. Each slice takes a seat.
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
            if !step(&mut survey) {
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

    /// Updates the metrics of the rules, and their ceilings; runs until it is dropped.
    pub async fn gauge_quota_rules(self) {
        let metrics = &self.0.metrics.mechi;
        loop {
            self.review_ceilings();
            let mut current = BTreeSet::new();
            for status in self.quota_rules(&Caller::Member, 1, None).await {
                let (labels, fullest) = (labels(&status.rule.unwrap_or_default()), status.uses.first());
                metrics.prefix_quota_used_ratio.with_label_values(&labels).set(fullest.map_or(0.0, |it| it.used_ratio));
                current.insert(labels);
            }
            // A rule may have been set, counted and deleted since the last round.
            for series in metrics.prefix_quota_refusals_total.collect().iter().flat_map(|family| family.get_metric()) {
                let value =
                    |name| series.get_label().iter().find(|it| it.name() == name).map(|it| it.value().to_owned());
                let labels = ["rule", "mode"].map(|name| value(name).unwrap_or_default());
                if !current.contains(&labels) {
                    // An error says that there is no such series.
                    let _ = metrics.prefix_quota_used_ratio.remove_label_values(&labels);
                    let _ = metrics.prefix_quota_refusals_total.remove_label_values(&labels);
                }
            }
            tokio::time::sleep(QUOTA_METRICS_PAUSE).await;
        }
    }
}
