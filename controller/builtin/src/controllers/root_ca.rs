//! The root CA controller: keeps the ConfigMap `kube-root-ca.crt` in every namespace.
//!
//! Pods verify the API server with it. The controller copies it from the ClusterTrustBundle in which the API server
//! publishes its CA.

use super::{Now, Plan, pods};
use mechi_model::cache::Cache;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::kv::Txn;
use mechi_model::rules::fixed::{CA_BUNDLE, CA_CONFIG_MAP};
use mechi_model::rules::resources::{CONFIG_MAPS, TRUST_BUNDLES};
use mechi_model::writes;
use serde_json::json;

/// Reconciles a namespace.
pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Plan::writing(publish_ca(cache, key.name(), now))
}

/// Creates or corrects the ConfigMap of a namespace. `None` if there is nothing to do.
fn publish_ca(cache: &Cache, namespace_name: &str, now: Now) -> Option<Txn> {
    let namespace = pods::active_namespace(cache, namespace_name)?;
    let bundle = cache.view_named(TRUST_BUNDLES, "", CA_BUNDLE)?;
    let data = json!({"ca.crt": bundle.text("spec.trustBundle")});

    let key = ObjectKey::of_resource(CONFIG_MAPS, namespace_name, CA_CONFIG_MAP);
    if let Some(existing) = cache.any(&key) {
        return writes::edit(&key, existing, |config_map| config_map.set("data", data));
    }

    let config_map = json!({"metadata": {"name": CA_CONFIG_MAP, "namespace": namespace_name}, "data": data});
    writes::create(cache, CONFIG_MAPS, config_map, &namespace.metadata.uid, now).ok()
}
