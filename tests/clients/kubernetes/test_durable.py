"""`up` on a real store: restarts, several processes, and faults under real kubectl."""

import json
import os
import random
import signal
import subprocess
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from plane import CONTROL, ENVIRONMENT

from conftest import ORACLES, PROGRAMS, WAIT_SECONDS, eventually, free_port, mechictl, running

# tests/long.sh sets ten minutes.
FAULT_SECONDS = int(os.environ.get("MECHI_CONTROL_FAULT_SECONDS", 30))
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
WIDGET = "{apiVersion: example.com/v1, kind: Widget, metadata: {name: %s}}"


class Process:
    """A program that can be stopped and started again. Its first line of output with `marker` says that it is ready."""

    def __init__(self, stack, log, *line, marker=""):
        self.line, self.log, self.marker = line, log, marker
        self.start()
        stack.callback(self.stop)

    def start(self):
        with self.log.open("a") as log:
            self.child = subprocess.Popen(self.line, stdout=subprocess.PIPE, stderr=log, env=ENVIRONMENT, text=True)

    def ready(self):
        found = next((line.strip() for line in self.child.stdout if self.marker in line), None)
        assert found, self.log.read_text()
        return found

    def stop(self, how=signal.SIGTERM):
        self.child.send_signal(signal.SIGCONT)
        self.child.send_signal(how)
        self.child.stdout.close()
        return self.child.wait(WAIT_SECONDS)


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


def test_a_data_dir_keeps_objects_pods_and_kubeconfig_over_a_stop_and_a_kill(tmp_path):
    data = tmp_path / "data"
    with ExitStack() as stack:
        up = Process(stack, tmp_path / "log", CONTROL, "up", f"--data-dir={data}", "--members=3", *QUICK)
        assert up.ready() == str(data / "kubeconfig")
        kubectl = Kubectl(tmp_path, data / "kubeconfig")
        kubectl("apply", "-f-", text=OBJECTS)
        kubectl("config", "set-context", "--current", "--namespace=default")
        pods, kubeconfig = kubectl.settled_pods(), (data / "kubeconfig").read_text()
        assert "another `mechi-control up` uses" in refusal(f"--data-dir={data}")
        advanced = subprocess.run([CONTROL, "advance", "1h"], env=kubectl.variables, capture_output=True, text=True)
        assert "need a control plane in memory" in advanced.stderr
        for how, code in [(signal.SIGTERM, 0), (signal.SIGKILL, -9)]:
            assert up.stop(how) == code, up.log.read_text()
            up.start()
            up.ready()
            assert (kubectl.settled_pods(), (data / "kubeconfig").read_text()) == (pods, kubeconfig)
    assert "holds a cluster of 3 members" in refusal(f"--data-dir={data}", "--members=1")
    (data / "store").rename(tmp_path / "moved")
    assert "store is missing" in refusal(f"--data-dir={data}")
    assert "is not empty, and not the --data-dir" in refusal(f"--data-dir={tmp_path}")


def test_a_backup_is_restored_into_a_new_data_dir_and_a_lost_member_is_never_replaced_by_an_empty_one(tmp_path):
    old, new, backup = tmp_path / "old", tmp_path / "new", tmp_path / "backup.db"
    with ExitStack() as stack:
        kubectl = Kubectl(tmp_path, Process(stack, tmp_path / "log", CONTROL, "up", f"--data-dir={old}").ready())
        kubectl("create", "configmap", "kept")
        mechictl(int((old / "endpoints").read_text().split(":")[1]), "snapshot", "save", str(backup))
    (old / "mechi-control.lock").unlink()
    (old / "store/m1").rename(tmp_path / "aside")
    assert "has lost the data of m1" in refusal(f"--data-dir={old}")
    flags = [
        f"--data-dir={new}",
        f"--restore={backup}",
        "--members=3",
        f"--listen={(old / 'address').read_text().strip()}",
    ]
    with ExitStack() as stack:
        Process(stack, tmp_path / "log", CONTROL, "up", *flags).ready()
        assert kubectl.get("configmap", "kept")["metadata"]["name"] == "kept"
    assert "leave --restore out" in refusal(*flags)


def test_up_stops_when_its_store_loses_the_credentials(tmp_path):
    with running(tmp_path) as port, ExitStack() as stack:
        up = Process(stack, tmp_path / "up.log", CONTROL, "up", f"--endpoints=127.0.0.1:{port}")
        up.ready()
        mechictl(port, "del", "--prefix", "/")
        assert up.child.wait(WAIT_SECONDS) == 1
    assert "no longer has this control plane's credentials" in up.log.read_text()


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
    assert "error:" in refusal(*flags)


@pytest.mark.parametrize("program", [PROGRAMS / "mechi", ORACLES / "etcd-3.7.4/etcd"], ids=["mechi", "etcd"])
def test_up_on_a_store_with_users_compacts_it_and_keeps_a_foreign_kubeconfig(tmp_path, program):
    with running(tmp_path, program=program) as port, ExitStack() as stack:
        for words in ["user add root:secret", "role add root", "user grant-role root root", "auth enable"]:
            mechictl(port, *words.split())
        store, foreign = [f"--endpoints=127.0.0.1:{port}", "--user=root:secret"], tmp_path / "foreign"
        foreign.write_text("users: []\n")
        assert "is not this control plane's kubeconfig" in refusal(*store, f"--kubeconfig={foreign}")
        assert foreign.read_text() == "users: []\n"
        up = Process(stack, tmp_path / "up.log", CONTROL, "up", *store, "--compaction-interval=1s", *QUICK)
        kubectl = Kubectl(tmp_path, up.ready())
        kubectl("apply", "-f-", text=OBJECTS)
        kubectl.settled_pods()
        old = "/api/v1/namespaces?resourceVersionMatch=Exact&resourceVersion=2"
        eventually("a compaction", lambda: "too old resource version" in kubectl.attempt("get", "--raw", old).stderr)


