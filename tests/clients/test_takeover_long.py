"""Mechi takes over etcd under Kubernetes' control plane, and under Patroni. `-s` shows the pauses.

Only `./test --long` runs it.
"""

import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import requests

from conftest import ORACLES, WAIT_SECONDS, Process, Secured, eventually, reserve_port
from etcd_cluster import etcd_cluster, issue
from test_patroni import ask, patroni

VERSIONS = pytest.mark.parametrize("version", ["3.5.1", "3.7.5"])
MAPS = "/api/v1/namespaces/default/configmaps"
LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"


@contextmanager
def writing(what: str, write: Callable[[int], object]) -> Iterator[tuple[list[float], Callable[[str], None]]]:
    """Repeats write 0, 1, … until each succeeds. Yields the times of success, and a function that waits for more."""
    times, is_over, shown = [], threading.Event(), [0]

    def run() -> None:
        while not is_over.wait(0.05):
            if write(len(times)):
                times.append(time.monotonic())

    def progress(phase: str) -> None:
        wanted = len(times) + 20
        eventually(f"{what} writes after {phase}", lambda: len(times) > wanted)
        pause = max(times[n + 1] - times[n] for n in range(shown[-1], wanted))
        shown.append(wanted)
        print(f"\n{what}, {phase}: writes paused for {pause:.2f} s", end="")

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield times, progress
    finally:
        is_over.set()
        thread.join()


