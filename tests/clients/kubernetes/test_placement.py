"""Where `mechi-control up` places pods, and what its simulated nodes report."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from operators import Object
from plane import Plane, control, up

from conftest import eventually

DEPLOYMENTS, PODS = "/apis/apps/v1/namespaces/default/deployments", "/api/v1/namespaces/default/pods"
REQUIRED, HOST = "requiredDuringSchedulingIgnoredDuringExecution", "kubernetes.io/hostname"
CONTAINERS = [{"name": "c", "image": "c:1"}]


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plane]:
    with up(tmp_path_factory.mktemp("plane"), "--node-labels=disk=ssd") as running:
        yield running


def deploy(plane: Plane, name: str, replicas: int, **spec: Any) -> list[Object]:
    """Returns the pods once each runs or says why it waits."""
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": {"containers": CONTAINERS} | spec}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    plane.create(DEPLOYMENTS, name, spec=spec)

    def decided() -> list[Object]:
        pods = plane.get(f"{PODS}?labelSelector=app={name}")["items"]
        pods = [pod for pod in pods if pod["status"]["phase"] == "Running" or why(pod)]
        return pods if len(pods) == replicas else []

    return eventually(f"the pods of {name} are placed", decided)


def why(pod: Object) -> str:
    conditions = pod["status"].get("conditions", [])
    return "".join(one["message"] for one in conditions if one.get("reason") == "Unschedulable")


def by_node(pods: list[Object]) -> list[int]:
    counts = Counter(pod["spec"].get("nodeName") for pod in pods)
    return [counts[name] for name in ["node-0", "node-1", "node-2", None]]


def test_replicas_that_select_a_kubelets_labels_are_spread_and_get_distinct_addresses(plane: Plane) -> None:
    pods = deploy(plane, "plain", 6, nodeSelector={"kubernetes.io/os": "linux", "disk": "ssd"})
    assert by_node(pods) == [2, 2, 2, 0]
    nodes = {node["metadata"]["name"]: node["status"]["addresses"][0] for node in plane.get("/api/v1/nodes")["items"]}
    assert len({pod["status"]["podIPs"][0]["ip"] for pod in pods} | {one["address"] for one in nodes.values()}) == 9
    assert all(pod["status"]["hostIP"] == nodes[pod["spec"]["nodeName"]]["address"] for pod in pods)


def test_hard_constraints_decide_the_nodes(plane: Plane) -> None:
    def own(name: str) -> Object:
        return {"labelSelector": {"matchLabels": {"app": name}}, "topologyKey": HOST}

    pods = deploy(plane, "apart", 4, affinity={"podAntiAffinity": {REQUIRED: [own("apart")]}})
    assert by_node(pods) == [1, 1, 1, 1]
    assert "3 node(s) didn't match pod anti-affinity rules" in "".join(map(why, pods))
    spread = own("spread") | {"maxSkew": 1, "minDomains": 4, "whenUnsatisfiable": "DoNotSchedule"}
    assert by_node(deploy(plane, "spread", 5, topologySpreadConstraints=[spread])) == [1, 1, 1, 2]
    term = {
        "matchFields": [{"key": "metadata.name", "operator": "In", "values": ["node-1"]}],
        "matchExpressions": [{"key": "disk", "operator": "Exists"}],
    }
    pinned = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}}
    assert by_node(deploy(plane, "pinned", 3, affinity=pinned)) == [0, 3, 0, 0]


def test_a_pod_with_a_missing_claim_stays_pending(plane: Plane) -> None:
    [pod] = deploy(plane, "stored", 1, volumes=[{"name": "v", "persistentVolumeClaim": {"claimName": "gone"}}])
    assert why(pod).startswith('0/3 nodes are available: persistentvolumeclaim "gone" not found.')


def test_kubectl_reads_the_leases_of_the_nodes_and_the_end_of_a_hook(plane: Plane) -> None:
    spec = {"containers": CONTAINERS, "restartPolicy": "Never"}
    plane.create(PODS, "hook", {"annotations": {"helm.sh/hook": "test"}}, spec=spec)
    eventually("the hook has completed", lambda: "Completed" in plane.run("kubectl get pod hook").stdout)
    described = " ".join(plane.run("kubectl describe node node-2").stdout.split())
    assert "Lease: HolderIdentity: node-2 AcquireTime: <unset> RenewTime: " in described, described
    assert "RenewTime: <unset>" not in described


def test_an_invalid_node_label_is_refused_before_the_start(tmp_path: Path) -> None:
    done = control(tmp_path, "up", "--node-labels=disk=very fast")
    assert (done.returncode, '"very fast"' in done.stderr) == (2, True), done.stderr
