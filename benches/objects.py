"""Records what kube-apiserver stores for a few pods, or checks the generator of the scenario `objects` against that.

python3 benches/objects.py KUBE_APISERVER STORE --record benches/src/objects/templates.txt
python3 benches/objects.py KUBE_APISERVER STORE --check target/dist/load

kube-controller-manager must be beside kube-apiserver. This script acts as the user, the scheduler and the kubelets.
"""

import argparse
import base64
import http.client
import json
import random
import re
import subprocess
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kubernetes import START_SECONDS, Api, control_plane

Json = dict[str, Any]
Record = tuple[bytes, bytes]

DEPLOYMENTS = 9
REPLICAS = 10
NODES = 3
RESOURCES = ["pods", "events", "replicasets", "deployments", "minions", "leases/kube-node-lease"]
ALPHABETS = {"hex": "0123456789abcdef", "name": "bcdfghjklmnpqrstvwxz2456789"}
SETTINGS = """DATABASE_URL CACHE_ADDRESS QUEUE_TOPIC TRACING_ENDPOINT BUCKET AUTH_ISSUER UPSTREAM_HOST FLAGS_SOURCE
    SMTP_RELAY SEARCH_INDEX METRICS_SINK CONFIG_SERVER"""

# The sizes and compressed sizes of generated objects may differ from the real ones by this share.
TOLERANCE = 0.15


@dataclass
class Workload:
    name: str
    # The number of environment variables of each container.
    containers: dict[str, int]
    has_probes: bool


WORKLOADS = [
    Workload("worker", {"main": 3}, has_probes=False),
    Workload("service", {"main": 8}, has_probes=True),
    Workload("frontend", {"main": 12, "proxy": 5}, has_probes=True),
]


class Holes:
    """The strings that differ between objects, each with the hole that replaces it in a template."""

    def __init__(self) -> None:
        self.known: dict[bytes, str] = {}

    def mark(self, text: str, scope: str, label: str, kind: str) -> str:
        self.known[text.encode()] = f"<{scope}:{label}:{kind}:{len(text)}>"
        return text

    def draw(self, scope: str, label: str, kind: str = "name", width: int = 8) -> str:
        return self.mark("".join(random.choices(ALPHABETS[kind], k=width)), scope, label, kind)

    def address(self, scope: str) -> str:
        return self.mark("10." + ".".join(str(random.randrange(100, 255)) for _ in range(3)), scope, "ip", "ip")

    def template(self, stored: bytes) -> str:
        known = b"|".join(re.escape(text) for text in self.known if text in stored)
        patterns = {
            "<write:uid:uid:36>": rb"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}",
            "<write:event:hex:10>": rb"(?<=\.[0-9a-f]{6})[0-9a-f]{10}",
            "<write:time:seconds:5>": rb"(?<=\x08)[\x80-\xff]{4}[\x06-\x0f](?=\x10)",
            "<write:time:nanos:5>": rb"(?<=[\x06-\x0f]\x10)[\x80-\xff]{4}[\x01-\x03]",
        }

        def replace(match: re.Match[bytes]) -> bytes:
            if match.lastindex:
                return list(patterns)[match.lastindex - 1].encode()
            return self.known.get(match[0], f"%{match[0][0]:02x}").encode()

        groups = [b"(" + pattern + b")" for pattern in patterns.values()]
        return re.sub(b"|".join([known, *groups, rb"[^!-~]|[%<>]"]), replace, stored).decode()


HOLES = Holes()


def send(api: Api, manager: str, method: str, path: str, body: Json) -> Any:
    media = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": "Bearer admin", "Content-Type": media, "User-Agent": manager}
    api.connection.request(method, path, json.dumps(body), headers)
    response = api.connection.getresponse()
    if response.status >= 300:
        raise SystemExit(f"{method} {path}: {response.read().decode()}")
    return json.load(response)


def now(fraction: str = "") -> str:
    return time.strftime(f"%Y-%m-%dT%H:%M:%S{fraction}Z", time.gmtime())