@pytest.mark.parametrize(("version", "kubernetes"), [("3.5.1", "1.23.6"), ("3.5.1", "1.34.3"), ("3.7.5", "1.34.3")])
def test_kubernetes_keeps_its_objects_its_watch_and_its_leader(version: str, kubernetes: str, tmp_path: Path) -> None:
    port = reserve_port()
    server = f"https://127.0.0.1:{port}"
    tls = {"verify": str(tmp_path / "ca.crt"), "cert": (tmp_path / "admin.crt", tmp_path / "admin.key")}

    def api(path: str, body: object = None, timeout: int = 2) -> dict:
        with suppress(requests.RequestException):
            return requests.request("POST" if body else "GET", server + path, json=body, timeout=timeout, **tls).json()
        return {}

    def create(path: str, name: str, **fields: object) -> bool:
        response = api(path, {"metadata": {"name": name, "labels": {"test": "yes"}}} | fields)
        return "uid" in response.get("metadata", {}) or response.get("reason") == "AlreadyExists"

    def deploy(name: str) -> None:
        pod = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "none"}]}}
        spec = {"replicas": 2, "selector": {"matchLabels": {"app": name}}, "template": pod}
        eventually("a deployment", lambda: create("/apis/apps/v1/namespaces/default/deployments", name, spec=spec))
        pods = f"/api/v1/namespaces/default/pods?labelSelector=app={name}"
        eventually("its pods", lambda: len(api(pods).get("items", [])) == 2)

    issue(tmp_path, "ca", "/CN=ca")
    issue(tmp_path, "admin", "/O=system:masters/CN=admin")
    config = {
        "clusters": [{"name": "c", "cluster": {"server": server, "certificate-authority": "ca.crt"}}],
        "users": [{"name": "u", "user": {"client-certificate": "admin.crt", "client-key": "admin.key"}}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "x",
    }
    (tmp_path / "kubeconfig").write_text(json.dumps(config))
    with etcd_cluster(tmp_path, version, has_users=False) as cluster, ExitStack() as stack:

        def start(program: str, flags: str) -> Process:
            line = [ORACLES / f"kube-apiserver-{kubernetes}" / program, *flags.split()]
            return stack.enter_context(Process(line, tmp_path / f"{program}.log", cwd=tmp_path))

        flags = f"""--etcd-servers={cluster.endpoints} --etcd-cafile=ca.crt --etcd-certfile=root.crt
            --etcd-keyfile=root.key --bind-address=127.0.0.1 --secure-port={port} --advertise-address=127.0.0.1
            --tls-cert-file=server.crt --tls-private-key-file=server.key --client-ca-file=ca.crt
            --service-cluster-ip-range=10.0.0.0/24 --service-account-key-file=ca.crt --endpoint-reconciler-type=none
            --service-account-signing-key-file=ca.key --service-account-issuer={server}"""
        processes = [start("kube-apiserver", flags)]
        processes[0].until("the API server starts", lambda: api("/api/v1/namespaces/default").get("spec"))
        flags = "--kubeconfig=kubeconfig --secure-port=0 --controllers=deployment,replicaset,serviceaccount,namespace"
        processes.append(start("kube-controller-manager", flags))
        deploy("first")
        leader = eventually("a leader", lambda: api(LEASE).get("spec"))
        query = f"?labelSelector=test&watch=true&resourceVersion={api(MAPS, timeout=60)['metadata']['resourceVersion']}"
        watch = stack.enter_context(requests.get(server + MAPS + query, stream=True, timeout=WAIT_SECONDS, **tls))
        added = []

        def read_watch() -> None:
            # In the end the API server is killed. An earlier break shows as missing events.
            with suppress(Exception):
                added.extend(map(json.loads, watch.iter_lines(None)))

        reader = threading.Thread(target=read_watch, daemon=True)
        reader.start()
        with writing(f"kube-apiserver on etcd {version}", lambda n: create(MAPS, f"m{n}")) as (times, progress):
            last_etcd = cluster.take_over(progress)
        deploy("second")
        names = [f"m{n}" for n in range(len(times))]
        eventually("the watch has all events", lambda: len(added) >= len(names) or not reader.is_alive())
        seen = [(event["type"], event["object"]["metadata"]["name"]) for event in added[: len(names)]]
        assert seen == [("ADDED", name) for name in names[: len(seen)]]
        if len(seen) < len(names):
            # The manual's exception: in a slow switch, the last etcd ends the watches that require a leader.
            assert "etcdserver: no leader" in processes[0].logged()
            assert any("raft.node" in line and "lost leader" in line for line in last_etcd.logged().splitlines())
            assert {item["metadata"]["name"] for item in api(MAPS, timeout=60)["items"]} >= set(names)
        stored = cluster.mechictl("get --prefix --keys-only /registry/configmaps/default/").stdout.split()
        assert {key.rsplit("/")[-1] for key in stored} >= set(names)
        renewed = api(LEASE, timeout=60)["spec"]["renewTime"]
        eventually("the leader goes on", lambda: api(LEASE).get("spec", {}).get("renewTime", "") > renewed)
        assert api(LEASE, timeout=60)["spec"] | {"renewTime": ""} == leader | {"renewTime": ""}
        assert [process.poll() for process in processes] == [None, None]
        # Closing the watch would wait for its reader.
        processes[0].kill()


@VERSIONS
def test_patroni_keeps_its_primary(version: str, tmp_path: Path) -> None:
    with etcd_cluster(tmp_path, version) as cluster, ExitStack() as stack:
        ports = [ports[0] for ports in cluster.ports.values()]
        store = Secured(ports[0], *(str(tmp_path / name) for name in ["ca.crt", "client.crt", "client.key"]))
        first = stack.enter_context(patroni("first", tmp_path, store, *ports[1:]))
        eventually("the first one leads", lambda: ask(first, "SELECT 1; CREATE TABLE t AS SELECT 0 AS n"))
        second = stack.enter_context(patroni("second", tmp_path, store, *ports[1:]))
        eventually("the second one follows", lambda: ask(second, "SELECT pg_is_in_recovery() FROM t"))

        def key(name: str) -> dict:
            return json.loads(cluster.mechictl(f"get /app/db/{name} -w json").stdout or "{}").get("kvs", [{}])[0]

        def identity() -> tuple[object, ...]:
            started = "SELECT (pg_postmaster_start_time(), pg_is_in_recovery())::text"
            return key("leader"), ask(first, started), ask(second, started)

        def patronictl(command: str) -> None:
            program = [sys.executable, "-c", "from patroni.ctl import ctl; ctl()"]
            line = [*program, "--config-file=first.yml", command, "--wait"]
            subprocess.run(line, cwd=tmp_path, check=True, timeout=WAIT_SECONDS)

        before = identity()
        assert all(before)
        update = "UPDATE t SET n = n + 1 RETURNING n"
        with writing(f"PostgreSQL on etcd {version}", lambda _: ask(first, update)) as (times, progress):
            # As in the manual: an etcd that is stopping can answer with an error on which Patroni demotes its primary.
            patronictl("pause")
            cluster.take_over(progress)
            patronictl("resume")
            # The primary reports its position in each round. A failover would have come within the lease's 20 s.
            for _ in range(25):
                old = key("status")
                eventually("Patroni writes", lambda old=old: key("status") != old)
        assert identity() == before
        eventually("the replica has all writes", lambda: ask(second, "SELECT n FROM t") == len(times))
