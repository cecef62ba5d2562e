"""Seeded graphs of owners, and a model of Kubernetes' garbage collector that tries every order of its steps."""

import random
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import count, islice
from typing import Any

ORPHAN, FOREGROUND, HOLD = "orphan", "foregroundDeletion", "example.com/hold"
# Stands for the finalizer that a namespace, a claim or a volume gets from the API.
OWN = "own"
# The index of an owner whose kind is not served. The index 0 is the graph's namespace.
UNKNOWN = -1
OBJECTS, DELETIONS = 7, 3


@dataclass(frozen=True)
class Kind:
    version: str
    plural: str
    name: str
    is_namespaced: bool
    fields: dict[str, Any] = field(default_factory=dict, compare=False)

    def path(self, namespace: str = "") -> str:
        scope = f"namespaces/{namespace}/" if namespace and self.is_namespaced else ""
        return f"/{'api' if self.version == 'v1' else 'apis'}/{self.version}/{scope}{self.plural}"


POD = {"containers": [{"name": "c", "image": "i"}]}
TEMPLATE = {"metadata": {"labels": {"app": "x"}}, "spec": POD}
SET = {"spec": {"selector": {"matchLabels": {"app": "x"}}, "template": TEMPLATE}}
JOB = {"spec": {"template": {"spec": POD | {"restartPolicy": "Never"}}}}
MODES, SIZE = {"accessModes": ["ReadWriteOnce"]}, {"storage": "1Gi"}
BINDING = {"roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "none"}}
SCALED = {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "none"}, "maxReplicas": 1}
BACKEND = {"service": {"name": "none", "port": {"number": 80}}}
NAMESPACE = Kind("v1", "namespaces", "Namespace", False)
CUSTOM = [
    Kind("owners.example.com/v1", "widgets", "Widget", True),
    Kind("owners.example.com/v1", "sites", "Site", False),
    Kind("owners.example.com/v1", "deployments", "Deployment", True),
]
PODS = Kind("v1", "pods", "Pod", True, {"spec": POD})
BUILT_IN = [
    Kind("v1", "configmaps", "ConfigMap", True),
    Kind("v1", "endpoints", "Endpoints", True),
    Kind("v1", "limitranges", "LimitRange", True),
    Kind("v1", "nodes", "Node", False),
    Kind(
        "v1",
        "persistentvolumeclaims",
        "PersistentVolumeClaim",
        True,
        {"spec": MODES | {"resources": {"requests": SIZE}}},
    ),
    Kind(
        "v1",
        "persistentvolumes",
        "PersistentVolume",
        False,
        {"spec": MODES | {"capacity": SIZE, "hostPath": {"path": "/v"}}},
    ),
    Kind("v1", "podtemplates", "PodTemplate", True, {"template": TEMPLATE}),
    Kind("v1", "replicationcontrollers", "ReplicationController", True, {"spec": {"template": TEMPLATE}}),
    Kind("v1", "resourcequotas", "ResourceQuota", True),
    Kind("v1", "secrets", "Secret", True),
    Kind("v1", "serviceaccounts", "ServiceAccount", True),
    Kind("v1", "services", "Service", True, {"spec": {"clusterIP": "None", "selector": {"app": "x"}}}),
    Kind("admissionregistration.k8s.io/v1", "validatingwebhookconfigurations", "ValidatingWebhookConfiguration", False),
    Kind("apps/v1", "controllerrevisions", "ControllerRevision", True, {"revision": 1, "data": {}}),
    Kind("apps/v1", "daemonsets", "DaemonSet", True, SET),
    Kind("apps/v1", "deployments", "Deployment", True, SET),
    Kind("apps/v1", "replicasets", "ReplicaSet", True, SET),
    Kind("apps/v1", "statefulsets", "StatefulSet", True, SET),
    Kind("autoscaling/v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler", True, {"spec": SCALED}),
    Kind("batch/v1", "cronjobs", "CronJob", True, {"spec": {"schedule": "@yearly", "jobTemplate": JOB}}),
    Kind("batch/v1", "jobs", "Job", True, JOB),
    Kind("coordination.k8s.io/v1", "leases", "Lease", True),
    Kind("discovery.k8s.io/v1", "endpointslices", "EndpointSlice", True, {"addressType": "IPv4"}),
    Kind("networking.k8s.io/v1", "ingressclasses", "IngressClass", False, {"spec": {"controller": "example.com/x"}}),
    Kind("networking.k8s.io/v1", "ingresses", "Ingress", True, {"spec": {"defaultBackend": BACKEND}}),
    Kind("networking.k8s.io/v1", "networkpolicies", "NetworkPolicy", True),
    Kind("node.k8s.io/v1", "runtimeclasses", "RuntimeClass", False, {"handler": "x"}),
    Kind("policy/v1", "poddisruptionbudgets", "PodDisruptionBudget", True, {"spec": {"maxUnavailable": 1}}),
    Kind("rbac.authorization.k8s.io/v1", "clusterrolebindings", "ClusterRoleBinding", False, BINDING),
    Kind("rbac.authorization.k8s.io/v1", "clusterroles", "ClusterRole", False),
    Kind("rbac.authorization.k8s.io/v1", "rolebindings", "RoleBinding", True, BINDING),
    Kind("rbac.authorization.k8s.io/v1", "roles", "Role", True),
    Kind("scheduling.k8s.io/v1", "priorityclasses", "PriorityClass", False, {"value": 1}),
    Kind("storage.k8s.io/v1", "csidrivers", "CSIDriver", False, {"spec": {}}),
    Kind("storage.k8s.io/v1", "storageclasses", "StorageClass", False, {"provisioner": "example.com/x"}),
]
KINDS = [NAMESPACE, PODS, *CUSTOM, *BUILT_IN]


