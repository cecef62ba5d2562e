//! The rules of requests and limits, in containers and in whole pods.

use super::formats;
use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::quantities;
use crate::rules::table::by_name;
use serde_json::json;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] =
    by_name!(amounts container_amounts container_resource requests_and_limits pod_resources overhead);

/// The prefix of the resources for huge pages. The size of a page follows, as in `hugepages-2Mi`.
pub(super) const HUGE_PAGES: &str = "hugepages-";

/// Whether a resource is *extended*: defined by a vendor rather than by Kubernetes.
fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/")
}

/// Amounts must not be negative. Amounts of `pods` and of extended resources must also be whole numbers.
fn amounts(amounts: &Place<'_>) {
    for (name, amount) in amounts.each_map_entry() {
        formats::amount(&amount);

        let is_counted = name == "pods" || is_extended(name);
        if is_counted && let Some(quantity) = quantities::parse(&amount) {
            // `milli()` saturates at `i64::MAX`. We cannot tell whether such a huge amount is whole, so we accept it.
            amount.must(quantity.milli() % 1_000 == 0 || quantity.milli() == i64::MAX, "must be an integer");
        }
    }
}

/// The requests or the limits of a container.
fn container_amounts(map: &Place<'_>) {
    amounts(map);

    for (name, amount) in map.each_map_entry() {
        container_resource(&amount.with_value(&name.into()));

        if let Some(page_size) = name.strip_prefix(HUGE_PAGES) {
            let page_bytes = quantities::parse(&page_size.into()).map_or(0, |size| size.units());
            let is_whole_pages =
                page_bytes > 0 && quantities::parse(&amount).is_some_and(|bytes| bytes.units() % page_bytes == 0);
            amount.must(is_whole_pages, "is not a positive integer multiple of the size of a page");
        }
    }
}

/// The name of a resource that a container can use.
fn container_resource(place: &Place<'_>) {
    formats::qualified(place);

    let name = place.str();
    let is_standard = matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with(HUGE_PAGES);
    place.must(is_standard || name.contains('/'), "must be a standard resource for containers");
    if is_extended(name) {
        place.must(!name.starts_with("requests."), "doesn't follow extended resource name standard");
    }
}

/// A request must not exceed its limit. For a resource that cannot be overcommitted, it must equal the limit.
fn requests_and_limits(resources: &Place<'_>) {
    let requests = resources.field("requests");
    let limits = resources.field("limits");

    for (name, amount) in requests.as_entries() {
        let must_equal_limit = is_extended(name) || name.starts_with(HUGE_PAGES);
        let Some(limit) = quantities::parse(&limits[name]) else {
            if must_equal_limit {
                limits.required("Limit must be set for non overcommitable resources");
            }
            continue;
        };

        let request = quantities::parse(amount);
        if must_equal_limit && request.as_ref() != Some(&limit) {
            requests.with_value(amount).invalid(&format!("must be equal to {name} limit of {limit}"));
        } else if request.is_some_and(|request| request > limit) {
            requests.with_value(amount).invalid(&format!("must be less than or equal to {name} limit of {limit}"));
        }
    }

    let names = || requests.as_entries().chain(limits.as_entries()).map(|(name, _)| name);
    let has_huge_pages = names().any(|name| name.starts_with(HUGE_PAGES));
    let has_cpu_or_memory = names().any(|name| name == "cpu" || name == "memory");
    if has_huge_pages && !has_cpu_or_memory {
        resources.forbidden("HugePages require cpu or memory");
    }
}

/// Pod-level resources must be of a supported type, and large enough for the containers' requests and limits.
fn pod_resources(spec: &Place<'_>) {
    if spec.has("resources.claims") {
        spec.field("resources.claims").forbidden("claims may not be set for Resources at pod-level");
    }
    for (name, amount) in spec.each_entry("resources.requests").chain(spec.each_entry("resources.limits")) {
        if !name.starts_with(HUGE_PAGES) {
            amount.with_value(&name.into()).one_of(&["cpu", "hugepages-", "memory"]);
        }
    }

    for name in ["cpu", "memory"] {
        pod_request_covers_containers(spec, name);
        pod_limit_covers_containers(spec, name);
    }
}

fn pod_request_covers_containers(spec: &Place<'_>, resource: &str) {
    let request = spec.key("resources.requests", resource);
    if let Some(of_pod) = quantities::parse(&request)
        && let Some(of_containers) = quantities::requested_by_containers(spec, resource)
    {
        request.must(of_pod >= of_containers, "must be greater than or equal to aggregate container requests");
    }
}

fn pod_limit_covers_containers(spec: &Place<'_>, resource: &str) {
    let Some(of_pod) = quantities::parse(&spec.at("resources.limits")[resource]) else { return };
    for container in spec.each("containers") {
        let limit = container.key("resources.limits", resource);
        if let Some(of_container) = quantities::parse(&limit) {
            limit.must(of_container <= of_pod, "must be less than or equal to pod limits");
        }
    }
}

/// The pod overhead of a RuntimeClass is validated like a container's limits.
fn overhead(overhead: &Place<'_>) {
    let as_resources = json!({"limits": overhead["podFixed"]});
    let resources = overhead.with_value(&as_resources);
    container_amounts(&resources.field("limits"));
    requests_and_limits(&resources);
}
