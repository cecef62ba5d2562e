"""Two clients flood custom resources on a store of 256 MiB. Only `./test --long` runs it; `-s` shows the figures."""

import itertools
import json
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import requests
from real import Cluster, control_plane, needs_kubernetes

from conftest import WAIT_SECONDS, eventually, mechictl, scaled

pytestmark = needs_kubernetes

QUOTA_BYTES, SMALL_BYTES = 256 << 20, 40_000
QUOTA = f"--quota-backend-bytes={QUOTA_BYTES}"
SECONDS = scaled(60, 120)


def widget(metadata: dict[str, object], size: int) -> dict[str, object]:
    metadata = metadata | {"namespace": "flood", "finalizers": ["example.com/hold"]}
    return {"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata, "spec": "x" * size}


def session(cluster: Cluster) -> tuple[requests.Session, str]:
    client = requests.Session()
    client.trust_env, client.verify = False, str(cluster.home / "ca.crt")
    client.cert = (str(cluster.home / "apiserver.crt"), str(cluster.home / "apiserver.key"))
    return client, f"https://127.0.0.1:{cluster.port}/apis/example.com/v1/namespaces/flood/widgets"


@contextmanager
def flooding(cluster: Cluster) -> Iterator[Counter[str]]:
    """One client creates objects of 40 KB, and another rewrites one of 500 KiB. Counts their responses."""
    cluster.create("v1", "Namespace", {"name": "flood"})
    eventually("the large object", lambda: cluster.attempt("create -f -", widget({"name": "big"}, 500 << 10)).stdout)
    counts, is_over = Counter[str](), threading.Event()

    def flood(name: str) -> None:
        client, url = session(cluster)
        for n in itertools.takewhile(lambda _: not is_over.wait(0.02), itertools.count()):
            if name == "create":
                response = client.post(url, json=widget({"generateName": "w"}, SMALL_BYTES), timeout=WAIT_SECONDS)
            else:
                patch, media = {"round": f"{n:09}"}, {"Content-Type": "application/merge-patch+json"}
                response = client.patch(f"{url}/big", json=patch, headers=media, timeout=WAIT_SECONDS)
            counts[f"{name} {response.status_code}"] += 1

    threads = [threading.Thread(target=flood, args=[name]) for name in ["create", "rewrite"]]
    for thread in threads:
        thread.start()
    try:
        yield counts
    finally:
        is_over.set()
        for thread in threads:
            thread.join()


def test_without_rules_the_flood_makes_the_whole_cluster_read_only(tmp_path: Path) -> None:
    with control_plane(tmp_path, QUOTA) as cluster, flooding(cluster) as counts:
        began = time.monotonic()
        # A busy machine slows the flood down, so the limit is in bytes.
        while "NOSPACE" not in mechictl(cluster.store, "alarm", "list"):
            assert counts.total() * SMALL_BYTES < 2 * QUOTA_BYTES, f"no alarm after {counts}"
            wanted = counts.total() + 50
            eventually("the flood goes on", lambda wanted=wanted: counts.total() >= wanted)
        print(f"\nNOSPACE after {time.monotonic() - began:.0f} s")
        assert cluster.attempt("create configmap any").returncode != 0


def test_with_the_proposed_rules_the_cluster_works_on_and_the_namespace_can_be_deleted(tmp_path: Path) -> None:
    with control_plane(tmp_path, QUOTA, elects=True) as cluster:

        def leader() -> dict[str, object]:
            lease = cluster.attempt("get lease kube-controller-manager -n kube-system -o json").stdout
            return lease and json.loads(lease)["spec"] | {"renewTime": ""}

        first, peak = eventually("a leader", leader), 0
        print("\n" + mechictl(cluster.store, "quota", "propose", "--apply=enforce"))
        with flooding(cluster) as counts:
            end = time.monotonic() + SECONDS
            for n in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()):
                cluster.kubectl(f"create deployment d{n} --image=none --replicas=3")
                pods = f"get pods -l app=d{n} -o name"
                eventually("its pods", lambda pods=pods: len(cluster.kubectl(pods).split()) == 3)
                status = json.loads(mechictl(cluster.store, "endpoint", "status", "-w", "json"))[0]["Status"]
                peak = max(peak, status["dbSizeInUse"])
                time.sleep(10)

            def reason() -> str | None:
                ran = cluster.attempt("create -f -", widget({"generateName": "w"}, SMALL_BYTES), shows_errors=True)
                return ran.stdout if ran.returncode else None

            said = eventually("kubectl is refused", reason)
            assert "exceeded: /registry/example.com/ has" in said, said
            print(said, mechictl(cluster.store, "quota", "list"), f"{n + 1} Deployments, {peak} bytes at most", counts)

            # The flood goes on meanwhile.
            cluster.kubectl("delete namespace flood --wait=false")
            client, url = session(cluster)

            def is_gone() -> bool:
                only_metadata = {"Accept": "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"}
                for item in client.get(url, headers=only_metadata, timeout=WAIT_SECONDS).json()["items"] or []:
                    if "deletionTimestamp" in item["metadata"]:
                        patch = {"metadata": {"finalizers": None}}
                        media = {"Content-Type": "application/merge-patch+json"}
                        own = f"{url}/{item['metadata']['name']}"
                        client.patch(own, json=patch, headers=media, timeout=WAIT_SECONDS).raise_for_status()
                return not cluster.exists("ns/flood")

            eventually("the namespace is deleted", is_gone)
        assert (mechictl(cluster.store, "alarm", "list"), leader()) == ("", first)
