"""Sends mutated objects to a real kube-apiserver and to Mechi, and compares verdicts and stored objects.

MECHI_TEST_SEED chooses other mutations. `-s` shows the differences by class.
"""

import http.client
import json
import random
import re
import ssl
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml
from mutations import Mutation, Mutator, parts
from plane import CONTROL

from conftest import CHOSEN_SEED, ORACLES, WAIT_SECONDS, Process, mechictl, reserve_port, running, scaled

KUBE_APISERVER = ORACLES / "kube-apiserver-1.34.3/kube-apiserver"
SAMPLES = Path(__file__).with_name("samples.yaml")
USUAL_SEED, USUAL_COUNT = 1, 2_000
SEED, COUNT = USUAL_SEED if CHOSEN_SEED is None else CHOSEN_SEED, scaled(USUAL_COUNT, 3_000)
# The most differences with the usual seed and count. docs/kubernetes/control-plane.md lists them.
KNOWN = {"refused by Kubernetes alone": 6, "refused by both, with other causes": 60}
# Other mutations may have this many times their share. It leaves room for chance: six is a small sample.
MARGIN = 2

# Mechi follows Kubernetes 1.37. These features are off by default in 1.34.
FEATURES = "MaxUnavailableStatefulSet RelaxedServiceNameValidation ContainerRestartRules ImageVolume"
FEATURES += " HPAConfigurableTolerance HPAScaleToZero PreferSameTrafficDistribution CoordinatedLeaderElection"
FEATURES += " ClusterTrustBundle MutableCSINodeAllocatableCount"
# What each server sets from its clock or its counters.
OWN = {"uid", "resourceVersion", "creationTimestamp", "managedFields", "generation", "lastPhaseTransitionTime"}
CLUSTER_WIDE = re.compile(
    "Node|Namespace|PersistentVolume|.*Class|(Cluster|CSI|Certificate).*|.*(WebhookConfiguration|Attachment|CIDR)"
)

Answer = tuple[int, Any]


@dataclass
class Server:
    connection: http.client.HTTPSConnection
    store: int
    is_real: bool

    def __call__(self, method: str, path: str, body: Any = None) -> Answer:
        # In 1.34 this kind is still a beta.
        if self.is_real and "/v1/clustertrustbundles" in path:
            beta = body | {"apiVersion": "certificates.k8s.io/v1beta1"}
            code, answer = self(method, path.replace("/v1/", "/v1beta1/"), beta)
            return code, answer | {"apiVersion": body["apiVersion"]}
        self.connection.request(method, path, body and json.dumps(body).encode(), {"Content-Type": "application/json"})
        try:
            response = self.connection.getresponse()
        except http.client.RemoteDisconnected:
            # kube-apiserver 1.34.3 panics on some updates of services.
            return 500, {"metadata": {}, "message": "the server closed the connection"}
        return response.status, json.load(response)

    def is_ready(self) -> bool:
        with suppress(OSError):
            paths = ["/api/v1/namespaces/default", "/apis/scheduling.k8s.io/v1/priorityclasses/system-cluster-critical"]
            return all(self("GET", path)[0] == 200 for path in paths)
        self.connection.close()
        return False


@contextmanager
def both_servers(home: Path) -> Iterator[list[Server]]:
    """Kubernetes and Mechi, both without controllers."""
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    script = f"""{new} -subj /CN=ca -keyout ca.key -out ca.crt &&
        {new} -subj /O=system:masters/CN=admin -keyout apiserver.key -out apiserver.crt -CA ca.crt -CAkey ca.key \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"""
    subprocess.run(script, shell=True, cwd=home, check=True, capture_output=True)
    tls = ssl.create_default_context(cafile=home / "ca.crt")
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    tls.load_cert_chain(home / "apiserver.crt", home / "apiserver.key")
    (home / "kube-apiserver").symlink_to(CONTROL)
    only_real = f"""--feature-gates={",".join(f"{name}=true" for name in FEATURES.split())}
        --runtime-config=certificates.k8s.io/v1beta1=true
        --endpoint-reconciler-type=none --disable-admission-plugins=TaintNodesByCondition"""
    with ExitStack() as stack:
        servers, processes = [], []
        for name, program, own in [("real", KUBE_APISERVER, only_real), ("mechi", home / "kube-apiserver", "")]:
            (home / name).mkdir()
            store, port = stack.enter_context(running(home / name, "--unsafe-no-fsync")), reserve_port()
            flags = f"""--etcd-servers=http://127.0.0.1:{store} --bind-address=127.0.0.1 --secure-port={port}
                --advertise-address=127.0.0.1 --cert-dir=. --client-ca-file=ca.crt --authorization-mode=RBAC
                --service-cluster-ip-range=10.0.0.0/24 --allow-privileged=true --service-account-key-file=ca.crt
                --service-account-signing-key-file=ca.key --service-account-issuer=https://127.0.0.1
                --disable-admission-plugins=ServiceAccount {own}"""
            line = ["env", "MECHI_ACCEPT_UNENFORCED=true", program, *flags.split()]
            processes.append(stack.enter_context(Process(line, home / f"{name}.log", cwd=home)))
            connection = http.client.HTTPSConnection("127.0.0.1", port, context=tls, timeout=WAIT_SECONDS)
            servers.append(Server(connection, store, name == "real"))
        for process, server in zip(processes, servers, strict=True):
            process.until("the API server starts", server.is_ready)
        yield servers


