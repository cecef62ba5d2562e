//! Keeps the ConfigMap `kube-root-ca.crt` in every namespace, with which pods verify the API server.

use super::{Now, Plan, writes};
use crate::cache::Cache;
use crate::json::Json;
use crate::keys::ObjectKey;
use crate::objects::resources::{CONFIG_MAPS, TRUST_BUNDLES};
use crate::types::node::Namespace;
use serde_json::json;

pub(super) const NAME: &str = "kube-root-ca.crt";

/// The ClusterTrustBundle in which the API server publishes its CA.
pub(crate) const BUNDLE: &str = "kubernetes.io:kube-apiserver-serving:mechi";

/// Reconciles a namespace.
pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let txn = || {
        let namespace = cache.get::<Namespace>("", key.name()).filter(|namespace| namespace.is_active())?;
        let data = json!({"ca.crt": cache.view_named(TRUST_BUNDLES, "", BUNDLE)?.text("spec.trustBundle")});
        let map = ObjectKey::of_resource(CONFIG_MAPS, key.name(), NAME);
        if let Some(found) = cache.any(&map) {
            return writes::edit(&map, found, |map| map.set("data", data));
        }
        let map = json!({"metadata": {"name": NAME, "namespace": key.name()}, "data": data});
        writes::create(cache, CONFIG_MAPS, map, &namespace.metadata.uid, now).ok()
    };
    Plan { txns: txn().into_iter().collect(), ..Plan::default() }
}
