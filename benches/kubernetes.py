"""Compares stores through a real kube-apiserver: consistent lists, creates, and the delay of watch events.

python3 benches/kubernetes.py KUBE_APISERVER target/release/mechi ETCD [--members 3] [--rounds 3] [--periodic]

It needs Python and openssl. The stores take turns, and each figure is the median of the rounds.
"""

import argparse
import http.client
import json
import re
import socket
import ssl
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from apiserver import cpu_ms

MAPS, SECRETS = "/api/v1/namespaces/default/configmaps", "/api/v1/secrets"
CREATES, LISTS, START_SECONDS, SETTLE_SECONDS = 1_000, 100, 120, 3
PERIOD_SECONDS = 8
PERIODS = 3
PUTS_PER_SECOND = 100


class Api:
    def __init__(self, port: int, authority: Path, store: str = "") -> None:
        self.port, self.authority = port, authority
        # The address of the store's first member.
        self.store = store
        tls = ssl.create_default_context(cafile=authority)
        self.connection = http.client.HTTPSConnection("127.0.0.1", port, context=tls, timeout=START_SECONDS)

    def other(self) -> Api:
        return Api(self.port, self.authority, self.store)

    def __call__(self, path: str, body: Any = None) -> http.client.HTTPResponse:
        headers = {"Authorization": "Bearer admin", "Content-Type": "application/json"}
        self.connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
        response = self.connection.getresponse()
        if response.status >= 300:
            raise OSError(f"{path}: {response.read().decode()}")
        return response

    def create(self) -> None:
        self(MAPS, {"metadata": {"generateName": "m"}, "data": {"value": "x" * 1_000}}).read()

    def read_waits(self) -> tuple[float, float]:
        """The sum and the number of the waits of lists of Secrets."""
        text = self("/metrics").read().decode()
        total, count = re.findall(r'watch_cache_read_wait_seconds_(?:sum|count){[^}]*"secrets"[^}]*} (\S+)', text)
        return float(total), float(count)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def control_plane(apiserver: Path, store: Path, members: int) -> Iterator[tuple[Api, list[int]]]:
    """Also yields the process ids of the API server and then of the members."""
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:

        def start(program: Path, flags: str) -> int:
            child = subprocess.Popen([program.resolve(), *flags.split()], cwd=home, stderr=subprocess.DEVNULL)
            stack.enter_context(child)
            stack.callback(child.kill)
            return child.pid

        key = "-newkey rsa:2048 -nodes -keyout api.key -out api.crt -subj /CN=api -addext subjectAltName=IP:127.0.0.1"
        subprocess.run(f"openssl req -x509 {key}".split(), cwd=home, check=True, capture_output=True)
        Path(home, "tokens").write_text("admin,admin,1,system:masters\n")
        urls = {f"m{n}": [f"http://127.0.0.1:{free_port()}" for _ in range(2)] for n in range(members)}
        cluster, port = ",".join(f"{name}={peer}" for name, (_, peer) in urls.items()), free_port()
        member = """--name={0} --initial-cluster={1} --listen-client-urls={2} --advertise-client-urls={2}
            --listen-peer-urls={3} --initial-advertise-peer-urls={3}"""
        ids = [start(store, member.format(name, cluster, *own)) for name, own in urls.items()]
        flags = f"""--etcd-servers={",".join(client for client, _ in urls.values())} --secure-port={port}
            --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
            --tls-cert-file=api.crt --tls-private-key-file=api.key --token-auth-file=tokens
            --service-account-key-file=api.key --service-account-signing-key-file=api.key
            --service-account-issuer=https://127.0.0.1 --service-cluster-ip-range=10.0.0.0/24"""
        ids.insert(0, start(apiserver, flags))
        for _ in range(2 * START_SECONDS):
            with suppress(OSError):
                Api(port, Path(home, "api.crt"))("/readyz")
                break
            time.sleep(0.5)
        time.sleep(SETTLE_SECONDS)
        yield Api(port, Path(home, "api.crt"), urls["m0"][0].removeprefix("http://")), ids