class User:
    """Changes objects through either API server, and remembers what was acknowledged."""

    def __init__(self, kubectl, servers):
        self.kubectl, self.servers, self.random, self.count = kubectl, servers, random.Random(1), 0
        self.changes = {"deployment/web": set(), "widget/one": set()}
        self.contents, self.deleted, self.namespaces = set(), set(), 0

    def attempt(self, *words, text=""):
        return self.kubectl.attempt(f"--server={self.random.choice(self.servers)}", *words, text=text)

    def change(self, name, spec):
        """Each change has an annotation of its own, since an unanswered one may be applied late."""
        self.count += 1
        patch = json.dumps({"metadata": {"annotations": {f"change-{self.count}": ""}}} | spec)
        kind = "strategic" if spec else "merge"
        if self.attempt("patch", name, f"--type={kind}", f"--patch={patch}").returncode == 0:
            self.changes[name].add(f"change-{self.count}")

    def cycle_namespace(self):
        if "NotFound" in self.attempt("get", "namespace", "shop").stderr:
            self.namespaces += bool(self.contents)
            self.deleted, self.contents = self.deleted | self.contents, set()
            self.attempt("create", "namespace", "shop")
        name = f"item-{self.count}"
        secret = f"{{apiVersion: v1, kind: Secret, metadata: {{name: {name}}}}}"
        both = f"---\n{secret}\n---\n{WIDGET % name}"
        self.contents |= set(
            self.attempt("create", "-nshop", "-f-", "-oname", "--validate=false", text=both).stdout.split()
        )
        assert not self.deleted & set(self.attempt("get", "secrets,widgets", "-A", "-oname").stdout.split())
        self.attempt("delete", "namespace", "shop", "--wait=false")

    def act(self):
        self.change("deployment/web", {"spec": {"replicas": self.random.randint(1, 8)}})
        containers = [{"name": "web", "image": f"web:{self.count}"}]
        self.change("deployment/web", {"spec": {"template": {"spec": {"containers": containers}}}})
        self.change("widget/one", {})
        self.cycle_namespace()


def disturb(store, planes, stop, faults):
    """Kills or pauses one member or one control plane at a time. One of the two planes has each leader."""
    rng = random.Random(2)
    while not stop.wait(rng.uniform(1, 4)):
        plane, pauses = rng.choice([None, None, *planes]), rng.random() < 0.5
        members = Path(f"/proc/{store.child.pid}/task/{store.child.pid}/children").read_text().split()
        pid = plane.child.pid if plane else int(rng.choice(members))
        faults.append((bool(plane), pauses))
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP if pauses else signal.SIGKILL)
            stop.wait(rng.uniform(1, 6))
            if pauses:
                os.kill(pid, signal.SIGCONT)
        if plane and not pauses:
            plane.stop(signal.SIGKILL)
            plane.start()


def test_two_control_planes_on_three_members_lose_nothing_under_kills_and_pauses(tmp_path):
    with ExitStack() as stack:
        local = [PROGRAMS / "mechi", "local", f"--dir={tmp_path}/store"]
        store = Process(stack, tmp_path / "store.log", *local, "--base-port=0", marker="ENDPOINTS=")
        store.line, endpoints = local, "--endpoints=" + store.ready().split("=")[-1]
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
        up = [CONTROL, "up", endpoints, "--compaction-interval=0s", *QUICK]
        planes = [
            Process(stack, tmp_path / f"{n}.log", *up, f"--listen={address}", f"--kubeconfig={tmp_path}/config-{n}")
            for n, address in enumerate(addresses)
        ]
        kubectl = Kubectl(tmp_path, [plane.ready() for plane in planes][0])
        kubectl("apply", "-f-", text=OBJECTS)
        kubectl("apply", "-f-", text="---\n" + WIDGET % "one")

        user, stop, faults = User(kubectl, [f"https://{address}" for address in addresses]), threading.Event(), []
        nemesis, until = (
            threading.Thread(target=disturb, args=(store, planes, stop, faults)),
            time.time() + FAULT_SECONDS,
        )
        nemesis.start()
        try:
            while time.time() < until or not user.namespaces:
                assert time.time() < until + WAIT_SECONDS, "no namespace was ever emptied"
                user.act()
        finally:
            stop.set()
            nemesis.join()

        pods = kubectl.settled_pods()
        assert [plane.stop() for plane in planes] + [store.stop()] == [0, 0, 0]
        for process in [store, *planes]:
            process.start()
            process.ready()
        assert kubectl.settled_pods() == pods
        for name, changes in user.changes.items():
            assert changes and changes <= set(kubectl.get(name)["metadata"]["annotations"]), name
        assert not user.deleted & set(kubectl("get", "secrets,widgets", "-A", "-oname").split())
        audit = subprocess.run([CONTROL, "audit", endpoints], capture_output=True, text=True)
        assert (audit.returncode, ", from 1 to " in audit.stdout) == (0, True), audit.stdout + audit.stderr
        acknowledged = sum(map(len, user.changes.values()))
        print(f"{len(faults)} faults, {acknowledged} changes, {user.namespaces} namespaces; {audit.stdout}")