def add_node(api: Api) -> Any:
    name = f"node-{HOLES.draw('node', 'name')}.compute.internal"
    labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}
    labels |= {"topology.kubernetes.io/zone": "north-1a", "node.kubernetes.io/instance-type": "standard-16"}
    capacity = {"cpu": "16", "memory": "65838080Ki", "pods": "110", "ephemeral-storage": "209702892Ki"}
    states = {"MemoryPressure": "False", "DiskPressure": "False", "PIDPressure": "False", "Ready": "True"}
    times = {"lastHeartbeatTime": now(), "lastTransitionTime": now()}

    images = []
    for n in range(20):
        image = f"registry.example/apps/{HOLES.draw('node', f'image{n}')}"
        digest = HOLES.draw("node", f"digest{n}", "hex", 64)
        images.append({"names": [f"{image}@sha256:{digest}", f"{image}:v1.{n}"], "sizeBytes": 7_654_321 * (n + 1)})

    status = {
        "capacity": capacity,
        "conditions": [
            {"type": kind, "status": state, "reason": f"Kubelet{kind}", "message": f"kubelet reports {kind}", **times}
            for kind, state in states.items()
        ],
        "addresses": [{"type": "InternalIP", "address": HOLES.address("node")}, {"type": "Hostname", "address": name}],
        "nodeInfo": {field: HOLES.draw("node", field, "hex", 32) for field in ["machineID", "systemUUID", "bootID"]},
        "images": images,
    }
    metadata: Json = {"name": name, "labels": labels}
    node = send(api, "kubelet", "POST", "/api/v1/nodes", {"metadata": metadata, "status": status})

    uid = HOLES.mark(node["metadata"]["uid"], "node", "uid", "uid")
    metadata = {"name": name, "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid}]}
    spec = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now(f".{random.randint(300000, 999999)}")}
    leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
    lease = send(api, "kubelet", "POST", leases, {"metadata": metadata, "spec": spec})
    HOLES.mark(lease["metadata"]["uid"], "node", "lease", "uid")
    return node


def container(workload: Workload, app: str, name: str) -> Json:
    settings = SETTINGS.split()[: workload.containers[name]]
    spec: Json = {
        "name": name,
        "image": f"registry.example/apps/{app}-{name}:{HOLES.draw('app', f'{name}-tag', 'hex', 12)}",
        "env": [{"name": key, "value": HOLES.draw("app", name + key, width=12) + ".example"} for key in settings],
        "resources": {"requests": {"cpu": "250m", "memory": "256Mi"}, "limits": {"memory": "512Mi"}},
        "volumeMounts": [{"name": "config", "mountPath": f"/etc/{app}", "readOnly": True}],
    }
    if workload.has_probes:
        spec["ports"] = [{"name": name, "containerPort": 8080 + len(settings)}]
        spec["readinessProbe"] = {"httpGet": {"path": "/ready", "port": name}}
        spec["livenessProbe"] = {"httpGet": {"path": "/live", "port": name}, "initialDelaySeconds": 15}
        spec["securityContext"] = {"runAsNonRoot": True, "capabilities": {"drop": ["ALL"]}}
    return spec


def deploy(api: Api, namespace: str, workload: Workload) -> Any:
    """Creates a Deployment, and returns its pods."""
    app = f"{workload.name}-{HOLES.draw('app', 'name')}"
    labels = {"app.kubernetes.io/name": app, "app.kubernetes.io/component": workload.name, "team": namespace}
    template = {
        "metadata": {"labels": labels, "annotations": {"checksum/config": HOLES.draw("app", "config", "hex", 64)}},
        "spec": {
            "containers": [container(workload, app, name) for name in workload.containers],
            "volumes": [{"name": "config", "configMap": {"name": app}}],
        },
    }
    spec = {"replicas": REPLICAS, "selector": {"matchLabels": labels}, "template": template}
    path = f"/apis/apps/v1/namespaces/{namespace}/deployments"
    deployment = send(api, "helm", "POST", path, {"metadata": {"name": app, "labels": labels}, "spec": spec})
    HOLES.mark(deployment["metadata"]["uid"], "app", "uid", "uid")
    return wait_for_pods(api, f"labelSelector=app.kubernetes.io/name={app}", REPLICAS)


def wait_for_pods(api: Api, selector: str, count: int) -> Any:
    for _ in range(5 * START_SECONDS):
        pods = json.load(api(f"/api/v1/pods?{selector}"))["items"]
        if len(pods) == count:
            return pods
        time.sleep(0.2)
    raise SystemExit(f"there are no {count} pods with {selector}")


def report(api: Api, component: str, pod: Json, host: str, reason: str, message: str) -> None:
    subject = {field: pod["metadata"][field] for field in ["name", "namespace", "uid", "resourceVersion"]}
    event = {
        "metadata": {"name": f"{subject['name']}.{time.time_ns():x}"},
        "involvedObject": {"apiVersion": "v1", "kind": "Pod", **subject},
        "type": "Normal",
        "reason": reason,
        "message": message,
        "source": {"component": component, "host": host},
        "reportingComponent": component,
        "reportingInstance": host,
        "firstTimestamp": now(),
        "lastTimestamp": now(),
        "count": 1,
    }
    send(api, component, "POST", f"/api/v1/namespaces/{subject['namespace']}/events", event)


