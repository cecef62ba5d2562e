"""Installs, upgrades, rolls back and uninstalls charts with the real Helm, on simulated nodes.

MECHI_CHARTS names a folder of further charts, each with its dependencies. MECHI_HELM names another Helm.
"""

import os
import shlex
from pathlib import Path

import pytest
from plane import UNENFORCED, Plane, up

from conftest import ORACLES, eventually

HELM = Path(os.environ.get("MECHI_HELM", ORACLES / "helm-4.2.0/helm"))
CHART = Path(__file__).with_name("chart")
OTHERS = sorted(Path(os.environ["MECHI_CHARTS"]).iterdir()) if "MECHI_CHARTS" in os.environ else []

pytestmark = pytest.mark.skipif(not HELM.exists(), reason="needs Helm (tests/oracles.sh with micromamba)")


def output(plane: Plane, line: str) -> str:
    done = plane.run(f'helm() {{ {shlex.quote(str(HELM))} "$@"; }}; {line}', plane.log.parent)
    assert done.returncode == 0, done.stdout + plane.run("mechi-control failing").stdout
    return done.stdout.strip()


def life(plane: Plane, chart: Path | str, change: str) -> None:
    for step in [f"install x {chart}", f"upgrade x {chart} {change}", "rollback x 1", "test x", "uninstall x"]:
        output(plane, f"helm {step} --timeout 50s {'' if step == 'test x' else '--wait'}")
    workloads = "kubectl get deployments,statefulsets,daemonsets,replicasets -o name"
    eventually("the workloads are gone", lambda: not output(plane, workloads))


def test_the_chart_of_helm_create_goes_through_its_life(tmp_path: Path) -> None:
    with up(tmp_path) as plane:
        output(plane, "helm create new")
        life(plane, "./new", "--set image.tag=2,replicaCount=3")


def test_helm_waits_for_every_kind_of_workload_and_reports_a_failed_hook(tmp_path: Path) -> None:
    images = "kubectl get pods -o jsonpath='{.items[?(@.status.phase==\"Running\")].spec.containers[0].image}'"
    with up(tmp_path, UNENFORCED) as plane:
        for step, image in [(f"install x {CHART}", 1), (f"upgrade x {CHART} --set version=2", 2), ("rollback x 1", 1)]:
            output(plane, f"helm {step} --wait --timeout 50s")
            eventually(step, lambda image=image: output(plane, images).split() == [f"shop:{image}"] * 7)
        assert "failed" in output(plane, f"! helm upgrade x {CHART} --set version=3,migration=fail=0ms --timeout 50s")
        output(plane, "kubectl rollout undo statefulset/db daemonset/agent && kubectl rollout status statefulset/db")
        assert output(plane, "kubectl get pod db-0 -o jsonpath='{.spec.containers[0].image}'") == "shop:2"
        output(plane, "helm uninstall x --wait --timeout 50s")
        left = [f"persistentvolumeclaim/data-db-{n}" for n in range(3)]
        eventually("only the set's claims stay", lambda: output(plane, "kubectl get pods,pvc -o name").split() == left)


def test_a_controller_that_is_switched_off_does_nothing(tmp_path: Path) -> None:
    with up(tmp_path, "--controllers=*,-job,-scheduler") as plane:
        output(plane, "kubectl create job j --image=i && kubectl create deployment d --image=i")
        pods = "kubectl get pods -o jsonpath='{.items[*].metadata.labels.app}:{.items[*].spec.nodeName}'"
        eventually("the Deployment has a pod", lambda: output(plane, pods) == "d:")
        assert output(plane, "kubectl get job j -o jsonpath='{.status}'") == "{}"
        assert "the controllers are replicaset, " in output(plane, "! mechi-control up --controllers=jobs")


if OTHERS:

    @pytest.mark.parametrize("chart", OTHERS, ids=lambda chart: chart.name)
    def test_another_chart_goes_through_its_life(tmp_path: Path, chart: Path) -> None:
        # An annotation makes the upgrade replace the pods; a file upgrade.yaml in the chart says where it belongs.
        own = chart / "upgrade.yaml"
        with up(tmp_path, "--cpu=16", "--memory=64Gi", UNENFORCED) as plane:
            life(plane, chart, f"--values {own}" if own.exists() else "--set-string podAnnotations.changed=yes")
