"""Measures the API server of `mechi-control up --data-dir` with 20,000 custom resources. Needs only Python.

python3 benches/apiserver.py target/release/mechi-control               # CPU of lists with selectors
python3 benches/apiserver.py target/release/mechi-control --minutes 60  # memory and disk under steady changes
"""

import argparse
import base64
import http.client
import itertools
import json
import ssl
import tempfile
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from start import DEPLOYMENT, DEPLOYMENTS, running

OBJECTS, NAMESPACES, LISTS, ROUNDS_PER_SECOND = 20_000, 10, 20, 10
CRDS, GROUP = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "/apis/example.com/v1"
SCHEMA = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
CRD = {
    "group": "example.com",
    "scope": "Namespaced",
    "names": {"plural": "widgets", "kind": "Widget"},
    "versions": [{"name": "v1", "served": True, "storage": True, "schema": SCHEMA}],
}


class Api:
    def __init__(self, kubeconfig: Path) -> None:
        config = json.loads(kubeconfig.read_text())
        cluster, self.token = config["clusters"][0]["cluster"], config["users"][0]["user"]["token"]
        tls = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
        self.connection = http.client.HTTPSConnection("127.0.0.1", urlsplit(cluster["server"]).port, context=tls)

    def __call__(self, method: str, path: str, body: Any = None) -> Any:
        media = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": media}
        self.connection.request(method, path, body and json.dumps(body), headers)
        response = self.connection.getresponse()
        if response.status >= 300:
            raise SystemExit(f"{method} {path}: {response.read().decode()}")
        return json.load(response)


def widgets(n: int) -> str:
    return f"{GROUP}/namespaces/n{n % NAMESPACES}/widgets"


def family(pid: int) -> list[int]:
    """A process, then all that it has started."""
    children = [child for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]
    return [pid, *(one for child in children for one in family(int(child)))]


def cpu_ms(pid: int) -> float:
    return sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e6


def anonymous_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) * 1024 / 1e6


def measure_lists(api: Api, pid: int) -> None:
    print("| list | API server, ms of CPU | store, ms of CPU |\n| --- | ---: | ---: |")
    for what, path in [
        ("by name, in a namespace", f"{widgets(7)}?fieldSelector=metadata.name=w7"),
        ("by name, in all namespaces", f"{GROUP}/widgets?fieldSelector=metadata.name=w7"),
        ("by label, in all namespaces", f"{GROUP}/widgets?labelSelector=app=w7"),
    ]:
        before = [cpu_ms(one) for one in family(pid)]
        if any(len(api("GET", path)["items"]) != 1 for _ in range(LISTS)):
            raise SystemExit(f"{path} does not select one object")
        own, *store = [(cpu_ms(one) - was) / LISTS for one, was in zip(family(pid), before, strict=True)]
        print(f"| {what} | {own:.1f} | {sum(store):.1f} |", flush=True)


def measure_steady(api: Api, pid: int, folder: Path, minutes: int) -> None:
    """Each round changes a custom resource. Each tenth also scales a Deployment, and fills and deletes a namespace."""
    print("\n| minute | revision | API server, MB | store, MB | disk, MB |\n| ---: | ---: | ---: | ---: | ---: |")
    api("POST", DEPLOYMENTS, DEPLOYMENT)
    began, minute = time.monotonic(), 0
    for n in itertools.count():
        changed = api("PATCH", f"{widgets(n)}/w{n % OBJECTS}", {"spec": {"round": n}})
        if n % 10 == 0:
            api("PATCH", f"{DEPLOYMENTS}/web", {"spec": {"replicas": 5 + n // 10 % 5}})
            api("POST", "/api/v1/namespaces", {"metadata": {"name": f"brief-{n}"}})
            api("POST", f"/api/v1/namespaces/brief-{n}/secrets", {"metadata": {"name": "one"}})
            api("DELETE", f"/api/v1/namespaces/brief-{n}")
        if time.monotonic() >= began + 60 * minute:
            own, *store = map(anonymous_mb, family(pid))
            disk = sum(file.stat().st_blocks for file in folder.rglob("*") if file.is_file()) * 512 / 1e6
            revision = changed["metadata"]["resourceVersion"]
            print(f"| {minute} | {revision} | {own:.0f} | {sum(store):.0f} | {disk:.0f} |", flush=True)
            if (minute := minute + 5) > minutes:
                return
        time.sleep(max(0, began + n / ROUNDS_PER_SECOND - time.monotonic()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path)
    parser.add_argument("--minutes", type=int, default=0)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, running(arguments.program, "up", f"--data-dir={folder}") as child:
        api = Api(Path(child.stdout.readline().strip() if child.stdout else ""))
        api("POST", CRDS, {"metadata": {"name": "widgets.example.com"}, "spec": CRD})
        for n in range(NAMESPACES):
            api("POST", "/api/v1/namespaces", {"metadata": {"name": f"n{n}"}})
        spec = {f"field{n}": "a value of some length" for n in range(10)}
        for n in range(OBJECTS):
            api("POST", widgets(n), {"metadata": {"name": f"w{n}", "labels": {"app": f"w{n}"}}, "spec": spec})
        measure_lists(api, child.pid)
        if arguments.minutes:
            measure_steady(api, child.pid, Path(folder), arguments.minutes)


if __name__ == "__main__":
    main()
