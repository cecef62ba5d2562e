"""Plays the graphs of owners.py on an API server, all at the same time."""

import http.client
import json
import ssl
from itertools import count
from typing import Any
from urllib.parse import urlsplit

from operators import Api
from owners import CUSTOM, DELETIONS, FOREGROUND, HOLD, KINDS, ORPHAN, OWN, UNKNOWN, Graph, Kind, Node, State, visible

from conftest import WAIT_SECONDS, eventually

CRDS = Kind("apiextensions.k8s.io/v1", "customresourcedefinitions", "CustomResourceDefinition", False)


class Player:
    def __init__(self, port: int, tls: ssl.SSLContext, headers: dict[str, str]) -> None:
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.connection = http.client.HTTPSConnection("127.0.0.1", port, context=tls, timeout=WAIT_SECONDS)
        self.headers, self.markers = headers, count()
        for kind in CUSTOM:
            group, schema = kind.version.split("/")[0], {"openAPIV3Schema": {"type": "object"}}
            spec = {"group": group, "names": {"plural": kind.plural, "kind": kind.name}}
            spec["scope"] = "Namespaced" if kind.is_namespaced else "Cluster"
            spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
            self.create(CRDS, "", {"name": f"{kind.plural}.{group}"}, spec=spec)

    @classmethod
    def of(cls, api: Api) -> Player:
        tls = ssl.create_default_context(cafile=api.authority)
        return cls(urlsplit(api.server).port, tls, {"Authorization": f"Bearer {api.token}"})

    def send(self, method: str, path: str, body: Any, *others: int) -> Any:
        """The response; None for the other status codes that are expected."""
        media = {"Content-Type": f"application/{'merge-patch+json' if method == 'PATCH' else 'json'}"}
        self.connection.request(method, path, body and json.dumps(body).encode(), self.headers | media)
        response = self.connection.getresponse()
        text = response.read()
        assert response.status < 300 or response.status in others, (method, path, text)
        return json.loads(text) if response.status < 300 else None

    def create(self, kind: Kind, namespace: str, metadata: dict[str, Any], **fields: Any) -> str:
        """Returns the uid. Kubernetes needs a moment until it serves a CRD, and until a pod has its account."""
        body = {"apiVersion": kind.version, "kind": kind.name, "metadata": metadata} | kind.fields | fields
        created = eventually(f"{body} is created", lambda: self.send("POST", kind.path(namespace), body, 403, 404))
        return created["metadata"]["uid"]

    def build(self, graph: Graph, has_controllers: bool = False) -> None:
        """With `has_controllers`, the first owner of each object is its controller."""
        references = {UNKNOWN: {"apiVersion": "unknown.example.com/v1", "kind": "None", "name": "x", "uid": "x"}}
        for index, (kind, node) in enumerate(zip(graph.kinds, graph.start, strict=True)):
            metadata = {
                "name": name(graph, index),
                "labels": {"graph": "yes"},
                "finalizers": [*node.finalizers - {OWN}],
            }
            uid = self.create(kind, name(graph, 0), metadata)
            references[index] = {"apiVersion": kind.version, "kind": kind.name, "name": name(graph, index), "uid": uid}
        for index, node in enumerate(graph.start):
            owners = [references[owner] | {"blockOwnerDeletion": blocks} for owner, blocks in node.owners]
            if owners:
                owners[0]["controller"] = has_controllers
                gone = [404] if has_controllers else []
                self.send("PATCH", path(graph, index), {"metadata": {"ownerReferences": owners}}, *gone)

    def delete(self, graph: Graph, index: int, policy: str) -> None:
        self.send("DELETE", path(graph, index), {"propagationPolicy": policy} if policy else None, 404)

    def release(self, graph: Graph) -> None:
        def is_released(index: int) -> bool:
            found = self.send("GET", path(graph, index), None, 404)
            if not found or HOLD not in (finalizers := found["metadata"].get("finalizers", [])):
                return True
            left = [finalizer for finalizer in finalizers if finalizer != HOLD]
            patch = {"metadata": {"resourceVersion": found["metadata"]["resourceVersion"], "finalizers": left}}
            return bool(self.send("PATCH", path(graph, index), patch, 404, 409))

        for index, node in enumerate(graph.start):
            if HOLD in node.finalizers:
                eventually(f"{path(graph, index)} is released", lambda index=index: is_released(index))

    def catch_up(self) -> None:
        """Waits until the collector has seen all changes so far: it deletes a later object of each kind."""
        marker = f"marker-{next(self.markers)}"
        owner = {"apiVersion": "v1", "kind": "Node", "name": marker, "uid": marker}
        for kind in KINDS:
            self.create(kind, "default", {"name": marker, "ownerReferences": [owner]})

        def is_deleted(kind: Kind) -> bool:
            found = self.send("GET", f"{kind.path('default')}/{marker}", None, 404)
            return not found or "deletionTimestamp" in found["metadata"]

        for kind in KINDS:
            eventually(f"the {kind.name} without its owner is deleted", lambda kind=kind: is_deleted(kind))

    def items(self) -> list[Any]:
        """The objects of all graphs."""
        return [
            item for kind in KINDS for item in self.send("GET", f"{kind.path()}?labelSelector=graph", None)["items"]
        ]

    def stress(self, graphs: list[Graph]) -> None:
        """Deletes without a pause, and waits until the deleted namespaces have lost the graphs' objects."""
        for graph in graphs:
            self.build(graph, has_controllers=True)
        for graph in graphs:
            for deletion in graph.deletions:
                self.delete(graph, *deletion)
        self.send("GET", "/mechi/failing", None)
        for graph in graphs:
            self.release(graph)
            self.delete(graph, 0, "Background")

        def left() -> list[Any]:
            return [item["metadata"] for item in self.items() if "namespace" in item["metadata"]]

        eventually(lambda: f"{left()} remain", lambda: not left())

    def compare(self, graphs: dict[Graph, list[State]]) -> None:
        """Asserts the expected state after each deletion, and after the release of the finalizers."""

        def differences(turn: int) -> list[str]:
            nodes = {item["metadata"]["name"]: node_of(item) for item in self.items()}
            found = {
                graph: visible(tuple(nodes.get(name(graph, at)) for at in range(len(graph.kinds)))) for graph in graphs
            }
            return [
                f"seed {graph.seed}, turn {turn}: {path(graph, index)} is {node}, not {expected}"
                for graph, ends in graphs.items()
                for index, (node, expected) in enumerate(zip(found[graph], ends[turn], strict=True))
                if node != expected
            ]

        for graph in graphs:
            self.build(graph)
        self.catch_up()
        for turn in range(DELETIONS + 1):
            for graph in graphs:
                self.delete(graph, *graph.deletions[turn]) if turn < DELETIONS else self.release(graph)
            eventually(lambda turn=turn: "\n".join(differences(turn)), lambda turn=turn: not differences(turn))
            self.catch_up()
            assert differences(turn) == []


def name(graph: Graph, index: int) -> str:
    return f"g{graph.seed}-{index}"


def path(graph: Graph, index: int) -> str:
    return f"{graph.kinds[index].path(name(graph, 0))}/{name(graph, index)}"


def node_of(item: Any) -> Node:
    metadata = item["metadata"]
    finalizers = metadata.get("finalizers", []) + item.get("spec", {}).get("finalizers", [])
    owners = [
        (UNKNOWN if owner["name"] == "x" else int(owner["name"].split("-")[1]), owner.get("blockOwnerDeletion", False))
        for owner in metadata.get("ownerReferences", [])
    ]
    known = frozenset(finalizer if finalizer in (ORPHAN, FOREGROUND, HOLD) else OWN for finalizer in finalizers)
    return Node(known, tuple(sorted(owners)), "deletionTimestamp" in metadata)