def measure_creates(api: Api, ids: list[int]) -> dict[str, float]:
    """One client creates, and another watches. No reader waits."""
    version = json.load(api(MAPS))["metadata"]["resourceVersion"]
    watch = api.other()(f"{MAPS}?watch=true&resourceVersion={version}")
    began, ended, seen = list[float](), list[float](), list[float]()
    watcher = threading.Thread(target=lambda: seen.extend(time.monotonic() for _ in range(CREATES) if watch.readline()))
    watcher.start()
    before = [cpu_ms(one) for one in ids]
    for _ in range(CREATES):
        began.append(time.monotonic())
        api.create()
        ended.append(time.monotonic())
    own, *members = [(cpu_ms(one) - was) / CREATES for one, was in zip(ids, before, strict=True)]
    watcher.join()

    def since_begin(times: list[float]) -> float:
        return 1e3 * statistics.median(end - begin for begin, end in zip(began, times, strict=True))

    return {
        "create, median ms": since_begin(ended),
        "from a create to its watch event, median ms": since_begin(seen),
        "CPU of the API server per create, ms": own,
        "CPU of all members per create, ms": sum(members),
    }


def measure_lists(api: Api) -> dict[str, float]:
    """A list every 10 ms, while another resource gets an object every 5 ms."""
    is_over, writer, times = threading.Event(), api.other(), []

    def write() -> None:
        while not is_over.wait(0.005):
            writer.create()

    api(SECRETS).read()
    thread, before = threading.Thread(target=write), api.read_waits()
    thread.start()
    try:
        for _ in range(LISTS):
            time.sleep(0.01)
            began = time.monotonic()
            api(SECRETS).read()
            times.append(time.monotonic() - began)
    finally:
        is_over.set()
        thread.join()
    after = api.read_waits()
    return {
        "consistent list, median ms": 1e3 * statistics.median(times),
        "its wait for the watch cache, mean ms": 1e3 * (after[0] - before[0]) / (after[1] - before[1]),
    }


def cached_resources(api: Api) -> list[str]:
    """The paths of all resources that have a watch cache."""
    groups = [f"/apis/{group['preferredVersion']['groupVersion']}" for group in json.load(api("/apis"))["groups"]]
    return [
        f"{group}/{resource['name']}"
        for group in ["/api/v1", *groups]
        for resource in json.load(api(group))["resources"]
        if "watch" in resource["verbs"] and resource["name"] != "events"
    ]


def measure_periodic_lists(api: Api, ids: list[int]) -> dict[str, float]:
    """Lists each resource once in a period, while another client of the store advances its revision."""
    paths = cached_resources(api)
    store = http.client.HTTPConnection(api.store, timeout=START_SECONDS)
    start = time.monotonic()

    def write() -> None:
        for n in range((1 + PERIODS) * PERIOD_SECONDS * PUTS_PER_SECOND):
            time.sleep(max(0, start + n / PUTS_PER_SECOND - time.monotonic()))
            store.request("POST", "/v3/kv/put", json.dumps({"key": "eA=="}))
            if "header" not in json.load(store.getresponse()):
                raise OSError("a put has failed")

    def list_all(period: int) -> list[float]:
        times = []
        for n, path in enumerate(paths):
            began = time.monotonic()
            api(f"{path}?labelSelector=absent").read()
            times.append(time.monotonic() - began)
            time.sleep(max(0, start + (period + (n + 1) / len(paths)) * PERIOD_SECONDS - time.monotonic()))
        return times

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        # The first period warms up.
        list_all(0)
        before = [cpu_ms(one) for one in ids]
        times = [took for period in range(PERIODS) for took in list_all(1 + period)]
        own, *members = [(cpu_ms(one) - was) / PERIODS / PERIOD_SECONDS for one, was in zip(ids, before, strict=True)]
        writer.result()

    return {
        "CPU of the API server with periodic lists, ms/s": own,
        "CPU of all members with periodic lists, ms/s": sum(members),
        "periodic list, median ms": 1e3 * statistics.median(times),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("apiserver", type=Path)
    parser.add_argument("stores", type=Path, nargs="+")
    parser.add_argument("--members", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--periodic", action="store_true", help="measure the cost of periodic lists instead")
    arguments = parser.parse_args()
    results: dict[Path, list[dict[str, float]]] = {store: [] for store in arguments.stores}
    for store in arguments.stores * arguments.rounds:
        with control_plane(arguments.apiserver, store, arguments.members) as (api, ids):
            if arguments.periodic:
                results[store].append(measure_periodic_lists(api, ids))
            else:
                results[store].append(measure_creates(api, ids) | measure_lists(api))
    print("| |", *(f"{store} |" for store in results), "\n| --- |" + " ---: |" * len(results))
    for name in results[arguments.stores[0]][0]:
        print(f"| {name} |", *(f"{statistics.median(it[name] for it in own):.2f} |" for own in results.values()))


if __name__ == "__main__":
    main()
