//! The list of all controllers.

use super::{Now, Plan};
use super::{
    cron_job, daemon_set, deployment, disruption, endpoints, garbage_collector, job, load_balancer, namespace, node,
    replica_set, root_ca, stateful_set, volumes,
};
use mechi_model::cache::Cache;
use mechi_model::keys::ObjectKey;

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
    /// Reconciles a key.
    ///
    /// `evictions_from_ms` is the time until which evictions are paused. Only [`node::reconcile`] uses it.
    pub fn reconcile(self, cache: &Cache, key: &ObjectKey, now: Now, evictions_from_ms: u64) -> Plan {
        let reconcile = match self {
            Self::ReplicaSet => replica_set::reconcile,
            Self::Deployment => deployment::reconcile,
            Self::Namespace => namespace::reconcile,
            Self::Collector => garbage_collector::reconcile,
            Self::Node => return node::reconcile(cache, key, now, evictions_from_ms),
            Self::Job => job::reconcile,
            Self::CronJob => cron_job::reconcile,
            Self::StatefulSet => stateful_set::reconcile,
            Self::DaemonSet => daemon_set::reconcile,
            Self::Endpoints => endpoints::reconcile,
            Self::LoadBalancer => load_balancer::reconcile,
            Self::RootCa => root_ca::reconcile,
            Self::Volumes => volumes::reconcile,
            Self::Disruption => disruption::reconcile,
        };
        reconcile(cache, key, now)
    }
}
