"""Undoes the loss of a namespace under a real kube-apiserver and kube-controller-manager, which keep running."""

import itertools
import json
import random
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
import real

from conftest import PROGRAMS, Process, eventually, fixed, mechictl, scaled

KINDS = "deploy,rs,sts,controllerrevisions,jobs,cronjobs,pods,svc,endpoints,endpointslices,cm,secrets,sa,widgets"
KINDS += ",pvc"
POD = {"containers": [{"name": "c", "image": "none"}]}
COMPACTING = threading.Lock()

pytestmark = real.needs_kubernetes


class Cluster(real.Cluster):
    def objects(self, namespace: str) -> dict[str, tuple[str, list[str]]]:
        """The uid and the owners of a namespace and of each object in it."""
        found = {}
        for line in [f"get -n {namespace} {KINDS}", f"get ns --field-selector=metadata.name={namespace}"]:
            for item in json.loads(self.kubectl(f"{line} -o json"))["items"]:
                metadata = item["metadata"]
                owners = [owner["uid"] for owner in metadata.get("ownerReferences", [])]
                found[f"{item['kind']}/{metadata['name']}"] = (metadata["uid"], owners)
        return found

    def revision(self) -> int:
        return json.loads(mechictl(self.store, "get", "none", "-w", "json"))["header"]["revision"]

    def delete_keys(self, namespace: str, kinds: list[str]) -> None:
        deletes = "".join(f"del --prefix /registry/{kind}/{namespace}/\n" for kind in kinds)
        own = f"del /registry/namespaces/{namespace}\n" if "namespaces" in kinds else ""
        mechictl(self.store, "txn", value=f"\n{deletes}{own}\n\n".encode())

    def undo(self, namespace: str, revision: int) -> None:
        line = f"undo --prefix /registry/ --namespace {namespace} --to {revision} --yes"
        print(mechictl(self.store, *line.split()))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    home = tmp_path_factory.mktemp("kubernetes")
    (home / "backups").mkdir()
    with real.control_plane(home, f"--unsafe-no-fsync --backup-to={home}/backups --backup-interval=1s") as plane:
        yield Cluster(**vars(plane))


