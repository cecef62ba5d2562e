//! Keeps the ConfigMap `kube-root-ca.crt` in every namespace, with which pods verify the API server.

use super::{Now, Plan, writes};
use mechi_model::cache::Cache;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::objects::fixed::CA_BUNDLE;
use mechi_model::objects::resources::{CONFIG_MAPS, TRUST_BUNDLES};
use mechi_model::types::node::Namespace;
use serde_json::json;

pub(super) const NAME: &str = "kube-root-ca.crt";

/// Reconciles a namespace.
pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    let txn = || {
        let namespace = cache.get::<Namespace>("", key.name()).filter(|namespace| namespace.is_active())?;
        let data = json!({"ca.crt": cache.view_named(TRUST_BUNDLES, "", CA_BUNDLE)?.text("spec.trustBundle")});
        let map = ObjectKey::of_resource(CONFIG_MAPS, key.name(), NAME);
        if let Some(found) = cache.any(&map) {
            return writes::edit(&map, found, |map| map.set("data", data));
        }
        let map = json!({"metadata": {"name": NAME, "namespace": key.name()}, "data": data});
        writes::create(cache, CONFIG_MAPS, map, &namespace.metadata.uid, now).ok()
    };
    Plan { txns: txn().into_iter().collect(), ..Plan::default() }
}
