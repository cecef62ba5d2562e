//! What all controllers of pods share.

use crate::limits::REPLACE_AFTER_SECONDS;
use mechi_model::api::change::seen;
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::kv::Txn;
use mechi_model::limits::KEPT_GUARDS_MAX;
use mechi_model::objects::resources::{ACCOUNTS, PRIORITIES};
use mechi_model::objects::{account, pod_security, priority};
use mechi_model::types::node::Namespace;
use mechi_model::types::percent::IntOrPercent;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;
use mechi_model::types::time::Time;
use serde::Deserialize;
use serde_json::Value;

/// Admits a new pod as the API server does, except for its webhooks.
///
/// - Errors: why the pod is forbidden.
pub(super) fn admit(cache: &Cache, pod: &mut Value) -> Result<(), String> {
    let forbidden = |pod: &Value, why| format!("pods {:?} is forbidden: {why}", pod.name());
    let namespace = cache.get::<Namespace>("", pod.namespace());
    let level = namespace.and_then(|namespace| namespace.metadata.labels.get(pod_security::ENFORCE));
    pod_security::enforce(level.map(String::as_str), pod).map_err(|why| forbidden(pod, why))?;
    priority::admit(pod, cache.views(PRIORITIES, "").map(|class| class.object)).map_err(|why| forbidden(pod, why))?;
    let account = cache.view_named(ACCOUNTS, pod.namespace(), account::name(pod));
    // The default account follows its namespace a moment later. A store without an API server has no other accounts.
    if account.is_none() && account::name(pod) != "default" && cache.keys_of(PRIORITIES).next().is_some() {
        let (namespace, name) = (pod.namespace(), account::name(pod));
        let why = format!("error looking up service account {namespace}/{name}: serviceaccount {name:?} not found");
        return Err(forbidden(pod, why));
    }
    account::admit(pod, account.map(|account| account.object));
    Ok(())
}

/// The pods that an owner controls, including terminating ones.
pub(crate) fn controlled<'a>(cache: &'a Cache, owner: View<'a>) -> impl Iterator<Item = &'a Stored<Pod>> {
    cache.owned_by::<Pod>(&owner.meta.uid).filter(move |pod| {
        let is_controlled = pod.metadata.controller().is_some_and(|named| named.uid == owner.meta.uid);
        is_controlled && pod.metadata.namespace == owner.key.namespace()
    })
}

/// Guards the pods that a deletion of others counts on; empty if they are too many.
///
/// It compares their versions, since a pod that terminates, fails or is no longer ready still exists.
pub(super) fn guard_kept(kept: &[&Stored<Pod>]) -> Txn {
    let kept = if kept.len() <= KEPT_GUARDS_MAX { kept } else { &[] };
    kept.iter().fold(Txn::new(), |txn, pod| txn.guard(seen(pod)))
}

/// A number of pods or a percentage of `total`, rounded up; 0 if it is neither.
pub(super) fn share(amount: &Value, total: i64) -> i64 {
    let (amount, total) = (IntOrPercent::deserialize(amount).unwrap_or_default(), total.try_into().unwrap_or(i32::MAX));
    amount.of(total, true).unwrap_or(0).into()
}

/// When a pod that has ended may be replaced.
pub(super) fn replaceable_from(pod: &Pod) -> Time {
    Time(pod.metadata.creation_timestamp.unwrap_or_default().0 + REPLACE_AFTER_SECONDS)
}

/// The value of a label; empty without it.
pub(crate) fn label<'a>(pod: &'a Pod, name: &str) -> &'a str {
    pod.metadata.labels.get(name).map_or("", String::as_str)
}
