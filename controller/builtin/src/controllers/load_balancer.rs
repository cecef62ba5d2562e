//! The load balancer controller: gives each Service of type LoadBalancer an address, so that clients stop waiting for
//! one. There is no device to configure, so the address is the Service's cluster IP.

use super::step::Step;
use super::{Now, Plan};
use mechi_model::cache::Cache;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use serde_json::json;

/// Reconciles a Service.
pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::run(cache, key, now, |step| {
        let service = step.owner;

        // A Service with a class belongs to another controller.
        let is_ours = service.text("spec.type") == "LoadBalancer" && !service.has("spec.loadBalancerClass");
        if is_ours && !service.is_terminating() && service.has("spec.clusterIP") {
            let ingress = json!([{"ip": service.text("spec.clusterIP"), "ipMode": "Proxy"}]);
            step.updated_owner.fill("status.loadBalancer.ingress", ingress);
        }
    })
}
