"""`up` on a real store: restarts, released data, and several processes. `jepsen control` injects the faults."""

import json
import re
import signal
import subprocess
from base64 import b64decode
from pathlib import Path

import pytest
from plane import CONTROL, ENVIRONMENT, start_up

from conftest import MECHI, ORACLES, PROGRAMS, TOP, WAIT_SECONDS, Process, eventually, mechictl, reserve_port, running

QUICK = ["--script=start=0ms,ready=0ms,stop=0ms", "--leader-elect-lease-duration=3s"]
OBJECTS = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:0"}]}}
"""
WIDGET = "---\n{apiVersion: example.com/v1, kind: Widget, metadata: {name: one}}"


class Kubectl:
    def __init__(self, home, kubeconfig):
        self.variables = ENVIRONMENT | {"HOME": str(home), "KUBECONFIG": str(kubeconfig)}

    def attempt(self, *words, text="", timeout="3s"):
        options = {"env": self.variables, "input": text, "capture_output": True, "text": True, "timeout": WAIT_SECONDS}
        return subprocess.run(["kubectl", f"--request-timeout={timeout}", *words], **options)

    def __call__(self, *words, text=""):
        done = self.attempt(*words, text=text, timeout="60s")
        assert done.returncode == 0, done.stderr
        return done.stdout

    def get(self, *words):
        return json.loads(self("get", "-ojson", *words))

    def settled_pods(self):
        """The pods of the Deployment, once they are exactly the desired ones."""

        def pods():
            found = self.attempt("get", "-ojson", "deployments,pods", timeout="60s")
            web, *pods = json.loads(found.stdout)["items"] if found.returncode == 0 else [None]
            is_right = web and len(pods) == web["spec"]["replicas"] == web["status"].get("availableReplicas")
            for pod in pods:
                image = web["spec"]["template"]["spec"]["containers"][0]["image"]
                is_ready = any(
                    c["type"] == "Ready" and c["status"] == "True" for c in pod["status"].get("conditions", [])
                )
                is_right &= is_ready and pod["spec"]["containers"][0]["image"] == image
                is_right &= "deletionTimestamp" not in pod["metadata"]
            return is_right and [(pod["metadata"]["uid"], pod["spec"]["nodeName"]) for pod in pods]

        return eventually("the Deployment reaches its desired state", pods)


def refusal(*flags):
    done = subprocess.run([CONTROL, "up", *flags], capture_output=True, text=True, timeout=WAIT_SECONDS)
    assert done.returncode in (1, 2), done.stderr
    return done.stderr


def ask_store(data: Path, *words: str) -> str:
    """Runs mechictl on the first member of a --data-dir."""
    first = (data / "endpoints").read_text().strip().split(",")[0]
    line = [PROGRAMS / "mechictl", f"--endpoints={first}", f"--command-timeout={WAIT_SECONDS}s", *words]
    return subprocess.check_output(line, text=True)


def test_a_data_dir_keeps_objects_pods_and_kubeconfig_over_a_stop_and_a_kill(tmp_path):
    data, log = tmp_path / "data", tmp_path / "log"
    flags, kubectl = [f"--data-dir={data}", "--members=3", *QUICK], Kubectl(tmp_path, data / "kubeconfig")
    # The later starts take this address from the folder.
    with start_up(log, *flags, f"--listen=127.0.0.1:{reserve_port()}") as up:
        assert up.first_line() == str(data / "kubeconfig")
        kubectl("apply", "-f-", text=OBJECTS)
        kubectl("config", "set-context", "--current", "--namespace=default")
        pods, kubeconfig = kubectl.settled_pods(), (data / "kubeconfig").read_text()
        assert "another `mechi-control up` uses" in refusal(f"--data-dir={data}")
        advanced = subprocess.run([CONTROL, "advance", "1h"], env=kubectl.variables, capture_output=True, text=True)
        assert "need a control plane in memory" in advanced.stderr
        assert up.stop() == 0, up.logged()
    for how, code in [(signal.SIGKILL, -9), (signal.SIGTERM, 0)]:
        with start_up(log, *flags) as up:
            up.first_line()
            assert (kubectl.settled_pods(), (data / "kubeconfig").read_text()) == (pods, kubeconfig)
            assert up.stop(how) == code, up.logged()
    assert "holds a cluster of 3 members" in refusal(f"--data-dir={data}", "--members=1")
    (data / "store").rename(tmp_path / "moved")
    assert "store is missing" in refusal(f"--data-dir={data}")
    assert "is not empty, and not the --data-dir" in refusal(f"--data-dir={tmp_path}")


def test_a_data_dir_keeps_its_number_of_simulated_nodes(tmp_path: Path) -> None:
    listen = f"--listen=127.0.0.1:{reserve_port()}"
    for flags, expected in [(["--nodes=0"], 0), ([], 0), (["--nodes=1"], 1), ([], 1)]:
        with start_up(tmp_path / "log", "--data-dir=data", listen, *flags) as up:
            assert len(Kubectl(tmp_path, up.first_line()).get("nodes")["items"]) == expected, flags


def test_beside_a_real_node_only_the_job_that_asks_for_it_is_simulated(tmp_path: Path) -> None:
    def job(name: str, *tolerations: dict[str, str]) -> str:
        pod = {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}], "tolerations": tolerations}
        spec = {"template": {"spec": pod}}
        return json.dumps({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec})

    # No kubelet runs behind this node, and it has no room for a pod.
    status = {"nodeInfo": {"kubeletVersion": "v1.34.3"}}
    node = json.dumps({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "real"}, "status": status})
    jobs = job("plain") + job("tolerant", {"operator": "Exists"})
    jobs += job("asks", {"key": "mechi.dev/simulated", "operator": "Exists"})
    with start_up(tmp_path / "log", "--data-dir=data", *QUICK) as up:
        kubectl = Kubectl(tmp_path, up.first_line())
        kubectl("create", "-f-", text=node + jobs)
        kubectl("wait", "job/asks", "--for=condition=Complete", f"--timeout={WAIT_SECONDS}s")

        def failing() -> str:
            return subprocess.run([CONTROL, "failing"], env=kubectl.variables, capture_output=True, text=True).stdout

        eventually("the tolerant pod is rejected", lambda: re.search("pod/tolerant-.*NotSimulated", failing()))
        succeeded = [one["metadata"]["name"] for one in kubectl.get("jobs")["items"] if one["status"].get("succeeded")]
        assert succeeded == ["asks"]


def test_a_backup_is_restored_into_a_new_data_dir_and_a_lost_member_is_never_replaced_by_an_empty_one(tmp_path):
    # The first path is too long for a socket's address and has spaces; the second would split a list of endpoints.
    old, new, backup = tmp_path / ("ol d" * 30), tmp_path / "new, really", tmp_path / "backup.db"
    listen = f"--listen=127.0.0.1:{reserve_port()}"
    with start_up(tmp_path / "log", f"--data-dir={old}", listen) as up:
        kubectl = Kubectl(tmp_path, up.first_line())
        kubectl("create", "configmap", "kept")
        ask_store(old, "snapshot", "save", str(backup))
    (old / "mechi-control.lock").unlink()
    (old / "store/m1").rename(tmp_path / "aside")
    assert "has lost the data of m1" in refusal(f"--data-dir={old}")
    flags = [f"--data-dir={new}", f"--restore={backup}", "--members=3", listen]
    with start_up(tmp_path / "log", *flags) as up:
        up.first_line()
        assert kubectl.get("configmap", "kept")["metadata"]["name"] == "kept"
    assert "leave --restore out" in refusal(*flags)


def test_the_data_dir_of_0_2_0_opens_with_its_hash_kubeconfig_and_uids(tmp_path):
    subprocess.run(["tar", "-xf", TOP / "tests/data/released-f07bdbdd.tar.xz", "plane"], cwd=tmp_path, check=True)
    data, address, revision = tmp_path / "plane", f"127.0.0.1:{reserve_port()}", 182
    # A copy, since `up` would replace a kubeconfig that it no longer accepts.
    (tmp_path / "released").write_text((data / "kubeconfig").read_text().replace("127.0.0.1:25143", address))
    kubectl = Kubectl(tmp_path, tmp_path / "released")

    def uids(items):
        return {item["metadata"]["name"]: item["metadata"]["uid"] for item in items}

    with start_up(
        tmp_path / "log", f"--data-dir={data}", f"--listen={address}", "--compaction-interval=0s", *QUICK
    ) as up:
        up.first_line()
        assert (data / "endpoints").read_text() == f"unix://{data}/store/m1.sock\n"
        hashed = json.loads(ask_store(data, "endpoint", "hashkv", f"--rev={revision}", "-wjson"))[0]["HashKV"]
        assert hashed["hash"] == 3034520008
        # Once new pods run, the controllers and the nodes have also seen the old objects.
        kubectl("create", "deployment", "new", "--image=new:1")
        kubectl.settled_pods()
        for resource, count in [("pods", 8), ("replicasets", 3), ("persistentvolumeclaims", 2)]:
            old = ask_store(data, "get", "--prefix", f"/mechi-control/{resource}/shop/", f"--rev={revision}", "-wjson")
            released = uids(json.loads(b64decode(kv["value"])) for kv in json.loads(old)["kvs"])
            items = kubectl.get("--namespace=shop", resource)["items"]
            assert len(released) == count and uids(items) == released
            assert not [item for item in items if "deletionTimestamp" in item["metadata"]]
        assert up.stop() == 0, up.logged()


@pytest.mark.parametrize("release", ["69c1b31d", "9e4e45b3"])
def test_the_data_dir_of_a_later_release_opens_with_its_kubeconfig_and_uids(tmp_path, release):
    archive = TOP / f"tests/data/released-{release}.tar.xz"
    subprocess.run(["tar", "-xf", archive, "plane", "plane.uids"], cwd=tmp_path, check=True)
    data = tmp_path / "plane"
    address = f"127.0.0.1:{reserve_port()}"
    (tmp_path / "released").write_text((data / "kubeconfig").read_text().replace("127.0.0.1:25143", address))
    kubectl = Kubectl(tmp_path, tmp_path / "released")

    with start_up(tmp_path / "log", f"--data-dir={data}", f"--listen={address}", *QUICK) as up:
        up.first_line()
        # Once new pods run, the controllers and the nodes have also seen the old objects.
        kubectl("create", "deployment", "new", "--image=new:1")
        kubectl.settled_pods()

        items = kubectl.get("--namespace=shop", "pods,replicasets")["items"]
        assert sorted(item["metadata"]["uid"] for item in items) == (tmp_path / "plane.uids").read_text().split()
        assert not [item for item in items if "deletionTimestamp" in item["metadata"]]
        assert up.stop() == 0, up.logged()


def test_members_with_ports_move_to_sockets_also_while_one_is_down_and_that_one_can_be_replaced(tmp_path: Path) -> None:
    data, ports = tmp_path / "data", [{"client": reserve_port(), "peer": reserve_port()} for _ in range(3)]
    (data / "store").mkdir(parents=True)
    (data / "store/mechi-local.json").write_text(json.dumps({"format": 1, "members": ports}))
    # As version 0.2.0 ran its store.
    with Process([MECHI, "local", f"--dir={data}/store"], None, signal.SIGTERM, stdout=subprocess.PIPE) as old:
        assert any(b"Ctrl-C" in line for line in old.stdout)
        mechictl(ports[0]["client"], "put", "kept", "yes")
    (data / "store/m3").rename(tmp_path / "lost")
    with start_up(tmp_path / "log", f"--data-dir={data}", "--nodes=0") as up:
        up.first_line()
        members = json.loads(ask_store(data, "member", "list", "-wjson"))["members"]
        assert sorted(url for member in members for url in member["peerURLs"]) == [f"unix://m{n}.peer" for n in "123"]
        assert (ask_store(data, "get", "kept"), (data / "store").stat().st_mode & 0o777) == ("kept\nyes\n", 0o700)
        # It refuses while a busy machine delays the other member's response.
        replace = [PROGRAMS / "mechictl", f"--endpoints=unix://{data}/store/m1.sock", "member", "replace", "m3"]
        eventually("m3 is replaced", lambda: subprocess.run(replace).returncode == 0)
        up.says("m3 serves again")


def test_up_stops_when_its_store_loses_the_credentials(tmp_path):
    with running(tmp_path) as port, start_up(tmp_path / "up.log", f"--endpoints=127.0.0.1:{port}") as up:
        up.first_line()
        up.says("the store is open")
        mechictl(port, "del", "--prefix", "/")
        assert up.wait(WAIT_SECONDS) == 1
    assert "no longer has this control plane's credentials" in up.logged()


@pytest.mark.parametrize(
    "flags",
    [
        ["--members=3"],
        ["--cacert=ca"],
        ["--data-dir=a", "--endpoints=127.0.0.1:1"],
        ["--data-dir=a", "--user=a:b"],
        ["--restore=a"],
        ["--compaction-interval=1s"],
    ],
)
def test_a_flag_that_would_have_no_effect_is_refused(flags):
    said = refusal(*flags)
    assert "error:" in said and "unexpected argument" not in said, said


@pytest.mark.parametrize("program", [MECHI, ORACLES / "etcd-3.7.5/etcd"], ids=["mechi", "etcd"])
def test_up_on_a_store_with_users_compacts_it_and_keeps_a_foreign_kubeconfig(tmp_path, program):
    with running(tmp_path, program=program) as port:
        first = [PROGRAMS / "mechictl", f"--endpoints=127.0.0.1:{port}", f"--command-timeout={WAIT_SECONDS}s"]
        eventually("the feature level", lambda: subprocess.run([*first, "user", "add", "root:secret"]).returncode == 0)
        for words in ["role add root", "user grant-role root root", "auth enable"]:
            mechictl(port, *words.split())
        store, foreign = [f"--endpoints=127.0.0.1:{port}", "--user=root:secret"], tmp_path / "foreign"
        foreign.write_text("users: []\n")
        assert "is not this control plane's kubeconfig" in refusal(*store, f"--kubeconfig={foreign}")
        assert foreign.read_text() == "users: []\n"
        with start_up(tmp_path / "up.log", *store, "--compaction-interval=1s", *QUICK) as up:
            kubectl = Kubectl(tmp_path, up.first_line())
            kubectl("apply", "-f-", text=OBJECTS)
            kubectl.settled_pods()
            old = ["get", "--raw", "/api/v1/namespaces?resourceVersionMatch=Exact&resourceVersion=2"]
            eventually("a compaction", lambda: "too old resource version" in kubectl.attempt(*old).stderr)
        assert "the store is open" not in up.logged()


def test_two_control_planes_serve_the_same_objects_and_the_second_goes_on_when_the_first_stops(tmp_path):
    with running(tmp_path) as port:
        store = f"--endpoints=127.0.0.1:{port}"
        flags = [store, "--compaction-interval=0s", *QUICK]
        with start_up(tmp_path / "first.log", *flags) as first:
            one = Kubectl(tmp_path, first.first_line())
            one("apply", "-f-", text=OBJECTS)
            # The first plane now leads every role that pods need.
            pods = one.settled_pods()
            with start_up(tmp_path / "second.log", *flags) as second:
                other = Kubectl(tmp_path, second.first_line())
                assert other.settled_pods() == pods
                other("apply", "-f-", text=WIDGET)
                assert one.get("widget/one") == other.get("widget/one")
                assert first.stop() == 0, first.logged()
                other("scale", "deployment/web", "--replicas=5")
                assert set(pods) < set(other.settled_pods())
        audit = subprocess.run([CONTROL, "audit", store], capture_output=True, text=True, timeout=WAIT_SECONDS)
        assert (audit.returncode, ", from 1 to " in audit.stdout) == (0, True), audit.stdout + audit.stderr
