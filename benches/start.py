"""Measures the start of `mechi-control up`, and of a real kube-apiserver with etcd. Needs only Python.

python3 benches/start.py target/dist/mechi-control --kube-apiserver PATH --etcd PATH
"""

import argparse
import base64
import http.client
import json
import os
import secrets
import socket
import ssl
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

START_SECONDS_MAX = 120
NODES = PODS = 100
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
LABELS = {"app": "web"}
TEMPLATE = {"metadata": {"labels": LABELS}, "spec": {"containers": [{"name": "web", "image": "web"}]}}
SPEC = {"replicas": PODS, "selector": {"matchLabels": LABELS}, "template": TEMPLATE}
DEPLOYMENT = {"metadata": {"name": "web"}, "spec": SPEC}


@dataclass
class Api:
    port: int
    token: str
    tls: ssl.SSLContext

    def __call__(self, path: str, body: Any = None) -> Any:
        """The answer; None if the server does not listen or refuses."""
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls, timeout=START_SECONDS_MAX)
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        try:
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            answer = connection.getresponse()
            return json.load(answer) if answer.status < 300 else None
        except OSError:
            return None
        finally:
            connection.close()


@dataclass
class Start:
    seconds: float
    peak_mb: float


def wait_for(what: str, has_come: Callable[[], Any]) -> None:
    deadline = time.monotonic() + START_SECONDS_MAX
    while not has_come():
        if time.monotonic() > deadline:
            raise SystemExit(f"no {what} after {START_SECONDS_MAX} s")
        time.sleep(0.01)


@contextmanager
def running(*line: str | Path) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as child:
        try:
            yield child
        finally:
            child.terminate()


def peak_mb(child: subprocess.Popen[str]) -> float:
    return int(Path(f"/proc/{child.pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e6


def free_ports(count: int) -> list[int]:
    with ExitStack() as held:
        return [held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def is_ready(node: Any) -> bool:
    return any((one["type"], one["status"]) == ("Ready", "True") for one in node["status"]["conditions"])


def connect(child: subprocess.Popen[str]) -> Api:
    config = json.loads(Path(child.stdout.readline().strip() if child.stdout else "").read_text())
    cluster = config["clusters"][0]["cluster"]
    tls = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    return Api(urlsplit(cluster["server"]).port, config["users"][0]["user"]["token"], tls)


def mechi(program: Path, nodes: int) -> Start:
    began = time.monotonic()
    with running(program, "up", f"--nodes={nodes}") as child:
        api = connect(child)
        wait_for("default namespace", lambda: api("/api/v1/namespaces/default"))
        if nodes:
            wait_for("ready nodes", lambda: sum(map(is_ready, api("/api/v1/nodes")["items"])) == nodes)
            wait_for("Deployment", lambda: api(DEPLOYMENTS, DEPLOYMENT))
            wait_for("available pods", lambda: api(f"{DEPLOYMENTS}/web")["status"].get("availableReplicas") == PODS)
        return Start(time.monotonic() - began, peak_mb(child))


def large_cpu_seconds(program: Path) -> float:
    """The CPU time of `up`, from its start until a Deployment of 5,000 pods is available on 500 nodes."""
    with running(program, "up", "--nodes=500") as child:
        api = connect(child)
        api(DEPLOYMENTS, {"metadata": {"name": "web"}, "spec": SPEC | {"replicas": 5000}})

        def is_available() -> bool:
            # Each request costs the server a handshake.
            time.sleep(0.2)
            return bool(api(f"{DEPLOYMENTS}/web")["status"].get("availableReplicas") == 5000)

        wait_for("available pods", is_available)
        ticks = Path(f"/proc/{child.pid}/stat").read_text().rsplit(")", 1)[1].split()[11:13]
        return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def kubernetes(apiserver: Path, etcd: Path) -> Start:
    """Starts both programs as envtest does: without controllers, and with etcd's fsyncs off."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as programs:
        key, certificate, tokens = (Path(folder, name) for name in ("key", "certificate", "tokens"))
        request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=start -addext subjectAltName=IP:127.0.0.1".split()
        subprocess.run(["openssl", *request, "-keyout", key, "-out", certificate], check=True, capture_output=True)
        token, (client, peer, port) = secrets.token_hex(), free_ports(3)
        tokens.write_text(f"{token},admin,1,system:masters\n")
        api, store = Api(port, token, ssl.create_default_context(cafile=certificate)), f"http://127.0.0.1:{client}"
        etcd_flags = f"""--data-dir={folder}/etcd --listen-client-urls={store} --advertise-client-urls={store}
            --listen-peer-urls=http://127.0.0.1:{peer} --unsafe-no-fsync"""
        flags = f"""--etcd-servers={store} --bind-address=127.0.0.1 --secure-port={port} --token-auth-file={tokens}
            --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --authorization-mode=RBAC
            --tls-cert-file={certificate} --tls-private-key-file={key} --service-cluster-ip-range=10.0.0.0/24
            --service-account-key-file={certificate} --service-account-signing-key-file={key}
            --service-account-issuer=https://127.0.0.1"""

        def etcd_listens() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", client)) == 0

        began = time.monotonic()
        children = [programs.enter_context(running(etcd, *etcd_flags.split()))]
        wait_for("etcd", etcd_listens)
        children.append(programs.enter_context(running(apiserver, *flags.split())))
        wait_for("default namespace", lambda: api("/api/v1/namespaces/default"))
        return Start(time.monotonic() - began, sum(map(peak_mb, children)))


def spread(values: list[float], digits: int) -> str:
    return f"{statistics.median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("control", type=Path, help="the program mechi-control")
    parser.add_argument("--kube-apiserver", type=Path, help="also measure this program; needs --etcd and openssl")
    parser.add_argument("--etcd", type=Path)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--large", action="store_true", help="also measure the CPU for 5,000 pods on 500 nodes")
    options = parser.parse_args()
    if bool(options.kube_apiserver) != bool(options.etcd) or options.rounds < 1:
        parser.error("give both --kube-apiserver and --etcd or neither, and at least one round")
    cases = {
        "`up --nodes 0`, to the first answer": partial(mechi, options.control, 0),
        f"`up --nodes {NODES}`, to {PODS} available pods": partial(mechi, options.control, NODES),
    }
    if options.etcd:
        real = partial(kubernetes, options.kube_apiserver, options.etcd)
        cases["kube-apiserver with etcd, to the first answer"] = real
    rounds = [[measure() for measure in cases.values()] for _ in range(options.rounds)]
    print("| start | seconds | peak memory, MB |\n| --- | --- | --- |")
    for name, starts in zip(cases, zip(*rounds, strict=True), strict=True):
        seconds, peaks = [start.seconds for start in starts], [start.peak_mb for start in starts]
        print(f"| {name} | {spread(seconds, 2)} | {spread(peaks, 0)} |")
    if options.large:
        cpu = [large_cpu_seconds(options.control) for _ in range(options.rounds)]
        print(f"\n5,000 pods on 500 nodes: {spread(cpu, 1)} s of CPU")


if __name__ == "__main__":
    main()