def start_pod(api: Api, pod: Json, node: Json, digests: dict[str, str]) -> None:
    """Binds a pod, and reports that its containers are being created, run, and are ready."""
    metadata = pod["metadata"]
    path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
    host = node["metadata"]["name"]
    send(api, "kube-scheduler", "POST", f"{path}/binding", {"metadata": metadata, "target": {"name": host}})
    report(api, "kube-scheduler", pod, "", "Scheduled", f"Assigned {metadata['namespace']}/{metadata['name']}: {host}")

    specs = pod["spec"]["containers"]
    waiting = {"state": {"waiting": {"reason": "ContainerCreating"}}, "started": False}
    containers = [{field: spec[field] for field in ["name", "image", "volumeMounts"]} | waiting for spec in specs]
    address = node["status"]["addresses"][0]["address"]
    status: Json = {"hostIP": address, "hostIPs": [{"ip": address}], "startTime": now(), "observedGeneration": 1}

    def patch_status(*, is_ready: bool) -> None:
        states = {"PodReadyToStartContainers": "podIP" in status, "Initialized": True}
        states |= {"Ready": is_ready, "ContainersReady": is_ready}
        status["conditions"] = [
            {"type": kind, "status": str(state), "lastTransitionTime": now(), "observedGeneration": 1}
            for kind, state in states.items()
        ]
        status["containerStatuses"] = [one | {"ready": is_ready} for one in containers]
        send(api, "kubelet", "PATCH", f"{path}/status", {"status": status})

    patch_status(is_ready=False)
    for spec, one in zip(specs, containers, strict=True):
        report(api, "kubelet", pod, host, "Pulled", f'The image "{spec["image"]}" is present on the machine')
        for reason in ["Created", "Started"]:
            report(api, "kubelet", pod, host, reason, f"{reason} container {spec['name']}")
        one.update(state={"running": {"startedAt": now()}}, started=True, resources=spec["resources"])
        one["allocatedResources"] = spec["resources"]["requests"]
        one["containerID"] = f"containerd://{HOLES.draw('pod', spec['name'], 'hex', 64)}"
        one["imageID"] = f"{spec['image'].split(':')[0]}@sha256:{digests[spec['name']]}"

    address = HOLES.address("pod")
    status |= {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]}
    if "readinessProbe" in specs[0]:
        patch_status(is_ready=False)
    patch_status(is_ready=True)


