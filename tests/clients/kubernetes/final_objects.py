"""Lists a namespace's objects in a form that is equal on two control planes that behave alike.

Every field is compared unless this file names it. Generated values are masked, so their presence still counts.
"""

import json
import re
from typing import Any

from operators import Object
from stand_ins import Client

PLURALS = {
    "api/v1": "configmaps endpoints persistentvolumeclaims pods secrets serviceaccounts services",
    "apis/apps/v1": "controllerrevisions daemonsets deployments replicasets statefulsets",
    "apis/batch/v1": "cronjobs jobs",
    "apis/discovery.k8s.io/v1": "endpointslices",
    "apis/networking.k8s.io/v1": "ingresses networkpolicies",
    "apis/policy/v1": "poddisruptionbudgets",
    "apis/rbac.authorization.k8s.io/v1": "rolebindings roles",
}
MASKS = {
    r"[0-9a-f]{8}-[-0-9a-f]{27}": "UID",
    r"\d{4}-\d\d-\d\dT[\d:.]+Z": "TIME",
    r"\b(10|24\d)(\.\d+){3}\b": "IP",
    r"kube-api-access-\w{5}": "kube-api-access-*",
    r'"(createdAt|modifiedAt)": "\d+"': r'"\1": "TIME"',
    r"cluster-token=mechi-\d+": "cluster-token=mechi-TIME",
    r'"nodeName": "node-\d"': '"nodeName": "NODE"',
    r'"nodePort": \d+': '"nodePort": "PORT"',
    # The chart's hash of a generated CA.
    r'(issued-for": ")[0-9a-f]{64}': r"\1HASH",
    # Certificates and keys in PEM, also in base64, and Helm's compressed record of a release.
    r'"(-----BEGIN|LS0tLS1CRUdJT|SDRzSUFB)[^"]*"': '"GENERATED"',
}
# The order of these lists depends on timing or on generated values.
UNORDERED = {"addresses", "notReadyAddresses", "conditions", "endpoints"}
RANDOM_LETTERS_MIN = 5
# Only Kubernetes writes these: a text for people, and a time for kube-proxy's metrics.
UNWRITTEN_ANNOTATIONS = ["kubernetes.io/description", "endpoints.kubernetes.io/last-change-trigger-time"]


def final_objects(api: Client, namespace: str) -> list[str]:
    """Returns one sorted line for each field of each object."""
    objects = {"namespaces": api.items(f"/api/v1/namespaces?fieldSelector=metadata.name={namespace}")}
    for group, plurals in PLURALS.items():
        for plural in plurals.split():
            objects[plural] = api.items(f"/{group}/namespaces/{namespace}/{plural}")

    text = json.dumps(objects)
    for generated, stable in stable_names(objects).items():
        text = text.replace(generated, stable)
    for pattern, mask in MASKS.items():
        text = re.sub(pattern, mask, text)

    lines = []
    for plural, items in json.loads(text).items():
        for item in items:
            drop_incomparable(plural, item)
            lines += fields(f"{plural}/{item['metadata']['name']} ", item)
    return sorted(lines)


def stable_names(objects: dict[str, list[Object]]) -> dict[str, str]:
    """Maps random suffixes to `*`, and then the hash of each template to its revision."""
    names = {}
    for items in objects.values():
        for item in items:
            metadata = item["metadata"]
            prefix = metadata.get("generateName")
            # The pods of a StatefulSet have a prefix, too, but end in their ordinal.
            if prefix and len(metadata["name"]) >= len(prefix) + RANDOM_LETTERS_MIN:
                names[metadata["name"]] = f"{prefix}*"

    for item in objects["replicasets"] + objects["controllerrevisions"]:
        metadata = item["metadata"]
        revision = item.get("revision") or metadata["annotations"]["deployment.kubernetes.io/revision"]
        names[metadata["name"].rpartition("-")[2]] = f"HASH{revision}"
    return names


def drop_incomparable(plural: str, item: Object) -> None:
    metadata = item["metadata"]
    del metadata["resourceVersion"]
    # Mechi's controllers own no fields.
    metadata.pop("managedFields", None)
    # The items of a list need not repeat its type.
    item.pop("apiVersion", None)
    item.pop("kind", None)

    for name in UNWRITTEN_ANNOTATIONS:
        metadata.setdefault("annotations", {}).pop(name, None)

    if plural == "endpoints":
        # Mechi leaves their deletion to the garbage collector.
        metadata.pop("ownerReferences", None)
        # Kubernetes orders the ports by a hash.
        for subset in item.get("subsets", []):
            subset["ports"].sort(key=lambda port: port["port"])
    if plural == "endpointslices":
        # Kubernetes writes the lists of an empty slice as null, and Mechi leaves them out.
        item.setdefault("endpoints", None)
        item["ports"] = sorted(item.get("ports") or [], key=lambda port: port["port"])
    if plural == "statefulsets":
        # Kubernetes 1.34 has this field only behind a feature gate.
        item["spec"]["updateStrategy"].get("rollingUpdate", {}).pop("maxUnavailable", None)
    if plural == "pods":
        # On Kubernetes, the rest would come from the test's own stand-in for the kubelet.
        item["status"] = {field: item["status"].get(field) for field in ["phase", "qosClass"]}
    if plural in ("replicasets", "endpointslices"):
        # The number of steps in a rollout depends on timing.
        generation = metadata.pop("generation")
        if "status" in item:
            item["status"]["observedGeneration"] = item["status"].get("observedGeneration") == generation


def fields(path: str, value: Any) -> list[str]:
    if isinstance(value, dict) and value:
        return [line for name, part in value.items() for line in fields(f"{path}.{name}", part)]
    if isinstance(value, list) and value:
        if path.rpartition(".")[2] in UNORDERED:
            value = sorted(value, key=lambda part: json.dumps(part, sort_keys=True))
        return [line for index, part in enumerate(value) for line in fields(f"{path}[{index}]", part)]
    return [f"{path} = {json.dumps(value)}"]
