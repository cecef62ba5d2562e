"""Stands in for the scheduler, kubelets, provisioner and load balancer beside a real kube-controller-manager.

They do only as much as the controllers need to finish a rollout: every pod runs at once, and every claim gets a volume.
"""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from ipaddress import IPv4Network

import requests
from operators import Object

from conftest import WAIT_SECONDS

NODE_CORES = 32
CLASSES = "/apis/storage.k8s.io/v1/storageclasses"


class Client:
    """A client of an API server that keeps its connections, since the callers poll."""

    def __init__(self, server: str, authority: str, token: str = "", cert: tuple[str, str] | None = None) -> None:
        self.server = server
        self.session = requests.Session()
        self.session.trust_env = False
        self.session.verify = authority
        self.session.cert = cert
        if token:
            self.session.headers["Authorization"] = f"Bearer {token}"

    def items(self, path: str) -> list[Object]:
        answer = self.session.get(self.server + path, timeout=WAIT_SECONDS)
        assert answer.ok, answer.text
        return answer.json()["items"]

    def write(self, method: str, path: str, body: Object) -> None:
        """A conflict or a missing object is no error: the caller's next list shows the new state."""
        headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        answer = self.session.request(method, self.server + path, json=body, headers=headers, timeout=WAIT_SECONDS)
        assert answer.ok or answer.status_code in (404, 409), answer.text


def path_of(plural: str, item: Object) -> str:
    return f"/api/v1/namespaces/{item['metadata']['namespace']}/{plural}/{item['metadata']['name']}"


def exit_code(pod: Object) -> int | None:
    """Follows the script of a simulated pod, without its delays. None means that the pod keeps running."""
    annotations = pod["metadata"].get("annotations", {})
    script = annotations.get("mechi.dev/script", "")
    if "fail=" in script:
        return 1
    runs_once = "job-name" in pod["metadata"].get("labels", {}) or "helm.sh/hook" in annotations
    return 0 if runs_once and "succeed=never" not in script else None


class StandIns:
    def __init__(self, api: Client) -> None:
        self.api = api
        self.addresses = IPv4Network("240.0.0.0/16").hosts()

    def copy_nodes_and_classes(self, mechi: Client) -> None:
        for path in ["/api/v1/nodes", CLASSES]:
            for item in mechi.items(path):
                metadata = {field: item["metadata"].get(field) for field in ["name", "labels", "annotations"]}
                self.api.write("POST", path, item | {"metadata": metadata})

        # Admission taints a new node as not ready.
        for node in self.api.items("/api/v1/nodes"):
            self.api.write("PATCH", f"/api/v1/nodes/{node['metadata']['name']}", {"spec": {"taints": None}})

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(0.1):
            for pod in self.api.items("/api/v1/pods"):
                self.advance(pod)
            for claim in self.api.items("/api/v1/persistentvolumeclaims"):
                self.provision(claim)
            for service in self.api.items("/api/v1/services?fieldSelector=spec.type=LoadBalancer"):
                ingress = [{"ip": service["spec"]["clusterIP"], "ipMode": "Proxy"}]
                if not service["status"]["loadBalancer"]:
                    self.report("services", service, {"loadBalancer": {"ingress": ingress}})

    def report(self, plural: str, item: Object, status: Object) -> None:
        metadata = {"resourceVersion": item["metadata"]["resourceVersion"]}
        self.api.write("PATCH", f"{path_of(plural, item)}/status", {"metadata": metadata, "status": status})

    def advance(self, pod: Object) -> None:
        if "deletionTimestamp" in pod["metadata"]:
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
            self.api.write("DELETE", path_of("pods", pod), options)
        elif "nodeName" not in pod["spec"]:
            self.schedule(pod)
        elif pod["status"]["phase"] == "Pending":
            self.start(pod)

    def schedule(self, pod: Object) -> None:
        cores = pod["spec"]["containers"][0]["resources"].get("requests", {}).get("cpu", "")
        if cores.isdigit() and int(cores) > NODE_CORES:
            self.report("pods", pod, {"conditions": [{"type": "PodScheduled", "status": "False"}]})
            return

        node = "node-0"
        if any(owner["kind"] == "DaemonSet" for owner in pod["metadata"].get("ownerReferences", [])):
            required = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
            [node] = required["nodeSelectorTerms"][0]["matchFields"][0]["values"]
        binding = {"metadata": {"name": pod["metadata"]["name"]}, "target": {"name": node}}
        self.api.write("POST", f"{path_of('pods', pod)}/binding", binding)

    def start(self, pod: Object) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        phase = {None: "Running", 0: "Succeeded", 1: "Failed"}[exit_code(pod)]
        script = pod["metadata"].get("annotations", {}).get("mechi.dev/script", "")
        is_ready = phase == "Running" and "ready=never" not in script
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        self.report("pods", pod, {"phase": phase, "podIP": str(next(self.addresses)), "conditions": [ready]})

    def provision(self, claim: Object) -> None:
        metadata = claim["metadata"]
        provisioner = metadata.get("annotations", {}).get("volume.kubernetes.io/storage-provisioner")
        if not provisioner or "volumeName" in claim["spec"]:
            return

        spec = {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": claim["spec"]["resources"]["requests"],
            "storageClassName": claim["spec"]["storageClassName"],
            "claimRef": {field: metadata[field] for field in ["namespace", "name", "uid"]},
            "csi": {"driver": "example.com", "volumeHandle": metadata["uid"]},
        }
        volume = {"metadata": {"name": f"pvc-{metadata['uid']}"}, "spec": spec}
        self.api.write("POST", "/api/v1/persistentvolumes", volume)


@contextmanager
def standing_in(kubernetes: Client, mechi: Client) -> Iterator[None]:
    """Gives Kubernetes the nodes and the StorageClass of Mechi, and runs the stand-ins in a thread."""
    stand_ins = StandIns(kubernetes)
    stand_ins.copy_nodes_and_classes(mechi)

    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        running = pool.submit(stand_ins.run, stop)
        try:
            yield
        finally:
            stop.set()
            running.result()