@contextmanager
def controller_manager(program: Path, api: Api) -> Iterator[None]:
    cluster = {"server": f"https://127.0.0.1:{api.port}", "certificate-authority": str(api.authority)}
    config = {
        "current-context": "own",
        "contexts": [{"name": "own", "context": {"cluster": "own", "user": "admin"}}],
        "clusters": [{"name": "own", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": "admin"}}],
    }
    path = api.authority.with_name("kubeconfig")
    path.write_text(json.dumps(config))

    flags = [f"--kubeconfig={path}", "--controllers=deployment,replicaset", "--leader-elect=false", "--secure-port=0"]
    with subprocess.Popen([program, *flags, "--kube-api-qps=500"], stderr=subprocess.DEVNULL) as child:
        try:
            yield
        finally:
            child.kill()


def populate(api: Api) -> list[str]:
    """Runs the Deployments, and returns the name of one pod of each."""
    namespace = f"team-{HOLES.draw('namespace', 'name')}"
    api("/api/v1/namespaces", {"metadata": {"name": namespace}}).read()
    api(f"/api/v1/namespaces/{namespace}/serviceaccounts", {"metadata": {"name": "default"}}).read()
    nodes = [add_node(api) for _ in range(NODES)]

    names = []
    for n in range(DEPLOYMENTS):
        workload = WORKLOADS[n % len(WORKLOADS)]
        digests = {name: HOLES.draw("app", f"{name}-digest", "hex", 64) for name in workload.containers}
        pods = deploy(api, namespace, workload)
        for pod in pods:
            start_pod(api, pod, random.choice(nodes), digests)

        # The controller manager merges the events of the last pod, so that one would not be typical.
        pod = min(pods, key=lambda pod: int(pod["metadata"]["resourceVersion"]))
        metadata = pod["metadata"]
        names.append(metadata["name"])
        HOLES.mark(metadata["name"][-5:], "pod", "name", "name")
        HOLES.mark(metadata["uid"], "pod", "uid", "uid")
        HOLES.mark(pod["spec"]["volumes"][-1]["name"][-5:], "pod", "token", "name")
        HOLES.mark(metadata["labels"]["pod-template-hash"], "app", "hash", "name")
        HOLES.mark(metadata["ownerReferences"][0]["uid"], "app", "replicaset", "uid")
    return names


def read(api: Api, prefix: str, revision: int = 0) -> tuple[list[Record], int]:
    """The records under a prefix, or only those that one revision has written; and the store's revision."""
    start, end = (base64.b64encode(f"{prefix}{last}".encode()).decode() for last in "/0")
    request = {"key": start, "range_end": end, "revision": revision, "min_mod_revision": revision}
    store = http.client.HTTPConnection(api.store)
    store.request("POST", "/v3/kv/range", json.dumps(request))
    response = json.load(store.getresponse())
    records = [(base64.b64decode(kv["key"]), base64.b64decode(kv["value"])) for kv in response.get("kvs", [])]
    return records, int(response["header"]["revision"])


def templates(api: Api, pods: list[str]) -> Iterator[str]:
    def line(step: str, record: Record) -> str:
        return f"{step} {HOLES.template(record[0])} {HOLES.template(record[1])}\n"

    nodes, newest = read(api, "/registry/minions")
    history = [record for revision in range(1, newest + 1) for record in read(api, "/registry", revision)[0]]
    version = json.load(api("/version"))["gitVersion"]
    yield f"# Recorded by benches/objects.py from kube-apiserver {version}. template.rs describes the format.\n"
    yield line("node", nodes[0])
    yield line("lease", read(api, "/registry/leases/kube-node-lease")[0][0])

    for workload, pod in zip(WORKLOADS, pods, strict=False):
        app = pod.rsplit("-", 2)[0]
        for resource in ["deployments", "replicasets"]:
            writes = [(key, value) for key, value in history if re.search(f"/{resource}/.*/{app}", key.decode())]
            yield line(f"{workload.name}/create", writes[0])
            yield line(f"{workload.name}/progress", writes[-1])
        for key, value in history:
            if f"/{app}.".encode() in key:
                yield line(f"{workload.name}/create", (key, value))
            if pod.encode() in value:
                yield line(f"{workload.name}/pod", (key, value))


def sizes(api: Api) -> dict[str, float]:
    """The mean bytes of the values of each resource: as they are, compressed one by one, and compressed together."""
    means = {}
    for resource in RESOURCES:
        values = [value for _, value in read(api, f"/registry/{resource}")[0]]
        means[resource] = sum(map(len, values)) / len(values)
        means[f"{resource}, each compressed"] = sum(len(zlib.compress(value, 1)) for value in values) / len(values)
        means[f"{resource}, compressed together"] = len(zlib.compress(b"".join(values), 1)) / len(values)
    return means


def check(api: Api, load: Path, real: dict[str, float]) -> None:
    pods = DEPLOYMENTS * REPLICAS
    flags = [f"--endpoints={api.store}", "--work=objects", f"--keys={pods}", "--allow-other-keys"]
    subprocess.run([load, *flags], check=True)
    wait_for_pods(api, "fieldSelector=status.phase=Running", pods)
    paths = ["api/v1/pods", "api/v1/events", "apis/apps/v1/replicasets", "apis/apps/v1/deployments", "api/v1/nodes"]
    paths.append("apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases")
    for resource, path in zip(RESOURCES, paths, strict=True):
        if len(json.load(api(f"/{path}"))["items"]) != len(read(api, f"/registry/{resource}")[0]):
            raise SystemExit(f"kube-apiserver does not list all generated {resource}")

    generated = sizes(api)
    print("| mean bytes | real | generated |\n| --- | ---: | ---: |")
    for name, size in real.items():
        print(f"| {name} | {size:.0f} | {generated[name]:.0f} |")
    if wrong := [name for name, size in real.items() if abs(generated[name] / size - 1) > TOLERANCE]:
        raise SystemExit(f"more than {TOLERANCE:.0%} off: {wrong}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("apiserver", type=Path)
    parser.add_argument("store", type=Path)
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--record", type=Path, metavar="FILE")
    mode.add_argument("--check", type=Path, metavar="LOAD")
    arguments = parser.parse_args()

    with control_plane(arguments.apiserver, arguments.store, 1) as (api, _):
        with controller_manager(arguments.apiserver.resolve().with_name("kube-controller-manager"), api):
            pods = populate(api)
        if arguments.record:
            arguments.record.write_text("".join(templates(api, pods)))
            return
        real = sizes(api)

    with control_plane(arguments.apiserver, arguments.store, 1) as (api, _):
        check(api, arguments.check.resolve(), real)


if __name__ == "__main__":
    main()