def populate(cluster: Cluster, namespace: str, pods: int) -> dict[str, tuple[str, list[str]]]:
    """Creates chains of owners up to four objects long, and returns all objects once the controllers are done."""

    def create(version: str, kind: str, name: str, owner: Any = None, **fields: Any) -> Any:
        metadata = {"name": name, "namespace": namespace}
        if owner:
            reference = {name: (owner | owner["metadata"])[name] for name in ["apiVersion", "kind", "name", "uid"]}
            metadata["ownerReferences"] = [reference]
        return cluster.create(version, kind, metadata, **fields)

    def workload(name: str, replicas: int) -> Any:
        template = {"metadata": {"labels": {"app": name}}, "spec": POD}
        return {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}

    cluster.create("v1", "Namespace", {"name": namespace})
    widget = create("example.com/v1", "Widget", "top")
    create("example.com/v1", "Widget", "part", widget)
    create("v1", "Secret", "password", widget, stringData={"password": "hunter2"})
    create("apps/v1", "Deployment", "web", widget, spec=workload("web", pods))
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
    claims = {"volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}]}
    create("apps/v1", "StatefulSet", "db", spec=workload("db", 2) | {"podManagementPolicy": "Parallel"} | claims)
    create("batch/v1", "Job", "once", spec={"template": {"spec": POD | {"restartPolicy": "Never"}}})
    create("v1", "Service", "web", spec={"selector": {"app": "web"}, "ports": [{"port": 80}]})

    def complete() -> Any:
        found = cluster.objects(namespace)
        kinds = [name.split("/")[0] for name in found]
        return kinds.count("Pod") == pods + 3 and {"EndpointSlice", "Endpoints", "ConfigMap"} <= {*kinds} and found

    return eventually("the controllers have made all objects", complete)


def assert_back(cluster: Cluster, namespace: str, before: Any, since: int) -> None:
    """Checks uids and owners, that each pod was written and none deleted, and that the controllers go on."""
    cluster.collect_garbage()
    assert cluster.objects(namespace) == before
    words = ["history", "--prefix", f"/registry/pods/{namespace}/", "--limit=10000", "-w", "json"]
    rows = [row for row in json.loads(mechictl(cluster.store, *words)) if row["revision"] > since]
    assert sum(row["puts"] for row in rows) >= sum(name.startswith("Pod/") for name in before) > 0
    assert sum(row["deletes"] for row in rows) == 0
    assert cluster.kubectl(f"scale -n {namespace} sts/db --replicas=3")
    eventually("the StatefulSet grows", lambda: cluster.exists(f"-n {namespace} pod/db-2"))


def test_the_deleted_keys_of_a_namespace_come_back_with_their_uids(cluster):
    # More pods than a transaction takes, and than a controller can try to adopt during the pauses.
    before, other = populate(cluster, "shop", 300), cluster.create("v1", "Namespace", {"name": "other"})
    good = cluster.revision()
    keys = mechictl(cluster.store, "get", "--prefix", "--keys-only", "/registry/").split()
    kinds = {key.removeprefix("/registry/").split("/shop/")[0] for key in keys if "/shop/" in key}
    cluster.delete_keys("shop", [*kinds, "namespaces"])
    cluster.create("v1", "ConfigMap", {"name": "later", "namespace": other["metadata"]["name"]})
    cluster.collect_garbage()
    # Controllers may have replaced some objects before admission knew that the namespace is gone.
    cluster.delete_keys("shop", [*kinds])
    assert cluster.objects("shop") == {}
    deleted = cluster.revision()
    cluster.undo("shop", good)
    assert_back(cluster, "shop", before, deleted)
    assert cluster.kubectl("get -n other cm/later")


@contextmanager
def writers(cluster: Cluster, namespaces: list[str]) -> Iterator[None]:
    """Changes an object in each namespace whenever that is possible, and creates and deletes others outside."""
    done = threading.Event()

    def write() -> None:
        for namespace in itertools.cycle(namespaces):
            cluster.attempt(f"annotate -n {namespace} --overwrite widget/top at={time.time()}", shows_errors=True)
            cluster.kubectl(f"create -n default cm {namespace}")
            cluster.kubectl(f"delete -n default cm {namespace} --wait=false")
            if done.wait(0.5):
                return

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            done.set()
        writing.result()


def set_finalizers(cluster: Cluster, namespace: str, finalizers: str) -> None:
    assert cluster.kubectl(f'patch -n {namespace} secret/password -p {{"metadata":{{"finalizers":{finalizers}}}}}')


def delete_namespace(cluster: Cluster, namespace: str, stage: str) -> None:
    """Deletes a namespace that has a finalizer, and waits until that has got to a stage."""

    def keys() -> list[str]:
        listed = mechictl(cluster.store, "get", "--prefix", "--keys-only", "/registry/").split()
        return [key for key in listed if namespace in key.split("/")[2:] and "/default/" not in key]

    count = len(keys())
    assert cluster.kubectl(f"delete ns {namespace} --wait=false")
    if stage == "under way":
        eventually("its controller is at work", lambda: len(keys()) < count)
    if stage in {"held", "finished"}:
        eventually("only the finalizer holds it", lambda: len(keys()) == 2)
    if stage == "finished":
        set_finalizers(cluster, namespace, "null")
        eventually("it is gone", lambda: not keys())


def compact_into_backup(cluster: Cluster) -> None:
    with COMPACTING:
        assert mechictl(cluster.store, "put", "compacted", "")
        revision = cluster.revision()
        assert mechictl(cluster.store, "compaction", str(revision))
    line = ["backup", "list", f"{cluster.home}/backups", "-w", "json"]
    eventually("it is backed up", lambda: json.loads(mechictl(0, *line))[-1]["to"]["revision"] >= revision)


@pytest.mark.parametrize(("source", "first_stage"), [("history", 0), ("backup", 1)])
def test_one_command_brings_back_a_namespace_that_kubectl_has_deleted(cluster, source, first_stage):
    names = [f"{source}-{n}" for n in range(scaled(1, 10))]
    stages = itertools.islice(itertools.cycle(["under way", "finished", "held", "marked"]), first_stage, None)

    def lose_and_undo(namespace: str, stage: str) -> None:
        delete_namespace(cluster, namespace, stage)
        words = ["undo", "--namespace", namespace, "--yes"]
        if source == "backup":
            compact_into_backup(cluster)
            words += ["--from", f"{cluster.home}/backups"]
        print(stage, mechictl(cluster.store, *words))

    with ThreadPoolExecutor(5) as pool:
        before = list(pool.map(lambda name: populate(cluster, name, 3), names))
        for name in names:
            set_finalizers(cluster, name, '["a.io/b"]')
        with writers(cluster, names):
            list(pool.map(lose_and_undo, names, stages))
            time.sleep(fixed(0, 60))
            cluster.collect_garbage()

    for name, objects in zip(names, before, strict=True):
        assert cluster.objects(name) == objects
        stored = cluster.kubectl(f"get -n {name} {KINDS} -o json")
        assert "deletionTimestamp" not in stored and "a.io/b" in stored
        assert cluster.kubectl(f"get ns {name} -o jsonpath={{.status.phase}}") == "Active"
    assert cluster.kubectl(f"scale -n {names[0]} sts/db --replicas=3")
    eventually("the StatefulSet grows", lambda: cluster.exists(f"-n {names[0]} pod/db-2"))


def test_owners_come_back_with_the_dependents_that_the_garbage_collector_took(cluster):
    before, good = populate(cluster, "owners", 3), cluster.revision()
    cluster.delete_keys("owners", ["example.com/widgets", "statefulsets", "jobs"])
    collected = {"Pod", "Deployment", "ReplicaSet", "Secret", "ControllerRevision"}
    eventually("all is collected", lambda: not collected & {name.split("/")[0] for name in cluster.objects("owners")})
    deleted = cluster.revision()
    cluster.undo("owners", good)
    assert_back(cluster, "owners", before, deleted)


def test_undos_that_are_killed_and_compacted_bring_back_owners_and_finalizers(cluster, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(cluster.home))
    names, draw = [f"killed-{n}" for n in range(scaled(1, 3))], random.Random(1)

    def interrupt(name: str, words: list[str]) -> bool:
        line = [PROGRAMS / "mechictl", f"--endpoints=127.0.0.1:{cluster.store}", *words, f"--namespace={name}"]
        with Process(line, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as undo:
            assert any("step 1 of" in said for said in undo.stderr)
            # Its pauses alone take 5 s.
            time.sleep(draw.uniform(0, 5))
            return undo.poll() is None

    def finish(name: str, words: list[str]) -> Any:
        assert "0 left" in mechictl(cluster.store, *words, f"--namespace={name}")

    with ThreadPoolExecutor(len(names)) as pool:
        before = list(pool.map(lambda name: populate(cluster, name, 3), names))
        for name in names:
            set_finalizers(cluster, name, '["a.io/b"]')
        for _ in range(scaled(1, 10)):
            words = [f"undo --prefix /registry/ --to {cluster.revision()} --yes --pause=1s".split()] * len(names)
            keys = mechictl(cluster.store, "get", "--prefix", "--keys-only", "/registry/").split()
            kinds = {key.removeprefix("/registry/").split("/killed-0/")[0] for key in keys if "/killed-0/" in key}
            # Controllers may replace some objects before admission knows that the namespace is gone.
            for _ in range(2):
                for name in names:
                    cluster.delete_keys(name, [*kinds, "namespaces"])
                cluster.collect_garbage()
            assert all(pool.map(interrupt, names, words))
            assert mechictl(cluster.store, "compaction", str(cluster.revision()))
            list(pool.map(finish, names, words))
            cluster.collect_garbage()
            assert list(pool.map(cluster.objects, names)) == before
    assert "a.io/b" in cluster.kubectl("get -n killed-0 secret/password -o jsonpath={.metadata.finalizers}")


def test_dependents_without_their_owner_are_reported(cluster):
    populate(cluster, "partial", 3)
    good = cluster.revision()
    cluster.delete_keys("partial", ["statefulsets"])
    eventually("its pods are collected", lambda: not [name for name in cluster.objects("partial") if "Pod/db-" in name])
    with pytest.raises(subprocess.CalledProcessError) as refused:
        mechictl(cluster.store, *f"undo --prefix /registry/pods/partial/ --to {good} --yes --pause=5s".split())
    assert refused.value.returncode == 6 and b"partial/db-0  it was deleted or replaced" in refused.value.output
