"""Undoes the deletion of a namespace after life has gone on, under a real kube-apiserver and its controllers.

A seed determines how its namespace is deleted, and what is created again or taken by neighbours. The ten seeds of a
round share what happens to the whole cluster: a compaction, and a rotation of the key that encrypts Secrets.
"""

import json
import os
import random
import subprocess
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import real
import requests

from conftest import CHOSEN_SEED, ORACLES, PROGRAMS, WAIT_SECONDS, eventually, mechictl, scaled

ROUND_SEEDS = 10
ROUNDS = [set(), {"compact"}, {"retire"}, {"rotate", "compact"}, {"retire", "compact"}]
EVENTS = ["recreate", "port", "ip", "volume", "version", "definition"]
# The folder of each resource in the store, and its path in the API.
RESOURCES = {
    "namespaces": "api/v1/namespaces",
    "configmaps": "api/v1/configmaps",
    "secrets": "api/v1/secrets",
    "serviceaccounts": "api/v1/serviceaccounts",
    "pods": "api/v1/pods",
    "services/specs": "api/v1/services",
    "services/endpoints": "api/v1/endpoints",
    "persistentvolumeclaims": "api/v1/persistentvolumeclaims",
    "persistentvolumes": "api/v1/persistentvolumes",
    "deployments": "apis/apps/v1/deployments",
    "replicasets": "apis/apps/v1/replicasets",
    "endpointslices": "apis/discovery.k8s.io/v1/endpointslices",
}
DEFINITIONS = "apis/apiextensions.k8s.io/v1/customresourcedefinitions"
ROOT = "/plane/one"
ACCESS = {"accessModes": ["ReadWriteOnce"]}

pytestmark = real.needs_kubernetes