@dataclass(frozen=True)
class Node:
    finalizers: frozenset[str]
    # Each owner's index, and whether the reference blocks its deletion.
    owners: tuple[tuple[int, bool], ...]
    is_terminating: bool = False

    def without(self, finalizer: str) -> Node | None:
        left = self.finalizers - {finalizer}
        return replace(self, finalizers=left) if left or not self.is_terminating else None

    def disowned(self, owners: set[int]) -> Node:
        return replace(self, owners=tuple(pair for pair in self.owners if pair[0] not in owners))

    def waits(self) -> bool:
        return self.is_terminating and FOREGROUND in self.finalizers


# None is an object that is gone.
State = tuple[Node | None, ...]


def visible(state: State) -> State:
    """What is compared. Which owners a terminating object has lost before its deletion is mostly a matter of order."""
    return tuple(replace(node, owners=()) if node and node.is_terminating else node for node in state)


def changed(state: State, index: int, node: Node | None) -> State:
    return (*state[:index], node, *state[index + 1 :])


class Graph:
    """Objects, and the deletions that they get one after the other. At last the user's finalizers are removed."""

    def __init__(self, seed: int) -> None:
        choices, self.seed = random.Random(seed), seed
        favourites = [PODS, *CUSTOM]
        self.kinds = [NAMESPACE] + [
            choices.choice(choices.choice([favourites, BUILT_IN, BUILT_IN])) for _ in range(OBJECTS - 1)
        ]
        self.start: State = tuple(self.random_node(choices, index) for index in range(OBJECTS))
        policies = ["Foreground", "Foreground", "Background", "Orphan", ""]
        targets = choices.choices(range(OBJECTS), [1] + [4] * (OBJECTS - 1), k=DELETIONS)
        self.deletions = [(target, choices.choice(policies)) for target in targets]

    def random_node(self, choices: random.Random, index: int) -> Node:
        kind = self.kinds[index]
        # Few references cannot be looked up, or lead to the object itself.
        is_usual = [
            owner != index and (kind.is_namespaced or not other.is_namespaced) for owner, other in enumerate(self.kinds)
        ]
        picked = choices.choices([*range(OBJECTS), UNKNOWN], [15 if usual else 1 for usual in is_usual] + [1], k=2)
        owners = sorted({*picked[: choices.choice([0, 1, 1, 1, 2] if index else [0, 0, 0, 1])]})
        finalizers = {*choices.choices([HOLD, ORPHAN, FOREGROUND, ""], [4, 1, 1, 12])} - {""}
        finalizers |= {OWN} if kind.name in ("Namespace", "PersistentVolume", "PersistentVolumeClaim") else set()
        return Node(frozenset(finalizers), tuple((owner, choices.random() < 0.7) for owner in owners))

    def deleted(self, state: State, index: int, policy: str) -> State:
        node = state[index]
        if not node or (index == 0 and node.is_terminating and OWN in node.finalizers):
            return state
        by_kind = {ORPHAN} if self.kinds[index].name in ("Job", "ReplicationController") else set()
        unsaid = node.finalizers & {ORPHAN, FOREGROUND} or by_kind
        chosen = {"Orphan": {ORPHAN}, "Foreground": {FOREGROUND}, "Background": set(), "": unsaid}[policy]
        finalizers = node.finalizers - {ORPHAN, FOREGROUND} | chosen
        return changed(state, index, Node(finalizers, node.owners, True) if finalizers else None)

    def finalizing(self, state: State, index: int, node: Node, dependents: dict[int, Node]) -> Iterator[State]:
        if ORPHAN in node.finalizers:
            yield from (changed(state, at, dependent.disowned({index})) for at, dependent in dependents.items())
            if not dependents:
                yield changed(state, index, node.without(ORPHAN))
        if node.waits() and not any((index, True) in dependent.owners for dependent in dependents.values()):
            yield changed(state, index, node.without(FOREGROUND))
        if OWN in node.finalizers:
            contents = [at for at, kind in enumerate(self.kinds) if index == 0 and kind.is_namespaced and state[at]]
            pods = [at for at in contents if self.kinds[at] == PODS]
            yield from (self.deleted(state, at, "Background") for at in pods or contents)
            if not contents:
                yield changed(state, index, node.without(OWN))

    def collecting(self, state: State, index: int, node: Node, dependents: dict[int, Node]) -> Iterator[State]:
        owners, is_namespaced = {owner for owner, _ in node.owners}, self.kinds[index].is_namespaced
        if any(owner == UNKNOWN or self.kinds[owner].is_namespaced > is_namespaced for owner in owners):
            return
        waiting = {owner for owner in owners if (found := state[owner]) and found.waits()}
        lost = waiting | {owner for owner in owners if not state[owner]}
        if lost != owners or not owners:
            yield changed(state, index, node.disowned(lost))
        elif waiting and dependents:
            unblocked = replace(node, owners=tuple((owner, False) for owner, _ in node.owners))
            # kube-controller-manager remembers a dependent as waiting after that has ended.
            if any(dependent.is_terminating for dependent in dependents.values()):
                yield changed(state, index, unblocked)
            if node == unblocked or not any(dependent.waits() for dependent in dependents.values()):
                yield self.deleted(state, index, "Foreground")
        else:
            yield self.deleted(state, index, "" if node.finalizers & {ORPHAN, FOREGROUND} else "Background")

    def steps(self, state: State, releases: bool) -> Iterator[State]:
        nodes = {index: node for index, node in enumerate(state) if node}
        for index, node in nodes.items():
            dependents = {at: other for at, other in nodes.items() if any(owner == index for owner, _ in other.owners)}
            yield from (self.finalizing if node.is_terminating else self.collecting)(state, index, node, dependents)
            if releases and HOLD in node.finalizers:
                yield changed(state, index, node.without(HOLD))

    def rest(self, starts: set[State], releases: bool) -> set[State] | None:
        """The states in which no step is left; None if they do not look alike."""
        seen, todo, ends = set(starts), list(starts), set[State]()
        while todo:
            state = todo.pop()
            following = set(self.steps(state, releases)) - {state}
            if not following:
                ends.add(state)
                if len({visible(end) for end in ends}) > 1:
                    return None
            todo += following - seen
            seen |= following
        return ends

    def expected(self) -> list[State] | None:
        """What is visible after each deletion and after the release; None if that depends on the order of steps."""
        states, found = {self.start}, []
        for deletion in [*self.deletions, None]:
            starts = {self.deleted(state, *deletion) for state in states} if deletion else states
            if not (states := self.rest(starts, releases=not deletion)):
                return None
            found.append(visible(next(iter(states))))
        return found


def certain_graphs(first_seed: int, number: int) -> dict[Graph, list[State]]:
    """The next graphs that end alike in every order, with their ends."""
    judged = ((graph, graph.expected()) for graph in map(Graph, count(first_seed)))
    return dict(islice(((graph, ends) for graph, ends in judged if ends), number))
