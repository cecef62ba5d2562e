//! The columns of the group `networking.k8s.io`.

use super::age;
use super::cells::{AroundAge, Cells, abridged, cells, nonempty_or, selector_or_none, with_group};
use mechi_model::json::Json;
use serde_json::Value;
use std::collections::BTreeSet;

pub(super) fn ingress(ingress: &Value) -> AroundAge {
    let hosts = ingress.items("spec.rules").iter().map(|rule| rule.text("host")).filter(|host| !host.is_empty());
    let host_count = hosts.clone().count();

    let balancers = ingress.items("status.loadBalancer.ingress").iter();
    let mut addresses: BTreeSet<&str> =
        balancers.map(|entry| nonempty_or(entry.text("ip"), entry.text("hostname"))).collect();
    addresses.remove("");

    AroundAge::before(cells![
        ("Class", nonempty_or(ingress.text("spec.ingressClassName"), "<none>")),
        ("Hosts", abridged(hosts.map(str::to_owned), host_count, "*")),
        ("Address", Vec::from_iter(addresses).join(",")),
        ("Ports", if ingress.items("spec.tls").is_empty() { "80" } else { "80, 443" }),
    ])
}

pub(super) fn ingress_class(class: &Value) -> Cells {
    let is_default = class.at("metadata.annotations")["ingressclass.kubernetes.io/is-default-class"] == "true";
    let mark = if is_default { " (default)" } else { "" };

    let parameters = match class.at("spec.parameters") {
        Value::Null => "<none>".to_owned(),
        object => format!("{}/{}", with_group(object.text("kind"), object.text("apiGroup")), object.text("name")),
    };

    cells![
        ("Name", format!("{}{mark}", class.name())),
        ("Controller", class.text("spec.controller")),
        ("Parameters", parameters),
        ("Age", age(class.at("metadata.creationTimestamp"))),
    ]
}

pub(super) fn policy(policy: &Value) -> AroundAge {
    AroundAge::before(cells![("Pod-Selector", selector_or_none(policy.at("spec.podSelector")))])
}

pub(super) fn service_cidr(cidr: &Value) -> AroundAge {
    AroundAge::before(cells![("CIDRs", cidr.texts("spec.cidrs").join(","))])
}

pub(super) fn ip_address(address: &Value) -> Cells {
    let parent = address.at("spec.parentRef");
    let resource = with_group(parent.text("resource"), parent.text("group")).to_lowercase();

    let mut path = vec![resource.as_str(), parent.text("namespace"), parent.text("name")];
    path.retain(|part| !part.is_empty());
    cells![("Name", address.name()), ("ParentRef", nonempty_or(&path.join("/"), "<none>"))]
}