@dataclass
class Sample:
    collection: str
    object: Any

    def stored_copy(self, server: Server) -> Any:
        code, stored = server("POST", self.collection, self.object)
        assert code == 201, stored
        return stored

    def send(self, server: Server, mutation: Mutation, stored: Any) -> Answer:
        """Creates the mutated object, or with `stored` updates that."""
        name = self.object["metadata"]["name"]
        if self.object["kind"] != "Service":
            if stored:
                return server("PUT", f"{self.collection}/{name}?dryRun=All", mutation.applied_to(stored))
            fresh = self.object | {"metadata": self.object["metadata"] | {"name": f"{name}-new"}}
            return server("POST", f"{self.collection}?dryRun=All", mutation.applied_to(fresh))
        # A dry run of Kubernetes does not check the ranges of addresses and ports.
        if stored:
            answer = server("PUT", f"{self.collection}/{name}", mutation.applied_to(self.stored_copy(server)))
        else:
            answer = server("POST", self.collection, mutation.applied_to(self.object))
        self.remove(server, answer[1]["metadata"].get("name", name))
        return answer

    def remove(self, server: Server, name: str) -> None:
        code, left = server("DELETE", f"{self.collection}/{name}")
        if code == 200 and left["metadata"].pop("finalizers", None):
            assert server("PUT", f"{self.collection}/{name}", left)[0] == 200


def read_samples() -> list[Sample]:
    # JSON has no aliases, so no two fields are the same Python object.
    kinds, samples = json.loads(json.dumps(yaml.safe_load(SAMPLES.read_text()))), []
    del kinds["parts"]
    for heading, objects in kinds.items():
        version, plural, kind = heading.split()
        scope = "" if CLUSTER_WIDE.fullmatch(kind) else "namespaces/default/"
        for one in objects:
            metadata = {"name": f"sample-{len(samples)}"} | one.get("metadata", {})
            one |= {"apiVersion": version, "kind": kind, "metadata": metadata}
            samples.append(Sample(f"/{'api' if version == 'v1' else 'apis'}/{version}/{scope}{plural}", one))
    return samples


def comparable(stored: Any) -> dict[str, Any]:
    """The fields of an object by their paths. Names, addresses and ports that a server chose are masked."""
    uid, metadata = (
        stored["metadata"]["uid"],
        {name: part for name, part in stored["metadata"].items() if name not in OWN},
    )
    text = json.dumps(stored | {"metadata": metadata}).replace(uid, "UID").replace(uid.upper(), "UID")
    if stored["metadata"]["name"].startswith(stored["metadata"].get("generateName", " ")[:58]):
        text = text.replace(json.dumps(stored["metadata"]["name"]), '"NAME"')
    if stored["kind"] == "Service":
        text = re.sub(r'10\.0\.0\.\d+|(?<=odePort": )\d+', "0", text)
    if stored["kind"] == "CSINode":
        # 1.34 has no such field.
        text = text.replace(', "status": {}', "")
    given = json.loads(text, object_pairs_hook=lambda pairs: {name: one for name, one in pairs if one is not None})
    leaves = ((path, value) for path, value in parts(given) if not (value and type(value) in (dict, list)))
    # Mechi's scheduler, and not its API server, reports a pod's scheduling gates in a condition.
    # Kubernetes records the hash of a requester's own certificate.
    masked = [("status", "conditions"), ("spec", "extra")]
    kept = ((path, value) for path, value in leaves if not OWN & {*path} and path[:2] not in masked)
    return {".".join(map(str, path)): value for path, value in kept if value is not None}


def causes(status: Any) -> set[str]:
    return {f"{cause.get('field')} {cause.get('reason')}" for cause in status.get("details", {}).get("causes", [])}


