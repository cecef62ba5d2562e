"""A real kube-apiserver and kube-controller-manager on one member."""

import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from conftest import ORACLES, WAIT_SECONDS, Process, eventually, reserve_port, running

KUBERNETES = ORACLES / "kube-apiserver-1.34.3"

needs_kubernetes = pytest.mark.skipif(not KUBERNETES.exists(), reason="needs Kubernetes (tests/oracles.sh, micromamba)")


@dataclass
class Cluster:
    home: Path
    store: int
    port: int
    programs: list[Process]

    def attempt(self, line: str, given: Any = None, shows_errors: bool = False) -> subprocess.CompletedProcess[str]:
        words = [ORACLES / "kubectl-1.37/kubectl", "--kubeconfig=kubeconfig", "--cache-dir=cache", *line.split()]
        options = {"input": json.dumps(given), "stdout": subprocess.PIPE, "text": True, "timeout": WAIT_SECONDS}
        return subprocess.run(words, cwd=self.home, stderr=subprocess.STDOUT if shows_errors else None, **options)

    def kubectl(self, line: str) -> str:
        ran = self.attempt(line)
        ran.check_returncode()
        return ran.stdout

    def restart(self) -> None:
        """Restarts the API server, and then the controllers, whose caches would otherwise lag for half a minute."""
        for old in self.programs:
            old.stop(signal.SIGKILL)
        for number, old in enumerate(self.programs):
            self.programs[number] = Process(old.args, old.log, cwd=self.home)
            self.programs[0].until("the API server is ready again", lambda: self.exists("--raw /readyz"))

    def collect_garbage(self) -> None:
        """Returns once the garbage collector has deleted an object that came after all others."""
        owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "none", "uid": "none"}
        self.create("v1", "ConfigMap", {"name": "garbage", "namespace": "default", "ownerReferences": [owner]})
        eventually("garbage is collected", lambda: "garbage" not in self.kubectl("get cm -n default -o name"))

    def exists(self, name: str) -> bool:
        return self.attempt(f"get {name}").returncode == 0

    def create(self, version: str, kind: str, metadata: Any, **fields: Any) -> Any:
        given = {"apiVersion": version, "kind": kind, "metadata": metadata} | fields
        return json.loads(eventually(f"a {kind} is created", lambda: self.attempt("create -f - -o json", given).stdout))


@contextmanager
def control_plane(
    home: Path, store_flags: str, elects: bool = False, controllers: str = "*", api_flags: str = ""
) -> Iterator[Cluster]:
    """It has the custom resource Widget. Both programs must still run at the end."""
    port = reserve_port()
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    script = f"""{new} -subj /CN=ca -keyout ca.key -out ca.crt -addext keyUsage=critical,keyCertSign,cRLSign &&
        {new} -subj /O=system:masters/CN=admin -keyout apiserver.key -out apiserver.crt -CA ca.crt -CAkey ca.key \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"""
    subprocess.run(script, shell=True, cwd=home, check=True, capture_output=True)
    config = {
        "clusters": [
            {"name": "c", "cluster": {"server": f"https://127.0.0.1:{port}", "certificate-authority": "ca.crt"}}
        ],
        "users": [{"name": "u", "user": {"client-certificate": "apiserver.crt", "client-key": "apiserver.key"}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "c",
    }
    (home / "kubeconfig").write_text(json.dumps(config))
    with ExitStack() as stack:
        cluster = Cluster(home, stack.enter_context(running(home, *store_flags.split())), port, [])

        def start(name: str, flags: str) -> None:
            line = [KUBERNETES / name, *flags.split()]
            cluster.programs.append(stack.enter_context(Process(line, home / f"{name}.log", cwd=home)))

        start(
            "kube-apiserver",
            f"""--etcd-servers=http://127.0.0.1:{cluster.store} --bind-address=127.0.0.1 --secure-port={port}
            --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --cert-dir=. --client-ca-file=ca.crt
            --authorization-mode=RBAC --service-cluster-ip-range=10.0.0.0/24 --service-account-key-file=ca.crt
            --service-account-signing-key-file=ca.key --service-account-issuer=https://127.0.0.1 {api_flags}""",
        )
        # A test may have restarted them.
        stack.callback(lambda: [program.stop(signal.SIGKILL) for program in cluster.programs])
        cluster.programs[0].until("the API server starts", lambda: cluster.exists("ns/default"))
        # kube-controller-manager exits if it has to wait for this for 10 s.
        cluster.programs[0].until("the API server is healthy", lambda: cluster.exists("--raw /healthz"))
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        spec = {"group": "example.com", "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"}}
        spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        cluster.create(
            "apiextensions.k8s.io/v1", "CustomResourceDefinition", {"name": "widgets.example.com"}, spec=spec
        )
        start(
            "kube-controller-manager",
            f"""--kubeconfig=kubeconfig --secure-port=0 --leader-elect={elects} --root-ca-file=ca.crt
            --controllers={controllers}
            --service-account-private-key-file=ca.key --kube-api-qps=500 --kube-api-burst=500""",
        )
        yield cluster
        assert [program.poll() for program in cluster.programs] == [None, None]
