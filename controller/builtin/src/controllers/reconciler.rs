//! The list of all controllers, and the one place that calls them.

use super::{Now, Plan};
use super::{
    cron_job, daemon_set, deployment, disruption, endpoints, garbage_collector, job, load_balancer, namespace, node,
    replica_set, root_ca, stateful_set, volumes,
};
use crate::limits::FAILED_RETRY_MS;
use mechi_model::cache::Cache;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_runtime::work::Topic;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Defines [`Reconciler`] from rows of a variant, its name, and its component.
macro_rules! reconcilers {
    ($($variant:ident $name:literal $component:literal,)*) => {
        /// A controller.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[allow(missing_docs)]
        #[non_exhaustive]
        pub enum Reconciler {
            $($variant,)*
        }

        impl Reconciler {
            /// All controllers.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Its name in flags, metrics and logs.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Its name in events, which is that of Kubernetes' controller.
            pub fn component(self) -> &'static str {
                match self {
                    $(Self::$variant => $component,)*
                }
            }
        }
    };
}

reconcilers! {
    ReplicaSet "replicaset" "replicaset-controller",
    Deployment "deployment" "deployment-controller",
    Namespace "namespace" "namespace-controller",
    Collector "collector" "garbage-collector-controller",
    Node "node" "node-controller",
    Job "job" "job-controller",
    CronJob "cronjob" "cronjob-controller",
    StatefulSet "statefulset" "statefulset-controller",
    DaemonSet "daemonset" "daemonset-controller",
    Endpoints "endpoints" "endpoints-controller",
    LoadBalancer "loadbalancer" "service-lb-controller",
    RootCa "root-ca" "root-ca-certificate-publisher-controller",
    Volumes "volumes" "persistentvolume-binder-controller",
    Disruption "disruption" "disruption-controller",
}

impl Reconciler {
    /// Reconciles a key. The plan's transaction guards what the controller has read.
    ///
    /// `evictions_from_ms` is the time until which evictions are paused. Only [`node::reconcile`] uses it.
    pub fn reconcile(self, cache: &Cache, key: &ObjectKey, now: Now, evictions_from_ms: u64) -> Plan {
        self.plan(cache, key, now, evictions_from_ms).0
    }

    /// Also returns the topics that the controller has read.
    pub(super) fn plan(self, cache: &Cache, key: &ObjectKey, now: Now, evictions_from_ms: u64) -> (Plan, Vec<Topic>) {
        recorded(cache, now, |cache| {
            // A controller mutates no state, so its panic corrupts nothing, and other objects can still be reconciled.
            catch_unwind(AssertUnwindSafe(|| self.decide(cache, key, now, evictions_from_ms))).unwrap_or_else(|_| {
                tracing::error!(controller = self.name(), object = %key, "a reconcile has panicked: a bug in Mechi");
                retry(now)
            })
        })
    }

    fn decide(self, cache: &Cache, key: &ObjectKey, now: Now, evictions_from_ms: u64) -> Plan {
        let decide = match self {
            Self::ReplicaSet => replica_set::decide,
            Self::Deployment => deployment::decide,
            Self::Namespace => namespace::decide,
            Self::Collector => garbage_collector::decide,
            Self::Node => return node::decide(cache, key, now, evictions_from_ms),
            Self::Job => job::decide,
            Self::CronJob => cron_job::decide,
            Self::StatefulSet => stateful_set::decide,
            Self::DaemonSet => daemon_set::decide,
            Self::Endpoints => endpoints::decide,
            Self::LoadBalancer => load_balancer::decide,
            Self::RootCa => root_ca::decide,
            Self::Volumes => volumes::decide,
            Self::Disruption => disruption::decide,
        };
        decide(cache, key, now)
    }
}

/// Calls a controller, and adds what it has read to its transaction as guards. Also returns the topics of those reads.
pub(super) fn recorded(cache: &Cache, now: Now, decide: impl FnOnce(&Cache) -> Plan) -> (Plan, Vec<Topic>) {
    let (mut plan, reads) = cache.record(decide);
    assert!(plan.txns.len() <= 1, "each step is computed from the result of the one before");

    if let Some(txn) = plan.txns.pop() {
        let txn = reads.guards().fold(txn, Txn::guard);
        if Txn::new().can_take(&txn) {
            plan.txns.push(txn);
        } else {
            // No guard may be left out.
            plan = retry(now);
            plan.warn("FailedUpdate", "what the controller has read and writes does not fit into a transaction");
        }
    }
    (plan, reads.topics)
}

fn retry(now: Now) -> Plan {
    Plan { again_ms: Some(now.ms + FAILED_RETRY_MS), ..Plan::default() }
}
