"""Whole tasks with kubectl and Helm leave the same objects on Mechi as under a real kube-controller-manager.

Each command runs on both control planes, and must succeed on both. The objects must then become equal, and stay so.
The commands come from the manual's pages, and from the folder tasks/ for what the manual describes only in words.
"""

import os
import re
import subprocess
from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent

import pytest
from final_objects import final_objects
from plane import ENVIRONMENT, UNENFORCED, up
from real import control_plane, needs_kubernetes
from stand_ins import CLASSES, Client, standing_in
from test_helm import CHART, HELM

from conftest import SCALE, TOP, WAIT_SECONDS, eventually

pytestmark = [needs_kubernetes, pytest.mark.skipif(not HELM.exists(), reason="needs Helm (tests/oracles.sh)")]

# A command with its here-document, or with its continued lines.
COMMAND = re.compile(r"^.*<<'?END'?\n(?:.*\n)*?END$|^(?:.*\\\n)*[^#\n].*", re.MULTILINE)
NEEDS_CONTAINERS = re.compile(r"kubectl (exec|logs|port-forward)|restartCount")
# Two control planes are also equal while neither has reacted yet, so one equal listing is not enough.
EQUAL_LISTINGS = 3


@dataclass
class Side:
    api: Client
    home: Path
    kubeconfig: Path

    def run(self, command: str) -> None:
        variables = ENVIRONMENT | {"HOME": str(self.home), "KUBECONFIG": str(self.kubeconfig), "CHART": str(CHART)}
        variables["PATH"] = f"{HELM.parent}{os.pathsep}{variables['PATH']}"
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": WAIT_SECONDS}
        done = subprocess.run(["bash", "-ec", command], cwd=self.home, env=variables, **options)
        assert done.returncode == 0, f"on {self.home.name}: {command}\n{done.stdout}{done.stderr}"


@dataclass
class Pair:
    mechi: Side
    kubernetes: Side

    def run(self, command: str) -> None:
        with ThreadPoolExecutor() as pool:
            for running in [pool.submit(side.run, command) for side in [self.mechi, self.kubernetes]]:
                running.result()

    def compare(self, namespace: str, command: str) -> None:
        listings: deque[list[str]] = deque(maxlen=2 * EQUAL_LISTINGS)

        def have_settled() -> bool:
            listings.extend(final_objects(side.api, namespace) for side in [self.mechi, self.kubernetes])
            return listings.count(listings[-1]) == listings.maxlen

        def differences() -> str:
            mechi = Counter(listings[-2])
            kubernetes = Counter(listings[-1])
            lines = [f"{line} (only Mechi)" for line in mechi - kubernetes]
            lines += [f"{line} (only Kubernetes)" for line in kubernetes - mechi]
            return "\n".join([f"after {command}", *sorted(lines)])

        eventually(differences, have_settled)

    def play(self, namespace: str, commands: list[str]) -> None:
        creation = f"kubectl create namespace {namespace}"
        self.run(f"kubectl config set-context --current --namespace {namespace}")
        for command in commands if creation in commands else [creation, *commands]:
            self.run(command)
            self.compare(namespace, command)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    own = tmp_path_factory.mktemp("mechi")
    real = tmp_path_factory.mktemp("kubernetes")
    for home in own, real:
        (home / "deploy").symlink_to(TOP / "deploy")

    # The stand-ins send no heartbeats, and attach no volumes.
    controllers = "*,-nodelifecycle,-attachdetach"
    with (
        up(own, "--nodes=5", UNENFORCED) as plane,
        control_plane(real, "--unsafe-no-fsync", controllers=controllers) as cluster,
    ):
        mechi = Client(plane.api.server, str(plane.api.authority), token=plane.api.token)
        certificate = (f"{real}/apiserver.crt", f"{real}/apiserver.key")
        kubernetes = Client(f"https://127.0.0.1:{cluster.port}", f"{real}/ca.crt", cert=certificate)
        eventually("Mechi has its StorageClass", lambda: mechi.items(CLASSES))
        cluster.programs[1].until("the controllers run", lambda: cluster.exists("serviceaccount/default"))
        with standing_in(kubernetes, mechi):
            yield Pair(Side(mechi, own, plane.kubeconfig), Side(kubernetes, real, real / "kubeconfig"))


def commands_of(page: str, first: str, last: str) -> list[str]:
    """Returns the page's commands that need only the API, from the one that starts with `first` to that with `last`."""
    blocks = re.findall(r"```sh\n(.*?)```", (TOP / "docs/kubernetes" / page).read_text(), re.DOTALL)
    script = "".join(map(dedent, blocks))
    start = script.index(first)
    end = script.index("\n", script.index(last, start))
    commands = COMMAND.findall(script[start:end])
    return [line for line in commands if re.match("kubectl|helm|cat", line) and not NEEDS_CONTAINERS.search(line)]


def test_the_tutorial_ends_as_on_kubernetes(pair: Pair) -> None:
    pair.play("shop", commands_of("tutorial.md", "cat >web.yaml", "kubectl delete namespace shop"))


def test_the_tutorial_of_real_nodes_ends_as_on_kubernetes(pair: Pair) -> None:
    pair.play("web", commands_of("real-nodes.md", "kubectl apply", "kubectl rollout undo"))


TASKS = sorted(Path(__file__).with_name("tasks").iterdir())


@pytest.mark.parametrize("task", [task for task in TASKS if SCALE or "-long" not in task.stem], ids=lambda t: t.stem)
def test_a_task_ends_as_on_kubernetes(pair: Pair, task: Path) -> None:
    pair.play(task.stem, COMMAND.findall(task.read_text()))


if SCALE:

    def test_the_manual_of_mechis_chart_ends_as_on_kubernetes(pair: Pair) -> None:
        pair.run("echo key >backup.key && echo AWS_ACCESS_KEY_ID=id >aws.env")
        last = "helm upgrade mechi deploy/helm/mechi --values"
        pair.play("store", commands_of("helm.md", "helm install mechi", last))