def compare(real: Answer, mechi: Answer) -> tuple[str, str]:
    """The class of a difference, and its details."""
    assert mechi[0] < 500, mechi
    match real[0] < 300, mechi[0] < 300:
        case True, False:
            return "refused by Mechi alone", mechi[1]["message"]
        case False, True:
            return "refused by Kubernetes alone", real[1]["message"]
        case True, True:
            one, other = comparable(real[1]), comparable(mechi[1])
            differing = {path: (one.get(path), other.get(path)) for path in sorted(one | other)}
            differing = {path: pair for path, pair in differing.items() if pair[0] != pair[1]}
            if differing.keys() == {"status.qosClass"} and real[1]["spec"].get("resources") == {}:
                return "another QoS class for an empty spec.resources", str(differing)
            return ("stored differently", str(differing)) if differing else ("accepted by both", "")
    if real[0] == mechi[0] and (real[0] != 422 or causes(real[1]) & causes(mechi[1])):
        return "refused by both", ""
    return "refused by both, with other causes", f"{real[0]} {causes(real[1])}, {mechi[0]} {causes(mechi[1])}"


def assert_du_counts_each_resource(server: Server) -> None:
    """It is part of the test below, since a kube-apiserver takes long to start."""
    tree = json.loads(mechictl(server.store, "du", "-w", "json"))
    rows = {row["name"]: row for row in tree["children"][0]["children"]}
    for group, resource in [("api/v1", "namespaces"), ("api/v1", "pods"), ("apis/apps/v1", "deployments")]:
        row = rows[f"/registry/{resource}/"]
        assert row["keys"] == len(server("GET", f"/{group}/{resource}")[1]["items"]) and row["live_bytes"] > 0


def assert_samples_cover_what_nodes_read(server: Server, samples: list[Sample]) -> None:
    for role in ["system:node", "system:node-proxier"]:
        rules = server("GET", f"/apis/rbac.authorization.k8s.io/v1/clusterroles/{role}")[1]["rules"]
        reading = [rule for rule in rules if {"get", "list"} & {*rule["verbs"]}]
        read = {name.split("/")[0] for rule in reading for name in rule["resources"]}
        assert "services" in read and read <= {sample.collection.split("/")[-1] for sample in samples}


@pytest.mark.skipif(not KUBE_APISERVER.exists(), reason="needs kube-apiserver (tests/oracles.sh with micromamba)")
def test_mutated_objects_get_the_verdicts_and_the_defaults_of_kubernetes(tmp_path: Path) -> None:
    samples, choices, counts = read_samples(), random.Random(SEED), Counter[str]()
    mutator, groups = Mutator([sample.object for sample in samples]), []
    with both_servers(tmp_path) as servers:
        for sample in samples:
            stored = [sample.stored_copy(server) for server in servers]
            assert comparable(stored[0]) == comparable(stored[1])
            if sample.object["kind"] == "Service":
                for server in servers:
                    sample.remove(server, sample.object["metadata"]["name"])
            stored[0].get("spec", {}).pop("extra", None)
            writable = {name: part for name, part in stored[0].items() if name != "status"}
            writable["metadata"] = {name: part for name, part in writable["metadata"].items() if name not in OWN}
            for original, olds in [(sample.object, [None, None]), (writable, stored)]:
                mutations = [one for one in mutator.of(original) if one.path[0] not in ("apiVersion", "kind")]
                groups.append([(sample, mutation, olds) for mutation in mutations])
        assert_du_counts_each_resource(servers[0])
        assert_samples_cover_what_nodes_read(servers[1], samples)
        # Small objects are not drowned by large ones, and updates not by creations.
        keyed = [(choices.random() * len(group) ** 0.5, case) for group in groups for case in group]
        for _, (sample, mutation, olds) in sorted(keyed, key=lambda pair: pair[0])[:COUNT]:
            answers = [sample.send(server, mutation, old) for server, old in zip(servers, olds, strict=True)]
            verdict, details = compare(*answers)
            counts[verdict] += 1
            if details:
                case = f"{sample.object['kind']} {'update' if olds[0] else 'creation'}"
                print(f"{verdict}: {case}: {'.'.join(map(str, mutation.path))}: {mutation.name}: {details[:400]}")
    print(f"seed {SEED}, {counts.total()} of {len(keyed)} mutations: {dict(counts.most_common())}")
    assert counts.total() == min(COUNT, len(keyed))
    assert min(counts["accepted by both"], counts["refused by both"]) > counts.total() / 4
    assert (counts["refused by Mechi alone"], counts["stored differently"]) == (0, 0)
    factor = 1 if (SEED, COUNT) == (USUAL_SEED, USUAL_COUNT) else MARGIN * counts.total() / USUAL_COUNT
    for verdict, known in KNOWN.items():
        assert counts[verdict] <= known * factor, verdict