class Cluster(real.Cluster):
    def request(self, method: str, path: str, body: Any = None) -> requests.Response:
        return requests.request(
            method,
            f"https://127.0.0.1:{self.port}/{path}",
            json=body,
            headers={"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {},
            cert=(self.home / "apiserver.crt", self.home / "apiserver.key"),
            verify=self.home / "ca.crt",
            timeout=WAIT_SECONDS,
        )

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Repeats a request that the server refuses while it warms up."""
        refusals = []

        def succeeds() -> Any:
            response = self.request(method, path, body)
            refusals.append(response.text)
            return response.ok and response.json()

        return eventually(lambda: f"{method} {path}: {refusals[-1]}", succeeds)

    def add(self, item: Any) -> Any:
        group = "api/v1" if item["apiVersion"] == "v1" else f"apis/{item['apiVersion']}"
        namespace = f"namespaces/{name}/" if (name := item["metadata"].get("namespace")) else ""
        return self.call("POST", f"{group}/{namespace}{item['kind'].lower()}s", item)

    def objects(self) -> dict[str, Any]:
        """Lists every kind, and returns the objects by their keys in the store."""
        paths = dict(RESOURCES)
        for definition in self.call("GET", DEFINITIONS)["items"]:
            spec = definition["spec"]
            plural = spec["names"]["plural"]
            paths[f"{spec['group']}/{plural}"] = f"apis/{spec['group']}/{spec['versions'][0]['name']}/{plural}"

        found = {}
        for folder, path in paths.items():
            for item in self.call("GET", path)["items"]:
                parts = [ROOT, folder, item["metadata"].get("namespace"), item["metadata"]["name"]]
                found["/".join(filter(None, parts))] = item
        return found

    def change_key(self, name: str, retires: bool) -> None:
        """Rotates the key as Kubernetes' manual says."""
        keys = [new_key(name), *json.loads((self.home / "keys").read_text())]
        write_keys(self.home, keys)
        self.restart()
        for secret in self.call("GET", "api/v1/secrets")["items"]:
            metadata = secret["metadata"]
            self.call("PUT", f"api/v1/namespaces/{metadata['namespace']}/secrets/{metadata['name']}", secret)

        if retires:
            write_keys(self.home, keys[:1])
            self.restart()

    def compact(self) -> None:
        revision = json.loads(mechictl(self.store, "put", "compacted", "", "-w", "json"))["header"]["revision"]
        mechictl(self.store, "compaction", str(revision))


def new_key(name: str) -> Any:
    return {"name": name, "secret": b64encode(os.urandom(32)).decode()}


def write_keys(home: Path, keys: list[Any]) -> None:
    rule = {"resources": ["secrets"], "providers": [{"aescbc": {"keys": keys}}]}
    config = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": [rule]}
    (home / "keys").write_text(json.dumps(keys))
    (home / "encryption").write_text(json.dumps(config))


def manifest(version: str, kind: str, name: str, namespace: str = "", **fields: Any) -> Any:
    metadata = {"name": name} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": version, "kind": kind, "metadata": metadata} | fields


def version(name: str, is_stored: bool = True) -> Any:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return {"name": name, "served": True, "storage": is_stored, "schema": schema}


class Run:
    """The namespace of one seed."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        draw = random.Random(seed)
        self.cluster, self.name = cluster, f"shop-{seed}"
        self.group = f"s{seed}.example.com"
        self.uses_helm = draw.random() < 0.5
        self.policy = "Delete" if draw.random() < 0.3 else "Retain"
        self.events = set() if draw.random() < 0.3 else {event for event in EVENTS if draw.random() < 0.3}
        self.has_kubeconfig = draw.random() < 0.5
        self.volumes: list[Path] = []
        self.deleted: dict[str, Any] = {}
        self.service: Any = None

    def __str__(self) -> str:
        return f"{self.name} (helm={self.uses_helm}, {self.policy}, {sorted(self.events)}, api={self.has_kubeconfig})"

    def helm(self, *words: str) -> None:
        line = [ORACLES / "helm-4.2.0/helm", "--kubeconfig=kubeconfig", *words]
        subprocess.run(line, cwd=self.cluster.home, check=True, timeout=WAIT_SECONDS)

    def add_volume(self, name: str, policy: str) -> None:
        path = self.cluster.home / "volumes" / name
        path.mkdir(parents=True)
        self.volumes.append(path)
        spec = {"capacity": {"storage": "1Mi"}, "hostPath": {"path": str(path)}, "storageClassName": name}
        spec |= ACCESS | {"persistentVolumeReclaimPolicy": policy}
        self.cluster.add(manifest("v1", "PersistentVolume", name, spec=spec))

    def claim(self, namespace: str, name: str, volume: str) -> Any:
        spec = ACCESS | {"resources": {"requests": {"storage": "1Mi"}}, "storageClassName": volume}
        return manifest("v1", "PersistentVolumeClaim", name, namespace, spec=spec)

    def wait_until_bound(self, namespace: str, name: str) -> None:
        path = f"api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}"
        eventually(f"{self}: {name} is bound", lambda: self.cluster.call("GET", path)["status"]["phase"] == "Bound")

    def manifests_in_git(self, volume: str) -> list[Any]:
        labels = {"app": "web"}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "none"}]}}
        deployment = {"replicas": 2, "selector": {"matchLabels": labels}, "template": template}
        return [
            manifest("v1", "Namespace", self.name),
            manifest("v1", "ConfigMap", "settings", self.name, data={"volume": volume}),
            manifest("apps/v1", "Deployment", "web", self.name, spec=deployment),
            self.claim(self.name, "data", volume),
        ]

    def populate(self) -> None:
        spec = {"group": self.group, "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"}}
        definition = manifest("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"widgets.{self.group}")
        self.cluster.add(definition | {"spec": spec | {"versions": [version("v1")]}})
        self.cluster.call("GET", f"apis/{self.group}/v1/widgets")
        self.add_volume(self.name, self.policy)

        service = {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80}]}
        items = [
            *self.manifests_in_git(self.name),
            manifest("v1", "Secret", "login", self.name, stringData={"password": "x"}),
            manifest("v1", "Service", "web", self.name, spec=service),
            manifest(f"{self.group}/v1", "Widget", "w", self.name),
        ]
        if self.uses_helm:
            chart = self.cluster.home / self.name
            (chart / "templates").mkdir(parents=True)
            (chart / "Chart.yaml").write_text("apiVersion: v2\nname: shop\nversion: 1.0.0\n")
            (chart / "templates/all.yaml").write_text("\n---\n".join(map(json.dumps, items)))
            self.helm("install", self.name, str(chart))
        else:
            for item in items:
                self.cluster.add(item)
        self.wait_until_bound(self.name, "data")

    def note_objects(self, objects: dict[str, Any]) -> bool:
        """Returns whether the controllers have made theirs, too."""
        self.deleted = {key: item for key, item in objects.items() if item["metadata"].get("namespace") == self.name}
        self.deleted[f"{ROOT}/namespaces/{self.name}"] = objects[f"{ROOT}/namespaces/{self.name}"]
        self.service = objects[f"{ROOT}/services/specs/{self.name}/web"]["spec"]
        return len(self.deleted) == 14

    def delete(self) -> None:
        if self.uses_helm:
            self.helm("uninstall", self.name)
        else:
            self.cluster.kubectl(f"delete namespace {self.name} --wait=false")

        namespace = f"api/v1/namespaces/{self.name}"
        eventually(f"{self} is gone", lambda: self.cluster.request("GET", namespace).status_code == 404)
        if self.policy == "Delete":
            volume = f"api/v1/persistentvolumes/{self.name}"
            eventually("its volume is erased", lambda: self.cluster.request("GET", volume).status_code == 404)
            self.volumes.clear()

    def neighbour(self, name: str, port: dict[str, int], **spec: str) -> Any:
        return manifest("v1", "Service", f"{self.name}-{name}", "default", spec=spec | {"ports": [{"port": 80} | port]})

    def port_taker(self) -> Any:
        return self.neighbour("port", {"nodePort": self.service["ports"][0]["nodePort"]}, type="NodePort", clusterIP="")

    def go_on(self) -> None:
        cluster, definition = self.cluster, f"{DEFINITIONS}/widgets.{self.group}"
        if "recreate" in self.events:
            self.add_volume(f"{self.name}-new", "Delete")
            for item in self.manifests_in_git(f"{self.name}-new"):
                cluster.add(item)
            self.wait_until_bound(self.name, "data")
        if "ip" in self.events:
            cluster.request("POST", "api/v1/namespaces/default/services", self.ip_taker())
        if "port" in self.events:
            cluster.add(self.port_taker())
        if "volume" in self.events and self.policy == "Retain":
            cluster.call("PATCH", f"api/v1/persistentvolumes/{self.name}", {"spec": {"claimRef": None}})
            cluster.add(self.claim("default", self.name, self.name))
            self.wait_until_bound("default", self.name)

        if "definition" in self.events:
            cluster.call("DELETE", definition)
            eventually("the definition is gone", lambda: cluster.request("GET", definition).status_code == 404)
        elif "version" in self.events:
            cluster.call("PATCH", definition, {"spec": {"versions": [version("v2"), version("v1", is_stored=False)]}})
            cluster.call("PATCH", f"{definition}/status", {"status": {"storedVersions": ["v2"]}})
            cluster.call("PATCH", definition, {"spec": {"versions": [version("v2")]}})

    def ip_taker(self) -> Any:
        return self.neighbour("ip", {}, clusterIP=self.service["clusterIP"])

    def undo(self) -> tuple[int, dict[str, str]]:
        """The exit code, and the reason for each key that is left."""
        line = [PROGRAMS / "mechictl", f"--endpoints=127.0.0.1:{self.cluster.store}", "--command-timeout=60s"]
        line += ["undo", "--namespace", self.name, "--yes", "-w", "json"]
        line += ["--kubeconfig=kubeconfig"] * self.has_kubeconfig
        env = os.environ | {"PATH": f"{ORACLES}/kubectl-1.37:{os.environ['PATH']}", "HOME": str(self.cluster.home)}
        ran = subprocess.run(line, cwd=self.cluster.home, env=env, capture_output=True, text=True, timeout=600)

        rows = [json.loads(row) for row in ran.stdout.splitlines()]
        left = {b64decode(row["key"]).decode(): row["reason"] for row in rows if row.get("action") == "left"}
        print(f"{self}: exit code {ran.returncode}, left: {dict(Counter(left.values()))}")
        assert ran.returncode in (0, 6), ran.stderr
        return ran.returncode, left

    def expected_left(self, shared: set[str], before: dict[str, Any]) -> set[str]:
        """The keys that cannot come back. `before` has the objects just before the undo."""
        conflicts = {key for key in self.deleted if key in before}
        if "recreate" in self.events:
            conflicts |= {key for key in self.deleted if "/replicasets/" in key or "/pods/" in key}
        if addresses(self.service) & {address for spec in services(before) for address in addresses(spec)}:
            conflicts |= {key for key in self.deleted if "/services/" in key or "/endpointslices/" in key}
        if "volume" in self.events or self.policy == "Delete":
            conflicts.add(f"{ROOT}/persistentvolumeclaims/{self.name}/data")
        if self.events & {"version", "definition"}:
            conflicts.add(f"{ROOT}/{self.group}/widgets/{self.name}/w")
        if "retire" in shared or ("rotate" in shared and not self.has_kubeconfig):
            conflicts.add(f"{ROOT}/secrets/{self.name}/login")
        return conflicts


def services(objects: dict[str, Any]) -> list[Any]:
    return [item["spec"] for key, item in objects.items() if "/services/specs/" in key]


def addresses(service: Any) -> set[Any]:
    return {service["clusterIP"], *(port["nodePort"] for port in service["ports"] if "nodePort" in port)}


def identity(item: Any) -> Any:
    """What no controller changes by itself."""
    metadata = item["metadata"]
    return metadata["uid"], metadata.get("deletionTimestamp"), item.get("spec"), item.get("data")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    home = tmp_path_factory.mktemp("kubernetes")
    (home / "backups").mkdir()
    write_keys(home, [new_key("first")])
    store_flags = f"--unsafe-no-fsync --backup-to={home}/backups --backup-interval=1s"
    api_flags = f"--etcd-prefix={ROOT} --encryption-provider-config=encryption"

    with real.control_plane(home, store_flags, api_flags=api_flags) as plane:
        cluster = Cluster(**vars(plane))
        cluster.add(manifest("v1", "Secret", "of-another-team", "default"))
        yield cluster


def rounds() -> list[range]:
    if CHOSEN_SEED is not None:
        return [range(CHOSEN_SEED, CHOSEN_SEED + 1)]
    return [range(number * ROUND_SEEDS, (number + 1) * ROUND_SEEDS) for number in range(scaled(1, 5))]


@pytest.mark.parametrize("seeds", rounds(), ids=str)
def test_an_undo_brings_back_all_that_fits_and_harms_nothing(cluster, seeds):
    shared = ROUNDS[seeds[0] // ROUND_SEEDS % len(ROUNDS)]
    runs = [Run(cluster, seed) for seed in seeds]

    def have_all_objects():
        objects = cluster.objects()
        return all([run.note_objects(objects) for run in runs])

    with ThreadPoolExecutor(len(runs)) as pool:
        list(pool.map(Run.populate, runs))
        eventually("the controllers have made their objects", have_all_objects)
        list(pool.map(Run.delete, runs))
        for run in runs:
            run.go_on()
        if shared & {"rotate", "retire"}:
            cluster.change_key(f"key-{seeds[0]}", retires="retire" in shared)
        if "compact" in shared:
            cluster.compact()

        cluster.collect_garbage()
        before = cluster.objects()
        outcomes = list(pool.map(Run.undo, runs))

    for run in runs:
        if f"{ROOT}/services/specs/{run.name}/web" not in run.expected_left(shared, before):
            for taker in [run.port_taker(), run.ip_taker()]:
                refused = cluster.request("POST", "api/v1/namespaces/default/services", taker)
                assert "already allocated" in refused.text, str(run)

    cluster.restart()
    after = cluster.objects()
    assert {key: identity(after[key]) for key in before if key in after} == {k: identity(v) for k, v in before.items()}
    held = Counter(address for spec in services(after) for address in addresses(spec))
    assert max(held.values()) == 1, held

    for run, (code, left) in zip(runs, outcomes, strict=True):
        uids = {key: item["metadata"]["uid"] for key, item in run.deleted.items()}
        missing = {key for key, uid in uids.items() if key not in after or after[key]["metadata"]["uid"] != uid}
        # While Helm deletes, a controller may create these once more, and the undo takes the last ones.
        if run.uses_helm:
            missing -= {f"{ROOT}/services/endpoints/{run.name}/web"} & (set(after) - set(before))
        assert missing == set(left) == run.expected_left(shared, before), f"{run}: {left}"
        assert code == (6 if missing else 0), str(run)
        assert all(volume.exists() for volume in run.volumes), str(run)
        if f"{ROOT}/persistentvolumeclaims/{run.name}/data" not in missing:
            volume = f"api/v1/persistentvolumes/{run.name}"
            eventually("it is bound", lambda volume=volume: cluster.call("GET", volume)["status"]["phase"] == "Bound")
